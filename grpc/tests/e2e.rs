//! Makes `cargo test --test e2e` build `ringforge` for the tests in `tests/e2e`.
