//! The `cairn-path` command. It is a separate binary because valgrind can only track the system allocator.

use std::process::ExitCode;

use cairn_benches::path::{self, PathOptions};
use cairn_benches::ratchet::RatchetOptions;
use clap::Parser;

/// Measures all that a client and three nodes compute for an I/O, in one process and without a kernel. Prints JSON.
/// Example: cargo run --release -p cairn-benches --features testing --bin cairn-path -- --instructions
#[derive(Parser)]
#[command(name = "cairn-path")]
struct Arguments {
    /// Count instructions and allocations per I/O of a row of cases, with valgrind.
    #[arg(long)]
    instructions: bool,
    #[command(flatten)]
    ratchet: RatchetOptions,
    /// Write.
    #[arg(long, required_unless_present_any = ["read", "instructions"], conflicts_with = "ratchet")]
    write: bool,
    /// Write all of the span once, then read.
    #[arg(long, conflicts_with_all = ["write", "ratchet"])]
    read: bool,
    /// Operations in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=256))]
    depth: u16,
    /// Blocks of 4096 bytes of one operation.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    blocks: u32,
    /// How many operations.
    #[arg(long, default_value_t = 100_000)]
    count: u64,
    /// Blocks that they are spread over.
    #[arg(long, default_value_t = 1 << 16, value_parser = clap::value_parser!(u64).range(256..))]
    span: u64,
}

pub(crate) fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let figures = match arguments.instructions {
        true => path::count::run(&arguments.ratchet)?,
        false => path::run(&PathOptions {
            write: !arguments.read,
            depth: arguments.depth.into(),
            blocks: arguments.blocks,
            count: arguments.count,
            span: arguments.span,
        })?,
    };
    println!("{figures:#}");
    Ok(())
}
