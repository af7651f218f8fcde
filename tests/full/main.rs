//! End-to-end tests that are slow or need third-party tools; `scripts/test --all` runs them.

mod alerts;
mod auth;
mod bazel_sandbox;
mod build_events;
mod clients;
mod cluster;
mod commands;
mod deb;
mod doc_examples;
mod doctor;
mod eviction;
mod executor;
mod helm;
mod http2;
mod image;
mod listeners;
mod metrics;
mod reload;
mod restart;
mod sbom;
mod systemd;
mod test_support;
mod tls;
mod tools;
mod traces;
mod upstream;
