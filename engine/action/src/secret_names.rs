//! The platform property by which an action names the secrets that it needs.

use crate::{ExecError, platform_properties::PlatformProperties};
use proto::reapi::Platform;
use std::collections::BTreeSet;

/// Names, separated by commas. This is BuildBuddy's spelling, so its letter case is ignored.
pub(crate) const SECRETS_PROPERTY: &str = "env-secrets";
/// Secrets of one action.
const NAMES_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 128;

/// The secrets that an action names, sorted. If `execution.platform` declares the property, it only
/// selects nodes, like every declared name.
///
/// # Errors
/// `Invalid` for a malformed name, and for too many.
pub(crate) fn requested_secrets(
    platform: &Platform,
    declared: &PlatformProperties,
) -> Result<Vec<String>, ExecError> {
    let lists = platform.properties.iter().filter(|property| {
        property.name.eq_ignore_ascii_case(SECRETS_PROPERTY)
            && !declared.declares(&property.name)
            && !property.value.eq_ignore_ascii_case("false")
    });
    let names = lists.flat_map(|list| list.value.split(',')).map(str::trim);
    let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
    // The message leaves out the name, which may be a value that was put there by mistake.
    if names.len() > NAMES_MAX || !names.iter().all(|name| is_variable_name(name)) {
        return Err(ExecError::Invalid(format!(
            "platform property {SECRETS_PROPERTY:?} takes up to {NAMES_MAX} names of environment \
             variables, separated by commas"
        )));
    }
    Ok(names.into_iter().map(str::to_owned).collect())
}

/// Such a name is also safe as a file name.
fn is_variable_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && !name.starts_with(|first: char| first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::for_tests::platform_of;

    #[test]
    fn names_are_those_of_variables() {
        let many = (0..=NAMES_MAX).map(|number| format!("S{number},")).collect::<String>();
        for (properties, expected) in [
            (&[][..], Some("")),
            (&[("env-secrets", "")], Some("")),
            (&[("env-secrets", "false")], Some("")),
            (&[("env-secrets", " B, A,,B ")], Some("A B")),
            (&[("Env-Secrets", "A"), ("env-secrets", "b_1")], Some("A b_1")),
            (&[("env-secrets", "../A")], None),
            (&[("env-secrets", "..data")], None),
            (&[("env-secrets", "A=value")], None),
            (&[("env-secrets", "1A")], None),
            (&[("env-secrets", &many)], None),
        ] {
            let names = requested_secrets(&platform_of(properties), &PlatformProperties::default());
            assert_eq!(names.ok().map(|all| all.join(" ")).as_deref(), expected, "{properties:?}");
        }
    }

    #[test]
    fn a_declared_property_names_no_secret() {
        let declared =
            base::settings::platform::DeclaredProperties::new(&["env-secrets=*".to_owned()]);
        let declared = PlatformProperties::new(declared.unwrap());
        let names = requested_secrets(&platform_of(&[("env-secrets", "A")]), &declared);
        assert!(names.unwrap().is_empty());
    }
}
