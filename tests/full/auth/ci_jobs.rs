//! The logins of CI jobs that share a runner, without a build tool.

use crate::auth::team::Team;

/// Runs each step as a job, and compares what it prints, and the tokens of four workspaces.
fn check_steps(steps: &[(&str, &str, &str)]) {
    let team = Team::start(&[]);
    let runner = &team.shell;
    runner.run(
        "for name in one two; do ringforge invite $name >$name; done\n\
         mkdir -p a/x/y b/.git b/sub c container; touch {a,a/x/y,b/sub,c}/MODULE.bazel",
    );
    let request = format!(r#"{{"uri": "https://localhost:{}/a"}}"#, team.node.port());
    let callers = format!(
        "for place in a a/x/y b/sub c; do \
         token=$(cd ~/$place; echo '{request}' | ringforge get 2>&1 | \
         grep -o 'rf_[^\"]*' || echo none)\n\
         (cd; grep -l $token one two || echo -); done | xargs"
    );
    let node = format!("localhost:{}", team.node.port());
    for (command, printed, expected) in steps {
        let output = runner.run(&format!("export CI=true; node={node}; {command}\n{callers}"));
        assert!(output.contains(printed), "{command}: {output}");
        assert!(output.lines().any(|line| line == *expected), "{command}: {output}");
    }
}

#[test]
fn a_job_has_its_login_in_its_checkout_and_no_other_job_has_it() {
    check_steps(&[
        ("cd a; ringforge login <~/one", "for this CI job", "one one - -"),
        ("cd b; ringforge login <~/two", "for this CI job", "one one two -"),
        ("cd b; ringforge login <~/two", "set CI_JOB_ID", "one one two -"),
        ("cd c; ringforge logout", "not logged in", "one one two -"),
        ("cd a; HOME=~/container ringforge login <~/two", "token:two", "one one two -"),
        ("cd a; HOME=~/container ringforge logout", "Logged out", "one one two -"),
        ("cd a; CI_JOB_ID=1 ringforge login <~/two", "token:two", "two two two -"),
        // Parallel branches of Jenkins have one ID, so it counts only outside of workspaces.
        ("export CI_JOB_ID=1; ringforge status", "token:two", "two two two -"),
        ("cd c; CI_JOB_ID=1 ringforge logout", "not logged in", "two two two -"),
        (
            "cd container; CI_JOB_ID=1 JENKINS_URL=1 ringforge logout",
            "not logged in",
            "two two two -",
        ),
        ("cd a; export CI_JOB_ID=2; ! ringforge status", "another CI job", "- - two -"),
        ("cd a; CI_JOB_ID=2 ringforge logout", "not logged in", "two two two -"),
        ("cd a; ! CI_JOB_ID=1 ringforge login none", "invitation", "two two two -"),
        // Without IDs, nothing tells that this job is not the one that has logged in.
        ("cd b; ! ringforge login none", "invitation", "two two - -"),
        ("cd b; BUILD_URL=/build/1 ringforge login <~/one", "token:one", "two two one -"),
        ("export BUILD_URL=/build/2", "", "- - - -"),
        ("export SYSTEM_JOBID=1 BUILD_BUILDID=1; cd b; ringforge login <~/one", "", "- - one -"),
        ("export SYSTEM_JOBID=1 BUILD_BUILDID=2", "", "- - - -"),
        ("cd b; RUNNER_TRACKING_ID=github_1 ringforge login <~/one", "token:one", "two two one -"),
        ("export RUNNER_TRACKING_ID=github_2", "", "- - - -"),
        ("export RUNNER_TRACKING_ID=0", "", "two two one -"),
        ("cd b/sub; ringforge logout", "Logged out", "two two - -"),
        ("cd b/sub; ringforge login <~/one; cd ..; ringforge logout", "Logged out", "two two - -"),
        ("cd a; ringforge logout; rmdir ~/.config/ringforge/jobs", "Logged out", "- - - -"),
        ("cd a; CI_JOB_ID=1 ringforge login <~/two", "token:two", "two two - -"),
        ("cd a; rm -r .ringforge; export CI_JOB_ID=1", "", "- - - -"),
        ("cd a; ringforge logout; rmdir ~/.config/ringforge/jobs", "Logged out", "- - - -"),
        ("ringforge login <~/one", "All jobs of this Unix user", "one one one one"),
        ("cd a; ringforge login <~/two", "token:two", "two two one one"),
        ("cd a; ringforge login <~/two", "get an earlier login", "two two one one"),
        ("echo >$(echo .config/ringforge/jobs/*/login.json)", "", "- - one one"),
        ("cd a; ringforge logout", "damaged", "one one one one"),
    ]);
}

#[test]
fn a_logout_elsewhere_ends_the_login_of_its_job_and_no_other() {
    check_steps(&[
        ("CI= ringforge login <~/one", "for every project", "one one one one"),
        ("cd a; CI_JOB_ID=1 ringforge login <~/two", "token:two", "two two one one"),
        ("cd /; CI_JOB_ID=1 ringforge logout", "Logged out", "one one one one"),
        ("cd a; ringforge login <~/two", "token:two", "two two one one"),
        ("cd /; ringforge logout", "/a is this job's, run", "two two one one"),
        ("cd c; ! ringforge login none; ringforge logout", "stays", "two two one one"),
        ("cd c; ringforge logout $node", "stays", "two two one one"),
        ("CI= ringforge logout", "Logged out", "two two - -"),
        ("cd b; ringforge login <~/one", "token:one", "two two one -"),
        ("cd a; ringforge logout $node; cd; mkdir .git; ringforge logout", "not", "- - one -"),
        ("cd b; rm -r .ringforge; ringforge logout $node", "Logged out", "- - - -"),
        ("ringforge login --all-projects <~/two; ringforge logout", "Logged out", "- - - -"),
    ]);
}

#[test]
fn jobs_and_the_owner_of_their_runner_leave_each_others_logins_alone() {
    check_steps(&[
        ("cd a; CI_JOB_ID=1 ringforge login <~/two", "token:two", "two two - -"),
        ("CI= ringforge logout", "/a is of a CI job", "two two - -"),
        ("CI= ringforge login <~/one", "for every project", "two two one one"),
        ("! ringforge login <~/two", "would replace", "two two one one"),
        ("ringforge login <~/one; ringforge logout", "stays", "two two one one"),
        ("CI= ringforge logout", "/a is of a CI job", "two two - -"),
        (
            "cd a; CI_JOB_ID=2 RINGFORGE_TOKEN=$(sed 's,.*/,,' ~/one) ringforge status \
             --node grpcs://$node --ca ~/ringforge-config/ca.pem",
            "token:one",
            "two two - -",
        ),
    ]);
}

#[test]
fn a_command_with_its_own_token_keeps_the_tls_of_the_login_or_fails() {
    let status = "RINGFORGE_TOKEN=$(sed 's,.*/,,' ~/one) ringforge status --node $node";
    check_steps(&[
        ("cd a; CI_JOB_ID=1 ringforge login <~/two", "token:two", "two two - -"),
        (&format!("cd a; CI_JOB_ID=2 {status}"), "token:one", "two two - -"),
        (&format!("cd a; CI_JOB_ID=2 {status}"), "another CI job", "two two - -"),
        ("echo >$(echo .config/ringforge/jobs/*/login.json)", "", "- - - -"),
        (&format!("cd a; ! {status}"), "damaged", "- - - -"),
        ("cd a; ringforge logout; cd; CI= ringforge login <~/two", "", "two two two two"),
        ("echo >$(echo .config/ringforge/nodes/*/login.json)", "", "- - - -"),
        (&format!("! {status}"), "damaged", "- - - -"),
    ]);
}

#[test]
fn with_reftable_only_a_new_commit_ends_the_login_of_a_job_without_an_id() {
    // Debian 12's Git has no reftable, so a script answers for it.
    let job = |step: &str| format!("export PATH=~/git:$PATH; cd b; {step}");
    check_steps(&[
        (
            &job("mkdir ~/git .git/reftable; echo 'ref: refs/heads/.invalid' >.git/HEAD\n\
                  printf '#!/bin/sh\\ncat ~/commit' >~/git/git; chmod +x ~/git/git\n\
                  echo 1 | tee ~/commit >.git/reftable/tables.list; ringforge login <~/one"),
            "token:one",
            "- - one -",
        ),
        (&job("echo 2 >>.git/reftable/tables.list"), "", "- - one -"),
        (&job("echo 2 >~/commit"), "", "- - - -"),
        // If Git refuses the checkout, any new reference counts.
        (&job("rm ~/commit; ringforge login <~/one"), "token:one", "- - one -"),
        (&job("echo 3 >>.git/reftable/tables.list"), "", "- - - -"),
    ]);
}

#[test]
fn a_job_of_github_has_its_login_whatever_its_variables_and_layout() {
    let job = |step: &str| format!("export GITHUB_RUN_ID=1 RUNNER_TEMP=~/container; {step}");
    check_steps(&[
        (&job("cd a; ringforge login <~/one"), "token:one", "one one - -"),
        (&job("cd a; ! ringforge login none"), "invitation", "one one - -"),
        // The next job of the matrix.
        (&job("rm container/*"), "", "- - - -"),
        (&job("cd b; ringforge login <~/two"), "token:two", "- - two -"),
        (&job("cd /; ringforge logout"), "Logged out", "- - - -"),
        (
            &job("mkdir -p w/r/.git; touch w/r/MODULE.bazel; cd w\n\
                  GITHUB_WORKSPACE=~/w ringforge login <~/two; cd r; ringforge status"),
            "for this CI job",
            "- - - -",
        ),
    ]);
}

#[test]
fn a_failed_login_removes_only_a_login_that_its_job_could_mistake_for_its_own() {
    check_steps(&[
        ("cd a; mkdir x/y/.git; CI_JOB_ID=1 ringforge login <~/one", "", "one one - -"),
        ("cd a/x/y; ! CI_JOB_ID=2 ringforge login none", "invitation", "one one - -"),
        ("cd a; ! CI_JOB_ID=2 ringforge login none", "invitation", "- - - -"),
        ("cd a; GITHUB_RUN_ID=1 ringforge login <~/one", "no ID of its own", "one one - -"),
        ("cd a; ! GITHUB_RUN_ID=1 ringforge login none", "invitation", "- - - -"),
        // A logout of 1.1.0 removes these.
        ("cd a; ringforge login <~/one; rm -f ~/.config/ringforge/ca-*", "", "one one - -"),
        ("cd a; ringforge status", "token:one", "one one - -"),
    ]);
}

#[test]
fn the_login_of_a_job_without_an_id_is_refused_at_another_commit() {
    let team = Team::start(&[]);
    let commit = "git -c user.name=a -c user.email=a@example.com commit -q --allow-empty -m a";
    team.shell.run(&format!(
        "ringforge invite ci --role ci >ci; git init -q a; cd a; touch MODULE.bazel; {commit}"
    ));
    let get = |service: &str| {
        let request = format!(r#"{{"uri": "https://localhost:{}/{service}"}}"#, team.node.port());
        format!("echo '{request}' | ringforge get 2>&1 || true")
    };
    let (calls, events) = (get("a"), get("google.devtools.build.v1.PublishBuildEvent"));
    for (command, has_token) in [
        ("export CI=true; ringforge login <~/ci".to_owned(), true),
        (format!("export CI=true; {commit}"), false),
        // Its saved token is no invitation either.
        ("! ringforge login </dev/null".to_owned(), false),
        ("export CI=true; ringforge login <~/ci".to_owned(), true),
        (format!("export CI=true; {commit}; ringforge logout | grep 'Logged out'"), false),
        (format!("export CI=true CI_JOB_ID=1; ringforge login <~/ci; {commit}"), true),
        (format!("export CI=true; CI_JOB_ID=1 ringforge login <~/ci; {commit}"), false),
        ("CI=true PATH= $(which ringforge) login <~/ci; git gc -q".to_owned(), true),
        (format!("CI=true PATH= $(which ringforge) login <~/ci; {commit}; git gc -q"), false),
        ("git worktree add -q ../b; cd ../b; CI=true ringforge login <~/ci".to_owned(), true),
        (format!("cd ../b; {commit}"), false),
        // A person may use that role too.
        (format!("ringforge login <~/ci; {commit}"), true),
    ] {
        let output = team.shell.run(&format!("cd a; {command}\n{calls}\n{events}"));
        assert_eq!(output.matches("Bearer rf_").count(), 2 * usize::from(has_token), "{command}");
    }
    let output = team.shell.run(&format!("cd a; CI=true ringforge login <~/ci; {commit}; {calls}"));
    assert!(output.contains("is for another commit"), "{output}");
}

#[test]
fn a_login_that_cant_write_to_its_checkout_stores_no_token() {
    let team = Team::start(&[]);
    let output = team.shell.run(
        "ringforge invite ci --role ci >ci; mkdir a; cd a; touch MODULE.bazel .ringforge\n\
         ! ringforge login <~/ci 2>&1; test ! -e ~/.config/ringforge/jobs",
    );
    assert!(output.contains("use --all-projects"), "{output}");
}

#[test]
fn a_container_leaves_the_login_of_a_shared_checkout_alone() {
    let team = Team::start(&[]);
    let output = team.shell.run(
        "ringforge invite guest >guest; mkdir work container; cd work; touch MODULE.bazel\n\
         ringforge login <~/admin; cp .ringforge/bazelrc ~/before\n\
         for word in login status logout; do HOME=~/container ringforge $word <~/guest; done\n\
         cmp .ringforge/bazelrc ~/before; ! grep ringforge/bazelrc ~/container/.bazelrc\n\
         ringforge status | grep token:admin",
    );
    assert_eq!(output.matches("token:guest").count(), 2, "{output}");
}
