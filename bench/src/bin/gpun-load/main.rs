//! Puts loads on real daemons, for `cargo xtask compare`, `scale`, `image-time` and `data-time`.
//!
//! Results go to standard output as Markdown, and progress goes to standard error.

mod bare_runc;
mod cluster;
mod compare;
mod data;
mod image;
mod memory;
mod nodes;
mod queue;
mod report;
mod rows;

use anyhow::Result;
use clap::Parser;

/// Measures the programs that lie beside this one. Needs root.
#[derive(Parser)]
enum LoadCommand {
    /// Run one load through gpunion and through a Slurm, in turns, and print the ratios
    Compare(compare::Options),
    /// Fill the queue with pending jobs, list them and cancel them
    Queue(queue::Options),
    /// Attach simulated nodes to a real controller, and run jobs through them
    Nodes(nodes::Options),
    /// Time a large image from a registry to its job, beside skopeo and umoci
    Image(image::Options),
    /// Time a project's data and environment on their way to a job, beside rsync
    Data(data::Options),
    /// Do one row of `compare` on one side
    #[command(hide = true)]
    Row(rows::Options),
}

fn main() -> Result<()> {
    match LoadCommand::parse() {
        LoadCommand::Compare(options) => compare::run(&options),
        LoadCommand::Queue(options) => queue::run(&options),
        LoadCommand::Nodes(options) => nodes::run(&options),
        LoadCommand::Image(options) => image::run(&options),
        LoadCommand::Data(options) => data::run(&options),
        LoadCommand::Row(options) => rows::run(&options),
    }
}
