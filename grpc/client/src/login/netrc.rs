//! The password of a host in `.netrc`. Bazel ignores that file for all ports of a host that has a
//! credential helper, so the helper has to read it.

use crate::node_client::credentials::variable;
use base::text_file::read_text_file;
use base64::{Engine, engine::general_purpose::STANDARD};
use std::path::PathBuf;

/// The value of the header `authorization`.
pub(super) fn netrc_authorization(host: &str) -> Option<String> {
    let in_home = || Some(std::env::home_dir()?.join(".netrc"));
    let text = read_text_file(&variable("NETRC").map(PathBuf::from).or_else(in_home)?).ok()?;
    Some(format!("Basic {}", STANDARD.encode(find_login(&text, host)?)))
}

/// `NAME:PASSWORD`.
fn find_login(text: &str, host: &str) -> Option<String> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut words = lines.flat_map(str::split_whitespace);
    let (mut is_host, mut name, mut password) = (false, "", None);
    while let Some(word) = words.next() {
        match word {
            "machine" | "default" | "macdef" if is_host => break,
            "machine" => is_host = words.next()?.eq_ignore_ascii_case(host),
            "default" => is_host = true,
            "login" if is_host => name = words.next()?,
            "password" if is_host => password = words.next(),
            "login" | "password" | "account" => _ = words.next(),
            _ => {}
        }
    }
    Some(format!("{name}:{}", password?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_only_its_own_password() {
        let text =
            "# machine b\nmachine a login default password x\r\nmachine b\n login n password y";
        for (host, expected) in [("A", Some("default:x")), ("b", Some("n:y")), ("c", None)] {
            assert_eq!(find_login(text, host).as_deref(), expected, "{host}");
        }
    }
}
