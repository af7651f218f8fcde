//! A comparison with one line for each row: what the servers cost side by side, and the least that
//! any server would cost on this machine.

use std::fmt::Write as _;

use crate::{
    numbers::format_micros,
    report::{Comparison, RowResult, table},
    rows::format_cpu,
};

/// The whole text. Writing to a string can't fail, so those results are dropped.
pub(crate) fn text(comparison: &Comparison) -> String {
    let servers: Vec<&str> = comparison.servers.iter().map(|one| one.name.as_str()).collect();
    let mut out = table::conditions(comparison);
    let ratio = match servers[..] {
        // Otherwise it reads like the lead over the best peer.
        [first, _, .., last] => format!("{last} ÷ {first}"),
        _ => "ratio".to_owned(),
    };
    let _ = writeln!(out, "| server CPU | {} | {ratio} | limit | score |", servers.join(" | "));
    let _ = writeln!(out, "|---|{}", "---:|".repeat(servers.len() + 3));
    for results in comparison.results.chunks(servers.len().max(1)) {
        out.push_str(&line(results));
    }
    for note in table::notes(comparison).into_iter().chain(round_trip_note(comparison)) {
        let _ = writeln!(out, "\n{note}");
    }
    out.push('\n');
    out.push_str(&table::limits(comparison));
    out
}

/// One row on all servers. The ratio is that of the last one to the first one; limit and score are
/// those of the first one.
fn line(results: &[RowResult]) -> String {
    let [first, others @ ..] = results else { return String::new() };
    let cpu = |result: &RowResult| result.median.and_then(|median| median.server_cpu);
    let cost = |result: &RowResult| match cpu(result) {
        Some(cpu) => format_cpu(cpu, &result.cpu_unit),
        None if result.failure.is_some() => "failed".to_owned(),
        None => "–".to_owned(),
    };
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    let ratio = others.last().and_then(cpu).zip(cpu(first)).map(|(last, first)| last / first);
    let score = first.cpu_limit.zip(cpu(first)).map(|(limit, cpu)| limit / cpu);
    let mut cells: Vec<String> = results.iter().map(cost).collect();
    cells.push(or_dash(ratio.map(|ratio| format!("{ratio:.1}"))));
    cells.push(or_dash(first.cpu_limit.map(|limit| format_cpu(limit, &first.cpu_unit))));
    cells.push(or_dash(score.map(table::format_score)));
    format!("| `{}` | {} |\n", first.row, cells.join(" | "))
}

/// How long the smallest request takes, beside the bare way there and back.
fn round_trip_note(comparison: &Comparison) -> Option<String> {
    let result = comparison.results.iter().find(|result| result.row == "capabilities")?;
    let (taken, limit) = (result.median?.p50_us, result.limit?.time_us);
    Some(format!(
        "`capabilities` on {} takes {} from the request to the reply, a bare TCP round trip {}.",
        result.target,
        format_micros(taken),
        format_micros(limit),
    ))
}
