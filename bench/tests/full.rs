//! Makes `cargo test --test full` build `reapi-load` for the tests in `tests/full`.
