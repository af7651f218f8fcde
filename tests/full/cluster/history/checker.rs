//! Compares a history of calls with the guarantees of docs/reference/cluster.md, for two replicas
//! and one fault at a time. A cluster is *settled* when all nodes know each other and have nothing
//! left to replicate. A *disruption* lasts from a fault until then; new nodes, a full disk and a
//! drain are none.
//!
//! 1. No response has wrong content.
//! 2. A call fails only during a disruption, and only with a status that clients retry.
//! 3. A blob is leased once a node has acknowledged it, reported it present, or named it in an
//!    action result. It must then be found, except:
//!    * through a node that is frozen or on the minority side of a partition;
//!    * during a disruption, if it may have only one replica;
//!    * after the loss of the node or disk that may have had the only replica.
//! 4. An action result must be a hit on the same terms, if its output must be found.
//! 5. Once the cluster has settled after an overwrite or a deletion, the older result is gone.
//!
//! An asynchronous write through an executor or a frontend that is then killed may keep a single
//! replica, even after the cluster has settled.

use super::holds_replicas;
use std::time::Duration;
use tonic::Code;

/// Codes of a lost connection or an unreachable peer.
pub(super) const RETRYABLE: [Code; 5] =
    [Code::Unavailable, Code::Cancelled, Code::Unknown, Code::Internal, Code::DeadlineExceeded];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// SIGKILL, and a restart with the data.
    Kill,
    /// SIGSTOP and SIGCONT.
    Freeze,
    /// SIGKILL, and a restart without the data.
    Wipe,
    Add,
    /// The victims reach each other and the clients, but no other node.
    Partition,
    /// The disk with the builds and the backlog is destroyed, and replaced.
    LoseStateDisk,
    LoseDisk,
    HangDisk,
    FillDisk,
    /// A disk is drained, and replaced.
    DrainDisk,
}

/// One fault. All times count from the start of the test.
#[derive(Clone, Debug)]
pub(super) struct Round {
    pub fault: Fault,
    pub victims: Vec<usize>,
    /// The fault took effect between `begin` and `injected`.
    pub begin: Duration,
    pub injected: Duration,
    pub settled: Duration,
}

/// What a call showed about one blob or action result. Both are identified by numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// An upload of the blob was acknowledged, or an action created it.
    Stored(usize),
    Found(usize),
    Missing(usize),
    /// An action result with this output was written; without one, it was deleted.
    Put {
        key: usize,
        output: Option<usize>,
        is_acknowledged: bool,
    },
    /// A lookup returned the action result with this output, or missed.
    Got {
        key: usize,
        output: Option<usize>,
    },
    Failed(Code, String),
    Wrong(String),
}

#[derive(Clone, Debug)]
pub(super) struct Call {
    /// The node that was called, and those that may have executed the action.
    pub nodes: Vec<usize>,
    pub start: Duration,
    pub end: Duration,
    pub event: Event,
}

pub(super) struct History {
    /// `cluster.write` is `sync`.
    pub is_sync: bool,
    pub rounds: Vec<Round>,
    pub calls: Vec<Call>,
}

impl Round {
    fn disrupts(&self, call: &Call) -> bool {
        !matches!(self.fault, Fault::Add | Fault::FillDisk | Fault::DrainDisk)
            && call.start <= self.settled
            && call.end >= self.begin
    }

    fn isolates(&self, call: &Call) -> bool {
        matches!(self.fault, Fault::Freeze | Fault::Partition)
            && self.disrupts(call)
            && call.nodes.iter().any(|node| self.victims.contains(node))
    }
}

impl History {
    /// A description of each call that breaks a rule.
    pub(super) fn violations(&self) -> Vec<String> {
        let describe = |call| Some(format!("{call:?}: {}", self.violation(call)?));
        self.calls.iter().filter_map(describe).collect()
    }

