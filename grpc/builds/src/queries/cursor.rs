//! Pages through a long list of builds, from the newest to the oldest.

use std::time::{Duration, Instant, UNIX_EPOCH};

/// Builds in one page.
pub(super) const PAGE_BUILDS: u32 = 4000;

pub(super) struct Cursor {
    /// `None` at the end; 0 for no limit.
    before_ms: Option<i64>,
    deadline: Instant,
    has_skipped: bool,
}

impl Cursor {
    pub(super) fn new(before_ms: i64, time_max: Duration) -> Self {
        Self { before_ms: Some(before_ms), deadline: Instant::now() + time_max, has_skipped: false }
    }

    /// The `before_ms` of the next page.
    pub(super) fn next_page(&self) -> Option<i64> {
        self.before_ms.filter(|_| Instant::now() < self.deadline)
    }

    /// Takes a page, sorted by start time, and removes the builds that the next page has too.
    pub(super) fn advance<T>(&mut self, page: &mut Vec<T>, started_ms: impl Fn(&T) -> i64) {
        self.before_ms = page.get(PAGE_BUILDS as usize - 1).map(&started_ms);
        let Some(last_ms) = self.before_ms else { return };
        if started_ms(&page[0]) > last_ms {
            page.retain(|build| started_ms(build) > last_ms);
            self.before_ms = Some(last_ms + 1);
        } else {
            page.retain(|build| started_ms(build) == last_ms);
            self.has_skipped = true;
        }
    }

    /// What the pages have not covered.
    pub(super) fn gaps(&self) -> impl Iterator<Item = String> {
        let rest = self.before_ms.map(|before_ms| {
            let time = UNIX_EPOCH + Duration::from_millis(before_ms.unsigned_abs());
            let time = humantime::format_rfc3339_seconds(time);
            format!("builds before {time} were not read: the query hit its time limit")
        });
        let skipped = "too many builds started in the same millisecond".to_owned();
        rest.into_iter().chain(self.has_skipped.then_some(skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_build_is_on_one_page_or_a_gap_says_otherwise() {
        for (per_ms, is_whole) in [(1, true), (7, true), (3999, true), (4001, false)] {
            let all: Vec<i64> = (0..10_000).rev().map(|number| 1 + number / per_ms).collect();
            let (mut cursor, mut seen) = (Cursor::new(0, Duration::from_secs(600)), Vec::new());
            while let Some(before_ms) = cursor.next_page() {
                let older = all.iter().copied().filter(|&ms| before_ms == 0 || ms < before_ms);
                let mut page: Vec<i64> = older.take(PAGE_BUILDS as usize).collect();
                cursor.advance(&mut page, |&ms| ms);
                seen.extend(page);
            }
            assert_eq!([seen == all, cursor.gaps().count() == 0], [is_whole; 2], "{per_ms}");
        }
    }
}
