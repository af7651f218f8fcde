//! Decides whether a record is a hit, from the facts that a lookup has gathered so far. A miss is
//! always safe, so every doubt ends in one. A deleted record is no fact: it reads as absent.

/// Who vouches for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// This node, to which every newer version is sent.
    Owner,
    /// A replica or the upstream. This node's copy of their record may lack a newer version.
    Copy,
    /// No one. There is no record, or only one on this node, which is no replica. The replicas may
    /// have evicted a newer version.
    Unconfirmed,
}

/// What is known of the blobs that a record names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outputs {
    Unchecked,
    Available,
    /// One is missing, or the record is a tombstone or malformed.
    Incomplete,
}

/// What is known of the upstream's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpstreamAnswer {
    /// There is no upstream, or it has confirmed or supplied the record.
    Settled,
    /// It is needed only after a miss.
    NotDue,
    /// The record must be revalidated.
    Due,
    Miss,
    Failed,
}

/// What a lookup knows.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) source: Source,
    /// Also true if there are no other nodes.
    pub(super) has_queried_replicas: bool,
    pub(super) outputs: Outputs,
    pub(super) upstream: UpstreamAnswer,
    /// Whether the upstream's previous answer contradicted the record.
    pub(super) is_withdrawn: bool,
}

/// What a lookup does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Serve,
    Miss,
    QueryReplicas,
    CheckOutputs,
    QueryUpstream,
}

pub(super) fn decide(facts: Facts) -> Step {
    let is_usable = facts.source != Source::Unconfirmed && facts.outputs != Outputs::Incomplete;
    let is_newest = is_usable && facts.source == Source::Owner;
    match facts.upstream {
        _ if !is_newest && !facts.has_queried_replicas => Step::QueryReplicas,
        UpstreamAnswer::Miss => Step::Miss,
        UpstreamAnswer::Failed if facts.is_withdrawn => Step::Miss,
        _ if is_usable && facts.outputs == Outputs::Unchecked => Step::CheckOutputs,
        UpstreamAnswer::Due => Step::QueryUpstream,
        _ if is_usable => Step::Serve,
        UpstreamAnswer::NotDue => Step::QueryUpstream,
        UpstreamAnswer::Settled | UpstreamAnswer::Failed => Step::Miss,
    }
}

#[cfg(test)]
mod tests {
    use super::{Outputs::*, Source::*, Step::*, *};
    use UpstreamAnswer::{Due, Failed, NotDue, Settled};

    #[test]
    fn each_combination_of_facts_has_its_step() {
        for (source, has_queried_replicas, outputs, upstream, is_withdrawn, step) in [
            (Owner, false, Unchecked, Settled, false, CheckOutputs),
            (Owner, false, Available, Settled, false, Serve),
            (Owner, false, Incomplete, Settled, false, QueryReplicas),
            (Owner, true, Incomplete, Settled, false, Miss),
            (Copy, false, Available, Settled, false, QueryReplicas),
            (Copy, true, Available, Settled, false, Serve),
            (Unconfirmed, false, Unchecked, Settled, false, QueryReplicas),
            (Unconfirmed, true, Available, Settled, false, Miss),
            (Unconfirmed, true, Unchecked, NotDue, false, QueryUpstream),
            (Unconfirmed, true, Available, Failed, false, Miss),
            (Unconfirmed, false, Unchecked, NotDue, false, QueryReplicas),
            (Unconfirmed, true, Unchecked, Failed, false, Miss),
            (Copy, false, Available, NotDue, false, QueryReplicas),
            (Copy, true, Available, NotDue, false, Serve),
            (Copy, true, Incomplete, NotDue, false, QueryUpstream),
            (Owner, false, Unchecked, Due, false, CheckOutputs),
            (Owner, false, Available, Due, true, QueryUpstream),
            (Owner, false, Available, UpstreamAnswer::Miss, false, Miss),
            (Owner, false, Unchecked, Failed, false, CheckOutputs),
            (Owner, false, Available, Failed, false, Serve),
            (Owner, false, Available, Failed, true, Miss),
        ] {
            let facts = Facts { source, has_queried_replicas, outputs, upstream, is_withdrawn };
            assert_eq!(decide(facts), step, "{facts:?}");
        }
    }

    #[test]
    fn only_a_confirmed_record_with_its_outputs_is_served_and_no_query_is_repeated() {
        for source in [Owner, Copy, Unconfirmed] {
            for outputs in [Unchecked, Available, Incomplete] {
                for upstream in [Due, NotDue, Settled, Failed, UpstreamAnswer::Miss] {
                    for flags in 0..4 {
                        let (has_queried_replicas, is_withdrawn) = (flags & 1 > 0, flags & 2 > 0);
                        let facts =
                            Facts { source, has_queried_replicas, outputs, upstream, is_withdrawn };
                        let is_allowed = match decide(facts) {
                            Serve => {
                                outputs == Available
                                    && source != Unconfirmed
                                    && (source == Owner || has_queried_replicas)
                            }
                            QueryReplicas => !has_queried_replicas,
                            CheckOutputs => outputs == Unchecked && source != Unconfirmed,
                            QueryUpstream => matches!(upstream, Due | NotDue),
                            Miss => true,
                        };
                        assert!(is_allowed, "{facts:?}");
                    }
                }
            }
        }
    }
}
