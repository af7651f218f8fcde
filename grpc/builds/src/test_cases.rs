//! Reads the test cases in a `test.xml` file, which has JUnit's format.

use quick_xml::{
    Reader, XmlVersion,
    escape::resolve_xml_entity,
    events::{BytesStart, Event},
};
use reports::terminal::plain_text;
use serde::Serialize;
use std::borrow::Cow;

/// Cases that are listed: so many failed ones, and so many others.
const FAILED_LISTED_MAX: usize = 100;
const OTHERS_LISTED_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 500;
const MESSAGE_BYTES_MAX: usize = 8 << 10;
/// The reader keeps the names of all open elements.
const DEPTH_MAX: usize = 100;
/// U+FFFD has three bytes, so further invalid bytes become question marks.
const REPLACEMENTS_MAX: usize = 10_000;

#[derive(Debug, Default, Serialize)]
pub struct TestCases {
    failed: Vec<TestCase>,
    others: Vec<TestCase>,
    count: usize,
    failed_count: usize,
    /// Why the rest of the file could not be read.
    error: Option<String>,
}

#[derive(Debug, Default, Serialize)]
struct TestCase {
    class: String,
    name: String,
    status: CaseStatus,
    duration_ms: u64,
    message: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "UPPERCASE")]
enum CaseStatus {
    #[default]
    Passed,
    Skipped,
    Failed,
}

/// Where the reader is.
#[derive(Default)]
struct Position {
    depth: usize,
    /// The name of the last suite that was opened.
    suite: String,
    case: Option<TestCase>,
    /// The depth of the element that `case` describes.
    case_depth: usize,
    /// The attribute `message` of the open <failure>, <error> or <skipped>, and its text.
    outcome: Option<(String, String)>,
}

pub fn parse_test_cases(xml: &[u8]) -> TestCases {
    let (mut cases, mut position) = (TestCases::default(), Position::default());
    cases.error = cases.read(&valid_text(xml), &mut position).err().map(|error| {
        let mut message = String::new();
        append(&mut message, &error.to_string(), NAME_BYTES_MAX);
        message
    });
    // A case that is cut short may have failed later, so only a failure is certain.
    position.close_outcome();
    position
        .case
        .filter(|case| case.status == CaseStatus::Failed)
        .into_iter()
        .for_each(|case| cases.add(case));
    cases
}

fn valid_text(xml: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(xml) {
        return text.into();
    }
    let mut text = String::with_capacity(xml.len() + 2 * REPLACEMENTS_MAX);
    for (number, chunk) in xml.utf8_chunks().enumerate() {
        text.push_str(chunk.valid());
        if !chunk.invalid().is_empty() {
            text.push(if number < REPLACEMENTS_MAX { '\u{fffd}' } else { '?' });
        }
    }
    text.into()
}

impl Position {
    fn open(&mut self, tag: &BytesStart<'_>) {
        self.depth += 1;
        let status = match tag.name().0 {
            "testsuite" => return self.suite = attribute(tag, "name", NAME_BYTES_MAX),
            "testcase" if self.case.is_none() => {
                return (self.case, self.case_depth) = (Some(TestCase::new(tag)), self.depth);
            }
            "failure" | "error" => CaseStatus::Failed,
            "skipped" => CaseStatus::Skipped,
            _ => return,
        };
        if self.case.is_none() && status == CaseStatus::Failed {
            // The whole suite has failed.
            let case = TestCase { name: self.suite.clone(), ..TestCase::default() };
            (self.case, self.case_depth) = (Some(case), self.depth);
        }
        let Some(case) = &mut self.case else { return };
        if status == CaseStatus::Failed || case.status == CaseStatus::Passed {
            case.status = status;
            self.outcome = Some((attribute(tag, "message", MESSAGE_BYTES_MAX), String::new()));
        }
    }

    fn close_outcome(&mut self) {
        if let Some((case, outcome)) = self.case.as_mut().zip(self.outcome.take()) {
            case.add_message(outcome);
        }
    }

    /// Returns the case that the element has described.
    fn close(&mut self) -> Option<TestCase> {
        self.close_outcome();
        let ends_case = self.depth == self.case_depth;
        self.depth = self.depth.saturating_sub(1);
        self.case.take_if(|_| ends_case)
    }
}

impl TestCases {
    /// For a file that is not read.
    pub fn unread(cause: &str) -> Self {
        Self { error: Some(cause.to_owned()), ..Self::default() }
    }

    /// The time of each case, if all have passed and are listed.
    pub(crate) fn times_ms(&self) -> Option<Vec<u64>> {
        let times = self.others.iter().map(|case| case.duration_ms.min(u32::MAX.into()));
        (self.error.is_none() && self.others.len() == self.count).then(|| times.collect())
    }

