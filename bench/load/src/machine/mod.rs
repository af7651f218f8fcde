//! The machine that the measurement runs on: what it is, how fast it can be, and whether others
//! were using it meanwhile.

pub(crate) mod busy;
pub(crate) mod cpu_costs;
pub(crate) mod limits;
pub mod listening_process;

use std::fs;

/// CPUs, their model and the kernel, in one line.
pub(crate) fn description() -> String {
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    // Also those that this program is not bound to.
    let cpus = info.lines().filter(|line| line.starts_with("processor")).count();
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let has_sha = cpu_field(&info, "flags").split(' ').any(|flag| flag == "sha_ni");
    let sha = if has_sha { "with" } else { "without" };
    let model = match cpu_field(&info, "model name") {
        "" => std::env::consts::ARCH,
        model => model,
    };
    format!("{cpus} × {model} {sha} SHA instructions, Linux {}", kernel.trim())
}

/// A field of the first CPU in /proc/cpuinfo; empty if it has none.
fn cpu_field<'a>(info: &'a str, name: &str) -> &'a str {
    let fields = info.lines().filter_map(|line| line.split_once(':'));
    let mut values = fields.filter(|(field, _)| field.trim() == name).map(|(_, value)| value);
    values.next().unwrap_or_default().trim()
}

#[test]
fn a_field_of_the_first_cpu_is_found() {
    let info =
        "processor\t: 0\nmodel name\t: A B @ 2 GHz\nflags\t\t: a sha_ni\n\nmodel name\t: C\n";
    for (name, value) in [("model name", "A B @ 2 GHz"), ("flags", "a sha_ni"), ("absent", "")] {
        assert_eq!(cpu_field(info, name), value);
    }
}
