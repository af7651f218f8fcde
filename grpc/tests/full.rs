//! Makes `cargo test --test full` build `ringforge` for the tests in `tests/full`.
