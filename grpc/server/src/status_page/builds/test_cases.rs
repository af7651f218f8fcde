//! Reads the test cases in a `test.xml` file, which has JUnit's format.

use quick_xml::{
    Reader, XmlVersion,
    escape::resolve_xml_entity,
    events::{BytesStart, Event},
};
use serde::Serialize;

/// Cases that are listed: so many failed ones, and so many others.
const FAILED_LISTED_MAX: usize = 100;
const OTHERS_LISTED_MAX: usize = 1000;
const NAME_BYTES_MAX: usize = 500;
const MESSAGE_BYTES_MAX: usize = 8 << 10;

#[derive(Debug, Default, Serialize)]
pub(super) struct TestCases {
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

pub(super) fn parse_test_cases(xml: &[u8]) -> TestCases {
    let mut cases = TestCases::default();
    cases.error = cases.read(&String::from_utf8_lossy(xml)).err().map(|error| {
        let mut message = String::new();
        append(&mut message, &error.to_string(), NAME_BYTES_MAX);
        message
    });
    cases
}

impl TestCases {
    fn read(&mut self, xml: &str) -> quick_xml::Result<()> {
        let mut reader = Reader::from_str(xml);
        reader.config_mut().expand_empty_elements = true;
        let mut case: Option<TestCase> = None;
        // The attribute `message` of the open <failure>, <error> or <skipped>, and its text.
        let mut outcome: Option<(String, String)> = None;
        loop {
            let text = match (reader.read_event()?, &mut case) {
                (Event::Eof, _) => return Ok(()),
                (Event::Start(tag), None) if tag.name().0 == b"testcase" => {
                    case = Some(TestCase::new(&tag));
                    continue;
                }
                (Event::Start(tag), Some(case)) => {
                    case.status = match (tag.name().0, case.status) {
                        (b"failure" | b"error", _) => CaseStatus::Failed,
                        (b"skipped", CaseStatus::Passed) => CaseStatus::Skipped,
                        _ => continue,
                    };
                    outcome = Some((attribute(&tag, "message", MESSAGE_BYTES_MAX), String::new()));
                    continue;
                }
                (Event::End(tag), Some(open)) => {
                    outcome.take().into_iter().for_each(|outcome| open.add_message(outcome));
                    if tag.name().0 == b"testcase" {
                        case.take().into_iter().for_each(|case| self.add(case));
                    }
                    continue;
                }
                (Event::Text(text), _) => text.decode()?,
                (Event::CData(text), _) => text.decode()?,
                // Entities that the file defines itself are never expanded.
                (Event::GeneralRef(name), _) => match name.resolve_char_ref() {
                    Ok(Some(letter)) => letter.to_string().into(),
                    _ => resolve_xml_entity(&name.decode()?).unwrap_or("\u{fffd}").into(),
                },
                _ => continue,
            };
            if let Some((_, details)) = &mut outcome {
                append(details, &text, MESSAGE_BYTES_MAX);
            }
        }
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
        // GoogleTest marks disabled tests in this way.
        let status =
            if text("status") == "notrun" { CaseStatus::Skipped } else { CaseStatus::Passed };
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
