//! The stored form of a record: an ActionResult, followed by its instance, action, writer and
//! timestamp.
//!
//! In a cluster, the last write wins. A tombstone has a timestamp too, and is evicted in LRU order
//! like any record.

use base::{
    clock::Clock,
    digest::{Digest, DigestFunction, HASH_BYTES},
    tier::results::result_key,
};
use bytes::Bytes;
use prost::Message;
use proto::{
    bounded,
    node::{ResultOrigin, ResultWriter, StoredResult},
    reapi::{ActionResult, Digest as WireDigest, OutputFile},
};
use std::time::{Duration, SystemTime};
use store::{Store, blob::Result};

/// The size in an action digest whose size is not known, as with HTTP clients. Some upstreams
/// refuse zero, and no real action is this small.
pub const ACTION_SIZE_UNKNOWN: u64 = 1;

/// The field `written_at_micros` of a StoredResult: its key, and eight bytes.
const TIME_BYTES: usize = TIME_TAG.len() + 8;
const TIME_TAG: [u8; 2] = [0xc9, 0x3e];
/// The field `writer_bytes`: its key, and four bytes.
const WRITER_SIZE_BYTES: usize = WRITER_SIZE_TAG.len() + 4;
const WRITER_SIZE_TAG: [u8; 2] = [0xdd, 0x3e];
const WRITER_FIELD: u32 = 1002;
/// The key of the field `after_deletion`, which has eight bytes too.
const DELETION_TAG: [u8; 2] = [0xe9, 0x3e];
/// The field `is_withdrawn`, which precedes the time.
const WITHDRAWN: [u8; 3] = [0xe0, 0x3e, 1];
/// The timestamp of a new record from the upstream. Any record that a client writes is newer.
const UPSTREAM_TIME: u64 = 1;

/// A record without a writer.
pub(super) fn encode_stored(
    instance: &str,
    action: Digest,
    result: &ActionResult,
    time: u64,
) -> Bytes {
    encode_with_writer(instance, action, result, None, time)
}

/// Appends the origin, the writer and the timestamp as fields that an ActionResult decoder skips.
///
/// The writer follows the origin. A node of an earlier version then finds no origin at the end, and
/// decodes the result. In the other order, it would send the writer to its clients.
pub(super) fn encode_with_writer(
    instance: &str,
    action: Digest,
    result: &ActionResult,
    writer: Option<&ResultWriter>,
    time: u64,
) -> Bytes {
    let mut bytes = result.encode_to_vec();
    bytes.extend(encode_origin(Some((instance, action)), 0));
    if let Some(writer) = writer {
        let start = bytes.len();
        prost::encoding::message::encode(WRITER_FIELD, writer, &mut bytes);
        let size = u32::try_from(bytes.len() - start).expect("a writer is made of headers");
        bytes.extend(WRITER_SIZE_TAG);
        bytes.extend(size.to_le_bytes());
    }
    bytes.extend(encode_origin(None, time));
    bytes.into()
}

fn encode_origin(origin: Option<(&str, Digest)>, written_at_micros: u64) -> Vec<u8> {
    let origin = origin.map(|(instance, action)| {
        let hash = action.hash().to_vec();
        let (action_hash, action_blake3) = match action.function() {
            DigestFunction::Sha256 => (hash, Vec::new()),
            DigestFunction::Blake3 => (Vec::new(), hash),
        };
        let instance_name = instance.to_owned();
        let action_size_bytes = action.size();
        ResultOrigin { instance_name, action_hash, action_size_bytes, action_blake3 }
    });
    StoredResult { origin, written_at_micros, ..StoredResult::default() }.encode_to_vec()
}

/// Encodes a tombstone. `origin` is the instance and action of the deleted record, if known.
pub(crate) fn encode_tombstone(origin: Option<(&str, Digest)>, time: u64) -> Bytes {
    let mut bytes = tombstone_result().encode_to_vec();
    bytes.extend(encode_origin(origin, time));
    bytes.into()
}

/// The result in a tombstone. No blob has the hash zero, so it is a miss even in caches that do not
/// know about tombstones.
pub(crate) fn tombstone_result() -> ActionResult {
    let digest = WireDigest { hash: "0".repeat(2 * HASH_BYTES), size_bytes: 1 };
    let output =
        OutputFile { path: "deleted".to_owned(), digest: Some(digest), ..OutputFile::default() };
    ActionResult { output_files: vec![output], ..ActionResult::default() }
}

