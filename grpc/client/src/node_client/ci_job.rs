//! [`CiJob`]: the owner of a login that belongs to one checkout, so that jobs can share a runner.

use crate::node_client::credentials::variable;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, path::PathBuf};

/// Most systems set the first. The others are those of Azure Pipelines, TeamCity and Jenkins.
const CI_VARIABLES: [&str; 4] = ["CI", "TF_BUILD", "TEAMCITY_VERSION", "JENKINS_URL"];
/// They tell jobs apart on GitHub Actions, GitLab, Buildkite, Jenkins, Azure and CircleCI.
const JOB_VARIABLES: [&str; 9] = [
    "GITHUB_RUN_ID",
    "GITHUB_RUN_ATTEMPT",
    "GITHUB_JOB",
    "RUNNER_NAME",
    "CI_JOB_ID",
    "BUILDKITE_JOB_ID",
    "BUILD_TAG",
    "SYSTEM_JOBID",
    "CIRCLE_WORKFLOW_JOB_ID",
];

pub(crate) fn is_ci() -> bool {
    let is_set = |name| variable(name).is_some_and(|value| !matches!(&*value, "false" | "0"));
    CI_VARIABLES.into_iter().any(is_set)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct CiJob {
    pub checkout: PathBuf,
    variables: BTreeMap<String, String>,
}

fn job_variables() -> BTreeMap<String, String> {
    JOB_VARIABLES.iter().filter_map(|name| Some(((*name).to_owned(), variable(name)?))).collect()
}

impl CiJob {
    pub(crate) fn current(checkout: PathBuf) -> Self {
        Self { checkout, variables: job_variables() }
    }

    /// Whether this process certainly belongs to the job.
    pub(crate) fn is_current(&self) -> bool {
        !self.variables.is_empty() && self.variables == job_variables()
    }

    /// Whether this process certainly belongs to another. A job's containers may lack variables.
    pub(crate) fn is_other(&self) -> bool {
        self.variables.iter().any(|(name, value)| variable(name).is_some_and(|own| own != *value))
    }
}
