//! The rules of this repository, as tests. A rule is a function that takes the files and returns
//! what breaks it. A unit test beside each rule tries it on made-up files; one test here runs it on
//! the real ones. Taste is left to reviews; sizes of functions, formatting and `unwrap` to clippy
//! and rustfmt.
//!
//! Exceptions stand in a list beside their rule, each with its reason. One that nothing needs any
//! more breaks the rule too.

mod code;
mod dependencies;
mod documents;
mod files;
mod links;
mod scripts;
mod source;

use std::sync::LazyLock;

use files::File;

static REPOSITORY: LazyLock<Vec<File>> = LazyLock::new(files::repository);

/// Fails with everything that breaks a rule, one line each.
fn none(broken: &[String]) {
    assert!(broken.is_empty(), "\n{}\n", broken.join("\n"));
}

#[test]
fn the_top_level_is_what_is_agreed_and_nothing_else() {
    none(&files::top_level(&files::root_names()));
}

#[test]
fn no_file_is_heavy() {
    none(&files::weight(&REPOSITORY));
}

#[test]
fn no_line_is_too_long_to_be_read() {
    none(&code::columns(&REPOSITORY));
}

#[test]
fn every_source_file_says_what_it_is_for() {
    none(&code::preface(&REPOSITORY));
}

#[test]
fn unsafe_code_has_one_address() {
    none(&code::unsafe_home(&REPOSITORY));
}

#[test]
fn lints_are_not_silenced() {
    none(&code::allows(&REPOSITORY));
}

#[test]
fn nothing_is_left_for_later() {
    none(&code::reminders(&REPOSITORY));
}

#[test]
fn restricted_dependencies_stay_in_their_crates() {
    none(&dependencies::crates(&REPOSITORY));
}

#[test]
fn every_dependency_has_a_reason_and_a_user() {
    none(&dependencies::reasons(&REPOSITORY));
    none(&dependencies::users(&REPOSITORY));
}

#[test]
fn every_decision_record_has_its_four_parts() {
    none(&documents::decisions(&REPOSITORY));
}

#[test]
fn documents_name_sources_that_exist() {
    none(&documents::paths(&REPOSITORY));
}

#[test]
fn every_link_leads_to_its_page_and_heading() {
    none(&links::broken(&REPOSITORY));
}

#[test]
fn every_threat_to_the_sandbox_is_tried_by_a_test() {
    none(&documents::threats(&REPOSITORY));
}

#[test]
fn scripts_are_well_formed_and_run_anywhere() {
    none(&scripts::form(&REPOSITORY));
    none(&scripts::machine_paths(&REPOSITORY));
}

#[test]
fn nothing_but_prose_names_a_host() {
    none(&scripts::hosts(&REPOSITORY));
}