/// A tombstone that also asks a ringforge upstream to delete the result on all its nodes.
#[must_use]
pub fn deletion_request() -> ActionResult {
    let mut result = tombstone_result();
    result.output_files[0].path += " everywhere";
    result
}

/// The message of a stored record; `None` for a tombstone or a corrupt record.
#[must_use]
pub fn decode_stored(stored: &Bytes) -> Option<ActionResult> {
    let result = bounded::decode::<ActionResult>(stored.clone()).ok()?;
    let is_deleted = result.output_files.len() == 1 && result == tombstone_result();
    (!is_deleted).then_some(result)
}

/// Microseconds since 1970.
pub(crate) fn current_time(clock: Clock) -> u64 {
    let now = clock.wall_time().duration_since(SystemTime::UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_micros()).unwrap_or(u64::MAX))
}

/// The encoded ActionResult within a stored record. `None` if the record has no origin, or one with
/// another action size.
pub(super) fn without_origin(stored: &Bytes, instance: &str, action: Digest) -> Option<Bytes> {
    // The time is last. Results of earlier versions have none.
    let time = stored.last_chunk().filter(|time: &&[u8; TIME_BYTES]| time.starts_with(&TIME_TAG));
    let untimed = &stored[..stored.len() - time.map_or(0, |time| time.len())];
    let origin = encode_origin(Some((instance, action)), 0);
    let result_len = |rest: &[u8]| {
        let result = without_writer(rest).and_then(|rest| rest.strip_suffix(&*origin));
        result.or_else(|| rest.strip_suffix(&*origin)).map(<[u8]>::len)
    };
    let without_deletion = || {
        let (rest, field) = untimed.split_last_chunk::<TIME_BYTES>()?;
        result_len(field.starts_with(&DELETION_TAG).then_some(rest)?)
    };
    Some(stored.slice(..result_len(untimed).or_else(without_deletion)?))
}

/// A new record that notes the last deletion of its key, unless that is 0.
pub(super) fn with_deletion(record: Bytes, deletion: u64) -> Bytes {
    match record.split_last_chunk::<TIME_BYTES>().filter(|_| deletion > 0) {
        Some((rest, time)) => [rest, &DELETION_TAG, &deletion.to_le_bytes(), time].concat().into(),
        None => record,
    }
}

/// `None` unless the bytes end with a writer and its size.
fn without_writer(untimed: &[u8]) -> Option<&[u8]> {
    let (rest, field) = untimed.split_last_chunk::<WRITER_SIZE_BYTES>()?;
    let size = u32::from_le_bytes(field.strip_prefix(&WRITER_SIZE_TAG)?.try_into().ok()?);
    rest.get(..rest.len().checked_sub(size as usize)?)
}

/// The instance and the action of a stored result. `None` for those of version 0.1.0, which did not
/// note them.
pub(crate) fn stored_origin(stored: &Bytes) -> Option<(String, Digest)> {
    let origin = StoredResult::decode(stored.clone()).ok()?.origin?;
    let (function, hash) = match origin.action_blake3.is_empty() {
        true => (DigestFunction::Sha256, origin.action_hash),
        false => (DigestFunction::Blake3, origin.action_blake3),
    };
    let action = Digest::from_parts(function, hash.try_into().ok()?, origin.action_size_bytes);
    Some((origin.instance_name, action))
}

/// The function of all digests in a stored result: that of its action.
pub(crate) fn stored_function(stored: &Bytes) -> DigestFunction {
    stored_origin(stored).map_or(DigestFunction::Sha256, |(_, action)| action.function())
}

/// Whether a record was stored for an action of this size. Its key covers only the hash.
pub(super) fn has_action_size(stored: &Bytes, action: Digest) -> bool {
    let Some((_, origin)) = stored_origin(stored) else { return true };
    let sizes = [origin.size(), action.size()];
    sizes[0] == sizes[1] || sizes.contains(&ACTION_SIZE_UNKNOWN)
}

/// Stores a record from another node, unless this node has a newer one. Returns the record that
/// this node had, if that is another one.
pub(super) async fn store_copy(
    store: &Store,
    key: [u8; HASH_BYTES],
    copy: Bytes,
) -> Result<Option<Bytes>> {
    let mut stored = store.peek_action_result(key).await?;
    if stored.as_ref().is_none_or(|stored| is_newer(&copy, stored)) {
        // Another record may arrive concurrently.
        stored = store.merge_action_result(key, copy.clone(), keep_newer).await?;
    }
    Ok(stored.filter(|stored| *stored != copy))
}

