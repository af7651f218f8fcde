//! The session cookie: the caller's `authorization` header and an expiry time, encrypted.
//!
//! The node stores no sessions. It authenticates the header again for each request, so a revoked
//! token or a changed grant takes effect immediately. Browsers send cookies to every port of a
//! host; the encryption keeps other servers there from learning the credentials.

use base::clock::since_epoch;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use http::{HeaderMap, HeaderValue, header::COOKIE};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    rand::{SystemRandom, generate},
};
use std::time::{Duration, SystemTime};

const COOKIE_NAME: &str = "ringforge_session";
const LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);
/// Browsers drop cookies of more than 4096 bytes.
const VALUE_BYTES_MAX: usize = 4000;

pub(crate) struct Sessions {
    /// `None` if the kernel gave no random bytes, which fails each login.
    key: Option<LessSafeKey>,
}

pub(crate) struct Session {
    pub authorization: HeaderValue,
    pub id: [u8; NONCE_LEN],
    /// In Unix seconds.
    pub expiry: u64,
}

impl Sessions {
    /// Without the key of a cluster, sessions are valid only in this process.
    pub(crate) fn new(cluster_key: Option<[u8; 32]>) -> Self {
        let key = cluster_key.or_else(|| Some(generate(&SystemRandom::new()).ok()?.expose()));
        let key = key.and_then(|key| UnboundKey::new(&CHACHA20_POLY1305, &key).ok());
        Self { key: key.map(LessSafeKey::new) }
    }

    /// The value of a new cookie. `None` if the credentials are too long for one.
    pub(crate) fn seal(&self, authorization: &HeaderValue, now: SystemTime) -> Option<String> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new()).ok()?.expose();
        let expiry = since_epoch(now + LIFETIME).as_secs().to_be_bytes();
        let mut sealed = [&expiry[..], authorization.as_bytes()].concat();
        let (key, unique) = (self.key.as_ref()?, Nonce::assume_unique_for_key(nonce));
        key.seal_in_place_append_tag(unique, Aad::empty(), &mut sealed).ok()?;
        let value = URL_SAFE_NO_PAD.encode([&nonce[..], &sealed].concat());
        (value.len() <= VALUE_BYTES_MAX).then_some(value)
    }

    /// The request's session, if it has one that has not expired.
    pub(crate) fn find(&self, headers: &HeaderMap, now: SystemTime) -> Option<Session> {
        let cookies = headers.get_all(COOKIE).iter();
        let cookies = cookies.flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
        cookies
            .filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().split_once('='))
            .filter(|(name, _)| *name == COOKIE_NAME)
            .find_map(|(_, value)| self.open(value, now))
    }

    fn open(&self, value: &str, now: SystemTime) -> Option<Session> {
        let mut bytes = URL_SAFE_NO_PAD.decode(value).ok()?;
        let (&mut id, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(id);
        let opened = self.key.as_ref()?.open_in_place(nonce, Aad::empty(), sealed).ok()?;
        let (expiry, authorization) = opened.split_first_chunk()?;
        let expiry = u64::from_be_bytes(*expiry);
        let authorization = HeaderValue::from_bytes(authorization).ok()?;
        (since_epoch(now).as_secs() < expiry).then_some(Session { authorization, id, expiry })
    }
}

/// The `Set-Cookie` header that stores a session, or ends it if `value` is empty. `SameSite=Lax`
/// lets links from other sites, such as a chat or a CI log, use the session.
pub(crate) fn set_cookie(value: &str, is_https: bool) -> String {
    let seconds = if value.is_empty() { 0 } else { LIFETIME.as_secs() };
    let secure = if is_https { "; Secure" } else { "" };
    format!("{COOKIE_NAME}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_is_valid_only_with_its_key_and_until_it_expires() {
        let (now, header) = (SystemTime::now(), HeaderValue::from_static("Bearer secret"));
        let value = Sessions::new(Some([1; 32])).seal(&header, now).unwrap();
        for (key, value, at, is_valid) in [
            (Some([1; 32]), &*value, now, true),
            (Some([1; 32]), &*value, now + LIFETIME, false),
            (Some([1; 32]), &value[4..], now, false),
            (Some([1; 32]), "", now, false),
            (Some([2; 32]), &*value, now, false),
            (None, &*value, now, false),
        ] {
            let cookies =
                format!("other=ü; {COOKIE_NAME}={value}").into_bytes().try_into().unwrap();
            let found = Sessions::new(key).find(&HeaderMap::from_iter([(COOKIE, cookies)]), at);
            let found = found.map(|session| session.authorization);
            assert_eq!(found, is_valid.then(|| header.clone()), "{key:?} {value}");
        }
        let long = "x".repeat(VALUE_BYTES_MAX).try_into().unwrap();
        assert_eq!(Sessions::new(None).seal(&long, now), None);
    }
}
