//! The string that `ringforge invite` prints and `ringforge login` or `join` reads:
//! `ringforge://HOST:PORT/TRUST/TOKEN[/INSTANCE]`. It needs no quotes in a shell.

use crate::token_format::{MACHINE_TOKEN_PREFIX, TOKEN_LEN, TOKEN_PREFIX, parse_sha256_hex};
use base::text::{decode_percent, is_control};
use http::uri::Authority;
use std::{fmt, str::FromStr};

const SCHEME: &str = "ringforge://";
/// A text is searched for so many invitations.
const CANDIDATES_MAX: usize = 20;
const FINGERPRINT_PREFIX: &str = "sha256-";

/// How the client verifies the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// By the CA in the node's chain whose certificate has this SHA-256.
    PinnedCa([u8; 32]),
    /// By the CAs that the client already has.
    KnownCa,
    Plaintext,
}

/// Has no `Debug`, because of the token.
#[derive(Clone, PartialEq, Eq)]
pub struct Invitation {
    /// Always with a port, and without a user.
    pub authority: Authority,
    pub trust: Trust,
    pub token: String,
    pub instance: String,
}

impl Invitation {
    /// Whether a text may contain one, and so must not be printed.
    pub fn may_be_in(text: &str) -> bool {
        text.to_ascii_lowercase().contains(SCHEME)
    }

    pub fn is_for_machine(&self) -> bool {
        self.token.starts_with(MACHINE_TOKEN_PREFIX)
    }

    /// The address for gRPC clients.
    pub fn url(&self) -> String {
        let scheme = if self.trust == Trust::Plaintext { "grpc" } else { "grpcs" };
        format!("{scheme}://{}", self.authority)
    }
}

/// Parses `HOST:PORT`, and admits nothing that a shell or a `.bazelrc` would interpret.
pub fn parse_authority(text: &str) -> Option<Authority> {
    let is_plain =
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
    let authority = Authority::from_str(text).ok().filter(|_| is_plain)?;
    (!authority.host().is_empty() && authority.port_u16()? != 0).then_some(authority)
}

impl fmt::Display for Invitation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let trust = match self.trust {
            Trust::PinnedCa(hash) => format!("{FINGERPRINT_PREFIX}{}", base::digest::hex(&hash)),
            Trust::KnownCa => "tls".to_owned(),
            Trust::Plaintext => "plaintext".to_owned(),
        };
        write!(out, "{SCHEME}{}/{trust}/{}", self.authority, self.token)?;
        if !self.instance.is_empty() {
            out.write_str("/")?;
        }
        self.instance.bytes().try_for_each(|byte| {
            match byte.is_ascii_alphanumeric() || b"/-_".contains(&byte) {
                true => write!(out, "{}", char::from(byte)),
                false => write!(out, "%{byte:02X}"),
            }
        })
    }
}

impl FromStr for Invitation {
    /// Never repeats the text.
    type Err = &'static str;

    /// Finds the invitation in a message from a mail or chat program.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Each letter that may belong to an invitation, and where it is in the text.
        let (places, letters): (Vec<usize>, String) =
            text.char_indices().filter(|(_, letter)| !is_inserted(*letter)).unzip();
        let lower = letters.to_ascii_lowercase();
        if !lower.contains(SCHEME) {
            return Err("this is not an invitation: `ringforge invite NAME` prints one, which \
                        begins with ringforge://");
        }
        let starts = lower.match_indices(SCHEME).take(CANDIDATES_MAX);
        let mut found = starts.filter_map(|(start, _)| {
            let (invitation, rest) = parse_up_to_token(&letters[start + SCHEME.len()..])?;
            let after = &text[places[letters.len() - rest.len() - 1] + 1..];
            if after.starts_with(|letter: char| letter.is_ascii_alphanumeric()) {
                return None;
            }
            // In a longer message, the next line is no part of the instance.
            let is_alone = start <= 1 && text.lines().all(|line| word_count(line) <= 1);
            // Nor is it after an invitation that no mail program has wrapped or quoted.
            let is_wrapped = text[..text.len() - after.len()].trim_start().contains(['\n', '>']);
            let line = after.lines().next().unwrap_or_default().replace(is_inserted, "");
            let rest = match (is_alone, is_wrapped) {
                (true, true) => rest,
                (true, false) => &line,
                (false, _) => after.trim_start_matches(is_inserted),
            };
            Some(Self { instance: parse_instance(rest)?, ..invitation })
        });
        let first =
            found.next().ok_or("the invitation is incomplete or damaged: copy all of it")?;
        match found.all(|other| other.token == first.token) {
            true => Ok(first),
            false => Err("the text has several invitations: copy only yours"),
        }
    }
}

