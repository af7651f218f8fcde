//! The console log of a build: in parts as a page, and whole as a download.

use crate::{
    StatusPages,
    build::OpenBuild,
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use builds::report::{MaskedBuild, line_start};
use futures_util::{StreamExt, stream};
use proto::node::{ConsoleChunk, ReadConsoleRequest};
use protocol::error_status::stopping_status;
use reports::{secrets::Secrets, terminal::without_escapes};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

const PAGE_BYTES: u32 = 256 << 10;
const DOWNLOAD_PIECE_BYTES: u32 = 1 << 20;
/// Of a line that a search has found.
const LINE_BYTES_MAX: usize = 1024;
/// A search ends after so many pieces or matching lines, and offers to continue.
const SEARCHED_PIECES_MAX: usize = 64;
const MATCHES_MAX: usize = 200;

/// `/build/ID/console?offset=BYTES`; the end of the log without an offset.
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let build = OpenBuild::open_summary(pages, request).await?;
    // A search shows only the size of the log.
    let bytes_max = if request.parameter("search").is_empty() { PAGE_BYTES } else { 1 };
    let view = json!({
        "build": build.summary_view(),
        "console": build.console_view(request.number("offset")?, bytes_max).await?,
        "page_bytes": PAGE_BYTES,
        "search": search(&build).await?,
    });
    Page::view(template!("build_console.html"), view)
}

/// The lines from `offset` on that contain the parameter `search`, in any case.
async fn search(build: &OpenBuild<'_>) -> Result<Value, PageError> {
    let text = build.request.parameter("search");
    if text.is_empty() {
        return Ok(Value::Null);
    }
    let start: u64 = build.request.number("offset")?.unwrap_or(0);
    let secrets = build.secrets_of_console().await;
    // A line that `start` cuts may begin within a value. One more byte shows whether it is cut.
    let mut end = if secrets.is_empty() { start } else { start.saturating_sub(1) };
    let mut lines = Vec::new();
    for _ in 0..SEARCHED_PIECES_MAX {
        let (name, bytes_max) = (Some(build.name.clone()), DOWNLOAD_PIECE_BYTES);
        let query = ReadConsoleRequest { name, offset: Some(end), bytes_max };
        let piece = build.pages.builds(build.request).unmasked_console(query).await?.data;
        if piece.is_empty() || lines.len() == MATCHES_MAX {
            break;
        }
        let wanted = text.to_lowercase();
        let secrets = secrets.clone();
        let find = move || (find_lines(&piece, end, &wanted, &secrets, &mut lines), lines);
        (end, lines) = spawn_blocking(find).await.map_err(|_| stopping_status())?;
    }
    lines.retain(|line| line["offset"].as_u64() >= Some(start));
    Ok(json!({"text": text, "lines": lines, "end": end}))
}

/// Returns the offset at which to continue. A line that the piece cuts is left for the next one.
fn find_lines(
    piece: &[u8],
    mut offset: u64,
    wanted: &str,
    secrets: &Secrets,
    found: &mut Vec<Value>,
) -> u64 {
    for line in whole_lines(piece).split_inclusive(|byte| *byte == b'\n') {
        if found.len() == MATCHES_MAX {
            break;
        }
        let text = secrets.mask(&without_escapes(line));
        if text.to_lowercase().contains(wanted) || secrets.is_incomplete() {
            let (shown, rest) = text.split_at(text.floor_char_boundary(LINE_BYTES_MAX));
            let text = shown.to_owned() + if rest.is_empty() { "" } else { "…" };
            found.push(json!({"offset": offset, "text": text}));
        }
        offset += line.len() as u64;
    }
    offset
}

/// A piece without the line that it cuts, unless that is its only one.
fn whole_lines(piece: &[u8]) -> &[u8] {
    piece.iter().rposition(|byte| *byte == b'\n').map_or(piece, |end| &piece[..=end])
}

pub(crate) async fn download(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let build = OpenBuild::open_summary(pages, request).await?;
    let secrets = build.secrets_of_console().await.clone();
    let MaskedBuild { name, invocation, .. } = build.masked;
    // A running build's log grows. The download ends where the log ended at its start.
    let size = invocation.summary.unwrap_or_default().console_bytes;
    request.caller.charge_bytes(size)?;
    let file_name = format!("{}.log", name.id);
    let service = pages.builds(request);
    let pieces = stream::try_unfold(0, move |offset: u64| {
        let (name, bytes_max) = (Some(name.clone()), DOWNLOAD_PIECE_BYTES);
        let query = ReadConsoleRequest { name, offset: Some(offset), bytes_max };
        let service = service.clone();
        let secrets = secrets.clone();
        async move {
            if offset >= size {
                return Ok(None);
            }
            let data = service.unmasked_console(query).await?.data;
            let data = data.slice_ref(whole_lines(&data));
            let next = offset + data.len() as u64;
            Ok((next > offset).then(|| (secrets.mask_file(data), next)))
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
        let mut chunk = self.pages.builds(self.request).unmasked_console(query).await?;
        if offset.is_none() && chunk.offset > 0 {
            chunk.offset += chunk.data.split_to(line_start(&chunk.data)).len() as u64;
        }
        let ConsoleChunk { data, offset, total_bytes, end } = self.mask_console(chunk).await?;
        let text = String::from_utf8_lossy(&data);
        Ok(json!({"text": text, "offset": offset, "end": end, "total_bytes": total_bytes}))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_ignores_colors_and_leaves_a_cut_line_for_the_next_piece() {
        let (piece, mut found) = (b"fine\n\x1b[31mERROR:\x1b[0m a\nerror: a", Vec::new());
        assert_eq!(find_lines(piece, 100, "error: a", &Secrets::default(), &mut found), 123);
        assert_eq!(found, [json!({"offset": 105, "text": "ERROR: a"})]);
    }
}
