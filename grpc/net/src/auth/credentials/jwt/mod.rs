//! Validates JSON Web Tokens of an identity provider: signature, issuer, audience and lifetime. The
//! settings decide which algorithms are allowed, not the token.

pub(crate) mod fetch;
pub(crate) mod verify;

use crate::auth::{access_denied::AccessDenied, credentials::files::CredentialFileError};
use base::clock::since_epoch;
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use config::{
    AuthSettings,
    grants::{CallerKind, ProvenIdentity},
};
use jsonwebtoken::{
    Algorithm, DecodingKey,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk, KeyAlgorithm, PublicKeyUse},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Map, Value};
use std::{
    path::Path,
    time::{Duration, SystemTime},
};

/// Keys of one provider.
const KEYS_MAX: usize = 100;
/// Keys to try for a token that names none, or where the provider's keys have no names.
const KEYS_TRIED_MAX: usize = 16;
/// Allowed difference between the provider's clock and this one.
const CLOCK_LEEWAY: Duration = Duration::from_secs(60);
/// Of a name or a group.
const NAME_BYTES_MAX: usize = 1024;
/// Groups of one caller.
const GROUPS_MAX: usize = 1000;

/// A JWKS, in which each key is read by itself.
#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

#[derive(Debug, Default)]
pub(crate) struct ProviderKeys {
    keys: Vec<ProviderKey>,
    /// The JSON of the keys, to notice changes.
    source_text: String,
}

#[derive(Debug)]
struct ProviderKey {
    id: Option<String>,
    key: DecodingKey,
    algorithms: Vec<Algorithm>,
}

impl ProviderKeys {
    pub(crate) fn read(file: &Path) -> Result<Self, CredentialFileError> {
        let text = crate::auth::credentials::files::read_text(file)?;
        Self::parse(&text).map_err(|error| CredentialFileError::BadContent(file.to_owned(), error))
    }

    /// Parses a JWKS. Skips keys that are malformed or have unsupported algorithms.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let set: KeySet =
            serde_json::from_str(text).map_err(|error| format!("not a JWKS: {error}"))?;
        let keys = set.keys.into_iter().filter_map(|key| serde_json::from_value(key).ok());
        let keys: Vec<_> = keys.filter_map(|key| ProviderKey::new(&key)).collect();
        match keys.len() {
            0 => Err("there is no key for RS, PS, ES256, ES384 or EdDSA signatures".to_owned()),
            1..=KEYS_MAX => Ok(Self { keys, source_text: text.to_owned() }),
            _ => Err(format!("there are more than {KEYS_MAX} keys")),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(crate) fn is_same_as(&self, others: &Self) -> bool {
        self.source_text == others.source_text
    }

    /// The keys that may have signed a token. A provider with a single key often gives it no ID,
    /// although its tokens name one.
    fn matching_keys<'a>(
        &'a self,
        id: Option<&'a str>,
        algorithm: Algorithm,
    ) -> impl Iterator<Item = &'a ProviderKey> {
        let matching = self.keys.iter().filter(move |key| {
            let has_other_id = id.is_some() && key.id.is_some() && key.id.as_deref() != id;
            key.algorithms.contains(&algorithm) && !has_other_id
        });
        matching.take(KEYS_TRIED_MAX)
    }
}

impl ProviderKey {
    fn new(jwk: &Jwk) -> Option<Self> {
        if matches!(&jwk.common.public_key_use, Some(other) if *other != PublicKeyUse::Signature) {
            return None;
        }
        let mut algorithms = match &jwk.algorithm {
            AlgorithmParameters::RSA(_) => vec![
                Algorithm::RS256,
                Algorithm::RS384,
                Algorithm::RS512,
                Algorithm::PS256,
                Algorithm::PS384,
                Algorithm::PS512,
            ],
            AlgorithmParameters::EllipticCurve(key) => match key.curve {
                EllipticCurve::P256 => vec![Algorithm::ES256],
                EllipticCurve::P384 => vec![Algorithm::ES384],
                _ => return None,
            },
            AlgorithmParameters::OctetKeyPair(key) if key.curve == EllipticCurve::Ed25519 => {
                vec![Algorithm::EdDSA]
            }
            // Symmetric keys: whoever checks tokens with them could also create tokens.
            _ => return None,
        };
        match &jwk.common.key_algorithm {
            None => {}
            // `Ed25519` (RFC 9864), which the library does not know: the curve says the same.
            Some(KeyAlgorithm::UNKNOWN_ALGORITHM) if algorithms == [Algorithm::EdDSA] => {}
            Some(algorithm_of_key) => {
                let algorithm_of_key: Algorithm = algorithm_of_key.to_string().parse().ok()?;
                algorithms.retain(|algorithm| *algorithm == algorithm_of_key);
            }
        }
        let key = DecodingKey::from_jwk(jwk).ok()?;
        let is_usable = !algorithms.is_empty();
        is_usable.then(|| Self { id: jwk.common.key_id.clone(), key, algorithms })
    }
}

/// The parts of a token's header that matter.
#[derive(Deserialize)]
struct TokenHeader {
    alg: String,
    kid: Option<String>,
    crit: Option<Value>,
}

impl TokenHeader {
    fn algorithm(&self) -> Option<Algorithm> {
        match self.alg.as_str() {
            // The name of RFC 9864 for the only kind of EdDSA that is supported.
            "Ed25519" => Some(Algorithm::EdDSA),
            name => name.parse().ok(),
        }
    }
}

pub(crate) struct JwtValidator {
    issuer: String,
    audience: Vec<String>,
    name_claim: String,
    groups_claim: Option<String>,
}

