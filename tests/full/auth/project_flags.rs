//! `ringforge login` in a project that has settings of its own, without a build tool.

use crate::auth::team::Team;

#[test]
fn a_login_names_the_lines_that_it_overrides_and_those_that_override_it() {
    let team = Team::start(&[]);
    let node = format!("grpcs://localhost:{}", team.node.port());
    let own = format!("build --remote_cache={node} --remote_header=x-proxy=a");
    let policy = "startup --invocation_policy=\nbuild --bes_header=key=secret";
    team.shell.write("work/MODULE.bazel", "");
    team.shell.write("work/tools/rc", "\ntest --remote_executor old");
    for (bazelrc, said, conflict) in [
        ("build --jobs=2 --remote_cache=\nbuild:local --bes_backend=", "", ""),
        (&own, "", ""),
        ("build --remote_instance_name=team", "", ""),
        ("build --remote_instance_name=a\nbuild --bes_backend=b", "_name (.bazelrc:1)", ""),
        ("common --remote_http_cache=http://old", "overrides: --remote_cache (.bazelrc:1).", ""),
        ("import %workspace%/tools/rc", "overrides: --remote_executor (tools/rc:2).", ""),
        ("build --config=a\ncommon:a --bes_backend=old", "--bes_backend (.bazelrc:2)", "=a "),
        ("build --remote_header=key=secret", "command line: --remote_header (.bazelrc:1).", ""),
        (policy, "", "--bes_header (.bazelrc:2) would also apply to this node"),
        ("info --remote_cache=old", "overrides: --remote_cache (.bazelrc:1).", ""),
        ("build --credential_helper=/a --credential_helper=other=/b", "", ""),
        (
            "test --credential_helper=localhost=/a",
            "overrides: --credential_helper (.bazelrc:1)",
            "",
        ),
        ("build:a --credential_helper=localhost=/a", "", "with --credential_helper (.bazelrc:1)"),
        (
            "build:ci --config=rbe\nbuild:rbe --remote_executor=old",
            "",
            "--config=rbe overrides the login with --remote_executor (.bazelrc:2)",
        ),
    ] {
        team.shell.write("work/.bazelrc", bazelrc);
        let login = team.shell.run("cd work; ringforge login <~/admin 2>~/warnings");
        assert!(
            login.contains(said) && login.contains("(.bazelrc") == said.contains("(.bazelrc"),
            "{bazelrc}\n{login}"
        );
        for command in ["cat warnings", "cd work; ringforge doctor --node"] {
            let output = team.shell.run(command);
            assert!(output.contains(conflict) && !output.contains("secret"), "{bazelrc}\n{output}");
            assert_eq!(output.contains("rc:"), !conflict.is_empty(), "{bazelrc}\n{output}");
        }
    }
    team.shell.write("work/.bazelrc", "");
    team.shell.write("work/a/b/.bazelrc", "test --remote_cache=old --remote_header=key=secret");
    let job = "cd work; touch a/b/MODULE.bazel; CI=true ringforge login <~/admin
        (cd a/b; ringforge doctor --node); ringforge login <~/admin";
    assert!(!team.shell.run(job).contains("rc:"), "a workspace within a job's checkout");
    // Lines that a later commit brings.
    team.shell.write("work/.bazelrc", "test --remote_cache=old\nbuild --remote_header=a=b");
    let output = team.shell.run("cd work; ringforge doctor --node");
    let conflicts =
        ["--remote_cache (.bazelrc:1) instead of", "--remote_header (.bazelrc:2) would"];
    ringforge_tests::assert_contains(&output, &conflicts);
}

