//! The lines with which Buck2 and Pants use a login. They read the token from the environment, so
//! that no log shows it.

use crate::node_client::saved_login::SavedLogin;
use base::settings::TOKEN_VARIABLE;
use std::{env, fmt::Write as _};

/// For each tool that has a project around the working directory.
pub(super) fn advice(login: &SavedLogin, executes: bool, stores_results: bool) -> String {
    let directory = env::current_dir().unwrap_or_default();
    let has = |name: &str| directory.ancestors().any(|parent| parent.join(name).is_file());
    let mut text = String::new();
    if has(".buckconfig") {
        text += "For Buck2, add this to .buckconfig.local, and run `buck2 kill`:\n\n";
        text += &buck2_lines(login);
    }
    if has("pants.toml") {
        text += "For Pants, add this to .pants.rc:\n\n";
        text += &pants_lines(login, executes, stores_results);
    }
    if !text.is_empty() {
        let _ = writeln!(
            text,
            "Set {TOKEN_VARIABLE} to the part of the invitation that begins with rf_, up to any \
             slash."
        );
    }
    text
}

/// The project may name an earlier service in any of the addresses.
fn buck2_lines(login: &SavedLogin) -> String {
    let address = |name| format!("{name}_address = {}", login.authority());
    let mut lines = vec!["[buck2_re_client]".to_owned()];
    lines.extend(["engine", "action_cache", "cas"].map(address));
    lines.push(format!("instance_name = {}", login.instance));
    lines.push(format!("tls = {}", login.node.starts_with("grpcs://")));
    lines.extend(login.ca.iter().map(|file| format!("tls_ca_certs = {}", file.display())));
    lines.push(format!("http_headers = authorization: Bearer ${TOKEN_VARIABLE}"));
    lines.join("\n") + "\n\n"
}

fn pants_lines(login: &SavedLogin, executes: bool, stores_results: bool) -> String {
    let mut lines = vec!["[GLOBAL]".to_owned(), "remote_cache_read = true".to_owned()];
    lines.push(format!("remote_cache_write = {stores_results}"));
    lines.push(format!("remote_execution = {executes}"));
    for service in ["store", "execution"] {
        lines.push(format!("remote_{service}_address = {:?}", login.node));
        lines.push(format!(
            r#"remote_{service}_headers = {{authorization = "Bearer %(env.{TOKEN_VARIABLE})s"}}"#
        ));
    }
    lines.push(format!("remote_instance_name = {:?}", login.instance));
    let files =
        [("ca_certs", &login.ca), ("client_certs", &login.cert), ("client_key", &login.key)];
    for (name, file) in files {
        lines.extend(
            file.iter().map(|file| format!("remote_{name}_path = {:?}", file.to_string_lossy())),
        );
    }
    lines.join("\n") + "\n\n"
}
