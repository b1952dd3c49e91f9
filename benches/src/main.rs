//! The entry point of `cairn-benches`. The program needs the test support of the product's crates.

#[cfg(any(debug_assertions, feature = "testing"))]
mod command;

#[cfg(any(debug_assertions, feature = "testing"))]
fn main() -> std::process::ExitCode {
    command::main()
}

#[cfg(not(any(debug_assertions, feature = "testing")))]
fn main() -> std::process::ExitCode {
    eprintln!("error: a release build of cairn-benches needs test support: build it with `--features testing`");
    std::process::ExitCode::FAILURE
}