#[test]
fn bazel_gets_no_token_while_it_would_send_the_headers_of_another_service() {
    let team = Team::start(&[]);
    team.shell.write("work/MODULE.bazel", "");
    let request = format!(r#"{{"uri": "https://localhost:{}/a"}}"#, team.node.port());
    let own = format!("build --remote_cache=grpcs://localhost:{}", team.node.port());
    let header = "build --remote_header=key=secret";
    let policy = format!("{header}\nstartup --invocation_policy=");
    // The lines at the login, its flags, the lines at the build, and whether that is refused.
    for (before, flags, after, is_refused) in [
        (header, "", header, false),
        ("build --remote_cache=old", "", header, false),
        ("", "--all-projects", "build --remote_header=x-session=a", true),
        ("", "", header, true),
        (&policy, "", &policy, true),
        (header, "--all-projects", header, true),
        ("", "--all-projects", "test --bes_header=key=secret", true),
        ("", "--all-projects", "build:old --remote_cache=old --remote_header=key=secret", true),
        ("", "--all-projects", "build:old --remote_cache=old", false),
        ("build:ci --remote_header=key=secret", "", "build:ci --remote_header=key=secret", false),
        ("", "--all-projects", &format!("{own} --remote_header=x-proxy=a"), false),
    ] {
        team.shell.write("work/.bazelrc", before);
        team.shell.run(&format!("cd work; ringforge logout; ringforge login {flags} <~/admin"));
        team.shell.write("work/.bazelrc", after);
        let output = team.shell.run(&format!("cd work; echo '{request}' | ringforge get || true"));
        let seen = [output.contains("_header (.bazelrc:1)"), !output.contains("Bearer rf_")];
        assert!(seen == [is_refused; 2] && !output.contains("secret"), "{flags} {after}: {output}");
        assert_eq!(output.contains("_policy (.bazelrc:2)"), after == policy, "{output}");
    }
    team.shell.write("work/.bazelrc", header);
    team.shell.run("cd work; ringforge login <~/admin");
    team.shell.write("work/.bazelrc", &policy);
    let output = team.shell.run("cd work; ringforge doctor --node");
    assert!(output.contains("Bazel refuses --invocation_policy (.bazelrc:2)"), "{output}");
}

#[test]
fn bazel_gets_no_token_while_its_command_line_has_the_headers_of_another_service() {
    let team = Team::start(&[]);
    team.shell.write("work/MODULE.bazel", "");
    team.shell.write("work/ci.rc", "build --remote_header=key=secret");
    team.shell.write("server", "ringforge get <~/uri; true");
    team.shell.write("client", "echo pid=$$ >~/lock; sh ~/server --output_base=$HOME; true");
    let (old, events) = ("build --remote_cache=old", "google.devtools.build.v1.PublishBuildEvent");
    let header = "build --remote_header=key=secret";
    for (bazelrc, flags, words, service, refusal) in [
        (old, "--all-projects", header, "a", "--remote_header (the command line)"),
        (old, "--all-projects", "build --bes_header key=secret", events, "--bes_header (the"),
        (old, "--all-projects", "--bazelrc ci.rc build", "a", "--remote_header (ci.rc:1)"),
        ("", "", &format!("{header} --bes_backend=old"), "a", "--remote_header (the"),
        (old, "", header, "a", ""),
        (old, "--all-projects", "run :a -- --remote_header=key=secret", "a", ""),
        ("", "", header, "a", ""),
        ("", "", &format!("{header} --remote_executor= --remote_cache=old"), events, ""),
        ("", "", "build --bes_backend=old --bes_header=key=secret", "a", ""),
    ] {
        let uri = format!(r#"{{"uri": "https://localhost:{}/{service}"}}"#, team.node.port());
        team.shell.write("uri", &uri);
        team.shell.write("work/.bazelrc", bazelrc);
        team.shell.run(&format!("cd work; ringforge logout; ringforge login {flags} <~/admin"));
        let output = team.shell.run(&format!("cd work; sh ~/client {words}"));
        assert!(output.contains(refusal) && !output.contains("secret"), "{words}: {output}");
        assert_eq!(output.contains("Bearer rf_"), refusal.is_empty(), "{words}: {output}");
    }
    // On Windows, the lock file does not name the command.
    let unnamed = format!(
        "cp /bin/sh bazel; cd work; echo >~/lock
        ~/bazel -c 'sh ~/server --output_base=$HOME; true' {header} --bes_backend=old"
    );
    assert!(team.shell.run(&unnamed).contains("--remote_header (the command line)"));
}

/// Bazel's server asks for it with the variables of its first job. On Windows, its lock file does
/// not name the command.
#[test]
fn the_events_of_the_next_job_get_no_token_of_a_killed_one() {
    let team = Team::start(&[]);
    let service = "google.devtools.build.v1.PublishBuildEvent";
    let uri = format!(r#"{{"uri": "https://localhost:{}/{service}"}}"#, team.node.port());
    team.shell.write("uri", &uri);
    team.shell.write("work/MODULE.bazel", "");
    team.shell.write("server", "CI_JOB_ID=1 ringforge get <~/uri; true");
    team.shell.run("cp /bin/sh bazel; cd work; CI=true CI_JOB_ID=1 ringforge login <~/admin");
    for lock in ["pid=$$", ""] {
        for (job, expected) in [(1, "Bearer rf_"), (2, "another CI job")] {
            let command = format!("echo {lock} >~/lock; sh ~/server --output_base=$HOME; true");
            let output =
                team.shell.run(&format!("cd work; CI_JOB_ID={job} ~/bazel -c '{command}'"));
            assert!(output.contains(expected), "{lock}, job {job}: {output}");
        }
    }
}

#[test]
fn a_login_that_a_job_has_left_hides_no_header_and_is_named() {
    let team = Team::start(&[]);
    team.shell.write("work/MODULE.bazel", "");
    team.shell.write("uri", &format!(r#"{{"uri": "https://localhost:{}/a"}}"#, team.node.port()));
    let output = team.shell.run(
        "cd work; CI=true CI_JOB_ID=1 ringforge login <~/admin >/dev/null; : >~/.bazelrc
        ringforge login --all-projects <~/admin
        echo build --remote_header=key=secret >.bazelrc; ringforge get <~/uri || true",
    );
    let expected = ["a CI job's login overrides it", "may send --remote_header (.bazelrc:1)"];
    ringforge_tests::assert_contains(&output, &expected);
}

#[test]
fn a_bazel_server_that_was_refused_sends_no_events_after_the_header_is_removed() {
    let team = Team::start(&[]);
    team.shell.write("work/MODULE.bazel", "");
    let service = "google.devtools.build.v1.PublishBuildEvent";
    team.shell
        .write("uri", &format!(r#"{{"uri": "https://localhost:{}/{service}"}}"#, team.node.port()));
    // Each shell stands for one server.
    let output = team.shell.run(
        "cd work; ringforge login <~/admin >/dev/null
        echo build --bes_header=key=secret >.bazelrc; ringforge get <~/uri || true
        rm .bazelrc; ringforge get <~/uri || true",
    );
    assert!(output.matches("`bazel shutdown`").count() == 2 && !output.contains("rf_"), "{output}");
    assert!(team.shell.run("cd work; ringforge get <~/uri; true").contains("Bearer rf_"));
}

#[test]
fn a_login_names_the_properties_that_the_node_refuses() {
    ringforge_tests::require_root!();
    let team = Team::start(&[("EXECUTION__ENABLED", "true")]);
    team.shell.write("work/MODULE.bazel", "");
    for (system, is_refused) in [("linux", false), ("darwin", true)] {
        let bazelrc = format!("build --remote_default_exec_properties=OSFamily={system}");
        team.shell.write("work/.bazelrc", &bazelrc);
        for command in ["login <~/admin", "doctor --node"] {
            let output = team.shell.run(&format!("cd work; ringforge {command}"));
            let line = "refuses actions with --remote_default_exec_properties (.bazelrc:1)";
            assert_eq!(output.contains(line), is_refused, "{command}: {output}");
        }
    }
}

#[test]
fn a_login_prints_the_lines_for_buck2_and_pants() {
    let team = Team::start(&[]);
    let output = team.shell.run("touch .buckconfig pants.toml; ringforge login <admin");
    let address = format!("localhost:{}", team.node.port());
    let lines =
        [format!("cas_address = {address}\n"), format!("_store_address = \"grpcs://{address}\"\n")];
    assert!(lines.iter().all(|line| output.contains(line)), "{output}");
    let token = team.shell.run("cat admin");
    assert!(!output.contains(token.trim().rsplit('/').next().unwrap()), "{output}");
}