    fn violation(&self, call: &Call) -> Option<String> {
        match &call.event {
            Event::Stored(_) | Event::Found(_) | Event::Put { .. } => None,
            Event::Wrong(_) => Some("wrong content".to_owned()),
            Event::Failed(code, _) => {
                let is_disrupted = self.rounds.iter().any(|round| round.disrupts(call));
                (!is_disrupted || !RETRYABLE.contains(code)).then(|| "failure".to_owned())
            }
            Event::Missing(blob) => Some(format!("broken lease of {:?}", self.lease(*blob, call)?)),
            Event::Got { key, output } => self.lookup_violation(call, *key, *output),
        }
    }

    /// The earlier call because of which `query` must find a blob.
    fn lease(&self, blob: usize, query: &Call) -> Option<&Call> {
        let leases = [Event::Stored(blob), Event::Found(blob)];
        self.calls.iter().find(|call| leases.contains(&call.event) && self.must_see(query, call))
    }

    fn lookup_violation(&self, lookup: &Call, key: usize, got: Option<usize>) -> Option<String> {
        let puts = self.calls.iter().filter_map(|call| match call.event {
            Event::Put { key: written, output, is_acknowledged } if written == key => {
                (call.start <= lookup.end).then_some((call, output, is_acknowledged))
            }
            _ => None,
        });
        let visible = puts.clone().filter(|put| put.2 && self.must_see(lookup, put.0));
        let visible: Vec<&Call> = visible.map(|put| put.0).collect();
        let settled = visible.iter().filter(|put| self.replicated_at(put) <= lookup.start);
        let newest = settled.max_by_key(|put| put.start);
        let is_current = |(put, _, is_acknowledged): &(&Call, Option<usize>, bool)| {
            // A write that failed may still take effect until the cluster has settled.
            let end = if *is_acknowledged { put.end } else { self.settled_after(put) };
            newest.is_none_or(|newest| end >= newest.start)
        };
        let mut outputs = puts.filter(is_current).map(|put| put.1);
        if got.is_some() {
            let is_stale = !outputs.any(|output| output == got);
            return is_stale.then(|| format!("stale or invented result after {newest:?}"));
        }
        let must_hit =
            outputs.all(|output| output.is_some_and(|o| self.lease(o, lookup).is_some()));
        visible.last().filter(|_| must_hit).map(|put| format!("lost result of {put:?}"))
    }

    /// When the cluster first settled after a call.
    fn settled_after(&self, call: &Call) -> Duration {
        let mut times = self.rounds.iter().map(|round| round.settled);
        times.find(|settled| *settled >= call.end).unwrap_or(Duration::MAX)
    }

    /// Whether `query` must see what the `earlier` call wrote or found.
    fn must_see(&self, query: &Call, earlier: &Call) -> bool {
        let is_excused = |round: &Round| {
            let may_be_wiped = matches!(
                round.fault,
                Fault::Wipe | Fault::LoseStateDisk | Fault::LoseDisk | Fault::HangDisk
            ) && earlier.start <= round.injected
                && query.end >= round.begin;
            round.isolates(query)
                || (round.disrupts(query) || may_be_wiped) && !self.survives(earlier, round)
        };
        earlier.end <= query.start && !self.rounds.iter().any(is_excused)
    }

    /// Whether a node other than the victims of a round has the data of a call.
    fn survives(&self, call: &Call, round: &Round) -> bool {
        let is_write = !matches!(call.event, Event::Found(_));
        let has_reached_replicas = is_write && !round.isolates(call);
        let hits_replicas = round.victims.iter().any(|node| holds_replicas(*node));
        self.replicated_at(call) <= round.begin
            || has_reached_replicas && (self.is_sync || !hits_replicas)
    }

    /// From when on the data of a call has both replicas.
    fn replicated_at(&self, call: &Call) -> Duration {
        let settled = self.settled_after(call);
        if let Event::Found(blob) = call.event {
            let mut writes = self.calls.iter().filter(|write| write.event == Event::Stored(blob));
            let is_replicated = writes.any(|write| self.replicated_at(write) <= settled);
            return if is_replicated { settled } else { Duration::MAX };
        }
        let loses_outbox = |round: &Round| {
            let is_victim = |node: &usize| round.victims.contains(node) && !holds_replicas(*node);
            matches!(round.fault, Fault::Kill | Fault::Wipe)
                && call.nodes.iter().any(is_victim)
                && call.start <= round.injected
                && settled > round.begin
        };
        if !self.is_sync && self.rounds.iter().any(loses_outbox) { Duration::MAX } else { settled }
    }
}

