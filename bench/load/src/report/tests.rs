//! Tests of medians, scores and the table.

use crate::{
    machine::{cpu_costs::CpuCosts, limits::MachineLimits},
    report::*,
    rows::select_rows,
    wrong_bytes::WrongBytes,
};

const LIMITS: MachineLimits = MachineLimits {
    round_trip_us: 1.0,
    file_creation_us: 1.0,
    exec_us: 1.0,
    page_cache_gb_per_s: 1.0,
    sha256_gb_per_s: 1.0,
    memory_copy_gb_per_s: 1.0,
    cpu: CpuCosts {
        message_us: 1.5,
        exec_us: 0.0,
        receive_s_per_gb: 0.0,
        send_s_per_gb: 0.0,
        write_s_per_gb: 0.0,
    },
};

fn figures(value: f64, server_cpu: Option<f64>) -> RoundFigures {
    RoundFigures {
        ops: 5_000.0,
        ops_per_s: value,
        p50_us: value,
        p90_us: value,
        p99_us: value,
        p999_us: value,
        p9999_us: value,
        max_us: value,
        mb_per_s: 0.0,
        client_cpu_us_per_op: value,
        client_cpu_share: 0.5,
        others_cpu_share: 0.0,
        server_cpu_us_per_op: server_cpu,
        server_cpu,
        server_rss_mib: server_cpu,
    }
}

fn result(target: &str, rounds: Vec<RoundFigures>, failure: Option<&str>) -> RowResult {
    let row = select_rows(&["capabilities".to_owned()]).unwrap()[0];
    let failure = failure.map(str::to_owned);
    let mut result = RowResult { rounds, failure, ..RowResult::new(&row, target) };
    result.finish(&row, Some(&LIMITS));
    result
}

/// A comparison of servers in one row.
pub(crate) fn comparison(names: &[&str]) -> Comparison {
    let server = |name: &&str| ServerSummary {
        name: (*name).to_owned(),
        address: "h:1".to_owned(),
        pid: Some(7),
        process: Some("node".to_owned()),
        wrong_bytes: WrongBytes::Refused,
        left_blobs: 0,
        left_bytes: 0,
    };
    let rounds = || vec![figures(2.0, Some(1.0)), figures(4.0, Some(5.0))];
    Comparison {
        started_at: "2026-01-31 10:20".to_owned(),
        machine: "2 × CPU".to_owned(),
        seed: 1,
        rounds: 2,
        seconds: 1.0,
        rate: None,
        pause_ms: 0,
        chunk_kib: 1024,
        verify_every: 64,
        warnings: Vec::new(),
        servers: names.iter().map(server).collect(),
        limits: vec![LIMITS],
        results: names.iter().map(|name| result(name, rounds(), None)).collect(),
    }
}

#[test]
fn a_score_is_the_part_of_the_latency_that_nobody_can_avoid() {
    let scored = result("node", vec![figures(2.0, None), figures(6.0, None)], None);
    assert_eq!(scored.score, Some(0.25), "1 µs of 4");
    let failed = result("node", vec![figures(1.0, None)], Some("no"));
    assert_eq!((failed.median, failed.score), (None, None));
}

/// The cells of the line of a row on a server.
fn cells(text: &str, server: &str) -> Vec<String> {
    let start = format!("| capabilities | {server}");
    let line = text.lines().find(|line| line.starts_with(&start)).expect("a line of the server");
    line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()
}

#[test]
fn the_table_has_every_server_with_its_figures_or_the_reason_for_none() {
    let mut all = comparison(&["quick", "wrong", "bare", "failed", "other", "never"]);
    all.servers[1].wrong_bytes = WrongBytes::Kept;
    all.results[1].median.as_mut().unwrap().client_cpu_share = 0.95;
    all.results[2] = result("bare", vec![figures(1.0, None)], None);
    all.results[3] = result("failed", vec![figures(1.0, None)], Some("no | answer"));
    all.results[4].not_served = Some("it has no such method".to_owned());
    all.results[4].median = None;
    all.results[5] = result("never", Vec::new(), None);
    all.warnings.push("it was busy".to_owned());
    let text = table::text(&all);
    let lines =
        text.lines().filter(|line| line.starts_with("| capabilities") || line.contains("p99.9 "));
    assert!(
        lines.clone().count() == 7 && lines.clone().all(|line| line.matches('|').count() == 14)
    );
    let quick = [
        "3.00/s",
        "50 %",
        "3.00 µs",
        "3.00 µs",
        "3.00 µs",
        "3.00 µs",
        "–",
        "3.00 µs/op",
        "1.00–5.00 µs",
    ];
    assert_eq!(cells(&text, "quick")[2..11], quick);
    assert_eq!(cells(&text, "quick")[11..], ["1.00 µs, round trip", "33 %"]);
    assert_eq!(cells(&text, "wrong")[1..3], ["wrong ⚠", "≥ 3.00/s"]);
    assert_eq!(cells(&text, "bare")[9..11], ["–", "–"]);
    for (server, why) in [("failed", "failed"), ("other", "not served"), ("never", "not run")] {
        assert_eq!(cells(&text, server)[2], why);
    }
    for part in [
        "when the machine is quiet**: it was busy.",
        "`capabilities` on failed failed: no",
        "**kept** ⚠",
        "| quick | `node`, 7 | 3–3 MiB | refused |",
        "| SHA-256 | 1.00 GB/s | 1.00–1.00 |",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn servers_stand_side_by_side_with_the_least_that_any_would_cost() {
    let mut all = comparison(&["quick", "slow"]);
    let median = all.results[1].median.as_mut().unwrap();
    median.server_cpu = Some(7.5);
    let text = side_by_side::text(&all);
    for part in [
        "| server CPU | quick | slow | ratio | limit | score |\n|---|---:|---:|---:|---:|---:|\n",
        "\n| `capabilities` | 3.00 µs/op | 7.50 µs/op | 2.5 | 1.50 µs/op | 50 % |\n",
        "on quick takes 3.00 µs from the request to the reply, a bare TCP round trip 1.00 µs.",
        "| SHA-256 | 1.00 GB/s |",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    all.results[0] = result("quick", vec![figures(1.0, None)], None);
    all.results[1] = result("slow", Vec::new(), Some("no"));
    let text = side_by_side::text(&all);
    assert!(text.contains("| `capabilities` | – | failed | – | 1.50 µs/op | – |"), "{text}");
    let alone = side_by_side::text(&comparison(&["node"]));
    assert!(alone.contains("| `capabilities` | 3.00 µs/op | – | 1.50 µs/op | 50 % |"), "{alone}");
    let three = side_by_side::text(&comparison(&["a", "b", "c"]));
    assert!(three.contains("| server CPU | a | b | c | c ÷ a | limit |"), "{three}");
}

#[test]
fn a_server_that_cannot_keep_up_with_the_rate_says_so() {
    let mut all = comparison(&["node"]);
    for (rate, expect) in [(3, "3.00/s"), (4_000, "3.00/s of 4,000")] {
        all.rate = Some(rate);
        assert_eq!(cells(&table::text(&all), "node")[2], expect);
    }
}
