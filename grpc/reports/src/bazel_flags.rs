//! [`BazelFlags`]: the flags with which Bazel uses a node. `serve`, `login`, `doctor` and the pages
//! all take them from here.

/// Bazel's default is the number of local CPUs, although remote actions and cache hits mostly wait.
/// It still limits local actions by the local CPUs.
pub const JOBS: u64 = 200;
/// Makes Bazel ask for persistent workers.
pub const WORKERS_FLAG: &str = "--experimental_remote_mark_tool_inputs";

/// Values appear as they are given, so the caller quotes them.
#[derive(Debug, Default)]
pub struct BazelFlags {
    pub url: String,
    pub executes: bool,
    pub instance: Option<String>,
    /// Whether the node downloads the build's dependencies.
    pub downloads: bool,
    /// Whether the caller may not store results.
    pub is_read_only: bool,
    /// The CA, the client's certificate and its key.
    pub tls_files: [Option<String>; 3],
    pub token: Option<String>,
    pub credential_helper: Option<String>,
    /// Ends with a slash.
    pub pages_url: Option<String>,
    /// Needs Bazel 7.
    pub compresses: bool,
    /// Whether the farm has persistent workers. Their flag changes the digests of actions, so a
    /// client that only reads the cache needs it too.
    pub has_persistent_workers: bool,
    /// Whether the Bazel server outlives its command, and so can send the last events afterwards.
    /// That of a CI job does not.
    pub sends_events_later: bool,
}

fn flag(name: &str, value: Option<&str>) -> Option<String> {
    Some(format!("--{name}={}", value?))
}

impl BazelFlags {
    /// How to reach the cache and the executor.
    pub fn remote(&self) -> Vec<String> {
        let [ca, certificate, key] = self.tls_files.each_ref().map(Option::as_deref);
        let flags = [
            flag(if self.executes { "remote_executor" } else { "remote_cache" }, Some(&self.url)),
            // The downloader needs a cache, also in a build that turns the executor off.
            flag("remote_cache", (self.executes && self.downloads).then_some(&self.url)),
            flag("experimental_remote_downloader", self.downloads.then_some(&self.url)),
            self.downloads.then(|| "--experimental_remote_downloader_local_fallback".to_owned()),
            flag("remote_instance_name", self.instance.as_deref()),
            self.is_read_only.then(|| "--noremote_upload_local_results".to_owned()),
            flag("tls_certificate", ca),
            flag("tls_client_certificate", certificate),
            flag("tls_client_key", key),
            flag("remote_header", self.authorization().as_deref()),
            flag("credential_helper", self.credential_helper.as_deref()),
        ];
        flags.into_iter().flatten().collect()
    }

    /// Where to send build events.
    pub fn events(&self) -> Vec<String> {
        let flags = [
            flag("bes_backend", Some(&self.url)),
            // Bazel does not send `--remote_header` with its build events.
            flag("bes_header", self.authorization().as_deref()),
            self.pages_url.as_ref().map(|url| format!("--bes_results_url={url}build/")),
        ];
        flags.into_iter().flatten().collect()
    }

    /// What only saves time, so that a project may choose otherwise.
    pub fn speed(&self) -> Vec<String> {
        let flags = [
            Some(format!("--jobs={JOBS}")),
            self.compresses.then(|| "--remote_cache_compression".to_owned()),
            self.has_persistent_workers.then(|| WORKERS_FLAG.to_owned()),
            flag("bes_upload_mode", self.sends_events_later.then_some("fully_async")),
        ];
        flags.into_iter().flatten().collect()
    }

    /// Undoes the others, for a build without the node.
    pub fn offline() -> Vec<String> {
        [
            "--remote_executor=",
            "--remote_cache=",
            "--experimental_remote_downloader=",
            "--bes_backend=",
            "--bes_results_url=",
            "--jobs=auto",
        ]
        .map(str::to_owned)
        .into()
    }

    /// For a build without persistent workers, warm state and reuse. The property also makes Bazel
    /// run the actions again whose outputs it has from an earlier build.
    pub fn release() -> Vec<String> {
        let without_workers = WORKERS_FLAG.replacen("--", "--no", 1);
        vec![without_workers, "--remote_default_exec_properties=reuse-results=false".to_owned()]
    }

    fn authorization(&self) -> Option<String> {
        self.token.as_ref().map(|token| format!("authorization=\"Bearer {token}\""))
    }
}
