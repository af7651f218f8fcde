//! The `committed_size` with which a write is answered. REAPI leaves it open for a compressed write
//! that succeeds, and no value satisfies all clients (bazelbuild/bazel#30000):
//!
//! * Bazel and Buck2 accept the number of compressed bytes, or -1.
//! * siso accepts the size of the blob, and -1 only if the node has interrupted its sending
//!   (`reapi/bytestreamio/bytestreamio.go`).

use base::reapi::requester::Requester;
use net::auth::RequestHead;
use proto::bytestream::WriteResponse;
use protocol::resource_name::ResourceName;

/// How a write has ended without an error.
#[derive(Clone, Copy)]
pub(super) enum WriteOutcome {
    /// The blob is stored. Has the offset after the last message.
    Written(u64),
    /// The blob was stored before, or by another client meanwhile.
    AlreadyStored,
    /// The stream ended early. Has the offset at which the client may continue.
    Incomplete(u64),
}

pub(super) fn write_response(
    head: RequestHead<'_>,
    name: &ResourceName<'_>,
    outcome: WriteOutcome,
) -> WriteResponse {
    let signed = |offset: u64| i64::try_from(offset).unwrap_or(i64::MAX);
    let committed_size = match outcome {
        WriteOutcome::Incomplete(offset) => signed(offset),
        _ if !name.compressed || is_from_siso(head) => name.digest.size_i64(),
        WriteOutcome::Written(offset) => signed(offset),
        WriteOutcome::AlreadyStored => -1,
    };
    WriteResponse { committed_size }
}

/// siso names itself by its CIPD package (`build/siso/linux-amd64`), by its Go module
/// (`siso go.chromium.org/build/siso`), or `siso` (`version/version.go`).
fn is_from_siso(head: RequestHead<'_>) -> bool {
    head.request_metadata().is_some_and(|metadata| {
        Requester::decode(&metadata).tool.split(['/', ' ']).any(|word| word == "siso")
    })
}
