//! The filter whose calls wait for the init. A process has only one listener, so this filter has
//! the rules of [`allocations`] and of [`file_times`].

use std::os::fd::{AsFd, OwnedFd};

use nix::libc;
use seccompiler::BpfProgram;

use super::{allocations, arch, bpf, compat::CompatAbi, file_times};
use crate::{
    sandbox_step::{SandboxStep, StepContext, StepFailure},
    security_layer::SecurityLayer,
    spec::SandboxMode,
    sys,
};

pub(super) fn compile(abi: Option<CompatAbi>, mode: SandboxMode) -> Result<BpfProgram, String> {
    let unchecked_bytes = mode.unchecked_allocation_bytes.unwrap_or(0);
    let mut native = allocations::native_verdicts(unchecked_bytes)?;
    if mode.watches_times {
        native.extend(file_times::native_verdicts()?);
    }
    let mut sections = vec![(bpf::audit_arch(arch()?), native)];
    if let Some(abi) = abi {
        let mut compat = allocations::compat_verdicts(abi, unchecked_bytes)?;
        if mode.watches_times {
            compat.extend(file_times::always_stopped(abi.file_time_calls())?);
        }
        sections.push((abi.audit_arch(), compat));
    }
    let mut program = bpf::assemble_filter(sections)?;
    // seccompiler has no action for a listener, so a tracer's stands in for it.
    let returns =
        program.iter_mut().filter(|it| it.code == bpf::RETURN && it.k == libc::SECCOMP_RET_TRACE);
    returns.for_each(|step| step.k = libc::SECCOMP_RET_USER_NOTIF);
    Ok(program)
}

/// Returns the listener. `None` if the node itself runs under one.
pub(super) fn install(program: &BpfProgram) -> Result<Option<OwnedFd>, StepFailure> {
    match SecurityLayer::Seccomp.holds().then(|| sys::install_listener(program)).transpose() {
        Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(None),
        Ok(Some(listener)) => {
            // Kernels before 6.6 lack it.
            drop(sys::wake_on_same_cpu(listener.as_fd()));
            Ok(Some(listener))
        }
        other => other.at(SandboxStep::Seccomp),
    }
}
