//! What fingerprints recognize, and what a cut log shows.

use super::*;

/// The secrets that a node knows which has only the stored fingerprints of these options.
fn restored(options: &str) -> Secrets {
    let mut secrets = Secrets::default();
    secrets.learn(&options.split('|').map(str::to_owned).collect::<Vec<_>>());
    let stored = secrets.take_fingerprints();
    assert!(secrets.take_fingerprints().is_none());
    Secrets::new(&[], [stored.map(|stored| Fingerprints::decode(&stored).unwrap().into())])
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

#[test]
fn large_values_are_masked_and_beyond_the_limit_all_text_is_withheld() {
    for (words, expected) in [(3_000, "a <redacted> <redacted>"), (200_000, WITHHELD)] {
        let mut random = base::random::SeededRandom::new(1);
        let large: String = (0..words).map(|_| format!("{:016x}", random.next_u64())).collect();
        let secrets = restored(&format!("--test_env=A_SECRET={large}|--test_env=TOKEN=hunter2"));
        let text = format!("a {large} hunter2");
        assert_eq!(secrets.mask(&text), expected);
        assert_eq!(secrets.mask_end(text.as_bytes(), text.len()), expected);
        assert_eq!(secrets.redact(&(text + "\n")).trim_end(), expected);
    }
}

#[test]
fn a_variable_is_shown_only_if_the_operator_or_all_its_builds_allow_it() {
    let build = |list: &&str| {
        let stored =
            fingerprints::encode(Vec::new(), list.split(',').map(Into::into).collect(), false);
        Fingerprints::decode(&stored).map(Arc::new)
    };
    for (name, builds, is_shown) in [
        ("PATH", &[][..], true),
        ("MODE", &[], false),
        ("TEST_DB", &[], false),
        ("TEAM_MODE", &[], true),
        ("TEAM_TOKEN", &[], false),
        ("MODE", &["A,MODE"], true),
        ("MODE", &["MODE", "*"], true),
        ("MODE", &["*", "A"], false),
    ] {
        let secrets = Secrets::new(&["TEAM_*".to_owned()], builds.iter().map(build));
        let expected = if is_shown { "fast" } else { REDACTED };
        assert_eq!(secrets.redact_variable(name, "fast"), expected, "{name}, {builds:?}");
        let option = |value| [format!("--test_env={name}={value}")];
        assert_eq!(secrets.redact_arguments(&option("fast")), option(expected));
    }
    assert_eq!(restored("--build_metadata=ALLOW_ENV=A, MODE").redact_variable("MODE", "a"), "a");
}

#[test]
fn only_words_stay_readable_under_a_name_that_may_be_secret() {
    for (variable, is_masked) in [
        ("STEP_KEY=e2e-tests", false),
        ("STEP_KEY=python3", false),
        ("CACHE_KEY=linux-amd64-v2", false),
        ("AUTH_MODE=internal", false),
        ("LICENSE_KEY=ab12-cd34-ef56", true),
        ("LICENSE_KEY=1234-5678", true),
        ("API_KEY=backend", true),
        ("DB_PASS=backend", true),
        ("PASSWORD_APP_USER=letmein", true),
        ("PASSWORD_DOMAIN=letmein", true),
    ] {
        let mut secrets = Secrets::default();
        secrets.learn(&[format!("--client_env={variable}")]);
        assert_eq!(secrets.mask(variable) != variable, is_masked, "{variable}");
    }
    let files = ["auth.h", "secrets.h"].map(|name| patterns::is_secret_file(name, ""));
    assert_eq!(files, [false, true]);
}

#[test]
fn a_link_loses_a_token_in_its_path_but_no_word() {
    let secrets = restored("--test_env=TOKEN=0123456789abcdef|--test_env=PASSWORD=backend");
    let link = |token| format!("https://server/backend/{token}/1");
    assert_eq!(secrets.redact_field(&link("0123456789abcdef")), link(REDACTED));
}

/// `*` is a token. The last environment has what jobs commonly add.
#[test]
fn the_environments_of_ci_systems_lose_only_their_tokens() {
    for environment in [
        include_str!("ci_environments/github.txt"),
        include_str!("ci_environments/gitlab.txt"),
        include_str!("ci_environments/buildkite.txt"),
        "CI_JOB_JWT=*\nSIGNING_KEY=*\nBUILDKITE_AGENT_JOB_API_TOKEN=*\nPOSTGRES_PASSWORD=postgres\n\
         POSTGRES_HOST_AUTH_METHOD=trust\nSSH_AUTH_SOCK=/run/agent.sock",
    ] {
        let variables = environment.lines().filter(|line| !line.starts_with('#'));
        let token =
            |variable: &str| base::digest::Digest::of(variable.as_bytes()).hex().to_string();
        let real = |variable: &str| variable.replace('*', &token(variable));
        let options = variables.clone().map(|one| format!("--client_env={}", real(one)));
        let mut secrets = Secrets::default();
        secrets.learn(&options.collect::<Vec<_>>());
        let wrong = variables.filter(|one| secrets.mask(&real(one)) != one.replace('*', REDACTED));
        assert_eq!(wrong.collect::<Vec<_>>(), [""; 0]);
    }
}

#[test]
fn a_token_that_has_lost_its_quotes_is_masked() {
    for start in ["", "--default_override=1:build="] {
        let mut secrets = Secrets::default();
        let words = ["--remote_header=authorization=Bearer", "swordfish", "//app:main"];
        secrets.learn(&words.map(|word| format!("{start}{word}")));
        assert_eq!(secrets.mask("swordfish //app:main"), format!("{REDACTED} //app:main"));
    }
}

#[test]
fn a_bystanders_variable_is_masked_only_if_its_name_or_its_form_says_so() {
    for (name, value, is_masked) in [
        ("API_TOKEN", "swordfish", true),
        ("DATABASE", "postgres://ci:swordfish@db", true),
        ("UPLOAD", "k8Qz31xLm0PaW7vb", true),
        ("GIT_COMMIT", "3f89685c29c3a1", false),
        ("OUT", "bazel-out/k8-opt-exec-ST-d57f47055a04/bin", false),
        ("SORT_KEY", "timestamp", false),
        ("PASS_NAME", "inliner", false),
        ("KEY_FILE", "testdata/server.pem", false),
        ("MAIN", "com.example.Http2ServerV2Test", false),
    ] {
        let variable = EnvironmentVariable { name: name.to_owned(), value: value.to_owned() };
        let mut secrets = Secrets::default();
        secrets.learn_credentials(&Command {
            environment_variables: vec![variable],
            ..Default::default()
        });
        secrets.update_searcher(0);
        assert_eq!(secrets.mask(value) != value, is_masked, "{name}");
    }
}