pub(crate) struct JwtIdentity {
    pub identity: ProvenIdentity,
    pub(crate) valid_until: SystemTime,
}

#[derive(Debug)]
pub(crate) enum JwtError {
    /// None of the keys that the token may mean has signed it. The provider may have new keys.
    UnknownKey,
    Invalid(String),
}

impl From<JwtError> for AccessDenied {
    fn from(error: JwtError) -> Self {
        match error {
            JwtError::UnknownKey => {
                Self::BadCredentials("the token is signed by an unknown key".to_owned())
            }
            JwtError::Invalid(error) => Self::BadCredentials(error),
        }
    }
}

impl JwtValidator {
    pub(crate) fn new(settings: &AuthSettings) -> Self {
        Self {
            issuer: settings.jwt_issuer.clone(),
            audience: settings.jwt_audience.clone(),
            name_claim: settings.jwt_name.clone(),
            groups_claim: settings.jwt_groups.clone(),
        }
    }

    pub(crate) fn validate(
        &self,
        token: &str,
        keys: &ProviderKeys,
    ) -> Result<JwtIdentity, JwtError> {
        let bad = |error: &str| JwtError::Invalid(format!("the token {error}"));
        let (signed, signature) = token.rsplit_once('.').ok_or_else(|| bad("is not a JWT"))?;
        let (header, claims) = signed.split_once('.').ok_or_else(|| bad("is not a JWT"))?;
        let header: TokenHeader = decode_part(header).ok_or_else(|| bad("is not a JWT"))?;
        let algorithm = header.algorithm().ok_or_else(|| bad("is not a JWT"))?;
        // RFC 7515: a token with an unknown critical header has to be rejected.
        if header.crit.is_some() {
            return Err(bad("has an unknown critical header"));
        }
        let signature = URL_SAFE_NO_PAD.decode(signature).map_err(|_| bad("is malformed"))?;
        let mut failure = JwtError::UnknownKey;
        let is_signed = keys.matching_keys(header.kid.as_deref(), algorithm).any(|key| {
            // The key is known, and the signature is wrong.
            if header.kid.is_some() && key.id == header.kid {
                failure = bad("has an invalid signature");
            }
            verify::is_signed_by(&key.key, algorithm, signed.as_bytes(), &signature)
        });
        if !is_signed {
            return Err(failure);
        }
        let claims: Map<String, Value> = decode_part(claims).ok_or_else(|| bad("is malformed"))?;
        self.check_claims(&claims).map_err(bad)?;
        self.identity_from_claims(&claims)
            .ok_or_else(|| bad(&format!("has no caller name in the claim {:?}", self.name_claim)))
    }

    /// Checks issuer, audience and lifetime, and says what is wrong.
    fn check_claims(&self, claims: &Map<String, Value>) -> Result<(), &'static str> {
        let claim = |name| claims.get(name).filter(|value| !value.is_null());
        let (Some(expiry), Some(issuer), Some(audience)) =
            (claim("exp"), claim("iss"), claim("aud"))
        else {
            return Err("lacks one of exp, iss and aud");
        };
        let now = since_epoch(SystemTime::now());
        let malformed = "is malformed";
        if seconds(expiry).ok_or(malformed)?.saturating_add(CLOCK_LEEWAY) < now {
            return Err("has expired (exp)");
        }
        if let Some(start) = claim("nbf")
            && seconds(start).ok_or(malformed)? > now + CLOCK_LEEWAY
        {
            return Err("is not valid yet (nbf)");
        }
        if !texts(issuer).any(|one| one == self.issuer) {
            return Err("has the wrong issuer (iss; auth.jwt_issuer)");
        }
        if !texts(audience).any(|one| self.audience.iter().any(|own| own == one)) {
            return Err("has the wrong audience (aud; auth.jwt_audience)");
        }
        Ok(())
    }

    fn identity_from_claims(&self, claims: &Map<String, Value>) -> Option<JwtIdentity> {
        let name = claims.get(&self.name_claim)?.as_str()?;
        if name.is_empty() || name.len() > NAME_BYTES_MAX {
            return None;
        }
        let groups = self.groups_claim.as_ref().and_then(|claim| claims.get(claim));
        let groups = match groups {
            Some(Value::String(one)) => vec![one.clone()],
            Some(Value::Array(all)) => {
                let all = all.iter().filter_map(Value::as_str).map(str::to_owned);
                all.filter(|group| group.len() <= NAME_BYTES_MAX).take(GROUPS_MAX).collect()
            }
            _ => Vec::new(),
        };
        let until = SystemTime::UNIX_EPOCH.checked_add(seconds(claims.get("exp")?)?)?;
        let until = until.checked_add(CLOCK_LEEWAY)?;
        let identity =
            ProvenIdentity { kind: CallerKind::Jwt, names: vec![name.to_owned()], groups };
        Some(JwtIdentity { identity, valid_until: until })
    }
}

/// Decodes the header or the claims.
fn decode_part<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part).ok()?).ok()
}

/// A time in seconds since 1970, which may have a fraction.
fn seconds(value: &Value) -> Option<Duration> {
    let seconds = value.as_u64().or_else(|| value.as_f64().map(|seconds| seconds as u64))?;
    Some(Duration::from_secs(seconds))
}

/// One text, or those of a list.
fn texts(value: &Value) -> impl Iterator<Item = &str> {
    let list = value.as_array().into_iter().flatten().filter_map(Value::as_str);
    value.as_str().into_iter().chain(list)
}

#[cfg(test)]
pub(crate) mod tests;
