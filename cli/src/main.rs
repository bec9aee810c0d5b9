//! The entry point of `gpun`. The name under which the program is called selects one of Slurm's commands.

use std::process::ExitCode;

fn main() -> ExitCode {
    ExitCode::from(gpun_cli::run(std::env::args_os()))
}
