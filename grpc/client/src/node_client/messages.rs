//! Reads protobuf messages that a node stores as blobs, within limits, and verifies their digests.

use crate::node_client::NodeClient;
use anyhow::{Context, anyhow, ensure};
use base::{
    digest::{Digest, DigestFunction},
    reapi::message::{check_message_size, decode_message},
    text::printable,
    tier::{Tier, TierError},
};
use bytes::Bytes;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use prost::Message;

/// Blobs in one read request.
const DIGESTS_PER_READ: usize = 1000;
/// Fields of all messages that one command reads; elements of repeated fields count each.
const FIELDS_MAX: u64 = 50_000_000;

/// How many fields may still be decoded. It limits the memory that messages from a node can take.
pub struct FieldBudget(u64);

impl FieldBudget {
    /// The budget of one command.
    pub(crate) const fn new() -> Self {
        Self(FIELDS_MAX)
    }
}

/// Parses HASH/SIZE, or blake3/HASH/SIZE.
///
/// # Errors
/// The text is no digest.
pub fn parse_digest(text: &str) -> anyhow::Result<Digest> {
    let malformed = || anyhow!("{text:?} is not a digest: expected HASH/SIZE");
    let (function, name) = DigestFunction::split_name(text);
    let (hash, size) = name.split_once('/').ok_or_else(malformed)?;
    let size = size.parse().map_err(|_| malformed())?;
    Digest::parse(function, hash, size).map_err(|error| anyhow!("{text:?}: {error}"))
}

/// Parses the name of a digest function.
pub fn digest_function_parser() -> impl TypedValueParser<Value = DigestFunction> {
    let names = PossibleValuesParser::new(DigestFunction::ALL.map(DigestFunction::name));
    names.map(|name| DigestFunction::from_name(&name).unwrap_or_default())
}

impl NodeClient {
    /// Reads blobs, verified and in the same order; `None` for a missing one.
    ///
    /// # Errors
    /// One line: the call fails, a blob is too large for a message, or its content is wrong.
    pub(crate) async fn read_messages(
        &self,
        digests: &[Digest],
    ) -> anyhow::Result<Vec<Option<Bytes>>> {
        let mut messages = Vec::with_capacity(digests.len());
        for digests in digests.chunks(DIGESTS_PER_READ) {
            digests.iter().try_for_each(check_message_size)?;
            let nonempty: Vec<Digest> =
                digests.iter().copied().filter(|digest| !digest.is_empty()).collect();
            // The empty blob needs no request.
            let answers = match nonempty.is_empty() {
                true => Vec::new(),
                false => match self.blobs.read_many(nonempty).await.context(self.address.clone()) {
                    Ok(answers) => answers,
                    Err(error) => return Err(self.explain_failure(error).await),
                },
            };
            let mut answers = answers.into_iter();
            for digest in digests {
                messages.push(match digest.is_empty() {
                    true => Some(Bytes::new()),
                    false => self.verify_blob(*digest, answers.next())?,
                });
            }
        }
        Ok(messages)
    }

    fn verify_blob(
        &self,
        digest: Digest,
        answer: Option<Result<Bytes, TierError>>,
    ) -> anyhow::Result<Option<Bytes>> {
        match answer {
            Some(Ok(bytes)) => {
                ensure!(
                    digest.matches(&bytes),
                    "{}: the content of {digest} does not match its digest",
                    self.address
                );
                Ok(Some(bytes))
            }
            Some(Err(TierError::NotFound)) => Ok(None),
            Some(Err(error)) => Err(anyhow!("{}: {}", self.address, printable(&error.to_string()))),
            None => Err(anyhow!("{}: the response has no entry for {digest}", self.address)),
        }
    }

    /// Reads one message; `None` if the node does not have it.
    ///
    /// # Errors
    /// As [`Self::read_messages`], and if the blob is no such message.
    pub(crate) async fn read_message<M: Message + prost::Name + Default>(
        &self,
        digest: Digest,
        budget: &mut FieldBudget,
    ) -> anyhow::Result<Option<M>> {
        let messages = self.read_messages(&[digest]).await?.pop().flatten();
        messages.map(|bytes| budget.decode(digest, bytes)).transpose()
    }
}

impl FieldBudget {
    /// Decodes the message in a blob.
    ///
    /// # Errors
    /// The blob is no such message, or the budget is used up.
    pub(crate) fn decode<M: Message + prost::Name + Default>(
        &mut self,
        digest: Digest,
        bytes: Bytes,
    ) -> anyhow::Result<M> {
        Ok(decode_message(digest, bytes, &mut self.0)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_is_a_hash_and_a_size() {
        let digest = Digest::of(b"a");
        for function in DigestFunction::ALL {
            let digest = function.digest(b"a");
            assert_eq!(parse_digest(&digest.to_string()).unwrap(), digest);
        }
        for bad in ["", "/", "abc/1", &digest.hex(), &format!("{}/-1", digest.hex())] {
            let text = parse_digest(bad).unwrap_err().to_string();
            assert!(text.contains(&format!("{bad:?}")), "{text}");
        }
    }
}
