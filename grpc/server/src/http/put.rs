//! PUT: stores blobs, results of actions and raw entries. A body is stored only if it arrived
//! completely and matches its hash.

use crate::{
    http::{
        CacheAccess, HttpCacheService,
        body::{BufferedBody, RequestBody},
        error::HttpCacheError,
        get::action_digest,
        json,
        path::{CachePath, HttpCacheEntry},
        turborepo,
    },
    services::action_cache::store_uploaded_result,
};
use base::{
    blob_error::BlobError,
    digest::{Digest, DigestFunction, Hasher},
    limits::BLOB_READ_BYTES,
};
use bytes::BytesMut;
use cache::{Cas, Spool, action_cache::RawEntry};
use http::{HeaderMap, header::CONTENT_TYPE};
use proto::{bounded, reapi::ActionResult};

impl HttpCacheService {
    pub(crate) async fn store_entry(
        &self,
        path: &CachePath,
        access: &CacheAccess,
        (headers, body): (&HeaderMap, &mut RequestBody),
    ) -> Result<(), HttpCacheError> {
        let blobs = &access.blobs;
        let bytes_max = self.context.limits.blob_bytes_max;
        if let Some(length) = body.length() {
            if length > bytes_max {
                return Err(HttpCacheError::BodyTooLarge(bytes_max, "store.blob_bytes_max"));
            }
            self.charge_bytes(&access.caller, length)?;
        }
        match &path.entry {
            HttpCacheEntry::Blob(named) => self.store_blob_body(access, *named, body).await,
            HttpCacheEntry::ActionResult(named) => {
                let action = action_digest(blobs, *named).await?;
                let result = self.read_result(headers, body).await?;
                Ok(store_uploaded_result(&self.context, blobs, action, &result).await?)
            }
            HttpCacheEntry::Raw(key) => {
                let content = self.store_undeclared_blob(access, body, None).await?;
                let properties = turborepo::headers_to_properties(headers);
                Ok(blobs.action_cache().put_raw(key, RawEntry { content, properties }).await?)
            }
        }
    }

    /// Stores a blob below its hash. The size of `named` is not known.
    async fn store_blob_body(
        &self,
        access: &CacheAccess,
        named: Digest,
        body: &mut RequestBody,
    ) -> Result<(), HttpCacheError> {
        let blobs = &access.blobs;
        let Some(size) = body.length() else {
            return self.store_undeclared_blob(access, body, Some(named)).await.map(drop);
        };
        let digest = Digest::from_parts(named.function(), *named.hash(), size);
        if blobs.is_already_stored(digest).await? {
            // The body is read to its end, so that the connection can be used again and wrong bytes
            // are reported.
            let mut hasher = Hasher::new(digest.function());
            while let Some(piece) = body.next().await? {
                hasher.update(&piece);
            }
            let is_same = hasher.finish() == digest;
            return if is_same { Ok(()) } else { Err(BlobError::Mismatch(digest).into()) };
        }
        if size <= BLOB_READ_BYTES as u64 {
            return match body.read_up_to(BLOB_READ_BYTES).await? {
                BufferedBody::Whole(bytes) => Ok(blobs.put(digest, bytes).await?),
                BufferedBody::Part(_) => Err(BlobError::Mismatch(digest).into()),
            };
        }
        let mut upload = blobs.upload(None, digest).await?;
        while let Some(piece) = body.next().await? {
            upload.write(vec![piece]).await?;
        }
        Ok(upload.finish().await?)
    }

    /// Stores a blob of unknown size. `named`: the hash that it must have, if the client gave one.
    async fn store_undeclared_blob(
        &self,
        access: &CacheAccess,
        body: &mut RequestBody,
        named: Option<Digest>,
    ) -> Result<Digest, HttpCacheError> {
        let blobs = &access.blobs;
        let is_uncharged = body.length().is_none();
        // Without a declared length, the bytes are counted against the caller's limit at the end.
        let charge = |digest: Digest| match is_uncharged {
            true => self.charge_bytes(&access.caller, digest.size()),
            false => Ok(()),
        };
        let function = named.map_or(DigestFunction::Sha256, |named| named.function());
        let check_hash = |digest: Digest| match named {
            Some(named) if named.hash() != digest.hash() => Err(BlobError::Mismatch(digest)),
            _ => Ok(digest),
        };
        match body.read_up_to(BLOB_READ_BYTES).await? {
            BufferedBody::Whole(bytes) => {
                let digest = check_hash(function.digest(&bytes))?;
                charge(digest)?;
                blobs.put(digest, bytes).await?;
                Ok(digest)
            }
            BufferedBody::Part(first) => {
                let spool = self.spool_to_disk(blobs, function, first, body).await?;
                let digest = check_hash(spool.digest())?;
                charge(digest)?;
                spool.finish().await?;
                Ok(digest)
            }
        }
    }

    /// Writes a large body to a temporary file while hashing it.
    async fn spool_to_disk(
        &self,
        blobs: &Cas,
        function: DigestFunction,
        first: BytesMut,
        body: &mut RequestBody,
    ) -> Result<Spool, HttpCacheError> {
        // Waiting would save no memory: `first` is as large as the buffer of a spool. And it would
        // leave the request's bytes in the window of its connection.
        let _permit = self.spools.try_acquire().map_err(|_| BlobError::Overloaded)?;
        let mut spool = Spool::open(blobs, self.core.env.clone(), function, body.length()).await?;
        spool.write(&first).await?;
        drop(first);
        while let Some(piece) = body.next().await? {
            spool.write(&piece).await?;
        }
        Ok(spool)
    }

    async fn read_result(
        &self,
        headers: &HeaderMap,
        body: &mut RequestBody,
    ) -> Result<ActionResult, HttpCacheError> {
        let bytes_max = self.context.request_limits.message_bytes_max;
        let BufferedBody::Whole(body) = body.read_up_to(bytes_max).await? else {
            return Err(HttpCacheError::BodyTooLarge(bytes_max as u64, "server.message_bytes_max"));
        };
        let result = match json::is_named(headers, CONTENT_TYPE) {
            true => check_json_values(&body).and_then(|()| json::decode(&body)),
            false => bounded::decode(body).map_err(|error| error.to_string()),
        };
        result.map_err(|error| {
            HttpCacheError::InvalidBody(format!(
                "the body is not an ActionResult (use /raw for other content): {error}"
            ))
        })
    }
}

/// Applies the memory limit of [`bounded`] to a message in JSON, before it is parsed. Punctuation
/// inside of strings counts too, which errs on the safe side.
fn check_json_values(text: &[u8]) -> Result<(), String> {
    // About what an object takes in the dynamic and in the generated message, and any other value.
    const OBJECT_BYTES: usize = 384;
    const VALUE_BYTES: usize = 64;
    let count = |wanted: u8| text.iter().filter(|byte| **byte == wanted).count();
    let (objects, values) = (count(b'{'), count(b','));
    if objects * OBJECT_BYTES + values * VALUE_BYTES > bounded::memory_limit(text.len()) {
        return Err(format!("it has {values} values in {} bytes, most of them empty", text.len()));
    }
    Ok(())
}
