//! Combines small queries to one server: those that arrive during a call share the next call.
//!
//! 1. A query to a server without a call in flight is sent immediately.
//! 2. Others wait until a call ends, until they fill a call, or for [`WAIT_MAX`].
//! 3. At the limit of calls in flight, all further queries wait.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};
use tokio::time::Instant;

/// How long a query waits for a call that others have begun.
const WAIT_MAX: Duration = Duration::from_millis(5);
/// Calls to one server that are in flight.
const CALLS_MAX: usize = 8;
/// That limit for a distant server. With one call per [`WAIT_MAX`], it lasts for a round trip of
/// 320 ms.
const DISTANT_CALLS_MAX: usize = 64;
/// Queries that fill a call: a larger call would save little.
const QUERIES_ENOUGH: usize = 64;
/// Bytes to read that fill a call.
const BYTES_ENOUGH: u64 = 256 << 10;
/// Queries in one call.
const QUERIES_MAX: usize = 1024;

/// Queries that wait for a call. Only those with the same server `S` share one.
pub struct CombinedQueries<S, Q> {
    servers: BTreeMap<S, ServerQueries<Q>>,
    /// Bytes that one call reads. A larger query goes alone.
    call_bytes_max: u64,
    calls_max: usize,
    waiting: usize,
}

struct ServerQueries<Q> {
    /// With their bytes, and since when they wait.
    waiting: VecDeque<(Q, u64, Instant)>,
    waiting_bytes: u64,
    calls: usize,
}

impl<Q> ServerQueries<Q> {
    fn may_go(&self, now: Instant, calls_max: usize) -> bool {
        let Some((_, _, since)) = self.waiting.front() else { return false };
        let is_enough = self.waiting.len() >= QUERIES_ENOUGH || self.waiting_bytes >= BYTES_ENOUGH;
        self.calls == 0
            || self.calls < calls_max && (is_enough || now.duration_since(*since) >= WAIT_MAX)
    }
}

impl<S: Copy + Ord, Q> CombinedQueries<S, Q> {
    /// For calls that read at most so many bytes.
    #[must_use]
    pub const fn new(call_bytes_max: u64) -> Self {
        Self { servers: BTreeMap::new(), call_bytes_max, calls_max: CALLS_MAX, waiting: 0 }
    }

    /// Allows more calls in flight if the servers may be far away.
    pub(crate) fn at_distance(self, is_distant: bool) -> Self {
        Self { calls_max: if is_distant { DISTANT_CALLS_MAX } else { CALLS_MAX }, ..self }
    }

    /// Adds a query about this many bytes.
    pub fn add(&mut self, server: S, query: Q, bytes: u64, now: Instant) {
        let queries = self.servers.entry(server).or_insert_with(|| ServerQueries {
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            calls: 0,
        });
        queries.waiting.push_back((query, bytes, now));
        queries.waiting_bytes = queries.waiting_bytes.saturating_add(bytes);
        self.waiting += 1;
    }

    /// The queries of the next call that may begin now, in the order in which they came. The call
    /// is in flight until [`Self::end_call`].
    pub fn begin_call(&mut self, now: Instant) -> Option<(S, Vec<Q>)> {
        if self.waiting == 0 {
            return None;
        }
        let mut servers = self.servers.iter_mut();
        let (&server, queries) =
            servers.find(|(_, queries)| queries.may_go(now, self.calls_max))?;
        let (mut call, mut call_bytes) = (Vec::new(), 0_u64);
        while let Some((_, bytes, _)) = queries.waiting.front()
            && (call.is_empty() || call_bytes.saturating_add(*bytes) <= self.call_bytes_max)
            && call.len() < QUERIES_MAX
            && let Some((query, bytes, _)) = queries.waiting.pop_front()
        {
            call_bytes = call_bytes.saturating_add(bytes);
            call.push(query);
        }
        queries.waiting_bytes = queries.waiting_bytes.saturating_sub(call_bytes);
        queries.calls += 1;
        self.waiting -= call.len();
        Some((server, call))
    }

    /// Tells that a call to a server has ended.
    pub fn end_call(&mut self, server: S) {
        if let Some(queries) = self.servers.get_mut(&server) {
            queries.calls -= 1;
            if queries.calls == 0 && queries.waiting.is_empty() {
                self.servers.remove(&server);
            }
        }
    }

