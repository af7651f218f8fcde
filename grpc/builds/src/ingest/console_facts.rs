//! What Bazel says only on its console, and in no event.

/// The number of processes of each runner. Bazel 4 has no event with these.
pub(super) fn runner_counts(console: &str) -> Option<impl Iterator<Item = (&str, u64)>> {
    let counts = [" processes: ", " process: "].iter().find_map(|mark| {
        let (before, counts) = console.rsplit_once(mark)?;
        before.rsplit('\n').next()?.contains("INFO: ").then(|| counts.split('.').next())?
    })?;
    Some(counts.split(", ").filter_map(|count| {
        let (count, name) = count.split_once(' ')?;
        Some((name, count.parse::<u32>().ok()?.into()))
    }))
}

/// A test that fails to build has no event as a test, so only the console has the total.
pub(super) fn test_count(console: &str) -> Option<u64> {
    let words: Vec<&str> = console.rsplit_once("Executed ")?.1.split(' ').take(5).collect();
    let [_, "out", "of", total, "test:" | "tests:"] = words[..] else { return None };
    total.parse::<u32>().ok().map(u64::from)
}

/// As in "Build option --define has changed, discarding analysis cache".
pub(super) fn discard_cause(console: &str) -> Option<&str> {
    let line = console.split_once(", discarding analysis cache")?.0.rsplit('\n').next()?;
    line.get(line.find("Build option").or_else(|| line.find("--discard_analysis_cache"))?..)
}
