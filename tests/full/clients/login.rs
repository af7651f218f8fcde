//! `ringforge login` with real Bazel: in a project that has used another service, and on a runner
//! that several CI jobs share.

use crate::{
    clients::bazel_9,
    cluster::history::{Random, seeds},
};
use ringforge_tests::{
    assert_contains, cache_servers::find_installed_program, client::digest, docs::Shell,
    require_root, skip,
};
use std::fmt::Write as _;

const BUILD: &str = r#"
load("//:rules.bzl", "shell")
shell(name = "main", src = "in.txt", command = "cp $2 $1")
shell(name = "fetched", src = "@page//file", command = "cp $2 $1")
"#;
/// Only some versions of Bazel depend on these modules, and all refuse to override an unused one.
const MODULE: &str = r#"
[bazel_dep(name = it) for it in ["apple_support", "bazel_features", "rules_proto", "rules_shell"]]
http_file = use_repo_rule("@bazel_tools//tools/build_defs/repo:http.bzl", "http_file")
http_file(name = "page", url = "http://127.0.0.1:8000/page", sha256 = "SHA256")
"#;
/// What Bazel 7 and 8 need to work without a network.
const OLDER_VERSIONS: &str = "
common --noenable_workspace --incompatible_autoload_externally=
common --repo_env=BAZEL_DO_NOT_DETECT_CPP_TOOLCHAIN=1
common --override_module=bazel_features=%workspace%/modules/bazel_features
common --override_module=rules_proto=%workspace%/modules/rules_proto
";
/// Each of these flags fails a command that uses it. No header may have a space in its name.
const EARLIER_SERVICE: &str = "
common --remote_cache=http://127.0.0.1:1 --bes_backend=grpc://127.0.0.1:1
common --experimental_remote_downloader=grpc://127.0.0.1:1 --remote_instance_name=old
common --remote_proxy=unix:/absent --bes_proxy=unix:/absent --google_credentials=absent
build '--remote_header=api key=secret' '--bes_header=api key=secret'
build --tls_client_certificate=absent --tls_client_key=absent --tls_authority_override=old
cquery --remote_executor=grpc://127.0.0.1:1
";

fn write_checkout(shell: &Shell, name: &str, bazelrc: &str) {
    let write = |file: &str, text: &str| shell.write(&format!("{name}/{file}"), text);
    bazel_9::write_offline_workspace(|file, text| match file {
        ".bazelrc" => write(file, &format!("{text}{OLDER_VERSIONS}{bazelrc}")),
        _ => write(file, text),
    });
    for name in ["bazel_features", "rules_proto"] {
        write(&format!("modules/{name}/MODULE.bazel"), &format!("module(name = {name:?})"));
    }
    for (setting, values) in [("os", "linux osx windows"), ("cpu", "x86_64 aarch64")] {
        let build = format!(
            "package(default_visibility = ['//visibility:public'])\n\
             constraint_setting(name = '{setting}')\n\
             [constraint_value(name = it, constraint_setting = '{setting}') \
             for it in '{values}'.split(' ')]"
        );
        write(&format!("modules/platforms/{setting}/BUILD"), &build);
    }
    let module = MODULE.replace("SHA256", &digest(b"page\n").hash);
    for (file, text) in [("MODULE.bazel", &*module), ("BUILD", ""), ("app/BUILD", BUILD)] {
        write(file, text);
    }
}

