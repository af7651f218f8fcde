//! Runs a Docker credential helper: `docker-credential-NAME get` reads a server from standard
//! input, and prints its user and password as JSON.

use crate::images::{credentials::Login, session::FetchError};
use serde::Deserialize;
use std::{
    io,
    process::{ExitStatus, Stdio},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::Command,
    time::timeout,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// What the protocol has a helper print if it does not know the server.
const NOT_FOUND: &str = "credentials not found in native keychain";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    #[serde(default)]
    username: String,
    secret: String,
}

struct Output {
    status: ExitStatus,
    stdout: String,
    stderr: String,
}

/// # Errors
/// `Unavailable` if the helper fails, since it usually calls a cloud's API. Clients get the error,
/// so only the node's log has what the helper printed.
pub(super) async fn run_helper(name: &str, server: &str) -> Result<Login, FetchError> {
    let program = format!("docker-credential-{name}");
    let refused = |why: &str| FetchError::Refused(format!("{program} {why}"));
    let failed = |why: &str| FetchError::Unavailable(format!("{program} {why}"));
    if name.contains('/') {
        return Err(refused("is no name of a program in the node's PATH"));
    }
    let output = match timeout(TIMEOUT, run(&program, server)).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            return Err(refused("is not in the node's PATH, or lacks its interpreter"));
        }
        Ok(Err(error)) => return Err(refused(&format!("can't run: {error}"))),
        Err(_) => return Err(failed(&format!("did not finish within {TIMEOUT:?}"))),
    };
    let Output { status, stdout, stderr } = output;
    if stdout.trim() == NOT_FOUND {
        return Err(refused(&format!("has no login for {server}")));
    }
    if !status.success() {
        // JSON may be a login.
        let stdout = if stdout.contains('{') { "" } else { stdout.trim() };
        let output = format!("{stdout:.500} {:.500}", stderr.trim());
        tracing::warn!(program, server, output, "a credential helper has failed");
        return Err(failed(&format!("has failed ({status}); see the node's log")));
    }
    match serde_json::from_str(&stdout) {
        Ok(Response { secret, .. }) if secret.is_empty() => Ok(Login::Anonymous),
        Ok(Response { username, secret }) => Ok(Login::of_user(username, secret)),
        Err(_) => Err(refused("printed no JSON with Username and Secret")),
    }
}

async fn run(program: &str, server: &str) -> io::Result<Output> {
    let mut command = Command::new(program);
    // These include the cluster's secret.
    for (name, _) in config::environment().filter(|(name, _)| name.starts_with("RINGFORGE_")) {
        command.env_remove(name);
    }
    command.arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // A helper need not read it.
        drop(stdin.write_all(server.as_bytes()).await);
    }
    let (stdout, stderr) = tokio::try_join!(read(child.stdout.take()), read(child.stderr.take()))?;
    Ok(Output { status: child.wait().await?, stdout, stderr })
}

/// Closes the pipe at the limit, which ends a helper that prints more.
async fn read(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
