//! The `ringforge` binary. Only this crate knows the commit, so a new one rebuilds nothing else.

#[cfg(all(feature = "node", target_os = "linux"))]
mod full;

fn main() -> std::process::ExitCode {
    #[cfg(not(all(feature = "node", target_os = "linux")))]
    use client::main;
    #[cfg(all(feature = "node", target_os = "linux"))]
    use full::main;
    main(env!("RINGFORGE_VERSION"))
}
