//! The string that `ringforge invite` prints and `ringforge login` reads:
//! `ringforge://HOST:PORT/TRUST/TOKEN[/INSTANCE]`. It needs no quotes in a shell.

use crate::auth::credentials::tokens::{TOKEN_LEN, TOKEN_PREFIX, parse_sha256_hex};
use config::text::{decode_percent, is_control};
use http::uri::Authority;
use std::{fmt, str::FromStr};

const SCHEME: &str = "ringforge://";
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
            match byte.is_ascii_alphanumeric() || b"/.-_".contains(&byte) {
                true => write!(out, "{}", char::from(byte)),
                false => write!(out, "%{byte:02X}"),
            }
        })
    }
}

impl FromStr for Invitation {
    /// Never repeats the text.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Mail and chat programs wrap long lines, and add quotes.
        let text = text.split_whitespace().collect::<String>();
        let text = text.trim_matches(['\u{feff}', '"', '\'', '`', '<', '>', '“', '”']);
        let rest = text.strip_prefix(SCHEME).ok_or(
            "this is not an invitation: `ringforge invite NAME` prints one, which begins with \
             ringforge://",
        )?;
        let mut parts = rest.splitn(4, '/');
        let mut parse = || {
            let authority = parse_authority(parts.next()?)?;
            let trust = match parts.next()? {
                "tls" => Trust::KnownCa,
                "plaintext" => Trust::Plaintext,
                other => {
                    Trust::PinnedCa(parse_sha256_hex(other.strip_prefix(FINGERPRINT_PREFIX)?)?)
                }
            };
            let token = parts.next().filter(|token| is_whole_token(token))?.to_owned();
            let instance = String::from_utf8(decode_percent(parts.next().unwrap_or_default()));
            let instance = instance.ok().filter(|name| !name.contains(is_control))?;
            Some(Self { authority, trust, token, instance })
        };
        parse().ok_or("the invitation is incomplete or damaged: copy all of it")
    }
}

fn is_whole_token(token: &str) -> bool {
    token.len() == TOKEN_LEN
        && token.starts_with(TOKEN_PREFIX)
        && token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::new_token;

    fn invitation(authority: &str, trust: Trust, instance: &str) -> Invitation {
        let authority = parse_authority(authority).unwrap();
        Invitation { authority, trust, token: new_token().unwrap(), instance: instance.to_owned() }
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
            for text in [text, wrapped] {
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
        ];
        for text in cut.chain(altered) {
            assert!(text.parse::<Invitation>().is_err(), "{text}");
        }
    }
}
