//! The Bazel settings of the caller, for machines on which `ringforge login` does not run.

use crate::{
    StatusPages,
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use futures_util::{StreamExt, stream};
use http::StatusCode;
use net::auth::Permission;
use serde_json::json;

pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let may = |permission| request.caller.has_permission(permission, pages.access.instance());
    let is_cache_only =
        if may(Permission::Execute) { pages.context.is_cache_only() } else { Some(true) };
    let has_workers = pages.context.has_persistent_workers();
    let view = json!({
        "bazelrc": pages.access.with_token_in_url().bazelrc_view(is_cache_only, has_workers),
        "may_write_results": may(Permission::WriteAc),
        "has_ca": pages.access.private_ca().is_some(),
    });
    Page::view(template!("setup.html"), view)
}

pub(crate) async fn ca_certificate(pages: &StatusPages, _: &PageRequest) -> PageResult {
    let ca = pages.access.private_ca().ok_or_else(|| PageError {
        status: StatusCode::NOT_FOUND,
        message: "The node's certificate chain has no private CA.".to_owned(),
    })?;
    let content = stream::iter([Ok(ca.pem().into())]).boxed();
    Ok(Page::Download { name: "ca.pem".to_owned(), size: None, content })
}
