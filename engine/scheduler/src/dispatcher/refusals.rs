//! Refuses the tickets that would otherwise wait without end.

use crate::dispatcher::{Dispatcher, SILENCE_MAX, classes::Class, tickets::TicketKey};
use action::ExecError;
use proto::node::ticket_refusal::Reason;
use std::time::Duration;

/// How long a refusal waits for the reports of all nodes.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(10);
/// How long a ticket waits while the network separates it from all nodes that could run it. The
/// client's retry may reach a better connected node.
pub(crate) const CUT_OFF_TIME_MAX: Duration = Duration::from_secs(30);
/// Consecutive failed calls after which a member is taken to be cut off from an executor.
const CUT_OFF_FAILURES: u32 = 6;

impl Dispatcher {
    pub(super) fn refuse_immediate(&mut self) {
        for key in std::mem::take(&mut self.immediate) {
            if self.waiting(key).is_some() {
                self.refuse(key, Reason::Busy, String::new());
            }
        }
    }

    /// Refuses a ticket if all nodes that take it have turned out to be unfit.
    pub(super) fn refuse_if_unfit(&mut self, key: TicketKey) {
        let Some(ticket) = self.waiting(key) else { return };
        let class = &self.classes.all[&ticket.class];
        let unfit =
            ticket.unfit_at.iter().filter(|node| class.is_taken_by(**node, &self.executors));
        let unfit: Vec<_> = unfit.copied().collect();
        if !unfit.is_empty() && unfit.len() >= class.active_nodes(&self.executors) as usize {
            let message = format!("the action can't be prepared on {}", self.list_names(unfit));
            self.refuse(key, Reason::Unfit, message);
        }
    }

    /// Refuses a ticket if its node's calls to all nodes that take it keep failing.
    pub(super) fn refuse_if_unreachable(&mut self, key: TicketKey) {
        let Some(ticket) = self.waiting(key) else { return };
        if ticket.waited_before.saturating_add(self.now - ticket.submitted) < CUT_OFF_TIME_MAX {
            return;
        }
        let class = &self.classes.all[&ticket.class];
        let failing = self.members[&key.origin].pauses.iter().filter(|(node, pause)| {
            pause.failures >= CUT_OFF_FAILURES
                && self.now < pause.until
                && class.only.is_none()
                && class.is_taken_by(**node, &self.executors)
        });
        let failing: Vec<_> = failing.map(|(node, _)| *node).collect();
        if !failing.is_empty() && failing.len() >= class.active_nodes(&self.executors) as usize {
            let (origin, failing) = (self.list_names([key.origin]), self.list_names(failing));
            let message = format!(
                "the actions that {origin} sends to {failing} keep failing, and no other node can \
                 run this one; the log of {origin} has the reason"
            );
            self.refuse(key, Reason::Unsettled, message);
        }
    }

    /// Whether the nodes of a class may exist, but report to another dispatcher.
    fn is_cut_off(&self, class: &Class) -> bool {
        let has_reporting = self.executors.groups.values().any(|one| one.active > one.strays);
        // An executor that has just started or died is missing for a moment.
        let is_lasting = |since: &Duration| self.now - *since >= self.config.scaled(SILENCE_MAX);
        let has_missing = self.missing_executors.values().any(is_lasting);
        class.stray_nodes(&self.executors) > 0
            || (class.only.is_none() && !has_reporting && has_missing)
    }

    /// Refuses the tickets that have waited too long for a node that takes them.
    pub(super) fn refuse_unserved(&mut self) {
        let (now, is_settled) = (self.now, self.is_settled());
        for class in self.classes.all.values_mut() {
            let is_served =
                class.active_nodes(&self.executors) > class.stray_nodes(&self.executors);
            class.unserved_since = class.unserved_since.or(Some(now)).filter(|_| !is_served);
        }
        let mut expired = Vec::new();
        for class in self.classes.all.values() {
            let Some(since) = class.unserved_since else { continue };
            let limit = match (&class.refusal, is_settled) {
                (None, _) if self.is_cut_off(class) => CUT_OFF_TIME_MAX,
                (None, _) => self.config.pool_wait,
                (Some(_), false) => self.config.scaled(SETTLING_TIME_MAX),
                (Some(_), true) => Duration::ZERO,
            };
            if now - since >= limit {
                let keys = class.places().map(|place| place.ticket);
                expired.extend(keys.filter(|key| now - self.tickets[key].submitted >= limit));
            }
        }
        for key in expired {
            self.refuse_as_unserved(key);
        }
    }

    pub(super) fn refuse_as_unserved(&mut self, key: TicketKey) {
        let class = &self.classes.all[&self.tickets[&key].class];
        let (reason, message) = match &class.refusal {
            Some(ExecError::Invalid(message)) => (Reason::Invalid, message.clone()),
            Some(error) if self.is_settled() => (Reason::NoExecutor, error.to_string()),
            Some(error) => (Reason::Unsettled, format!("not all nodes are reachable; {error}")),
            None if self.is_cut_off(class) => {
                let missing = self.describe_missing().unwrap_or_default();
                (Reason::Unsettled, format!("not all nodes are reachable; {missing}"))
            }
            None => {
                let (pool, platform) = (&class.pool, class.platform_text());
                let limit = self.config.pool_wait;
                let message = format!(
                    "no node of pool {pool:?} with the platform properties [{platform}] was \
                     available for {limit:?} (cluster.pool_wait)"
                );
                (Reason::NoExecutor, message)
            }
        };
        self.refuse(key, reason, message);
    }
}
