//! The metrics page, checked by Prometheus' own promtool.

use crate::metrics::Fixture;
use std::{
    io::Write,
    path::Path,
    process::{Command, Stdio},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn promtool_accepts_the_metrics_without_a_warning() {
    let home = std::env::var_os("HOME").unwrap_or_default();
    let promtool = Path::new(&home).join(".local/share/ringforge/prometheus/bin/promtool");
    let missing = format!("{} is missing: run scripts/install prometheus", promtool.display());
    assert!(promtool.exists(), "{missing}");
    let fixture = Fixture::start(&[]).await;
    let page = fixture.get("/metrics").body;
    let mut command = Command::new(promtool);
    command.args(["check", "metrics"]).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(page.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    assert_eq!(String::from_utf8_lossy(&printed), "");
    assert!(output.status.success());
}