/// Deletes the local record if it is older than `result`, which other nodes have.
pub(super) async fn forget_older(
    store: &Store,
    key: [u8; HASH_BYTES],
    result: Bytes,
) -> Result<()> {
    store.delete_replaced_result(key, result, keep_newer).await.map(drop)
}

fn keep_newer(result: Bytes, stored: &Bytes) -> Option<Bytes> {
    is_newer(&result, stored).then_some(result)
}

/// The record for a result from the upstream that replaces `known`.
pub(super) fn encode_from_upstream(
    instance: &str,
    action: Digest,
    result: &ActionResult,
    known: Option<&Bytes>,
) -> Bytes {
    encode_stored(instance, action, result, time_after(known))
}

/// Stores a record, if the local one is still `known`. If that fails, an older record is deleted.
pub(super) async fn replace_known(
    store: &Store,
    key: [u8; HASH_BYTES],
    known: Option<Bytes>,
    record: Bytes,
) -> Result<()> {
    // Without a cluster, a deletion leaves no tombstone whose timestamp could be compared.
    let swapped = store.swap_action_result(key, known, record.clone()).await;
    if swapped.is_err() {
        forget_older(store, key, record).await?;
    }
    swapped
}

/// Whether the upstream's last answer for this record was a miss.
pub(super) fn is_withdrawn(stored: &Bytes) -> bool {
    // Most hits need no decoding.
    stored[..stored.len().saturating_sub(TIME_BYTES)].ends_with(&WITHDRAWN)
        && StoredResult::decode(stored.clone()).is_ok_and(|stored| stored.is_withdrawn)
}

/// The record with or without that mark. Its time stays, so that it beats no newer record of
/// another node; of two equal records the marked one wins. `None` if nothing would change, and for
/// tombstones and records without a time, which are never revalidated.
pub(super) fn with_withdrawn(stored: &Bytes, withdrawn: bool) -> Option<Bytes> {
    if is_withdrawn(stored) == withdrawn || written_at(stored) == 0 {
        return None;
    }
    decode_stored(stored)?;
    let (untimed, time) = stored.split_last_chunk::<TIME_BYTES>()?;
    let record = match withdrawn {
        true => [untimed, &WITHDRAWN, time].concat(),
        false => [untimed.strip_suffix(&WITHDRAWN)?, time].concat(),
    };
    Some(record.into())
}

/// Whether a result was copied from the upstream, and not written by a client.
pub(super) fn is_from_upstream(stored: &Bytes) -> bool {
    (UPSTREAM_TIME..u32::MAX.into()).contains(&written_at(stored))
}

/// The timestamp for a result from the upstream that replaces `known`.
fn time_after(known: Option<&Bytes>) -> u64 {
    known.map_or(UPSTREAM_TIME, |known| written_at(known).saturating_add(1))
}

/// Stores a record or tombstone with a later timestamp than the one it replaces, so that it also
/// wins on other nodes. The clock of the earlier writer may be ahead. Returns the replaced one.
pub(crate) async fn store_as_newest(
    store: &Store,
    key: [u8; HASH_BYTES],
    result: Bytes,
) -> Result<Option<Bytes>> {
    let make_newer = |result: Bytes, stored: &Bytes| Some(newer_than(result, stored));
    store.merge_action_result(key, result, make_newer).await
}

/// The result with a later time than that of `other`. It also follows the deletion that `other`
/// follows, of which this node may not know yet.
fn newer_than(mut result: Bytes, other: &Bytes) -> Bytes {
    let [own, other] =
        [&result, other].map(|it| StoredResult::decode(it.clone()).unwrap_or_default());
    if own.after_deletion < other.after_deletion {
        result = with_deletion(result, other.after_deletion);
    }
    if own.written_at_micros > other.written_at_micros {
        return result;
    }
    with_time(&result, other.written_at_micros.saturating_add(1))
}

/// Replaces the timestamp of a record that has one.
fn with_time(result: &Bytes, time: u64) -> Bytes {
    let untimed = &result[..result.len().saturating_sub(TIME_BYTES)];
    [untimed, &TIME_TAG, &time.to_le_bytes()].concat().into()
}

pub(crate) fn written_at(stored: &Bytes) -> u64 {
    StoredResult::decode(stored.clone()).map_or(0, |stored| stored.written_at_micros)
}

/// When a client wrote a record, which may have waited at edges since.
pub(crate) fn client_write_time(stored: &Bytes) -> SystemTime {
    let fields = StoredResult::decode(stored.clone()).unwrap_or_default();
    let delay = fields.writer.map_or(0, |writer| writer.delay_micros);
    SystemTime::UNIX_EPOCH + Duration::from_micros(fields.written_at_micros.saturating_sub(delay))
}

