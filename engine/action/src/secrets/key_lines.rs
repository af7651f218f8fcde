//! Finds the lines of a PEM private key that are secret. The others have only its public key, which
//! certificates and signatures contain too.

use base64::{Engine, prelude::BASE64_STANDARD};
use std::{iter, ops::Range};

const OPENSSH_MAGIC: &[u8] = b"openssh-key-v1\0";
/// Tags of DER.
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;

/// Positions in `lines`, which follow the BEGIN line. `None` for an unknown or encrypted format.
pub(super) fn private_lines(lines: &[&str]) -> Option<Range<usize>> {
    let body = lines.iter().map(|line| line.trim()).take_while(|line| !line.starts_with("-----"));
    let body = Vec::from_iter(body);
    let width = body.first()?.len();
    body[..body.len() - 1].iter().all(|line| line.len() == width).then_some(())?;
    let key = BASE64_STANDARD.decode(body.concat()).ok()?;
    let private = key.strip_prefix(OPENSSH_MAGIC).map_or_else(|| in_der(&key), in_openssh)?;
    let bytes = key.subslice_range(private)?;
    Some(bytes.start * 4 / 3 / width..(bytes.end * 4).div_ceil(3).div_ceil(width))
}

/// The private bytes of PKCS #8, or of a key without that wrapper.
fn in_der(key: &[u8]) -> Option<&[u8]> {
    match sequence_fields(key)?[..] {
        // Ed25519 has no further structure.
        [(INTEGER, _), (SEQUENCE, _), (OCTET_STRING, inner), ..] => {
            Some(in_plain_der(inner).unwrap_or(inner))
        }
        _ => in_plain_der(key),
    }
}

fn in_plain_der(key: &[u8]) -> Option<&[u8]> {
    match sequence_fields(key)?[..] {
        // An elliptic curve (RFC 5915).
        [(INTEGER, _), (OCTET_STRING, private), ..] => Some(private),
        // RSA (RFC 8017) begins with a version, the modulus and the public exponent.
        [(INTEGER, _), (INTEGER, _), (INTEGER, _), (INTEGER, exponent), _, ..] => {
            key.get(key.subslice_range(exponent)?.start..)
        }
        _ => None,
    }
}

/// The tags and contents.
fn sequence_fields(mut der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let (SEQUENCE, mut content) = take_field(&mut der)? else { return None };
    Some(iter::from_fn(|| take_field(&mut content)).collect())
}

fn take_field<'a>(der: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let tag = *der.split_off_first()?;
    let length = match *der.split_off_first()? {
        short @ ..=0x7f => short.into(),
        0x81 => (*der.split_off_first()?).into(),
        0x82 => u16::from_be_bytes(der.split_off(..2)?.try_into().ok()?).into(),
        _ => return None,
    };
    Some((tag, der.split_off(..length)?))
}

/// `key` follows the magic (OpenSSH, PROTOCOL.key).
fn in_openssh(mut key: &[u8]) -> Option<&[u8]> {
    let cipher = take_string(&mut key)?;
    let (_function, _options) = (take_string(&mut key)?, take_string(&mut key)?);
    let _key_count = key.split_off(..4)?;
    let public = take_string(&mut key)?;
    // Two check numbers and the public key precede the private one.
    take_string(&mut key)?.get(8 + public.len()..).filter(|_| cipher == b"none")
}

fn take_string<'a>(key: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = u32::from_be_bytes(key.split_off(..4)?.try_into().ok()?);
    key.split_off(..length as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRIVATE: u8 = 0xff;

    fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
        let content = parts.concat();
        [&[tag, 0x82][..], &(content.len() as u16).to_be_bytes(), &content].concat()
    }

    fn string(parts: &[&[u8]]) -> Vec<u8> {
        [&(parts.concat().len() as u32).to_be_bytes()[..], &parts.concat()].concat()
    }

    #[test]
    fn exactly_the_lines_with_private_bytes_are_secret() {
        let number = |byte: u8, length: usize| der(INTEGER, &[&vec![byte; length]]);
        let (version, private) = (number(0, 1), number(PRIVATE, 256));
        let rsa = der(SEQUENCE, &[&version, &number(0, 257), &number(0, 3), &private, &private]);
        let secret = der(OCTET_STRING, &[&[PRIVATE; 32]]);
        let curve = der(SEQUENCE, &[&version, &secret, &der(0xa1, &[&[0; 66]])]);
        let wrap = |key: &[u8]| {
            der(SEQUENCE, &[&version, &der(SEQUENCE, &[&[0; 19]]), &der(OCTET_STRING, &[key])])
        };
        let (none, public) = (string(&[b"none"]), [0; 279]);
        let keys = [string(&[&public]), string(&[&[0; 8], &public, &[PRIVATE; 700]])].concat();
        let openssh = [OPENSSH_MAGIC, &none, &none, &[0; 8], &keys].concat();
        for key in [wrap(&rsa), wrap(&curve), wrap(&secret), rsa, curve, openssh] {
            let lines = Vec::from_iter(key.chunks(48).map(|line| BASE64_STANDARD.encode(line)));
            let lines = Vec::from_iter(lines.iter().map(String::as_str));
            let expected = key.chunks(48).enumerate().filter(|(_, line)| line.contains(&PRIVATE));
            let expected = Vec::from_iter(expected.map(|(at, _)| at));
            assert_eq!(Vec::from_iter(private_lines(&lines).unwrap()), expected, "{lines:?}");
            assert_eq!(private_lines(&lines[..lines.len() - 1]), None, "a key that is cut off");
        }
        assert_eq!(
            [private_lines(&[]), private_lines(&[""]), private_lines(&["a:"])],
            [None, None, None]
        );
    }
}