    fn read(
        &mut self,
        xml: &str,
        position: &mut Position,
    ) -> Result<(), Box<dyn std::error::Error>> {
        let mut reader = Reader::from_str(xml);
        reader.config_mut().expand_empty_elements = true;
        reader.config_mut().allow_dangling_amp = true;
        while position.depth <= DEPTH_MAX {
            let text = match reader.read_event()? {
                Event::Eof if position.depth == 0 => return Ok(()),
                Event::Eof => return Err("the file is truncated".into()),
                Event::Start(tag) => {
                    position.open(&tag);
                    continue;
                }
                Event::End(_) => {
                    position.close().into_iter().for_each(|case| self.add(case));
                    continue;
                }
                Event::Text(text) => text.into_inner(),
                Event::CData(text) => text.into_inner(),
                // Entities that the file defines itself are never expanded.
                Event::GeneralRef(name) => match name.resolve_char_ref() {
                    Ok(Some(letter)) => letter.to_string().into(),
                    _ => resolve_xml_entity(&name).unwrap_or("\u{fffd}").into(),
                },
                _ => continue,
            };
            if let Some((_, details)) = &mut position.outcome {
                append(details, &text, MESSAGE_BYTES_MAX);
            }
        }
        Err("its elements are nested too deeply".into())
    }

    fn add(&mut self, case: TestCase) {
        self.count += 1;
        let (listed, listed_max) = if case.status == CaseStatus::Failed {
            self.failed_count += 1;
            (&mut self.failed, FAILED_LISTED_MAX)
        } else {
            (&mut self.others, OTHERS_LISTED_MAX)
        };
        if listed.len() < listed_max {
            listed.push(case);
        }
    }
}

impl TestCase {
    fn new(tag: &BytesStart<'_>) -> Self {
        let text = |name| attribute(tag, name, NAME_BYTES_MAX);
        // GoogleTest and CTest mark disabled tests in this way.
        let is_disabled = matches!(&*text("status"), "notrun" | "disabled");
        let status = if is_disabled { CaseStatus::Skipped } else { CaseStatus::Passed };
        Self {
            class: text("classname"),
            name: text("name"),
            status,
            duration_ms: (text("time").parse::<f64>().unwrap_or_default() * 1e3).round() as u64,
            message: String::new(),
        }
    }

    /// Most frameworks repeat the summary in the details.
    fn add_message(&mut self, (summary, details): (String, String)) {
        let [summary, details] = [summary, details].map(|text| plain_text(text.as_bytes()));
        let summary = if details.contains(summary.trim()) { "" } else { summary.trim() };
        for part in [summary, details.trim()].into_iter().filter(|part| !part.is_empty()) {
            append(&mut self.message, &format!("{part}\n"), MESSAGE_BYTES_MAX);
        }
    }
}

/// Empty if the attribute is absent or invalid.
fn attribute(tag: &BytesStart<'_>, name: &str, bytes_max: usize) -> String {
    let mut text = String::new();
    if let Ok(Some(attribute)) = tag.try_get_attribute(name)
        && let Ok(value) = attribute.normalized_value(XmlVersion::Implicit1_0)
    {
        append(&mut text, &value, bytes_max);
    }
    text
}

fn append(text: &mut String, more: &str, bytes_max: usize) {
    text.push_str(&more[..more.floor_char_boundary(bytes_max.saturating_sub(text.len()))]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_imperfect_report_shows_what_can_be_read() {
        let deep = "<a>".repeat(1000);
        for (xml, count, failure, has_notice) in [
            ("<testcase><failure>a &#27;[31m3&#27;[0m</failure></testcase>", 1, "a 3\n", false),
            ("<testcase><failure>a && b</failure></testcase>", 1, "a && b\n", false),
            ("<a><testcase/><testcase><failure message='b'>c", 2, "b\nc\n", true),
            ("<a><testcase/><testcase>", 1, "", true),
            ("<testsuite><error message='b'/><testcase/></testsuite>", 2, "b\n", false),
            (&deep, 0, "", true),
        ] {
            let cases = parse_test_cases(xml.as_bytes());
            let message = cases.failed.first().map_or("", |case| &case.message);
            assert_eq!((cases.count, message, cases.error.is_some()), (count, failure, has_notice));
        }
    }

    #[test]
    fn invalid_bytes_hardly_enlarge_a_file() {
        assert_eq!(valid_text(b"a\xffb"), "a\u{fffd}b");
        assert_eq!(valid_text(&vec![0xff; 100_000]).len(), 120_000);
    }
}
