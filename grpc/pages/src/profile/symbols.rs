//! Finds the names of sampled functions. It allocates, and must therefore not run in the signal
//! handler.

use backtrace::Frame;
use std::collections::HashMap;

/// The signal handler. Its own frames are left out.
const SIGNAL_FUNCTION: &str = "perf_signal_handler";
const UNKNOWN_FUNCTION: &str = "?";

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SourceLocation {
    /// Without the hash of the compiler.
    pub function: String,
    /// Empty if unknown.
    pub file: String,
    /// 0 if unknown.
    pub line: u32,
}

/// Equal stacks of one thread.
#[derive(Debug)]
pub(crate) struct SampledStack {
    pub thread: String,
    /// The outermost caller comes first.
    pub locations: Vec<SourceLocation>,
    pub count: u64,
}

pub(crate) fn resolve_stacks<'a>(
    samples: impl Iterator<Item = (&'a [u8], &'a [Frame], u64)>,
) -> Vec<SampledStack> {
    let mut cache = HashMap::new();
    let stack = |(thread, frames, count): (&[u8], &[Frame], u64)| {
        let thread = String::from_utf8_lossy(thread).into_owned();
        SampledStack { thread, locations: resolve_stack(frames, &mut cache), count }
    };
    samples.filter(|(_, _, count)| *count > 0).map(stack).collect()
}

/// The functions of a stack, including inlined ones. `known`: results by address.
fn resolve_stack(
    frames: &[Frame],
    cache: &mut HashMap<usize, Vec<SourceLocation>>,
) -> Vec<SourceLocation> {
    let mut locations: Vec<SourceLocation> = Vec::new();
    let mut frames = frames.iter();
    while let Some(frame) = frames.next() {
        let here = cache.entry(frame.ip() as usize).or_insert_with(|| resolve_symbols(frame));
        if here.iter().any(|location| location.function == SIGNAL_FUNCTION) {
            // Frames before this one belong to the handler, and the next one is the kernel's call
            // of it.
            locations.clear();
            frames.next();
            continue;
        }
        locations.extend(here.iter().cloned());
    }
    locations.reverse();
    locations
}

/// The innermost function comes first.
fn resolve_symbols(frame: &Frame) -> Vec<SourceLocation> {
    let mut locations = Vec::new();
    backtrace::resolve_frame(frame, |symbol| {
        let function =
            symbol.name().map_or_else(|| UNKNOWN_FUNCTION.to_owned(), |name| format!("{name:#}"));
        let file = symbol.filename().map(|path| path.to_string_lossy().into_owned());
        let line = symbol.lineno().unwrap_or_default();
        locations.push(SourceLocation { function, file: file.unwrap_or_default(), line });
    });
    if locations.is_empty() {
        locations.push(SourceLocation {
            function: UNKNOWN_FUNCTION.to_owned(),
            file: String::new(),
            line: 0,
        });
    }
    locations
}
