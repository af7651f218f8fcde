# appVersion is the version of the workspace in Cargo.toml: tests/checks/chart.rs compares them.
apiVersion: v2
name: ringforge
description: A remote cache and executor for the Remote Execution API.
type: application
version: 1.1.0
appVersion: "1.1.0"
kubeVersion: ">=1.27.0-0"
