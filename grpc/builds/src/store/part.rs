//! What the index knows of one part of a build: its events, or one record of its calls.

use crate::{
    calls::{BuildKey, filter},
    events::summary,
};
use base::digest::{Digest, DigestFunction, HASH_BYTES};
use prost::Message;
use proto::node::{BuildSummary, InvocationSource, InvocationSummary};
use reports::summaries::{details, source};

/// The estimated disk use of a part's files and row beyond their lengths.
const EVENTS_OVERHEAD_BYTES: u64 = 16 << 10;
const CALLS_OVERHEAD_BYTES: u64 = 4 << 10;
/// Stands for the instance of calls that have none. Recorded names have no control characters.
const NO_INSTANCE: &str = "\u{1}";

/// A hash of a build's instance and ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Key(pub [u8; HASH_BYTES]);

impl Key {
    pub(crate) fn of_events(source: &InvocationSource) -> Self {
        Self::of_calls(BuildKey { id: &source.id, instance: Some(&source.instance_name) })
    }

    pub(crate) fn of_calls(key: BuildKey<'_>) -> Self {
        let name = format!("{}\0{}", key.instance.unwrap_or(NO_INSTANCE), key.id);
        Self(*Digest::of(name.as_bytes()).hash())
    }

    pub(super) fn parse(hex: &str) -> Option<Self> {
        Some(Self(*Digest::parse(DigestFunction::default(), hex, 1).ok()?.hash()))
    }

    pub(super) fn hex(self) -> String {
        Digest::from_parts(DigestFunction::default(), self.0, 1).hex()
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct EventPart {
    #[prost(message, required, tag = "1")]
    pub summary: InvocationSummary,
    #[prost(uint64, tag = "2")]
    pub log_bytes: u64,
    /// The size of the derived files; 0 if they are missing or outdated.
    #[prost(uint64, tag = "3")]
    pub index_bytes: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CallPart {
    #[prost(message, required, tag = "1")]
    pub summary: BuildSummary,
    #[prost(uint64, tag = "2")]
    pub file_bytes: u64,
    /// Whether another node served the calls.
    #[prost(bool, tag = "3")]
    pub is_replica: bool,
    /// Whether all calls were refused.
    #[prost(bool, tag = "4")]
    pub is_refused: bool,
}

impl CallPart {
    pub(super) fn file_name(&self) -> String {
        let key = BuildKey::of(&self.summary);
        match self.is_replica {
            true => format!("{}-{:016x}", Key::of_calls(key).hex(), self.summary.record_id),
            false => own_file_name(key),
        }
    }
}

/// Clients choose the IDs, so a file is named by a hash. An ID has no control characters.
pub(super) fn own_file_name(BuildKey { id, instance }: BuildKey<'_>) -> String {
    let name = match instance {
        Some("") => id.to_owned(),
        Some(instance) => format!("{id}\0{instance}"),
        None => format!("{id}\0"),
    };
    Digest::of(name.as_bytes()).hex()
}

/// Identifies a record's file with its length, so that an import need not read it.
pub(super) fn file_hash(name: &str, file_bytes: u64) -> i64 {
    Digest::of(format!("{name} {file_bytes}").as_bytes()).hash_prefix().cast_signed()
}

#[derive(Clone, Debug)]
pub(crate) enum Part {
    Events(Box<EventPart>),
    Calls(Box<CallPart>),
}

/// The columns that the index searches and sorts by.
pub(super) struct Columns<'a> {
    /// 0 for the events.
    pub record_id: u64,
    pub instance: &'a str,
    pub id: &'a str,
    pub caller: &'a str,
    /// By the client's clock, for events.
    pub started_ms: i64,
    pub updated_ms: i64,
    pub search_text: String,
    pub bytes: u64,
    /// Whether events are expected, or their derived files are missing.
    pub is_open: bool,
    pub is_refused: bool,
    /// See [`file_hash`]; `None` for the events.
    pub file_hash: Option<i64>,
}

impl Part {
    pub(super) fn decode(is_calls: bool, content: &[u8]) -> Result<Self, prost::DecodeError> {
        Ok(match is_calls {
            true => Self::Calls(Box::new(CallPart::decode(content)?)),
            false => Self::Events(Box::new(EventPart::decode(content)?)),
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Events(part) => part.encode_to_vec(),
            Self::Calls(part) => part.encode_to_vec(),
        }
    }

    pub(crate) fn key(&self) -> Key {
        match self {
            Self::Events(part) => Key::of_events(source(&part.summary)),
            Self::Calls(part) => Key::of_calls(BuildKey::of(&part.summary)),
        }
    }

    pub(super) fn into_events(self) -> Option<EventPart> {
        if let Self::Events(part) = self { Some(*part) } else { None }
    }

    pub(super) fn into_calls(self) -> Option<CallPart> {
        if let Self::Calls(part) = self { Some(*part) } else { None }
    }

    pub(super) fn columns(&self) -> Columns<'_> {
        match self {
            Self::Events(part) => Columns {
                record_id: 0,
                instance: &source(&part.summary).instance_name,
                id: &source(&part.summary).id,
                caller: &source(&part.summary).caller,
                started_ms: details(&part.summary).started_ms,
                updated_ms: part.summary.updated_ms,
                search_text: summary::search_text(&part.summary),
                bytes: part.log_bytes + part.index_bytes + EVENTS_OVERHEAD_BYTES,
                is_open: part.index_bytes == 0,
                is_refused: false,
                file_hash: None,
            },
            Self::Calls(part) => Columns {
                record_id: part.summary.record_id,
                instance: BuildKey::of(&part.summary).instance.unwrap_or(NO_INSTANCE),
                id: &part.summary.id,
                caller: &part.summary.caller,
                started_ms: part.summary.started_ms,
                updated_ms: part.summary.ended_ms,
                search_text: filter::search_text(&part.summary),
                bytes: part.file_bytes + CALLS_OVERHEAD_BYTES,
                is_open: false,
                is_refused: part.is_refused,
                file_hash: Some(file_hash(&part.file_name(), part.file_bytes)),
            },
        }
    }
}
