//! Compiles proto/ without protoc. Payloads become `Bytes` instead of vectors, so that receiving
//! one copies nothing.

use prost::Message;
use std::{env, error::Error, fs, path::PathBuf};

/// Files that nothing else imports; the rest comes with them.
const ROOTS: &[&str] = &[
    "build/bazel/remote/execution/v2/remote_execution.proto",
    "build/bazel/remote/asset/v1/remote_asset.proto",
    "build/bazel/remote/logstream/v1/remote_logstream.proto",
    "build_event_stream.proto",
    "google/bytestream/bytestream.proto",
    "google/devtools/build/v1/publish_build_event.proto",
    "google/longrunning/operations.proto",
    "google/rpc/error_details.proto",
    "opentelemetry/proto/collector/trace/v1/trace_service.proto",
    "ringforge/v1/action_usage.proto",
    "ringforge/v1/builds.proto",
    "ringforge/v1/cluster.proto",
    "ringforge/v1/invocations.proto",
    "ringforge/v1/node_cache.proto",
    "ringforge/v1/node_state.proto",
    "ringforge/v1/queue.proto",
    "ringforge/v1/results.proto",
    "ringforge/v1/reuse.proto",
    "ringforge/v1/stored_asset.proto",
    "ringforge/v1/unused_inputs.proto",
    "worker_protocol.proto",
];

/// Fields that hold what a blob holds, or are long.
const PAYLOADS: [&str; 14] = [
    ".google.bytestream.ReadResponse.data",
    ".google.bytestream.WriteRequest.data",
    ".build.bazel.remote.execution.v2.BatchUpdateBlobsRequest.Request.data",
    ".build.bazel.remote.execution.v2.BatchReadBlobsResponse.Response.data",
    ".build.bazel.remote.execution.v2.ActionResult.stdout_raw",
    ".build.bazel.remote.execution.v2.ActionResult.stderr_raw",
    ".build.bazel.remote.execution.v2.OutputFile.contents",
    ".ringforge.v1.FindBlobsRequest.digests",
    ".ringforge.v1.FindBlobsResponse.found",
    ".ringforge.v1.GetResultCopyResponse.result",
    ".ringforge.v1.ResultCopy.result",
    ".ringforge.v1.ConsoleChunk.data",
    ".ringforge.v1.KeptFile.data",
    ".ringforge.v1.StoredEvent.data",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(ROOTS, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut builder = tonic_prost_build::configure().build_transport(false).include_file("wire.rs");
    // A server has only the methods that it serves; the others are UNIMPLEMENTED.
    builder = builder.generate_default_stubs(true);
    builder = builder.codec_path("crate::bounded::BoundedCodec");
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names().bytes(PAYLOADS);
    // Maps in a fixed order, so that equal messages have equal bytes.
    config.btree_map(["."]);
    builder = builder.emit_rerun_if_changed(false);
    builder.compile_fds_with_config(descriptors, config)?;
    Ok(())
}
