//! Makes `cargo test --test checks` build `ringforge` for the tests in `tests/checks`.

#[test]
fn the_harness_finds_the_binary_that_cargo_has_built() {
    let built = std::path::Path::new(env!("CARGO_BIN_EXE_ringforge")).canonicalize().unwrap();
    assert_eq!(ringforge_tests::built_binary("ringforge"), built);
}
