//! Reads a log that Bazel writes with `--execution_log_json_file`: one JSON object for each action,
//! without commas between them (Bazel, `spawn.proto`).

use crate::explain::logs::execution_log::{
    ExecutionLog, LogTexts, LoggedAction, NameAndValue, Platform, RemoteRun, file_text,
};
use serde::Deserialize;
use serde_json::Value;
use std::io::{self, Read};

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct SpawnExec {
    command_args: Vec<String>,
    environment_variables: Vec<NameAndValue>,
    platform: Platform,
    inputs: Vec<LoggedFile>,
    listed_outputs: Vec<String>,
    actual_outputs: Vec<LoggedFile>,
    progress_message: String,
    mnemonic: String,
    target_label: String,
    /// Its name before Bazel 7.
    #[serde(alias = "remoteCacheHit")]
    cache_hit: bool,
    cacheable: Option<bool>,
    remote_cacheable: Option<bool>,
    exit_code: i32,
    runner: String,
    digest: LoggedDigest,
    timeout_millis: Value,
    metrics: Value,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LoggedFile {
    path: String,
    digest: LoggedDigest,
    symlink_target_path: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LoggedDigest {
    hash: String,
    size_bytes: Value,
}

/// Protobuf writes numbers of 64 bits as text.
fn number(value: &Value) -> i64 {
    value.as_i64().or_else(|| value.as_str()?.parse().ok()).unwrap_or_default()
}

impl LoggedFile {
    fn content(&self) -> String {
        match &*self.symlink_target_path {
            "" => file_text(&self.digest.hash, number(&self.digest.size_bytes)),
            target => format!("symlink to {target:?}"),
        }
    }
}

pub(super) fn read(reader: impl Read, texts: &mut LogTexts) -> io::Result<ExecutionLog> {
    let mut log = ExecutionLog::default();
    for spawn in serde_json::Deserializer::from_reader(reader).into_iter::<SpawnExec>() {
        let spawn = spawn?;
        if spawn.command_args.is_empty()
            && spawn.mnemonic.is_empty()
            && spawn.listed_outputs.is_empty()
        {
            let cause = "it has an entry that is no action; use --execution_log_json_file";
            return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
        }
        let mut add = |files: &[LoggedFile]| {
            let files = files.iter().map(|one| log.add_file(texts, &one.path, &one.content()));
            let files = files.collect();
            log.add_set(files)
        };
        let (inputs, produced) = (add(&spawn.inputs), add(&spawn.actual_outputs));
        log.add_action(LoggedAction {
            mnemonic: texts.share(&spawn.mnemonic),
            label: texts.share(&spawn.target_label),
            progress: spawn.progress_message,
            hash: String::new(),
            remote: RemoteRun::new(
                &spawn.runner,
                &spawn.digest.hash,
                number(&spawn.digest.size_bytes),
                spawn.exit_code,
                spawn.metrics["startTime"].as_str().unwrap_or_default(),
            ),
            was_cached: spawn.cache_hit,
            is_cacheable: ![spawn.cacheable, spawn.remote_cacheable].contains(&Some(false)),
            has_failed: spawn.exit_code != 0,
            timeout_ms: number(&spawn.timeout_millis),
            arguments: texts.share_all(&spawn.command_args),
            environment: texts.share_pairs(&spawn.environment_variables),
            platform: texts.share_pairs(&spawn.platform.properties),
            outputs: texts.share_all(&spawn.listed_outputs),
            inputs,
            produced,
        });
    }
    Ok(log)
}
