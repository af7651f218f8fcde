//! Tests of how a command starts: its arguments, variables, working directory, program and
//! platform.

use proto::reapi::{Platform, platform::Property};
use ringforge_tests::{
    action::{InputTree, Job},
    connected_node::own_node,
    require_root,
};
use std::collections::BTreeSet;
use tonic::Code;

const SCRIPT: &str = "#!/bin/sh\nprintf '%s' \"$0\"\n";

fn lines(text: &str) -> BTreeSet<&str> {
    text.lines().collect()
}

#[tokio::test]
async fn the_environment_is_the_declared_variables_path_and_home() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::new(&["/usr/bin/env"]).variable("A", "1").variable("B", "two words = $HOME");
    let printed = node.stdout(&job).await;
    let path = printed.lines().find(|line| line.starts_with("PATH=")).expect("a PATH").to_owned();
    assert!(path.contains("/usr/bin") && path.contains(":/bin"), "{path}");
    let expected = ["A=1", "B=two words = $HOME", &path, "HOME=/rf-home-7q2k"];
    assert_eq!(lines(&printed), expected.into_iter().collect());
    let job = Job::new(&["/usr/bin/env"]).variable("PATH", "/nowhere").variable("HOME", "");
    let printed = node.stdout(&job).await;
    assert_eq!(lines(&printed), ["PATH=/nowhere", "HOME="].into_iter().collect());
}

#[tokio::test]
async fn arguments_are_passed_unchanged() {
    require_root!();
    let node = own_node(&[]).await;
    let arguments = ["/usr/bin/printf", "[%s]", "a b", "", "$HOME", "*", "ü", "\n", "-n", "\\"];
    let printed = node.stdout(&Job::new(&arguments)).await;
    assert_eq!(printed, "[a b][][$HOME][*][ü][\n][-n][\\]");
    let long = "x".repeat(100_000);
    let counted = node.stdout(&Job::new(&["/bin/sh", "-c", "printf ${#1}", "sh", &long])).await;
    assert_eq!(counted, "100000");
}

#[tokio::test]
async fn a_command_line_beyond_the_limit_of_the_kernel_fails() {
    require_root!();
    let node = own_node(&[]).await;
    let long = "x".repeat(120_000);
    let mut arguments = vec!["/bin/sh", "-c", "printf $#", "sh"];
    arguments.extend([&*long; 12]);
    assert_eq!(node.stdout(&Job::new(&arguments)).await, "12");
    let longer = "x".repeat(200_000);
    let many = [&arguments[..], &[&*long; 8]].concat();
    for arguments in [&["true", &longer][..], &many] {
        let response = node.run(&Job::new(arguments)).await;
        let code = Code::from_i32(response.status.clone().unwrap_or_default().code);
        let failed = response.result.is_some_and(|result| result.exit_code != 0);
        let is_refused = matches!(code, Code::InvalidArgument | Code::ResourceExhausted);
        assert!(is_refused || (code == Code::Ok && failed), "{:?}", response.status);
    }
    let many =
        (0..5000).fold(Job::new(&["/usr/bin/env"]), |job, n| job.variable(&format!("V{n}"), "v"));
    assert_eq!(node.stdout(&many).await.lines().count(), 5002);
}

#[tokio::test]
async fn programs_are_found_as_by_a_shell() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs = InputTree::new().executable("tool", SCRIPT).directory(
        "d",
        InputTree::new()
            .executable("tool", SCRIPT)
            .directory("bin", InputTree::new().executable("t", SCRIPT)),
    );
    let run = |program: &str, directory: &str, path: Option<&str>| {
        let job = Job::new(&[program]).inputs(inputs.clone()).working_directory(directory);
        let job = match path {
            Some(path) => job.variable("PATH", path),
            None => job,
        };
        let client = (*node).clone();
        async move { client.run(&job).await.result.unwrap().exit_code }
    };
    for (program, directory, path, code) in [
        ("./tool", "", None, 0),
        ("./tool", "d", None, 0),
        ("d/tool", "", None, 0),
        ("../tool", "d", None, 0),
        ("bin/t", "d", None, 0),
        ("t", "d", Some("/nowhere:bin"), 0),
        ("true", "", None, 0),
        ("/bin/true", "", Some("/nowhere"), 0),
        ("tool", "", None, 127),
        ("t", "", Some("bin"), 127),
        ("true", "", Some("/nowhere"), 127),
        ("bin/t", "", None, 127),
        ("no-such-program", "", None, 127),
        ("/no/such/program", "", None, 127),
        ("d", "", Some("."), 126),
        ("./d", "", None, 126),
    ] {
        assert_eq!(
            run(program, directory, path).await,
            code,
            "{program} in {directory:?} {path:?}"
        );
    }
}

#[tokio::test]
async fn a_file_without_the_executable_bit_is_not_run() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::new(&["./tool"]).inputs(InputTree::new().file("tool", SCRIPT));
    assert_eq!(node.run(&job).await.result.unwrap().exit_code, 126);
}

#[tokio::test]
async fn a_command_runs_in_its_working_directory() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs = InputTree::new()
        .directory("a", InputTree::new().directory("b", InputTree::new().file("here", "yes")))
        .file("top", "top");
    let job = Job::shell("cat here ../../top > out; mkdir -p deep; echo x > deep/out")
        .inputs(inputs.clone())
        .working_directory("a/b")
        .outputs(&["out", "deep/out"]);
    let result = node.expect_success(&job).await;
    let paths: Vec<&str> = result.output_files.iter().map(|file| &*file.path).collect();
    assert_eq!(paths, ["out", "deep/out"], "paths are relative to the working directory");
    let out = result.output_files[0].digest.clone().unwrap();
    assert_eq!(node.read(&out).await.unwrap(), "yestop");
    for directory in ["absent", "a/absent", "top", "a/b/here"] {
        let job = Job::new(&["true"]).inputs(inputs.clone()).working_directory(directory);
        let status = node.expect_failure(&job).await;
        let code = Code::from_i32(status.code);
        let is_refused = matches!(code, Code::InvalidArgument | Code::FailedPrecondition);
        assert!(is_refused, "{directory}: {status:?}");
    }
}

