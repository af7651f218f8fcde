//! Reads the repository, branch, commit and job from the variables of CI systems, which Bazel
//! reports as `--client_env=NAME=VALUE`. No other variable is read here.

use proto::node::InvocationDetails;

/// The values are as the client sent them.
pub(super) fn details_from_environment(arguments: &[String]) -> InvocationDetails {
    let variable = |name: &str| {
        let variables = arguments.iter().filter_map(|one| one.strip_prefix("--client_env="));
        let mut values = variables.filter_map(|one| one.strip_prefix(name)?.strip_prefix('='));
        values.find(|value| !value.is_empty())
    };
    let first = |names: &[&str]| names.iter().find_map(|name| variable(name)).map(str::to_owned);
    let github = variable("GITHUB_SERVER_URL").zip(variable("GITHUB_REPOSITORY"));
    let github = github.map(|(server, repository)| format!("{server}/{repository}"));
    let github_run = github.as_ref().zip(variable("GITHUB_RUN_ID"));
    let github_run = github_run.map(|(repository, run)| format!("{repository}/actions/runs/{run}"));
    let buildkite_job = variable("BUILDKITE_BUILD_URL").map(|build| {
        variable("BUILDKITE_JOB_ID")
            .map_or_else(|| build.to_owned(), |job| format!("{build}#{job}"))
    });
    // For a pull request, GITHUB_REF_NAME names its merge commit.
    let branches = ["GITHUB_HEAD_REF", "GITHUB_REF_NAME", "CI_COMMIT_REF_NAME", "BUILDKITE_BRANCH"];
    InvocationDetails {
        repository: github.or(first(&["CI_PROJECT_URL", "BUILDKITE_REPO"])).unwrap_or_default(),
        branch: first(&branches).unwrap_or_default(),
        commit: first(&["GITHUB_SHA", "CI_COMMIT_SHA", "BUILDKITE_COMMIT"]).unwrap_or_default(),
        job_url: github_run.or(first(&["CI_JOB_URL"])).or(buildkite_job).unwrap_or_default(),
        ..InvocationDetails::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_system_has_its_variables() {
        for (variables, expected) in [
            (
                "GITHUB_SERVER_URL=https://g GITHUB_REPOSITORY=o/r GITHUB_RUN_ID=7 GITHUB_SHA=abc \
                 GITHUB_HEAD_REF= GITHUB_REF_NAME=main",
                ["https://g/o/r", "main", "abc", "https://g/o/r/actions/runs/7"],
            ),
            ("GITHUB_REF_NAME=3/merge GITHUB_HEAD_REF=topic GITHUB_SHA_X=a", ["", "topic", "", ""]),
            (
                "CI_PROJECT_URL=https://l/p CI_COMMIT_REF_NAME=b CI_COMMIT_SHA=c \
                 CI_JOB_URL=https://j",
                ["https://l/p", "b", "c", "https://j"],
            ),
            (
                "BUILDKITE_REPO=git@h:r BUILDKITE_BRANCH=b BUILDKITE_COMMIT=c \
                 BUILDKITE_BUILD_URL=https://k/1 BUILDKITE_JOB_ID=j",
                ["git@h:r", "b", "c", "https://k/1#j"],
            ),
        ] {
            let arguments = variables.split(' ').map(|one| format!("--client_env={one}"));
            let found = details_from_environment(&arguments.collect::<Vec<_>>());
            assert_eq!([found.repository, found.branch, found.commit, found.job_url], expected);
        }
    }
}