fn log_in_to_a_project_with_an_earlier_service(version: &str) {
    let Some(bazel) = find_installed_program(version, "bazel") else {
        return skip(&format!("run scripts/install {version}"));
    };
    require_root!();
    let shell = Shell::with_programs(&[bazel]);
    write_checkout(&shell, "work", EARLIER_SERVICE);
    let output = shell.run_in_own_network(
        r#"
        trap 'echo "failed: $BASH_COMMAND"' ERR
        export RINGFORGE__SERVER__INSTANCES=main RINGFORGE__ASSETS__HOSTS=127.0.0.1:8000
        ringforge init --host 127.0.0.1 >admin; ringforge invite alice >alice; echo page >page
        python3 -m http.server --bind 127.0.0.1 8000 >/dev/null 2>&1 &
        ringforge serve >log 2>&1 & wait_for log
        until curl -sf 127.0.0.1:8000/page; do sleep 0.05; done
        export CI=true CI_JOB_ID=1; cd work; echo 1 >app/in.txt; ringforge login <~/alice
        ringforge doctor --node | grep '0 errors, 0 warnings'
        bazel query 'deps(//app:fetched, 1)'; bazel build //app:all; bazel cquery //app:main
        # The next job finds the server running, and that has the killed job's token.
        bazel clean; bazel build //app:main; CI_JOB_ID=2; echo 3 >app/in.txt
        if bazel build --bes_backend= //app:main >~/refused 2>&1; then false; fi
        grep -q 'another CI job' ~/refused; ringforge login <~/alice
        bazel build //app:main
        bazel build --config=ringforge-release //app:main 2>&1 | grep ' 1 remote\.'
        bazel build --remote_executor= //app:all
        curl -sfk --oauth2-bearer $(grep -o 'rf_[^/]*' ~/admin) https://127.0.0.1:8980/metrics |
            grep 'FetchBlob.* [1-9][0-9]*$'
        kill $!; wait $!; echo 2 >app/in.txt
        bazel query //app:all; bazel info workspace
        bazel build --config=ringforge-offline //app:all; grep 2 bazel-bin/app/main.out
        "#,
    );
    assert_contains(&output, &["It overrides: ", "2 remote.", "to: https://127.0.0.1:8980/build/"]);
    assert!(!output.contains("WARNING"), "{output}");
}

#[test]
fn a_login_replaces_an_earlier_service_in_bazel_7() {
    log_in_to_a_project_with_an_earlier_service("bazel-7");
}

#[test]
fn a_login_replaces_an_earlier_service_in_bazel_8() {
    log_in_to_a_project_with_an_earlier_service("bazel-8");
}

#[test]
fn a_login_replaces_an_earlier_service_in_bazel_9() {
    log_in_to_a_project_with_an_earlier_service("bazel-9");
}

/// The steps of jobs in three checkouts, in a random order. Each checkout keeps its Bazel server.
/// The third is built through a workspace within it, and some jobs are killed before their logout.
fn overlapping_jobs(random: &mut Random) -> String {
    const JOBS: usize = 6;
    let (mut script, mut started) = (String::new(), 0);
    // For each checkout: its job, that job's token, and the steps that it has taken.
    let mut running: [Option<(usize, &str, usize)>; 3] = [None; 3];
    while started < JOBS || running.iter().any(Option::is_some) {
        let checkout = random.below(running.len());
        if running[checkout].is_none() && started < JOBS {
            started += 1;
            running[checkout] = Some((started, random.choose(&["ci", "developer", "reader"]), 0));
        }
        let Some((job, token, steps)) = running[checkout] else { continue };
        let id = format!("00000000-0000-4000-8000-{job:012}");
        let step = match steps {
            0 => format!("ringforge login <~/{token}"),
            1 => format!(
                "cd $(dirname $(find . -name app)); echo {job} >app/in.txt\n\
                 bazel build --invocation_id={id} //app:main\n\
                 ringforge build {id} --json | grep -o '\"token:[a-z]*' | sort -u >callers\n\
                 test $(cat callers) = '\"token:{token}'"
            ),
            _ => random.choose(&["ringforge logout", "ringforge logout", "true"]).to_owned(),
        };
        // The steps of a job follow each other, and may overlap with those of other checkouts.
        let _ = writeln!(
            script,
            "wait ${{steps[{checkout}]}}\n\
             (export CI_JOB_ID={job}; cd {checkout}; {step}) & steps[{checkout}]=$!"
        );
        if random.below(2) == 0 {
            script += "wait $!\n";
        }
        running[checkout] = (steps < 2).then_some((job, token, steps + 1));
    }
    script + "for step in ${steps[@]}; do wait $step; done\n"
}

#[test]
fn overlapping_jobs_on_one_runner_each_build_with_their_own_token() {
    let Some(bazel) = find_installed_program("bazel-9", "bazel") else {
        return skip("run scripts/install bazel-9");
    };
    require_root!();
    for seed in seeds() {
        let shell = Shell::with_programs(std::slice::from_ref(&bazel));
        for name in ["0", "1", "2/examples/nested"] {
            write_checkout(&shell, name, "");
        }
        let setup = "export CI=true; touch 2/MODULE.bazel; ringforge init --host 127.0.0.1\n\
            for role in ci developer reader; do ringforge invite $role --role $role >$role; done\n\
            ringforge serve >log 2>&1 & wait_for log\n\
            for at in 0 1 2; do true & steps[at]=$!; done\n";
        shell.run_in_own_network(&format!("{setup}{}", overlapping_jobs(&mut Random(seed))));
    }
}