#[tokio::test]
async fn the_working_directory_dot_is_the_input_root() {
    require_root!();
    let node = own_node(&[]).await;
    let job = Job::new(&["/bin/cat", "top"]).inputs(InputTree::new().file("top", "here"));
    assert_eq!(node.stdout(&job.working_directory(".")).await, "here");
}

#[tokio::test]
async fn working_directories_outside_the_input_root_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let inputs = InputTree::new().symlink("up", "..").symlink("etc", "/etc");
    for directory in ["/", "/etc", "..", "../..", "a/..", "./", "a//b", "a/", "a\0b", "up", "etc"] {
        let job = Job::shell("pwd").inputs(inputs.clone()).working_directory(directory);
        let status = node.expect_failure(&job).await;
        let code = Code::from_i32(status.code);
        let is_refused = matches!(code, Code::InvalidArgument | Code::FailedPrecondition);
        assert!(is_refused, "{directory:?}: {status:?}");
    }
}

#[tokio::test]
async fn standard_input_is_empty() {
    require_root!();
    assert_eq!(own_node(&[]).await.stdout(&Job::shell("cat | wc -c")).await.trim(), "0");
}

#[tokio::test]
async fn invalid_commands_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    for (what, job) in [
        ("no arguments", Job::new(&[])),
        ("an empty program", Job::new(&[""])),
        ("NUL in an argument", Job::new(&["true", "a\0b"])),
        ("NUL in a value", Job::new(&["true"]).variable("A", "a\0b")),
        ("NUL in a name", Job::new(&["true"]).variable("A\0", "a")),
        ("an empty name", Job::new(&["true"]).variable("", "a")),
        ("= in a name", Job::new(&["true"]).variable("A=B", "a")),
    ] {
        let status = node.expect_failure(&job).await;
        assert_eq!(status.code, Code::InvalidArgument as i32, "{what}: {status:?}");
    }
    let mut job = Job::new(&["true"]);
    job.command.output_node_properties = vec!["mtime".to_owned()];
    let status = node.expect_failure(&job).await;
    assert_eq!(status.code, Code::InvalidArgument as i32, "a node property: {status:?}");
}

#[tokio::test]
async fn configured_platform_properties_are_accepted() {
    require_root!();
    let node = own_node(&[("EXECUTION__PLATFORM", "pool=linux, cores<=8, container-user=*")]).await;
    for (name, value, offered) in [
        ("pool", "linux", None),
        ("pool", "gpu", Some(": pool=linux")),
        ("cores", "8", None),
        ("cores", "9", Some(": cores<=8")),
        ("container-user", "root", None),
        ("OSFamily", "windows", Some(", container-user=*, cores<=8, pool=linux")),
        ("other", "", Some(", container-user=*, cores<=8, pool=linux")),
    ] {
        let mut job = Job::new(&["true"]);
        let property = Property { name: name.to_owned(), value: value.to_owned() };
        job.action.platform = Some(Platform { properties: vec![property] });
        node.put(job.blobs()).await;
        let status = node.execute_status(job.request()).await;
        let code = if offered.is_some() { Code::FailedPrecondition } else { Code::Ok };
        assert_eq!(status.code, code as i32, "{name}={value}: {status:?}");
        assert!(status.message.ends_with(offered.unwrap_or_default()), "{status:?}");
    }
}

#[tokio::test]
async fn unsupported_platform_properties_are_refused() {
    require_root!();
    let node = own_node(&[]).await;
    let platform = |name: &str, value: &str| {
        let property = Property { name: name.to_owned(), value: value.to_owned() };
        Some(Platform { properties: vec![property] })
    };
    for (name, value, good) in [
        ("OSFamily", "linux", true),
        ("OSFamily", "Linux", true),
        ("OSFamily", "windows", false),
        ("ISA", "no-such-isa", false),
        ("container-image", "docker://x", false),
        ("network", "true", false),
        ("network", "false", true),
        ("persistentWorkerKey", "1234abcd", true),
        ("persistentWorkerProtocol", "proto", true),
        ("persistentWorkerProtocol", "json", true),
        ("persistentWorkerProtocol", "xml", false),
        ("", "", false),
    ] {
        let mut job = Job::new(&["true"]);
        job.action.platform = platform(name, value);
        node.put(job.blobs()).await;
        let status = node.execute_status(job.request()).await;
        let code = Code::from_i32(status.code);
        let refused = matches!(code, Code::InvalidArgument | Code::FailedPrecondition);
        assert_eq!(code == Code::Ok, good, "{name}={value}: {status:?}");
        assert_eq!(refused, !good, "{name}={value}: {status:?}");
    }
    // The platform of the action has precedence over that of the command.
    let mut job = Job::new(&["true"]);
    job.action.platform = platform("OSFamily", "linux");
    #[expect(deprecated, reason = "what clients up to API 2.1 send")]
    {
        job.command.platform = platform("OSFamily", "windows");
    }
    node.expect_success(&job).await;
    job.action.platform = None;
    assert_ne!(node.expect_failure(&job).await.code, 0);
}
