//! Entry point: parse, call the command line, return its exit code.

use sampan_util::allocator::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> std::process::ExitCode {
    sampan_cli::main(std::env::args_os().collect())
}