/// Whether `result` is newer than `other`. Equal timestamps are ordered by bytes, so that all nodes
/// agree.
#[must_use]
pub fn is_newer(result: &Bytes, other: &Bytes) -> bool {
    (written_at(result), result) > (written_at(other), other)
}

/// Whether a copy from another node is a result, and belongs under this key.
#[must_use]
pub fn is_copy_for(copy: &Bytes, key: &[u8; HASH_BYTES]) -> bool {
    let origin = stored_origin(copy);
    bounded::decode::<ActionResult>(copy.clone()).is_ok()
        && origin.is_none_or(|(instance, action)| result_key(&instance, action) == *key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_do_not_share_keys() {
        let (a, b) = (Digest::of(b"a"), Digest::of(b"b"));
        assert_eq!(result_key("main", a), result_key("main", a));
        assert_ne!(result_key("main", a), result_key("", a));
        assert_ne!(result_key("main", a), result_key("main", b));
        let same_hash = Digest::from_parts(DigestFunction::Blake3, *a.hash(), a.size());
        assert_ne!(result_key("main", a), result_key("main", same_hash));
    }

    #[test]
    fn a_stored_result_tells_its_action_and_decodes_as_before() {
        let result = ActionResult { exit_code: 3, ..ActionResult::default() };
        for function in DigestFunction::ALL {
            let action = function.digest(b"an action");
            let stored = encode_stored("main", action, &result, 7);
            assert_eq!(ActionResult::decode(stored.clone()).unwrap(), result);
            assert_eq!(stored_origin(&stored), Some(("main".to_owned(), action)));
            assert_eq!(stored_function(&stored), function);
            assert!(is_copy_for(&stored, &result_key("main", action)));
            assert!(without_origin(&stored, "main", action).is_some());
        }
        assert_eq!(stored_origin(&result.encode_to_vec().into()), None);
    }

    #[test]
    fn a_stored_result_is_returned_as_it_was_encoded() {
        let result = ActionResult { stdout_raw: vec![7; 300].into(), ..ActionResult::default() };
        let action = Digest::of(b"an action");
        let other_size = Digest::from_parts(DigestFunction::Sha256, *action.hash(), 300);
        let encoded = Bytes::from(result.encode_to_vec());
        for (stored, expected) in [
            (encode_stored("main", action, &result, 7), Some(encoded.clone())),
            (encode_stored("main", action, &ActionResult::default(), u64::MAX), Some(Bytes::new())),
            (encode_stored("", action, &result, 7), None),
            (encode_stored("main", other_size, &result, 7), None),
            (encode_stored("main", action, &result, 0), Some(encoded.clone())),
            (encoded, None),
        ] {
            assert_eq!(without_origin(&stored, "main", action), expected, "{stored:?}");
        }
    }

    #[test]
    fn the_writer_is_stored_and_reaches_no_client() {
        let result = ActionResult { exit_code: 3, ..ActionResult::default() };
        let writer = ResultWriter { caller: "token:ci".to_owned(), ..ResultWriter::default() };
        for function in DigestFunction::ALL {
            let action = function.digest(b"an action");
            let stored = encode_with_writer("main", action, &result, Some(&writer), 7);
            let stored = with_time(&stored, 9);
            let fields = StoredResult::decode(stored.clone()).unwrap();
            assert_eq!((fields.writer.as_ref(), fields.written_at_micros), (Some(&writer), 9));
            assert_eq!(without_origin(&stored, "main", action).unwrap(), result.encode_to_vec());
            assert_eq!(without_origin(&stored, "other", action), None);
            // An earlier version serves the bytes before this suffix without decoding them.
            let untimed = &stored[..stored.len() - TIME_BYTES];
            assert!(!untimed.ends_with(&encode_origin(Some(("main", action)), 0)));
        }
    }

    #[test]
    fn the_last_deletion_is_stored_and_reaches_no_client() {
        let result = ActionResult { exit_code: 3, ..ActionResult::default() };
        let action = Digest::of(b"an action");
        for writer in [None, Some(&ResultWriter::default())] {
            let stored = with_deletion(encode_with_writer("main", action, &result, writer, 7), 5);
            let fields = StoredResult::decode(stored.clone()).unwrap();
            assert_eq!((fields.after_deletion, fields.written_at_micros), (5, 7));
            assert_eq!(without_origin(&stored, "main", action).unwrap(), result.encode_to_vec());
            assert!(is_withdrawn(&with_withdrawn(&stored, true).unwrap()));
        }
    }

    #[test]
    fn a_withdrawal_changes_nothing_else_and_can_be_undone() {
        let (action, writer) = (Digest::of(b"an action"), ResultWriter::default());
        let result = ActionResult { exit_code: 3, ..ActionResult::default() };
        let at = |time| encode_with_writer("main", action, &result, Some(&writer), time);
        let withdrawn = with_withdrawn(&at(7), true).unwrap();
        assert!(is_withdrawn(&withdrawn));
        assert_eq!(decode_stored(&withdrawn).as_ref(), Some(&result));
        assert_eq!(without_origin(&withdrawn, "main", action), None);
        assert_eq!(with_withdrawn(&withdrawn, false), Some(at(7)));
        assert!(is_newer(&withdrawn, &at(7)) && is_newer(&at(8), &withdrawn));
        for unchanged in [withdrawn, at(0), encode_tombstone(None, current_time(Clock::start()))] {
            assert_eq!(with_withdrawn(&unchanged, true), None);
        }
    }

    #[test]
    fn of_two_results_the_newer_one_is_kept() {
        let action = Digest::of(b"an action");
        let at = |time, exit_code| {
            let result = ActionResult { exit_code, ..ActionResult::default() };
            encode_stored("main", action, &result, time)
        };
        let without_time: Bytes = ActionResult::default().encode_to_vec().into();
        for (older, newer) in [
            (at(1, 9), at(2, 1)),
            (at(1, 1), at(1, 2)),
            (without_time.clone(), at(1, 0)),
            (at(1, 9), at(current_time(Clock::start()), 0)),
            (at(1, 9), encode_tombstone(Some(("main", action)), current_time(Clock::start()))),
        ] {
            assert!(is_newer(&newer, &older) && !is_newer(&older, &newer), "{older:?} {newer:?}");
        }
        assert!(!is_newer(&at(1, 9), &at(1, 9)));
        assert_eq!(with_time(&at(1, 9), u64::MAX), at(u64::MAX, 9));
        let key = result_key("main", action);
        for (copy, key, is_right) in [
            (at(1, 0), key, true),
            (at(1, 0), result_key("other", action), false),
            (without_time, key, true),
            (Bytes::from_static(b"\xff"), key, false),
        ] {
            assert_eq!(is_copy_for(&copy, &key), is_right, "{copy:?}");
        }
    }

    #[test]
    fn a_result_from_upstream_is_older_than_what_comes_meanwhile() {
        let action = Digest::of(b"an action");
        let at = |time| encode_stored("main", action, &ActionResult::default(), time);
        let deletion = encode_tombstone(Some(("main", action)), current_time(Clock::start()));
        for known in [None, Some(at(0)), Some(at(7))] {
            let from_upstream = at(time_after(known.as_ref()));
            assert!(known.is_none_or(|known| is_newer(&from_upstream, &known)));
            assert!(is_newer(&deletion, &from_upstream));
        }
    }

    #[test]
    fn a_deletion_is_no_result_and_belongs_to_its_key() {
        let action = Digest::of(b"an action");
        let key = result_key("main", action);
        for origin in [Some(("main", action)), None] {
            let deletion = encode_tombstone(origin, current_time(Clock::start()));
            assert_eq!(decode_stored(&deletion), None);
            assert!(is_copy_for(&deletion, &key));
            // Earlier versions find a result with a missing blob.
            assert_eq!(ActionResult::decode(deletion).unwrap(), tombstone_result());
        }
        assert_eq!(decode_stored(&Bytes::from_static(b"\xff")), None);
        let result = ActionResult { exit_code: 3, ..ActionResult::default() };
        assert_eq!(decode_stored(&encode_stored("main", action, &result, 7)), Some(result));
    }

    #[test]
    fn a_stored_result_belongs_to_one_size_and_to_an_unknown_one() {
        let digest = |size| Digest::from_parts(DigestFunction::Sha256, [7; HASH_BYTES], size);
        let unknown = digest(ACTION_SIZE_UNKNOWN);
        let result = ActionResult { exit_code: 3, ..ActionResult::default() };
        for (stored, sizes) in [
            (encode_stored("main", digest(142), &result, 7), [true, false, true]),
            (encode_stored("main", unknown, &result, 7), [true, true, true]),
            (result.encode_to_vec().into(), [true, true, true]),
        ] {
            let belongs =
                [digest(142), digest(143), unknown].map(|action| has_action_size(&stored, action));
            assert_eq!(belongs, sizes, "{stored:?}");
        }
    }
}
