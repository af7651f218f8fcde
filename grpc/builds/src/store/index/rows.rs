//! The statements that write and read single parts, and that select them for maintenance.

use crate::store::{Key, Part, index::Index, part::file_hash};
use rusqlite::{Error, Params, Row, params, types::Type};
use std::io;

/// Rows that one statement returns for maintenance.
const BATCH_ROWS: i64 = 500;

/// A part with its state of replication.
pub(crate) struct Placed {
    pub part: Part,
    /// Continues a listing.
    pub position: i64,
    pub placement: u64,
}

/// Decodes a row that begins with `is_calls, content`.
pub(super) fn part_of(row: &Row<'_>) -> rusqlite::Result<Part> {
    let damaged = |error| Error::FromSqlConversionFailure(1, Type::Blob, Box::new(error));
    Part::decode(row.get(0)?, row.get_ref(1)?.as_blob()?).map_err(damaged)
}

fn key_of(row: &Row<'_>) -> rusqlite::Result<Key> {
    row.get(0).map(Key)
}

impl Index {
    /// Adds or replaces a part, which then counts as not replicated.
    pub(in crate::store) fn put(&self, part: &Part) -> io::Result<()> {
        let (key, columns, content) = (part.key(), part.columns(), part.encode());
        let record_id = columns.record_id.cast_signed();
        self.with(|database| {
            let mut insert = database.prepare_cached(
                "INSERT INTO parts
                 VALUES (?1, ?2, ?2 != 0, ?2 != 0, ?3, ?4, ?5, ?6, ?7, ?8, ?8,
                     ?9, ?10, ?11, 0, ?12, ?13)
                 ON CONFLICT DO UPDATE SET updated_ms = ?8, bytes = ?9, is_open = ?10,
                   is_refused = ?11, placement = 0, file_hash = ?12, content = ?13",
            )?;
            insert.execute(params![
                key.0,
                record_id,
                columns.instance,
                columns.id,
                columns.caller,
                columns.started_ms,
                columns.search_text,
                columns.updated_ms,
                columns.bytes.cast_signed(),
                columns.is_open,
                columns.is_refused,
                columns.file_hash,
                content,
            ])?;
            // Separately, because assigning an unchanged value would rewrite the large indexes.
            let mut update = database.prepare_cached(
                "UPDATE parts SET started_ms = ?3, search_text = ?4
                 WHERE key = ?1 AND record_id = ?2 AND (started_ms != ?3 OR search_text != ?4)",
            )?;
            update.execute(params![key.0, record_id, columns.started_ms, columns.search_text])?;
            Ok(())
        })
    }

    pub(in crate::store) fn remove(&self, key: Key, record_id: u64) -> io::Result<()> {
        let statement = "DELETE FROM parts WHERE key = ?1 AND record_id = ?2";
        self.execute(statement, (key.0, record_id.cast_signed()))
    }

    pub(in crate::store) fn get(&self, key: Key, record_id: u64) -> io::Result<Option<Part>> {
        let statement = "SELECT is_calls, content FROM parts WHERE key = ?1 AND record_id = ?2";
        Ok(self.select(statement, (key.0, record_id.cast_signed()), part_of)?.pop())
    }

    pub(in crate::store) fn parts_of(&self, key: Key) -> io::Result<Vec<Part>> {
        self.select("SELECT is_calls, content FROM parts WHERE key = ?1", [key.0], part_of)
    }

    /// Whether a row describes the record file with this name and length.
    pub(in crate::store) fn has_file(&self, name: &str, file_bytes: u64) -> io::Result<bool> {
        let statement = "SELECT 1 FROM parts WHERE file_hash = ?1";
        Ok(!self.select(statement, [file_hash(name, file_bytes)], |_| Ok(()))?.is_empty())
    }

    pub(in crate::store) fn open_streams(&self) -> io::Result<Vec<Key>> {
        self.select("SELECT key FROM parts WHERE is_open", [], key_of)
    }

    /// Some builds none of whose parts has changed since this time.
    pub(in crate::store) fn unchanged_since(&self, time_ms: i64) -> io::Result<Vec<Key>> {
        let statement = "SELECT key FROM parts AS old WHERE created_ms < ?1
            AND NOT EXISTS (SELECT 1 FROM parts WHERE key = old.key AND updated_ms >= ?1) LIMIT ?2";
        self.select(statement, (time_ms, BATCH_ROWS), key_of)
    }

    /// If all parts take more than `bytes_max`, the oldest build of the caller and instance that
    /// use most. Running builds come last.
    pub(in crate::store) fn excess_build(&self, bytes_max: u64) -> io::Result<Option<Key>> {
        let statement = "SELECT instance, caller FROM owners
            WHERE (SELECT sum(bytes) FROM owners) > ?1 ORDER BY bytes DESC LIMIT 1";
        let bytes_max = i64::try_from(bytes_max).unwrap_or(i64::MAX);
        let mut owner =
            self.select(statement, [bytes_max], |row| <(String, String)>::try_from(row))?;
        let Some((instance, caller)) = owner.pop() else { return Ok(None) };
        let statement = "SELECT key FROM parts AS old WHERE instance = ?1 AND caller = ?2
            AND (?3 OR NOT EXISTS (SELECT 1 FROM parts WHERE key = old.key AND is_open))
            ORDER BY created_ms LIMIT 1";
        let oldest =
            |with_open: bool| self.select(statement, (&instance, &caller, with_open), key_of);
        oldest(false)?.pop().map_or_else(|| Ok(oldest(true)?.pop()), |key| Ok(Some(key)))
    }

    /// The records of only refused calls, without the newest `count`.
    pub(in crate::store) fn excess_refusals(&self, count: usize) -> io::Result<Vec<Part>> {
        let statement = "SELECT is_calls, content FROM parts WHERE is_refused
            ORDER BY created_ms DESC LIMIT ?1 OFFSET ?2";
        self.select(statement, (BATCH_ROWS, count as i64), part_of)
    }

    pub(in crate::store) fn placements(
        &self,
        position: i64,
        only_unplaced: bool,
    ) -> io::Result<Vec<Placed>> {
        let statement = format!(
            "SELECT is_calls, content, rowid, placement FROM parts WHERE rowid > ?1 {}
             ORDER BY rowid LIMIT ?2",
            if only_unplaced { "AND placement = 0" } else { "" }
        );
        self.select(&statement, (position, BATCH_ROWS), |row| {
            let placement = row.get::<_, i64>(3)?.cast_unsigned();
            Ok(Placed { part: part_of(row)?, position: row.get(2)?, placement })
        })
    }

    pub(in crate::store) fn set_placement(&self, part: &Placed, placement: u64) -> io::Result<()> {
        let statement = "UPDATE parts SET placement = ?1 WHERE rowid = ?2 AND content = ?3";
        self.execute(statement, (placement.cast_signed(), part.position, part.part.encode()))
    }

    fn execute(&self, statement: &str, values: impl Params) -> io::Result<()> {
        self.with(|database| database.prepare_cached(statement)?.execute(values).map(drop))
    }

    pub(super) fn select<T>(
        &self,
        statement: &str,
        values: impl Params,
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> io::Result<Vec<T>> {
        self.with(|database| database.prepare_cached(statement)?.query_map(values, read)?.collect())
    }
}
