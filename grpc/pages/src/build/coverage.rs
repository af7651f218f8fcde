//! The line coverage of each source file, from the combined LCOV report of `bazel coverage`.

use crate::{
    StatusPages,
    build::OpenBuild,
    page::{Page, PageError, PageRequest, PageResult},
    templates::template,
};
use reports::message_json::message_json;
use serde::Serialize;
use serde_json::json;
use std::cmp::Reverse;

const FILES_LISTED_MAX: usize = 1000;
const PATH_BYTES_MAX: usize = 500;

#[derive(Debug, Default, PartialEq, Serialize)]
struct Coverage {
    lines: u64,
    covered: u64,
    /// Those with the most uncovered lines.
    files: Vec<FileCoverage>,
    more_files: usize,
}

#[derive(Debug, PartialEq, Serialize)]
struct FileCoverage {
    path: String,
    lines: u64,
    covered: u64,
}

/// `/build/ID/coverage`
pub(crate) async fn page(pages: &StatusPages, request: &PageRequest) -> PageResult {
    let build = OpenBuild::open_summary(pages, request).await?;
    let report = build.invocation.coverage.as_ref().ok_or_else(|| {
        PageError::not_found("The build has no coverage report: use --combined_report=lcov.")
    })?;
    let coverage = build.parse_file(report, parse_lcov).await;
    let report = message_json(report);
    let view = json!({"build": build.summary_view(), "report": report, "coverage": coverage});
    Page::view(template!("build_coverage.html"), view)
}

/// Counts the records `DA:LINE,COUNT` after each `SF:PATH`.
fn parse_lcov(report: &[u8]) -> Coverage {
    let mut all = Coverage::default();
    for line in report.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii) {
        if let Some(path) = line.strip_prefix(b"SF:") {
            if all.files.len() >= 2 * FILES_LISTED_MAX {
                all.cut_files();
            }
            let path =
                String::from_utf8_lossy(&path[..path.len().min(PATH_BYTES_MAX)]).into_owned();
            all.files.push(FileCoverage { path, lines: 0, covered: 0 });
        } else if let Some(fields) = line.strip_prefix(b"DA:")
            && let Some(count) = fields.split(|byte| *byte == b',').nth(1)
            && let Some(file) = all.files.last_mut()
        {
            let covered = u64::from(count.iter().any(|digit| (b'1'..=b'9').contains(digit)));
            (file.lines, file.covered) = (file.lines + 1, file.covered + covered);
            (all.lines, all.covered) = (all.lines + 1, all.covered + covered);
        }
    }
    all.cut_files();
    all
}

impl Coverage {
    fn cut_files(&mut self) {
        self.files.sort_by_key(|file| Reverse(file.lines - file.covered));
        self.more_files += self.files.drain(FILES_LISTED_MAX.min(self.files.len())..).count();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_counted_by_file_and_totals_include_unlisted_files() {
        let report = "DA:1,1\nSF:a\r\nDA:1,10\r\nend_of_record\nSF:b\nDA:1,0,9f\nDA:2,3\nDA:x\n";
        let files = [("b", 2), ("a", 1)];
        let files =
            files.map(|(path, lines)| FileCoverage { path: path.into(), lines, covered: 1 });
        let expected = Coverage { lines: 3, covered: 2, files: files.into(), more_files: 0 };
        assert_eq!(parse_lcov(report.as_bytes()), expected);
        let many = parse_lcov("SF:a\nDA:1,0\n".repeat(5000).as_bytes());
        assert_eq!((many.lines, many.files.len(), many.more_files), (5000, 1000, 4000));
    }
}
