//! Makes `cargo test --test full` build `ringforge-client` for the tests in `tests/full`.