    /// When the next call may begin, if none ends before.
    #[must_use]
    pub fn next_call_at(&self) -> Option<Instant> {
        if self.waiting == 0 {
            return None;
        }
        let servers = self.servers.values().filter(|queries| queries.calls < self.calls_max);
        let first = servers.filter_map(|queries| queries.waiting.front());
        first.map(|(_, _, since)| *since + WAIT_MAX).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::random::SeededRandom;

    const BYTES_MAX: u64 = 1 << 20;

    #[test]
    fn the_first_query_goes_at_once_and_the_next_ones_together() {
        let (mut queries, now) = (CombinedQueries::new(BYTES_MAX), Instant::now());
        queries.add(1, 'a', 9, now);
        assert_eq!(queries.begin_call(now), Some((1, vec!['a'])));
        queries.add(1, 'b', 9, now);
        queries.add(2, 'c', 9, now);
        queries.add(1, 'd', 9, now);
        assert_eq!(queries.begin_call(now), Some((2, vec!['c'])), "another server");
        assert_eq!(queries.begin_call(now), None);
        assert_eq!(queries.next_call_at(), Some(now + WAIT_MAX));
        queries.end_call(1);
        assert_eq!(queries.begin_call(now), Some((1, vec!['b', 'd'])));
        queries.add(1, 'e', 9, now);
        assert_eq!(queries.begin_call(now + WAIT_MAX), Some((1, vec!['e'])), "a slow server");
        assert_eq!((queries.next_call_at(), queries.begin_call(now)), (None, None));
    }

    #[test]
    fn what_is_worth_a_call_does_not_wait() {
        let now = Instant::now();
        for (count, bytes, calls) in [
            (QUERIES_ENOUGH - 1, 1, [1, 0]),
            (QUERIES_ENOUGH, 1, [1, QUERIES_ENOUGH]),
            (2, BYTES_ENOUGH / 2, [1, 2]),
            (2, BYTES_MAX, [1, 1]),
            (QUERIES_MAX + 7, 0, [1, QUERIES_MAX]),
        ] {
            let mut queries = CombinedQueries::new(BYTES_MAX);
            queries.add(0, (), 0, now);
            let first = queries.begin_call(now).map_or(0, |(_, call)| call.len());
            (0..count).for_each(|_| queries.add(0, (), bytes, now));
            let second = queries.begin_call(now).map_or(0, |(_, call)| call.len());
            assert_eq!([first, second], calls, "{count} of {bytes} bytes");
        }
    }

    /// Histories of queries and calls under a seed.
    #[test]
    fn every_query_is_queried_once_in_order_and_soon() {
        for seed in 0..300 {
            let mut random = SeededRandom::new(seed);
            let mut queries = CombinedQueries::new(BYTES_MAX);
            let (mut now, mut under_way) = (Instant::now(), Vec::new());
            let (mut added, mut asked) = ([0_u32; 3], [0_u32; 3]);
            let mut since = vec![Vec::new(); 3];
            for _ in 0..2000 {
                match random.index(4) {
                    0 | 1 => {
                        let server = random.index(3);
                        let bytes = random.choose(&[0, 4 << 10, BYTES_MAX / 3, 2 * BYTES_MAX]);
                        let number = u16::try_from(server).unwrap();
                        queries.add(number, (added[server], bytes), bytes, now);
                        added[server] += 1;
                        since[server].push(now);
                    }
                    2 if !under_way.is_empty() => {
                        let ended = under_way.swap_remove(random.index(under_way.len()));
                        queries.end_call(ended);
                    }
                    _ => now += random.duration_up_to(WAIT_MAX),
                }
                while let Some((server, call)) = queries.begin_call(now) {
                    let at = usize::from(server);
                    let bytes: u64 = call.iter().map(|(_, bytes)| bytes).sum();
                    assert!(call.len() == 1 || bytes <= BYTES_MAX, "seed {seed}: {bytes} bytes");
                    for (number, _) in call {
                        assert_eq!(number, asked[at], "seed {seed}");
                        asked[at] += 1;
                    }
                    under_way.push(server);
                }
                for at in 0..3 {
                    let calls = under_way.iter().filter(|one| usize::from(**one) == at).count();
                    let waits = asked[at] < added[at];
                    assert!(calls <= CALLS_MAX && !(waits && calls == 0), "seed {seed}");
                    let is_late = || now - since[at][asked[at] as usize] >= WAIT_MAX;
                    assert!(!waits || calls == CALLS_MAX || !is_late(), "seed {seed}");
                }
            }
        }
    }
}
