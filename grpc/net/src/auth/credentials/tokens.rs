//! Bearer tokens of `auth.tokens`. The file has only hashes of the tokens.

use crate::auth::{
    credentials::files::{CredentialFileError, read_lines},
    shared_state::SharedState,
};
use anyhow::{Context, bail, ensure};
use base::{digest::Digest, text::is_control};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use config::grants::ProvenIdentity;
use protocol::token_format::{
    MACHINE_TOKEN_PREFIX, TOKEN_PREFIX, TOKEN_RANDOM_BYTES, parse_sha256_hex, sha256,
};
use ring::rand::{SecureRandom, SystemRandom};
use std::{
    collections::HashMap,
    fmt,
    io::{Read, Write, stdin, stdout},
    path::Path,
};

/// As long as a mail address can be.
const NEW_NAME_BYTES_MAX: usize = 254;
const TOKENS_MAX: usize = 100_000;
/// Optional before a hash.
const HASH_PREFIX: &str = "sha256:";
const ROLE_PREFIX: &str = "role=";
/// The hashes have no salt. Tokens chosen by people therefore have to be too long to guess.
const TOKEN_CHARS_MIN: usize = 20;
const TOKEN_BYTES_MAX: u64 = 4096;

/// A line `NAME HASH [role=ROLE] [# COMMENT]` of the file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenLine {
    pub name: String,
    pub role: Option<String>,
    hash: [u8; 32],
}

impl TokenLine {
    pub fn new(name: &str, role: Option<&str>, token: &str) -> Self {
        Self {
            name: name.to_owned(),
            role: role.map(str::to_owned),
            hash: sha256(token.as_bytes()),
        }
    }

    /// `None` for an empty line and a comment. The error never repeats the line.
    pub fn parse(line: &str) -> Result<Option<Self>, &'static str> {
        let mut words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
        let Some(name) = words.next() else { return Ok(None) };
        let hash =
            words.next().ok_or("expected NAME HASH; create it with `ringforge token NAME`")?;
        let hash = hash.strip_prefix(HASH_PREFIX).unwrap_or(hash);
        let hash = parse_sha256_hex(hash).ok_or_else(|| {
            match hash.get(..64).and_then(parse_sha256_hex) {
                Some(_) => "text follows the hash directly; is a line break missing?",
                None => {
                    "the hash must be the token's SHA-256 in 64 hex digits, not the token itself"
                }
            }
        })?;
        let role = match (words.next().map(|word| word.strip_prefix(ROLE_PREFIX)), words.next()) {
            (None, _) => None,
            (Some(Some(role)), None) if !role.is_empty() => Some(role.to_owned()),
            _ => return Err("only role=ROLE and a # comment may follow the hash"),
        };
        Ok(Some(Self { name: name.to_owned(), role, hash }))
    }

    pub(crate) fn hash_text(&self) -> String {
        base::digest::hex(&self.hash)
    }

    pub fn identity(&self) -> ProvenIdentity {
        ProvenIdentity::of_token(&self.name, self.role.as_deref())
    }
}

impl fmt::Display for TokenLine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {HASH_PREFIX}{}", self.name, self.hash_text())?;
        self.role.iter().try_for_each(|role| write!(out, " {ROLE_PREFIX}{role}"))
    }
}

impl TryFrom<String> for TokenLine {
    type Error = &'static str;

    fn try_from(line: String) -> Result<Self, Self::Error> {
        Self::parse(&line)?.ok_or("expected NAME HASH")
    }
}

impl From<TokenLine> for String {
    fn from(line: TokenLine) -> Self {
        line.to_string()
    }
}

/// The lines by the SHA-256 of their tokens.
#[derive(Debug, Default)]
pub(crate) struct BearerTokens(HashMap<[u8; 32], TokenLine>);

impl BearerTokens {
    pub(crate) fn read(file: &Path) -> Result<Self, CredentialFileError> {
        let mut tokens = HashMap::new();
        for (number, line) in read_lines(file)? {
            let bad =
                |why: &str| CredentialFileError::BadLine(file.to_owned(), number, why.to_owned());
            let Some(line) = TokenLine::parse(&line).map_err(bad)? else { continue };
            if tokens.len() >= TOKENS_MAX {
                return Err(bad("there are too many tokens"));
            }
            if tokens.insert(line.hash, line.clone()).is_some_and(|other| other != line) {
                return Err(bad("another name or role already has this token"));
            }
        }
        Ok(Self(tokens))
    }

    /// Adds the cluster's tokens. A revocation also applies to a line of this node's own file.
    pub(crate) fn with_shared(&self, shared: &SharedState) -> Self {
        let lines = self.0.values().chain(shared.tokens()).filter(|line| !shared.is_revoked(line));
        Self(lines.map(|line| (line.hash, line.clone())).collect())
    }

