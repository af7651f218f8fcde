//! Tells from the name of a field whether its value is secret.

/// Ends of the names of fields that hold a secret, even if it looks like a word.
const SECRET_NAMES: [&str; 16] = [
    "auth",
    "authorization",
    "bearer",
    "key",
    "key_base",
    "pass",
    "passwd",
    "password",
    "passwords",
    "phrase",
    "psk",
    "_pw",
    "pwd",
    "secret",
    "token",
    "tokens",
];

/// A name also holds a secret if it has one of these before a qualifier, as in `DB_PASSWORD_PROD`.
const QUALIFIED_NAMES: [&str; 5] = ["api_key", "apikey", "passwd", "password", "token"];
/// Qualifiers that name a user, an environment or a version. Most others describe the secret, as in
/// `password_file` and `token_uri`.
const QUALIFIERS: [&str; 19] = [
    "",
    "admin",
    "backup",
    "ci",
    "dev",
    "live",
    "new",
    "old",
    "prod",
    "production",
    "qa",
    "release",
    "ro",
    "root",
    "rw",
    "stage",
    "staging",
    "test",
    "user",
];
/// Ends of names that refer to a secret, or have nothing to do with one.
const PUBLIC_NAMES: [&str; 5] = ["bypass", "existingsecret", "oldpwd", "topologykey", "pullsecret"];
/// Ends of the keys of a Kubernetes Secret that describe a credential, or say where it is used.
const DESCRIBING_NAMES: [&str; 19] = [
    "address",
    "bucket",
    "database",
    "db",
    "email",
    "endpoint",
    "host",
    "id",
    "login",
    "name",
    "namespace",
    "port",
    "project",
    "region",
    "server",
    "type",
    "uri",
    "url",
    "user",
];

pub(super) fn is_describing_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    DESCRIBING_NAMES.iter().any(|end| name.ends_with(end))
}

pub(super) fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(['-', '.'], "_");
    let is_qualified = |secret: &&str| {
        let rest = name.rsplit_once(secret).map(|(_, rest)| rest);
        let is_padding = |char: char| char == '_' || char.is_ascii_digit();
        rest.is_some_and(|rest| QUALIFIERS.contains(&rest.trim_matches(is_padding)))
    };
    // The URL of a webhook is its credential.
    name.contains("hook_ur")
        || name.ends_with("webhook")
        || !name.contains("public")
            && !PUBLIC_NAMES.iter().any(|end| name.ends_with(end))
            && (SECRET_NAMES.iter().any(|end| name.ends_with(end))
                || QUALIFIED_NAMES.iter().any(is_qualified))
}