#[cfg(test)]
mod tests {
    use super::{Event::*, Fault::*, *};

    const fn put(output: Option<usize>) -> Event {
        Put { key: 0, output, is_acknowledged: true }
    }

    const fn got(output: Option<usize>) -> Event {
        Got { key: 0, output }
    }

    /// Nodes are added from second 10 to 20, and `fault` hits node 1 from second 30 to 40. Each
    /// call is given as its second, its node and its event.
    fn count_violations(fault: Fault, is_sync: bool, calls: &[(u64, usize, Event)]) -> usize {
        let at = Duration::from_secs;
        let round = |fault, begin| Round {
            fault,
            victims: vec![1],
            begin: at(begin),
            injected: at(begin),
            settled: at(begin + 10),
        };
        let call = |(second, node, event): &(u64, usize, Event)| Call {
            nodes: vec![*node],
            start: at(*second),
            end: at(*second) + Duration::from_millis(1),
            event: event.clone(),
        };
        let rounds = vec![round(Add, 10), round(fault, 30)];
        History { is_sync, rounds, calls: calls.iter().map(call).collect() }.violations().len()
    }

    #[test]
    fn a_missing_blob_is_a_violation_unless_a_fault_excuses_it() {
        // The fault, when the blob is stored, when and where it is missing, and the number of
        // violations with async and with sync writes.
        for (fault, stored, (second, node), expect) in [
            (Kill, 2, (1, 2), [0, 0]),
            (Kill, 1, (15, 2), [1, 1]),
            (Kill, 1, (35, 2), [1, 1]),
            (Kill, 25, (35, 2), [0, 1]),
            (Kill, 25, (45, 2), [1, 1]),
            (Wipe, 25, (26, 2), [1, 1]),
            (Wipe, 25, (45, 2), [0, 1]),
            (Wipe, 35, (45, 2), [1, 1]),
            (Wipe, 1, (35, 1), [1, 1]),
            (Partition, 1, (35, 1), [0, 0]),
            (Partition, 1, (35, 2), [1, 1]),
            (Freeze, 1, (45, 1), [1, 1]),
        ] {
            let calls = [(stored, 2, Stored(7)), (second, node, Missing(7))];
            let found = [false, true].map(|is_sync| count_violations(fault, is_sync, &calls));
            assert_eq!(found, expect, "{fault:?} {calls:?}");
        }
    }

    #[test]
    fn lookups_must_return_the_last_settled_write() {
        let written = [(1, 2, Stored(7)), (1, 2, Stored(8)), (2, 2, put(Some(7)))];
        for (later, second, output, expect) in [
            (put(Some(8)), 4, Some(7), 0),
            (put(Some(8)), 25, Some(7), 1),
            (put(Some(8)), 25, Some(8), 0),
            (put(Some(8)), 25, Some(9), 1),
            (put(Some(8)), 25, None, 1),
            (put(Some(9)), 25, None, 0),
            (put(None), 25, None, 0),
            (put(None), 45, Some(7), 1),
            (Put { key: 0, output: Some(8), is_acknowledged: false }, 25, Some(7), 0),
        ] {
            let calls = [&written[..], &[(3, 2, later), (second, 2, got(output))]].concat();
            assert_eq!(count_violations(Kill, false, &calls), expect, "{calls:?}");
        }
    }

    #[test]
    fn only_retryable_failures_during_a_disruption_are_allowed() {
        for (second, event, expect) in [
            (35, Failed(Code::Unavailable, String::new()), 0),
            (15, Failed(Code::Unavailable, String::new()), 1),
            (35, Failed(Code::DataLoss, String::new()), 1),
            (35, Wrong(String::new()), 1),
        ] {
            let calls = [(second, 2, event)];
            assert_eq!(count_violations(Kill, false, &calls), expect, "{calls:?}");
        }
    }
}