    /// It is the same on nodes that accept the same tokens.
    pub(crate) fn checksum(&self) -> u64 {
        let hash = |line: &TokenLine| Digest::of(line.to_string().as_bytes()).hash_prefix();
        self.0.values().map(hash).fold(0, u64::wrapping_add)
    }

    /// The search compares hashes, so that its duration tells nothing about the tokens.
    pub(crate) fn find(&self, token: &[u8]) -> Option<&TokenLine> {
        self.0.get(&sha256(token))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

/// Creates a token, or reads one from standard input. Prints the line for the token file to
/// standard output, and a new token to standard error. The token is shown nowhere else.
///
/// # Errors
/// Where the name is invalid, or the given token too short.
pub fn make(name: &str, from_stdin: bool) -> anyhow::Result<()> {
    check_token_name(name)?;
    if from_stdin {
        let mut token = String::new();
        stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut token)?;
        let token = token.trim_end_matches(['\r', '\n']);
        if token.len() < TOKEN_CHARS_MIN {
            bail!(
                "a token must have at least {TOKEN_CHARS_MIN} characters: shorter ones can be \
                 guessed from their hash"
            );
        }
        return writeln!(stdout(), "{}", token_file_line(name, token)).context("printing");
    }
    let token = new_token()?;
    writeln!(stdout(), "{}", token_file_line(name, &token)).context("printing")?;
    eprintln!("{token}");
    Ok(())
}

pub fn check_token_name(name: &str) -> anyhow::Result<()> {
    if name.is_empty() || name.starts_with('#') || name.contains(char::is_whitespace) {
        bail!("a name must not contain spaces or begin with #");
    }
    ensure!(!name.contains(is_control), "a name must not contain control characters");
    ensure!(name.len() <= NEW_NAME_BYTES_MAX, "a name has at most {NEW_NAME_BYTES_MAX} letters");
    Ok(())
}

pub fn new_token() -> anyhow::Result<String> {
    let mut random = [0; TOKEN_RANDOM_BYTES];
    let filled = SystemRandom::new().fill(&mut random);
    filled.ok().context("can't get random bytes from the kernel")?;
    Ok(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(random)))
}

pub fn new_machine_token() -> anyhow::Result<String> {
    Ok(new_token()?.replacen(TOKEN_PREFIX, MACHINE_TOKEN_PREFIX, 1))
}

pub(crate) fn token_file_line(name: &str, token: &str) -> String {
    TokenLine::new(name, None, token).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// SHA-256 of `s3cret`, by sha256sum(1).
    const HASH: &str = "1ec1c26b50d5d3c58d9583181af8076655fe00756bf7285940ba3670f99fcba0";

    fn read_tokens(text: &str) -> Result<BearerTokens, CredentialFileError> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("tokens");
        std::fs::write(&file, text).unwrap();
        BearerTokens::read(&file)
    }

    #[test]
    fn tokens_are_found_by_their_hash() {
        let text = format!("# tokens\n\nci sha256:{HASH}\n{}\n", token_file_line("dev", "other"));
        let tokens = read_tokens(&text).unwrap();
        let name = |token: &[u8]| tokens.find(token).map(|line| &*line.name);
        assert_eq!(name(b"s3cret"), Some("ci"));
        assert_eq!(name(b"other"), Some("dev"));
        assert_eq!(name(b"s3cre"), None);
        assert_eq!(tokens.len(), 2);
        assert_eq!(token_file_line("ci", "s3cret"), format!("ci sha256:{HASH}"));
        assert_eq!(read_tokens(&format!("ci  {}\r\n", HASH.to_uppercase())).unwrap().len(), 1);
        assert_eq!(read_tokens("").unwrap().len(), 0);
    }

    #[test]
    fn a_line_may_have_a_role_and_a_comment() {
        let only = Err("only role=ROLE and a # comment may follow the hash");
        for (rest, role) in [
            (" # laptop", Ok(None)),
            (" role=ci", Ok(Some("ci"))),
            ("\trole=ci  #role=admin", Ok(Some("ci"))),
            (" role=", only),
            (" role=ci role=admin", only),
            ("bob sha256:00", Err("text follows the hash directly; is a line break missing?")),
        ] {
            let expected = role.map(|role| Some(TokenLine::new("a", role, "s3cret")));
            assert_eq!(TokenLine::parse(&format!("a {HASH}{rest}")), expected, "{rest}");
        }
    }

    #[test]
    fn an_invalid_token_file_is_refused_without_repeating_its_content() {
        for text in [
            "ci s3cret".to_owned(),
            "s3cret".to_owned(),
            format!("ci {}", &HASH[1..]),
            format!("ci {HASH} s3cret"),
            format!("a {HASH}\nb {HASH}"),
        ] {
            let message = read_tokens(&text).unwrap_err().to_string();
            assert!(!message.contains("s3cret") && message.contains("line "), "{message}");
        }
    }
}
