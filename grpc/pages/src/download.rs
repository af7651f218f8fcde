//! Downloads of blobs from the CAS, such as the outputs of an action.

use crate::{
    StatusPages,
    page::{Page, PageError, PageRequest, PageResult},
};
use base::{blob_error::BlobError, digest::Digest};
use bytes::Bytes;
use cache::Access;
use futures_util::{StreamExt, TryStreamExt, stream};
use net::auth::Permission;
use protocol::error_status::blob_status;

/// `/blob/HASH/SIZE?instance=NAME&name=FILE`
pub(crate) async fn blob(pages: &StatusPages, request: &PageRequest) -> PageResult {
    download_blob(pages, request, request.digest()?, &request.parameter("instance")).await
}

pub(crate) async fn download_blob(
    pages: &StatusPages,
    request: &PageRequest,
    digest: Digest,
    instance: &str,
) -> PageResult {
    request.caller.check_permission(Permission::Read, instance)?;
    let content = match digest.size() {
        0 => Ok(stream::once(async { Ok(Bytes::new()) }).boxed()),
        _ => pages.context.cache.cas(instance, Access::Operator).stream(digest).await,
    };
    let content = content.map_err(|error| match error {
        BlobError::NotFound(_) => PageError::not_found(
            "The cache does not have this file. It was evicted, or the client did not upload it.",
        ),
        error => blob_status(error).into(),
    })?;
    request.caller.charge_bytes(digest.size())?;
    let name = Some(request.parameter("name")).filter(|name| !name.is_empty());
    let name = name.unwrap_or_else(|| digest.hex());
    let content = content.map_err(blob_status).boxed();
    Ok(Page::Download { name, size: Some(digest.size()), content })
}
