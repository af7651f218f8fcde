//! [`CiJob`]: the owner of a login that belongs to one checkout, so that jobs can share a runner.

use crate::node_client::{
    bazel_command::BazelServer,
    credentials::variable,
    git_head::{commit_of, repository_of},
};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
};
use uuid::Uuid;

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
/// No other variable tells the jobs of a GitHub matrix apart. Steps change it to keep Bazel alive.
const TRACKING_VARIABLE: &str = "RUNNER_TRACKING_ID";
const TRACKING_PREFIX: &str = "github_";
/// GitHub empties this directory for each job, so a random ID in this file there is the job's.
const TEMP_VARIABLE: &str = "RUNNER_TEMP";
const ID_FILE: &str = "ringforge-job";
const NO_ID: &str = "none";
/// The directories in which a job of GitHub, Jenkins or Azure Pipelines has its checkouts.
const WORKSPACE_VARIABLES: [&str; 3] = ["GITHUB_WORKSPACE", "WORKSPACE", "BUILD_SOURCESDIRECTORY"];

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

/// The repository around a job's `directory`, or else the job's directory with repositories.
pub(crate) fn checkout_of_job(directory: &Path) -> Option<PathBuf> {
    let has_repository = |parent: &PathBuf| {
        parent.read_dir().into_iter().flatten().flatten().any(|it| it.path().join(".git").exists())
    };
    let named =
        WORKSPACE_VARIABLES.into_iter().filter_map(|it| fs::canonicalize(variable(it)?).ok());
    let mut around = named.filter(|workspace| directory.starts_with(workspace));
    repository_of(directory).map(PathBuf::from).or_else(|| around.find(has_repository))
}

fn id_file(read: impl Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let directory = PathBuf::from(read("GITHUB_RUN_ID").and(read(TEMP_VARIABLE))?);
    directory.is_dir().then(|| directory.join(ID_FILE))
}

/// The ID of the job of a process, whose variables `read` returns.
fn identify(read: impl Fn(&str) -> Option<String>) -> Variables {
    let pair = |name: &&str| Some(((*name).to_owned(), read(name)?));
    let mut variables: Variables = JOB_VARIABLES.iter().filter_map(pair).collect();
    variables.retain(|name, value| name != TRACKING_VARIABLE || value.starts_with(TRACKING_PREFIX));
    let id =
        id_file(read).map(|file| fs::read_to_string(file).unwrap_or_else(|_| NO_ID.to_owned()));
    variables.extend(id.map(|id| (TEMP_VARIABLE.to_owned(), id)));
    variables
}

fn job_variables() -> Variables {
    identify(variable)
}

impl CiJob {
    pub(crate) fn current(checkout: PathBuf) -> Self {
        if let Some(file) = id_file(variable).filter(|file| !file.exists()) {
            // `login` warns if this leaves the job without an ID of its own.
            drop(fs::write(file, Uuid::new_v4().to_string()));
        }
        let variables = job_variables();
        let commit = (is_ci() || !variables.is_empty()).then(|| commit_of(&checkout)).flatten();
        Self { checkout, variables, commit }
    }

    fn has_id(&self) -> bool {
        !self.variables.is_empty()
    }

    /// Whether no later job in its checkout has its ID. Those of a GitHub matrix may.
    pub(crate) fn has_own_id(&self) -> bool {
        let is_shared = |(name, value): (&String, &String)| {
            name.starts_with("GITHUB_") || name == "RUNNER_NAME" || value == NO_ID
        };
        !self.variables.iter().all(is_shared)
    }

    /// Whether this process is refused at another commit, because no ID shows that the job itself
    /// has changed it.
    pub(crate) fn is_bound_to_commit(&self) -> bool {
        let is_set = |name: &String| name == TRACKING_VARIABLE || variable(name).is_some();
        let is_identified = self.has_id() && self.variables.keys().all(is_set);
        !is_identified && self.commit.is_some()
    }

    /// Whether this process certainly belongs to it. The parallel branches of a Jenkins build have
    /// one ID, so there only the checkout tells.
    pub(crate) fn is_current(&self) -> bool {
        let is_here = || env::current_dir().is_ok_and(|directory| self.is_at(&directory));
        self.has_own_id()
            && self.variables == job_variables()
            && (variable("JENKINS_URL").is_none() || is_here())
    }

    /// Whether `directory` is in its checkout, or in the same Git repository above that.
    pub(crate) fn is_at(&self, directory: &Path) -> bool {
        let repository = repository_of(directory);
        let is_above = repository.is_some() && self.checkout.starts_with(directory);
        (is_above || directory.starts_with(&self.checkout))
            && repository_of(&self.checkout) == repository
    }

    /// Whether this process certainly belongs to another.
    pub(crate) fn is_other(&self) -> bool {
        self.differs_from(&job_variables())
    }

    pub(crate) fn has_left_its_commit(&self) -> bool {
        self.is_bound_to_commit() && self.commit != commit_of(&self.checkout)
    }

    /// Whether a Bazel command that this credential helper may serve belongs to another.
    pub(crate) fn is_other_than_bazel_command(&self) -> bool {
        let commands = BazelServer::find().map(|server| server.possible_commands(&self.checkout));
        commands.into_iter().flatten().any(|command| {
            let all = Variables::from_iter(command.variables);
            self.differs_from(&identify(|name| all.get(name).filter(|it| !it.is_empty()).cloned()))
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
