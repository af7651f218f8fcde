//! Restores the order of Bazel's console. Its threads number the progress events, but a busy client
//! sends them in another order, in which a progress bar would erase other lines than its own.

use proto::bep::Progress;
use std::collections::BTreeMap;

/// With more events or bytes waiting, the missing one is given up.
const WAITING_MAX: usize = 64;
const WAITING_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct ProgressOrder {
    /// `None` before the first event, because a stream that resumes does not begin with 0.
    next: Option<i32>,
    waiting: BTreeMap<i32, Progress>,
}

impl ProgressOrder {
    /// Returns the events that are now in order.
    pub(super) fn add(&mut self, number: i32, event: Progress) -> Vec<Progress> {
        let mut next = self.next.unwrap_or(number);
        if number < next {
            return vec![event];
        }
        let mut ready = Vec::from_iter(self.waiting.insert(number, event));
        let bytes: usize = self.waiting.values().map(|it| it.stdout.len() + it.stderr.len()).sum();
        let is_full = self.waiting.len() > WAITING_MAX || bytes > WAITING_BYTES_MAX;
        while let Some(first) = self.waiting.first_entry().filter(|it| is_full || *it.key() == next)
        {
            next = first.key().saturating_add(1);
            ready.push(first.remove());
        }
        self.next = Some(next);
        ready
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Gives up the missing events, and returns those that have waited for them.
    pub(super) fn release(&mut self) -> Vec<Progress> {
        self.next = self.waiting.keys().last().map(|last| last.saturating_add(1)).or(self.next);
        std::mem::take(&mut self.waiting).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_out_in_order_and_none_is_lost() {
        let without_first = Vec::from_iter([0].into_iter().chain(2..100));
        for (sent, expected, waiting) in [
            (&[0, 3, 1, 4, 2][..], &[0, 1, 2, 3, 4][..], 0),
            (&[7, 6, 9, 8], &[7, 6, 8, 9], 0),
            (&[0, 0, 3, 2], &[0, 0, 2, 3], 2),
            (&without_first, &without_first, 0),
        ] {
            let mut order = ProgressOrder::default();
            let event =
                |number: &i32| Progress { stdout: number.to_string(), ..Progress::default() };
            let mut all = Vec::from_iter(sent.iter().flat_map(|it| order.add(*it, event(it))));
            assert_eq!(all.len() + waiting, sent.len(), "{sent:?}");
            all.extend(order.release());
            assert_eq!(all, Vec::from_iter(expected.iter().map(event)));
        }
    }
}
