//! A login on macOS or Windows, whose executors run Linux.
//!
//! Bazel assumes that actions run on the client's kind of machine. So such a login uses the node
//! only as a cache, and [`LINUX_CONFIG`] turns on execution with a platform for the executors.

use crate::{
    node_client::{CONNECT_TIMEOUT, NodeClient},
    probe::run_probe,
};
use tonic::Code;

/// For Bazel's `--config`.
const LINUX_CONFIG: &str = "ringforge-linux";
/// The part of it that is among the settings of the login, and so ends with that.
const EXECUTOR_CONFIG: &str = "ringforge-executors";
/// The platform in the file that [`ExecutorCpu::build_file`] makes.
const PLATFORM_LABEL: &str = "//.ringforge:linux";

/// The instruction set of the executors, as REAPI and as Bazel name it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExecutorCpu {
    isa: &'static str,
    constraint: &'static str,
}

impl ExecutorCpu {
    const X86_64: Self = Self { isa: "x86-64", constraint: "x86_64" };
    const ARM64: Self = Self { isa: "arm-a64", constraint: "aarch64" };

    /// Nodes run on these two, and refuse an action immediately if no executor fits it. The
    /// platform names the instruction set too, so after a wrong guess actions are refused. `None`
    /// if both are refused, as in a farm whose executors all need a pool or an image.
    pub(super) async fn of_node(node: &NodeClient) -> Option<Self> {
        for cpu in [Self::X86_64, Self::ARM64] {
            let properties = [("ISA", cpu.isa), ("OSFamily", "linux")];
            match tokio::time::timeout(CONNECT_TIMEOUT, run_probe(node, &properties)).await {
                Ok(Err(status)) if status.code() == Code::FailedPrecondition => {}
                _ => return Some(cpu),
            }
        }
        None
    }

    /// `@@platforms` is visible also in a module that does not depend on it.
    pub(super) fn build_file(self) -> String {
        let Self { isa, constraint } = self;
        format!(
            r#"# Each `ringforge login` replaces this file.
platform(
    name = "linux",
    constraint_values = ["@@platforms//os:linux", "@@platforms//cpu:{constraint}"],
    exec_properties = {{"OSFamily": "linux", "ISA": "{isa}"}},
    tags = ["manual"],
    visibility = ["//visibility:public"],
)
"#
        )
    }
}

/// Tells the user how to build on the executors.
pub(super) fn advice(cpu: Option<ExecutorCpu>, is_for_workspace: bool) -> String {
    match cpu {
        None => format!(
            "No executor took a test action. To build for Linux, define a platform with the \
             properties that they need, and add --config={EXECUTOR_CONFIG}\n"
        ),
        Some(_) if is_for_workspace => {
            format!("To build for Linux on them, add --config={LINUX_CONFIG}\n")
        }
        Some(_) => "To build for Linux on them, run `ringforge login --this-project` in a \
                    workspace.\n"
            .to_owned(),
    }
}

/// Among the settings of such a login.
pub(crate) fn executor_line(node: &str) -> String {
    format!("common:{EXECUTOR_CONFIG} --remote_executor={node}")
}

/// The lines for the workspace's own file. Only there does the platform exist.
pub(super) fn linux_config() -> String {
    let line = |name| format!("common:{LINUX_CONFIG} --{name}={PLATFORM_LABEL}\n");
    let platforms = ["extra_execution_platforms", "platforms"].map(line).concat();
    format!("{platforms}common:{LINUX_CONFIG} --config={EXECUTOR_CONFIG}\n")
}
