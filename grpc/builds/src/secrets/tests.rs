//! What fingerprints recognize, and what a cut log shows.

use super::*;

/// The secrets that a node knows which has only the stored fingerprints of these options.
fn restored(options: &str) -> Secrets {
    let mut secrets = Secrets::default();
    secrets.learn(&options.split('|').map(str::to_owned).collect::<Vec<_>>());
    let stored = secrets.take_fingerprints();
    assert!(secrets.take_fingerprints().is_none());
    Secrets::with_fingerprints(stored.map(|stored| Fingerprints::decode(&stored).unwrap().into()))
}

#[test]
fn a_password_has_a_fingerprint_only_if_the_cas_has_it_anyway() {
    let token = "0123456789abcdefghijklmn";
    for (options, value, is_masked) in [
        ("--test_env=DB_PASSWORD=*", "hunter2", true),
        ("--copt=-DAPI_KEY=*", "hünter2", true),
        ("--client_env=DB_PASSWORD=*|--test_env=DB_PASSWORD", "hunter2", true),
        ("--client_env=DB_PASSWORD=*|--define=TOKEN=*", "hunter2", true),
        ("--client_env=DB_PASSWORD=*", "hunter2", false),
        ("--remote_cache=https://me:*@host", "hunter2", false),
        ("--remote_header=Authorization=*", "Basic YWxpY2U6aHVudGVyMg==", false),
        ("--remote_header=Authorization=Bearer *", token, true),
        ("--client_env=GITHUB_TOKEN=*", token, true),
        ("--client_env=DATA=*|--action_env=DATA", token, true),
        ("--client_env=DATA=*", token, false),
        ("--client_env=GITHUB_SHA=*|--action_env=GITHUB_SHA", token, false),
        ("--test_env=SECRET=*", "/wJa1rXUtnFE+MI/K7MDENGbPxRfiCY", true),
        ("--test_env=SECRET=*", "/Users/alice/secrets/deploy2", false),
    ] {
        let secrets = restored(&options.replace('*', value));
        let almost = &value[..value.len() - 1];
        let text = |value: &str| format!("{value} a{value}b {almost}! {value}");
        let expected = text(if is_masked { REDACTED } else { value });
        assert_eq!(secrets.mask(&text(value)), expected, "{options}");
    }
}

#[test]
fn the_end_of_a_log_shows_no_part_of_a_value() {
    let secrets = restored("--test_env=TOKEN=12345678");
    for (length, expected) in [(0, ""), (2, " b"), (3, "* b"), (10, "* b"), (99, "a * b")] {
        assert_eq!(secrets.mask_end(b"a 12345678 b", length), expected.replace('*', REDACTED));
    }
}

#[test]
fn a_search_that_reaches_its_limit_masks_the_rest() {
    let value = "a".repeat(10_000) + "b";
    let masked = restored(&format!("--test_env=TOKEN={value}")).mask(&("a".repeat(50_000) + "b"));
    assert_eq!(masked.trim_start_matches('a'), REDACTED);
}
