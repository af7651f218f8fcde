//! Lists parts, the newest first. The indexes select candidates, and the caller checks each one.

use crate::store::{
    Part,
    index::{Index, rows::part_of},
};
use foldhash::HashMap;
use memchr::memmem::Finder;
use std::{cmp::Reverse, io};

/// Rows and candidates after which a scan lets other users of the database proceed.
const SCANNED_ROWS_MAX: i64 = 8192;
const CANDIDATES_MAX: usize = 128;
/// A scan also gets one row in this many that does not match, to know how far it is. It is a prime,
/// because the rows of a list may be evenly spaced.
const SAMPLE_ROWS: i64 = 251;
const PATTERN_CHARS_MAX: usize = 100;
/// Whole IDs in one search.
const IDS_MAX: usize = 1000;

pub(in crate::store) struct Search<'a> {
    pub is_calls: bool,
    pub instance: Option<&'a str>,
    /// If either is set, the remaining fields are left to the caller's check.
    pub id_prefix: &'a str,
    pub ids: &'a [String],
    pub since_ms: i64,
    /// 0 for no limit.
    pub before_ms: i64,
    /// What the search text must contain.
    pub needles: Vec<String>,
}

impl Search<'_> {
    /// A pattern that all matches have. SQLite skips a row faster than it returns one.
    fn pattern(&self) -> String {
        let longest = self.needles.iter().max_by_key(|needle| needle.len());
        let letters = longest.into_iter().flat_map(|needle| needle.chars()).take(PATTERN_CHARS_MAX);
        format!("*{}*", letters.collect::<String>().replace(['*', '['], "?"))
    }
}

struct Candidate {
    is_exact: bool,
    started_ms: i64,
    instance: String,
    position: i64,
}

impl Index {
    /// At least the first `count` items of each instance that `accept` makes of the candidates.
    /// Only the node that a user calls knows which instances the user may see.
    pub(in crate::store) fn search<T>(
        &self,
        search: &Search<'_>,
        count: usize,
        mut accept: impl FnMut(Part) -> Option<T>,
    ) -> io::Result<Vec<T>> {
        let mut items = Vec::new();
        let mut take = |position: i64, taken: &mut usize| -> io::Result<()> {
            if *taken < count {
                let statement = "SELECT is_calls, content FROM parts WHERE rowid = ?1";
                let item = self.select(statement, [position], part_of)?.pop().and_then(&mut accept);
                *taken += usize::from(item.is_some());
                items.extend(item);
            }
            Ok(())
        };
        if !search.id_prefix.is_empty() || !search.ids.is_empty() {
            let mut taken = HashMap::<String, usize>::default();
            for Candidate { instance, position, .. } in self.find_by_id(search)? {
                take(position, taken.entry(instance).or_default())?;
            }
            return Ok(items);
        }
        let _scanning = self.scans.clone();
        let instances: Vec<String> = match search.instance {
            Some(instance) => vec![instance.to_owned()],
            None => self.select("SELECT DISTINCT instance FROM owners", [], |row| row.get(0))?,
        };
        // A build with events is searched by those, so that a search reads one row for it.
        let lists: &[u8] = match (search.is_calls, search.needles.is_empty()) {
            (false, _) => &[0],
            (true, false) => &[1],
            (true, true) => &[1, 2],
        };
        for range in lists.iter().flat_map(|list| instances.iter().map(|name| (*list, &**name))) {
            let mut before_ms =
                Some(if search.before_ms == 0 { i64::MAX } else { search.before_ms });
            let mut taken = 0;
            while let Some(limit_ms) = before_ms.filter(|_| taken < count) {
                let positions;
                (positions, before_ms) = self.scan(search, range, limit_ms)?;
                positions.into_iter().try_for_each(|position| take(position, &mut taken))?;
                std::thread::yield_now();
            }
        }
        Ok(items)
    }

    /// Exact matches come first, so that no number of longer IDs hides them.
    fn find_by_id(&self, search: &Search<'_>) -> io::Result<Vec<Candidate>> {
        let statement = "SELECT id = ?2, started_ms, instance, rowid FROM parts INDEXED BY by_id
            WHERE is_calls = ?1 AND id BETWEEN ?2 AND ?3";
        let prefix = (search.id_prefix, format!("{}{}", search.id_prefix, char::MAX));
        let whole = search.ids.iter().take(IDS_MAX).map(|id| (&**id, id.clone()));
        let mut candidates = Vec::new();
        for (first, last) in whole.chain(search.ids.is_empty().then_some(prefix)) {
            candidates.extend(self.select(statement, (search.is_calls, first, last), |row| {
                let (is_exact, started_ms, instance, position) = row.try_into()?;
                Ok(Candidate { is_exact, started_ms, instance, position })
            })?);
        }
        candidates.sort_by_key(|one| Reverse((one.is_exact, one.started_ms, one.position)));
        candidates.dedup_by_key(|one| one.position);
        Ok(candidates)
    }

    /// The next candidates in a list (see `schema.sql`) and an instance, and the `before_ms` that
    /// continues after them.
    fn scan(
        &self,
        search: &Search<'_>,
        (list, instance): (u8, &str),
        before_ms: i64,
    ) -> io::Result<(Vec<i64>, Option<i64>)> {
        let needles: Vec<_> = search.needles.iter().map(Finder::new).collect();
        self.with(|database| {
            let mut statement = database.prepare_cached(
                "SELECT search_text, started_ms, rowid FROM parts INDEXED BY by_start
                 WHERE list = ?1 AND instance = ?2 AND started_ms >= ?3 AND started_ms < ?4
                   AND (search_text GLOB ?5 OR rowid % ?6 = 0)
                 ORDER BY started_ms DESC",
            )?;
            let values =
                (list, instance, search.since_ms, before_ms, search.pattern(), SAMPLE_ROWS);
            let mut rows = statement.query(values)?;
            let (mut positions, mut scanned, mut last_ms) = (Vec::new(), 0, None);
            while let Some(row) = rows.next()? {
                // Rows with the same time stay together.
                if scanned >= SCANNED_ROWS_MAX || positions.len() >= CANDIDATES_MAX {
                    let started_ms: i64 = row.get(1)?;
                    if *last_ms.get_or_insert(started_ms) != started_ms {
                        return Ok((positions, last_ms));
                    }
                }
                let position: i64 = row.get(2)?;
                scanned += if position % SAMPLE_ROWS == 0 { SAMPLE_ROWS } else { 0 };
                let text = row.get_ref(0)?.as_bytes()?;
                if needles.iter().all(|needle| needle.find(text).is_some()) {
                    positions.push(position);
                }
            }
            Ok((positions, None))
        })
    }
}
