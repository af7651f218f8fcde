//! The small binary under another name, so that one build has both for the tests. Users build the
//! package `ringforge`, which is only the client on other systems or without its default features.

fn main() -> std::process::ExitCode {
    client::main(env!("CARGO_PKG_VERSION"))
}
