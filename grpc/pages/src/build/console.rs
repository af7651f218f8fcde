//! The console log of a build: in parts as a page, and whole as a download.

use crate::{
    StatusPages,
    build::OpenBuild,
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use futures_util::{StreamExt, stream};
use proto::node::ReadConsoleRequest;
use serde_json::{Value, json};

const PAGE_BYTES: u32 = 256 << 10;
const DOWNLOAD_PIECE_BYTES: u32 = 1 << 20;
/// How much the end of a log may be shortened, so that it begins with a whole line.
const LINE_BYTES_MAX: usize = 1024;

/// `/build/ID/console?offset=BYTES`; the end of the log without an offset.
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let build = OpenBuild::open_summary(pages, request).await?;
    let view = json!({
        "build": build.summary_view(),
        "console": build.console_view(request.number("offset")?, PAGE_BYTES).await?,
        "page_bytes": PAGE_BYTES,
    });
    Page::view(template!("build_console.html"), view)
}

pub(crate) async fn download(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let OpenBuild { name, invocation, .. } = OpenBuild::open_summary(pages, request).await?;
    // A running build's log grows. The download ends where the log ended at its start.
    let size = invocation.summary.unwrap_or_default().console_bytes;
    request.caller.charge_bytes(size)?;
    let file_name = format!("{}.log", name.id);
    let service = pages.builds(request);
    let pieces = stream::try_unfold(0, move |offset: u64| {
        let (name, bytes_max) = (Some(name.clone()), DOWNLOAD_PIECE_BYTES);
        let query = ReadConsoleRequest { name, offset: Some(offset), bytes_max };
        let service = service.clone();
        async move {
            if offset >= size {
                return Ok(None);
            }
            let data = service.console(query).await?.data;
            let next = offset + data.len() as u64;
            Ok((next > offset).then_some((data, next)))
        }
    });
    Ok(Page::Download { name: file_name, size: None, content: pieces.boxed() })
}

impl OpenBuild<'_> {
    pub(super) async fn console_view(
        &self,
        offset: Option<u64>,
        bytes_max: u32,
    ) -> Result<Value, PageError> {
        let query = ReadConsoleRequest { name: Some(self.name.clone()), offset, bytes_max };
        let chunk = self.pages.builds(self.request).console(query).await?;
        let skipped =
            if offset.is_none() && chunk.offset > 0 { line_start(&chunk.data) } else { 0 };
        Ok(json!({
            "text": String::from_utf8_lossy(&chunk.data[skipped..]),
            "offset": chunk.offset + skipped as u64,
            "end": chunk.offset + chunk.data.len() as u64,
            "total_bytes": chunk.total_bytes,
        }))
    }
}

/// Where the first whole line begins in text that was cut at an arbitrary byte.
pub(super) fn line_start(text: &[u8]) -> usize {
    text.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n').map_or(0, |end| end + 1)
}
