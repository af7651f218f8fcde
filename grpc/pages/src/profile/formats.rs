//! Writes profiles as folded stacks for flame graphs, and in the format of `pprof`.

use crate::profile::symbols::{SampledStack, SourceLocation};
use prost::Message;
use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

/// Lines `thread;caller;called COUNT`, sorted. Equal stacks become one line.
pub(crate) fn write_folded(stacks: &[SampledStack]) -> String {
    let mut lines: BTreeMap<String, u64> = BTreeMap::new();
    for stack in stacks {
        let functions = stack.locations.iter().map(|location| location.function.as_str());
        let parts = std::iter::once(stack.thread.as_str()).chain(functions);
        // Names of array types contain a semicolon, which separates functions here.
        let parts: Vec<_> = parts.map(|part| part.replace(';', ",")).collect();
        *lines.entry(parts.join(";")).or_default() += stack.count;
    }
    lines.into_iter().map(|(stack, count)| format!("{stack} {count}\n")).collect()
}

/// Uncompressed.
pub(crate) fn write_pprof(stacks: &[SampledStack], duration: Duration, rate: u64) -> Vec<u8> {
    let mut tables = PprofTables::default();
    let period = i64::try_from(1_000_000_000 / rate.max(1)).unwrap_or(i64::MAX);
    let cpu = ValueType { r#type: tables.string_id("cpu"), unit: tables.string_id("nanoseconds") };
    let samples =
        ValueType { r#type: tables.string_id("samples"), unit: tables.string_id("count") };
    let thread = tables.string_id("thread");
    let sample = |stack: &SampledStack| {
        let count = i64::try_from(stack.count).unwrap_or(i64::MAX);
        let label = Label { key: thread, str: tables.string_id(&stack.thread) };
        // The innermost function comes first.
        let location_id =
            stack.locations.iter().rev().map(|location| tables.location_id(location)).collect();
        Sample { location_id, value: vec![count, count.saturating_mul(period)], label: vec![label] }
    };
    let sample = stacks.iter().map(sample).collect();
    let profile = Profile {
        sample_type: vec![samples, cpu.clone()],
        sample,
        location: tables.locations,
        function: tables.functions,
        string_table: tables.strings,
        duration_nanos: i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX),
        period_type: Some(cpu),
        period,
    };
    profile.encode_to_vec()
}

/// Samples refer to strings, functions and locations by number.
struct PprofTables {
    strings: Vec<String>,
    string_ids: HashMap<String, i64>,
    functions: Vec<Function>,
    function_ids: HashMap<(String, String), u64>,
    locations: Vec<Location>,
    location_ids: HashMap<SourceLocation, u64>,
}

impl Default for PprofTables {
    fn default() -> Self {
        Self {
            // The format requires the empty string first.
            strings: vec![String::new()],
            string_ids: HashMap::from([(String::new(), 0)]),
            functions: Vec::new(),
            function_ids: HashMap::new(),
            locations: Vec::new(),
            location_ids: HashMap::new(),
        }
    }
}

impl PprofTables {
    fn string_id(&mut self, text: &str) -> i64 {
        if let Some(&id) = self.string_ids.get(text) {
            return id;
        }
        let number = i64::try_from(self.strings.len()).unwrap_or_default();
        self.strings.push(text.to_owned());
        self.string_ids.insert(text.to_owned(), number);
        number
    }

    fn location_id(&mut self, location: &SourceLocation) -> u64 {
        if let Some(&id) = self.location_ids.get(location) {
            return id;
        }
        let line = Line { function_id: self.function_id(location), line: location.line.into() };
        let id = self.locations.len() as u64 + 1;
        self.locations.push(Location { id, line: vec![line] });
        self.location_ids.insert(location.clone(), id);
        id
    }

    fn function_id(&mut self, location: &SourceLocation) -> u64 {
        let function = (location.function.clone(), location.file.clone());
        if let Some(&id) = self.function_ids.get(&function) {
            return id;
        }
        let (name, filename) = (self.string_id(&location.function), self.string_id(&location.file));
        let id = self.functions.len() as u64 + 1;
        self.functions.push(Function { id, name, system_name: name, filename });
        self.function_ids.insert(function, id);
        id
    }
}

#[derive(Clone, PartialEq, Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(int64, tag = "10")]
    duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    period: i64,
}

#[derive(Clone, PartialEq, Message)]
struct ValueType {
    #[prost(int64, tag = "1")]
    r#type: i64,
    #[prost(int64, tag = "2")]
    unit: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Sample {
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    value: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    label: Vec<Label>,
}

#[derive(Clone, PartialEq, Message)]
struct Label {
    #[prost(int64, tag = "1")]
    key: i64,
    #[prost(int64, tag = "2")]
    str: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(message, repeated, tag = "4")]
    line: Vec<Line>,
}

#[derive(Clone, PartialEq, Message)]
struct Line {
    #[prost(uint64, tag = "1")]
    function_id: u64,
    #[prost(int64, tag = "2")]
    line: i64,
}

#[derive(Clone, PartialEq, Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(int64, tag = "2")]
    name: i64,
    #[prost(int64, tag = "3")]
    system_name: i64,
    #[prost(int64, tag = "4")]
    filename: i64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stack(functions: &[&str], count: u64) -> SampledStack {
        let location = |function: &&str| SourceLocation {
            function: (*function).to_owned(),
            file: "a.rs".to_owned(),
            line: 1,
        };
        SampledStack {
            thread: "core-0".into(),
            locations: functions.iter().map(location).collect(),
            count,
        }
    }

    #[test]
    fn equal_stacks_become_one_line() {
        let stacks = [stack(&["main", "f<[u8; 4]>"], 2), stack(&["main"], 1), stack(&["main"], 3)];
        assert_eq!(write_folded(&stacks), "core-0;main 4\ncore-0;main;f<[u8, 4]> 2\n");
    }

    #[test]
    fn pprof_lists_each_function_once() {
        let stacks = [stack(&["main", "f"], 2), stack(&["main"], 1)];
        let bytes = write_pprof(&stacks, Duration::from_secs(2), 100);
        let profile = Profile::decode(&*bytes).unwrap();
        assert_eq!(profile.string_table[0], "");
        let text = |number: i64| profile.string_table[usize::try_from(number).unwrap()].as_str();
        let names: Vec<_> = profile.function.iter().map(|one| text(one.name)).collect();
        assert_eq!(names, ["f", "main"]);
        assert_eq!(profile.sample[0].location_id, [1, 2]);
        assert_eq!(profile.sample[1].location_id, [2]);
        assert_eq!(profile.sample[0].value, [2, 20_000_000]);
        assert_eq!(text(profile.sample[0].label[0].str), "core-0");
        assert_eq!((profile.period, profile.duration_nanos), (10_000_000, 2_000_000_000));
    }
}
