//! Variables that only look like settings, such as RINGFORGE_LISTEN. They are not errors:
//! Kubernetes sets some for each service that is named ringforge, and others belong to scripts.

use crate::tree::{
    SettingValue,
    error::{VARIABLE_PREFIX, nearest_key, variable_name},
};
use base::settings::{CA_VARIABLE, NODE_VARIABLE, TOKEN_VARIABLE};

/// What settings, and variables that only look like them, begin with.
const NAME_PREFIX: &str = "RINGFORGE_";

/// A sentence for each variable without an effect, sorted by name.
pub(crate) fn ignored_variables(env: &[(String, String)], settings: &SettingValue) -> Vec<String> {
    let is_ignored = |(name, value): &&(String, String)| {
        name.starts_with(NAME_PREFIX)
            && !name.starts_with(VARIABLE_PREFIX)
            && ![NODE_VARIABLE, CA_VARIABLE, TOKEN_VARIABLE].contains(&name.as_str())
            && !is_of_service(name, value)
    };
    let mut names: Vec<_> = env.iter().filter(is_ignored).map(|(name, _)| name).collect();
    names.sort();
    let sentence = |name: &String| match meant_key(name, settings) {
        Some(key) => format!("{name} has no effect; did you mean {}?", variable_name(&key)),
        None => {
            format!("{name} has no effect: settings have the form {VARIABLE_PREFIX}SECTION__KEY")
        }
    };
    names.into_iter().map(sentence).collect()
}

/// Whether Kubernetes or Docker made the variable for a service: RINGFORGE_SERVICE_HOST,
/// RINGFORGE_SERVICE_PORT_GRPC, RINGFORGE_PORT_8980_TCP_ADDR.
fn is_of_service(name: &str, value: &str) -> bool {
    let protocols = ["tcp", "udp", "sctp"];
    let has_port_and_protocol = || {
        let Some((_, rest)) = name.rsplit_once("_PORT_") else { return false };
        let mut words = rest.split('_');
        words.next().is_some_and(|port| port.parse::<u16>().is_ok())
            && words.next().is_some_and(|word| protocols.contains(&word.to_lowercase().as_str()))
    };
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT")
            && value.split_once("://").is_some_and(|(scheme, _)| protocols.contains(&scheme))
        || name.trim_end_matches("_PORT").contains("_PORT_") && has_port_and_protocol()
}

/// The setting that RINGFORGE_STORE_DIRECTORY or RINGFORGE_LISTEN probably means.
fn meant_key(name: &str, settings: &SettingValue) -> Option<String> {
    let words = name.strip_prefix(NAME_PREFIX)?.to_lowercase();
    let same_words = settings.entries().iter().find_map(|section| {
        let key = words.strip_prefix(&section.key)?.strip_prefix('_')?;
        section.value.entry(key).map(|entry| format!("{}.{}", section.key, entry.key))
    });
    // A section alone can't be set.
    same_words.or_else(|| nearest_key(&words, settings).filter(|key| key.contains('.')))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sources::default_tree;

    #[test]
    fn variables_that_look_like_settings_are_named() {
        let settings = default_tree().unwrap();
        let listen = "RINGFORGE_LISTEN has no effect; did you mean RINGFORGE__SERVER__LISTEN?";
        let directory = "RINGFORGE_STORE_DIRECTORY has no effect; did you mean \
                         RINGFORGE__STORE__DIRECTORY?";
        let port = "RINGFORGE_PORT has no effect: settings have the form RINGFORGE__SECTION__KEY";
        for (name, value, expected) in [
            ("RINGFORGE_LISTEN", "0.0.0.0:8980", listen),
            ("RINGFORGE_STORE_DIRECTORY", "/srv", directory),
            ("RINGFORGE_PORT", "8980", port),
            ("RINGFORGE__SERVER__LISTEN", "0.0.0.0:8980", ""),
            ("RINGFORGED", "1", ""),
            ("RINGFORGE_NODE", "grpcs://cache.example:8980", ""),
            ("RINGFORGE_PORT", "tcp://10.0.0.1:8980", ""),
            ("RINGFORGE_HEADLESS_PORT", "tcp://10.0.0.1:8980", ""),
            ("RINGFORGE_SERVICE_HOST", "10.0.0.1", ""),
            ("RINGFORGE_SERVICE_PORT", "8980", ""),
            ("RINGFORGE_SERVICE_PORT_GRPC", "8980", ""),
            ("RINGFORGE_PORT_8980_TCP", "tcp://10.0.0.1:8980", ""),
            ("RINGFORGE_PORT_8980_TCP_PROTO", "tcp", ""),
            ("RINGFORGE_PORT_8980_TCP_PORT", "8980", ""),
        ] {
            let env = [(name.to_owned(), value.to_owned())];
            let expected: Vec<_> = [expected].into_iter().filter(|text| !text.is_empty()).collect();
            assert_eq!(ignored_variables(&env, &settings), expected, "{name}={value}");
        }
    }
}