/// Line breaks, the marks of quoted and wrapped mail, Markdown's escapes, and invisible letters.
fn is_inserted(letter: char) -> bool {
    !letter.is_ascii_graphic() || matches!(letter, '>' | '\\' | '=')
}

fn word_count(line: &str) -> usize {
    line.split_whitespace().filter(|word| !word.chars().all(is_inserted)).count()
}

/// Also returns what follows the token.
fn parse_up_to_token(text: &str) -> Option<(Invitation, &str)> {
    let mut parts = text.splitn(3, '/');
    let authority = parse_authority(parts.next()?)?;
    let trust = match parts.next()? {
        "tls" => Trust::KnownCa,
        "plaintext" => Trust::Plaintext,
        other => Trust::PinnedCa(parse_sha256_hex(other.strip_prefix(FINGERPRINT_PREFIX)?)?),
    };
    let (token, rest) = parts.next()?.split_at_checked(TOKEN_LEN)?;
    let is_token = [TOKEN_PREFIX, MACHINE_TOKEN_PREFIX].iter().any(|it| token.starts_with(it))
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let token = is_token.then(|| token.to_owned())?;
    Some((Invitation { authority, trust, token, instance: String::new() }, rest))
}

fn parse_instance(after_token: &str) -> Option<String> {
    let ends = |letter: char| !letter.is_ascii_alphanumeric() && !"/.-_%".contains(letter);
    let name = after_token.strip_prefix('/').unwrap_or_default().split(ends).next()?;
    let name = String::from_utf8(decode_percent(name.trim_end_matches(['.', '/'])));
    name.ok().filter(|name| !name.contains(is_control))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::token_format::sha256;
    use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

    fn invitation(authority: &str, trust: Trust, instance: &str) -> Invitation {
        let token = TOKEN_PREFIX.to_owned() + &URL_SAFE_NO_PAD.encode(sha256(authority.as_bytes()));
        let authority = parse_authority(authority).unwrap();
        Invitation { authority, trust, token, instance: instance.to_owned() }
    }

    #[test]
    fn an_invitation_is_read_back_also_after_a_mail_program() {
        for invitation in [
            invitation("cache.example:8980", Trust::PinnedCa([7; 32]), ""),
            invitation("[2001:db8::7]:443", Trust::KnownCa, "a/b c$é"),
            invitation("127.0.0.1:1", Trust::Plaintext, "main"),
        ] {
            let text = invitation.to_string();
            let wrapped = format!(" <{}\r\n  {}>\n", &text[..50], &text[50..]);
            let (start, end) = text.split_at(text.len() - 2);
            for text in [
                wrapped,
                format!("{text}."),
                format!("{text}\nWelcome"),
                format!("Hi! Run `ringforge login {text}`, please."),
                format!("Here it is: {text}\nThanks"),
                format!("\u{2018}{text}\u{2019}"),
                format!("> {start}\n> {end}\n"),
                format!("{start}\u{200b}{end}"),
                format!("R{}", &text[1..]),
                format!("[{}…]({text})", &text[..40]),
                format!("<{text}|{text}>"),
                text.replace('_', "\\_"),
                text.clone(),
            ] {
                assert!(text.parse() == Ok(invitation.clone()), "{text}");
            }
        }
    }

    #[test]
    fn a_cut_or_altered_invitation_is_refused() {
        let text = invitation("cache.example:8980", Trust::PinnedCa([7; 32]), "").to_string();
        let cut = (0..text.len()).map(|end| text[..end].to_owned());
        let altered = [
            text.replace("cache", "user@cache"),
            text.replace("cache", "a'b"),
            text.replace(":8980", ""),
            format!("{text}/a%0Abuild"),
            format!("{text}x"),
            format!("{text} {}", invitation("other:1", Trust::KnownCa, "")),
        ];
        for text in cut.chain(altered) {
            assert!(text.parse::<Invitation>().is_err(), "{text}");
        }
    }
}
