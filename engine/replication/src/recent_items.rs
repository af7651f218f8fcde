//! Remembers for a while what was used or done, by its hash.

use foldhash::{HashSet, quality::RandomState};
use std::{
    hash::{BuildHasher, Hash},
    time::Duration,
};
use tokio::time::Instant;

/// Items of the last one or two ages. One that has the same hash as another counts as that one;
/// there is none among 2^64.
pub(super) struct RecentItems {
    hasher: RandomState,
    recent: HashSet<u64>,
    earlier: HashSet<u64>,
    /// When `recent` was begun, and when it got its last item.
    since: Instant,
    last_insert: Instant,
    count_max: usize,
    age: Duration,
}

impl RecentItems {
    /// Remembers `count_max` items of each age, of 8 bytes each.
    pub(super) fn new(count_max: usize, age: Duration) -> Self {
        let (recent, earlier, since) = (HashSet::default(), HashSet::default(), Instant::now());
        Self {
            hasher: RandomState::default(),
            recent,
            earlier,
            since,
            last_insert: since,
            count_max,
            age,
        }
    }

    pub(super) fn insert(&mut self, item: impl Hash) {
        let now = Instant::now();
        let age = now - self.since;
        if self.recent.len() >= self.count_max || age >= self.age {
            // The tables keep their size: growing one would pause a data core.
            std::mem::swap(&mut self.earlier, &mut self.recent);
            self.recent.clear();
            if age >= self.age * 2 {
                self.earlier.clear();
            }
            self.since = now;
        }
        self.last_insert = now;
        self.recent.insert(self.hasher.hash_one(item));
    }

    pub(super) fn contains(&self, item: impl Hash) -> bool {
        // After two ages nothing is recent, even if no insert has come since.
        let hash = self.hasher.hash_one(item);
        let sets = [(&self.recent, self.last_insert), (&self.earlier, self.since)];
        sets.iter().any(|(set, until)| set.contains(&hash) && until.elapsed() < self.age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn items_are_remembered_for_a_while_and_up_to_a_number() {
        const AGE: Duration = Duration::from_secs(60);
        let mut items = RecentItems::new(2, AGE);
        items.insert("x");
        assert!(items.contains("x") && !items.contains("y"));
        tokio::time::advance(AGE).await;
        assert!(!items.contains("x"), "nothing came since");
        items.insert("y");
        assert!(items.contains("x") && items.contains("y"));
        tokio::time::advance(AGE).await;
        items.insert("z");
        assert!(!items.contains("x"));
        tokio::time::advance(2 * AGE).await;
        items.insert("later");
        assert!(!items.contains("z"), "an insert does not bring back what was forgotten");
        ["1", "2", "3"].into_iter().for_each(|item| items.insert(item));
        assert!(!items.contains("y") && items.contains("later") && items.contains("3"));
    }

    #[tokio::test(start_paused = true)]
    async fn an_item_that_comes_late_in_an_age_is_remembered_for_a_whole_one() {
        let mut items = RecentItems::new(2, Duration::from_secs(60));
        tokio::time::advance(Duration::from_secs(59)).await;
        items.insert("x");
        tokio::time::advance(Duration::from_secs(59)).await;
        assert!(items.contains("x"));
    }
}
