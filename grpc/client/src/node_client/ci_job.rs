//! [`CiJob`]: the owner of a login that belongs to one checkout, so that jobs can share a runner.

use crate::node_client::{bazel_command::BazelServer, credentials::variable};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
};

/// Most systems set the first. The others are those of Azure Pipelines, TeamCity and Jenkins.
const CI_VARIABLES: [&str; 4] = ["CI", "TF_BUILD", "TEAMCITY_VERSION", "JENKINS_URL"];
/// They tell the jobs of a CI system apart.
const JOB_VARIABLES: [&str; 19] = [
    "GITHUB_RUN_ID",
    "GITHUB_RUN_ATTEMPT",
    "GITHUB_JOB",
    "RUNNER_NAME",
    TRACKING_VARIABLE,
    "CI_JOB_ID",
    "BUILDKITE_JOB_ID",
    "BUILD_TAG",
    // TeamCity's. A step may change its `BUILD_NUMBER`.
    "BUILD_URL",
    // Azure Pipelines repeats a job's ID in each run.
    "SYSTEM_JOBID",
    "SYSTEM_JOBATTEMPT",
    "BUILD_BUILDID",
    "CIRCLE_WORKFLOW_JOB_ID",
    "BITBUCKET_STEP_UUID",
    "TRAVIS_JOB_ID",
    "CODEBUILD_BUILD_ID",
    "SEMAPHORE_JOB_ID",
    "PROW_JOB_ID",
    "CIRRUS_TASK_ID",
];
/// Only this one tells the jobs of a GitHub matrix apart. Steps change it to keep Bazel alive.
const TRACKING_VARIABLE: &str = "RUNNER_TRACKING_ID";
const TRACKING_PREFIX: &str = "github_";

type Variables = BTreeMap<String, String>;

pub(crate) fn is_ci() -> bool {
    let is_set = |name| variable(name).is_some_and(|value| !matches!(&*value, "false" | "0"));
    CI_VARIABLES.into_iter().any(is_set)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct CiJob {
    pub checkout: PathBuf,
    variables: Variables,
    /// Of the checkout. It stands in for a missing ID: a job that builds other code has another.
    #[serde(default)]
    commit: Option<String>,
}

fn commit_of(checkout: &Path) -> Option<String> {
    let git =
        Command::new("git").args(["rev-parse", "HEAD"]).current_dir(checkout).output().ok()?;
    git.status.success().then(|| String::from_utf8_lossy(&git.stdout).trim().to_owned())
}

fn is_job_variable((name, value): &(String, String)) -> bool {
    JOB_VARIABLES.contains(&&**name)
        && (name != TRACKING_VARIABLE || value.starts_with(TRACKING_PREFIX))
}

fn job_variables() -> Variables {
    let read = |name: &&str| Some(((*name).to_owned(), variable(name)?));
    JOB_VARIABLES.iter().filter_map(read).filter(is_job_variable).collect()
}

impl CiJob {
    pub(crate) fn current(checkout: PathBuf) -> Self {
        let variables = job_variables();
        let commit = (is_ci() || !variables.is_empty()).then(|| commit_of(&checkout)).flatten();
        Self { checkout, variables, commit }
    }

    /// Without one, it can't be told from a later job at the same commit in its checkout.
    pub(crate) fn has_id(&self) -> bool {
        !self.variables.is_empty()
    }

    /// Whether this process has the job's ID. Jenkins gives parallel branches the same.
    pub(crate) fn is_current(&self) -> bool {
        self.has_id() && self.variables == job_variables()
    }

    /// Whether `ringforge logout` in a directory without a login's file means this job.
    pub(crate) fn is_at(&self, directory: &Path) -> bool {
        let is_own = || self.is_current() || directory.join(".git").exists();
        !self.is_other()
            && (directory.starts_with(&self.checkout)
                || self.checkout.starts_with(directory) && is_own())
    }

    /// Whether this process certainly belongs to another.
    pub(crate) fn is_other(&self) -> bool {
        self.differs_from(&job_variables())
    }

    /// Whether the checkout has another commit, and no ID shows that the job itself has changed it.
    pub(crate) fn has_left_its_commit(&self) -> bool {
        let is_set = |name: &String| name == TRACKING_VARIABLE || variable(name).is_some();
        let is_identified = self.has_id() && self.variables.keys().all(is_set);
        !is_identified && self.commit.is_some() && self.commit != commit_of(&self.checkout)
    }

    /// Whether a Bazel command that this credential helper may serve belongs to another.
    pub(crate) fn is_other_than_bazel_command(&self) -> bool {
        let commands = BazelServer::find().map(|server| server.possible_commands(&self.checkout));
        commands.into_iter().flatten().any(|command| {
            let all = command.variables.into_iter().filter(|(_, value)| !value.is_empty());
            self.differs_from(&all.filter(is_job_variable).collect())
        })
    }

    /// A job's containers may lack variables. Another CI system has none of them.
    fn differs_from(&self, other: &Variables) -> bool {
        let common = self.variables.iter().filter_map(|(name, own)| Some((own, other.get(name)?)));
        let mut common = common.peekable();
        let is_other_system = self.has_id() && !other.is_empty() && common.peek().is_none();
        is_other_system || common.any(|(own, other)| own != other)
    }
}
