//! The command line of `cargo xtask`.

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};
use xtask::{commands, context::Context};

#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", about = "Project tasks of gpunion", version)]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Install what is missing: system packages by apt, and RocksDB built once into the cache
    Setup(commands::setup::Options),
    /// Print the environment that plain cargo calls need, for: eval "$(cargo xtask env)"
    Env(commands::env::Options),
    /// Build every crate
    Build(commands::build::Options),
    /// Bring up a cluster on this machine, run a job in it, and move another between two nodes
    Demo(commands::demo::Options),
    /// Run the quick checks and the tests that need no daemons: for before each commit
    Check(commands::check::Options),
    /// Run every check, and every test that is not left to `soak`
    Test(commands::test::Options),
    /// Run the long proofs, optimised, and print their figures
    Soak(commands::soak::Options),
    /// Run the readers of outside input under a fuzzer
    Fuzz(commands::fuzz::Options),
    /// Write the manual pages and the list of options from the tables
    Man(commands::man::Options),
    /// Make a book with search of the manual, and print the path of its first page
    Book,
    /// Make a Debian package, an RPM and a tarball for the machines of a cluster
    Package(commands::package::Options),
    /// Make an archive that moves real CUDA programs through a drain on a borrowed machine, and times that
    Gpu,
    /// Install the package on emulated Debian machines, follow the manual there, and move jobs between them
    Vm(commands::vm::Options),
    /// Take real programs through a drain, and measure a move beside bare runc; installs 9 GB of packages
    #[command(disable_help_flag = true)]
    Survive(commands::suite::Options),
    /// Run one load through gpunion and through a Slurm, in turns, and print the ratios; `-- --help` lists the options
    Compare(commands::load::Options),
    /// Send the same generated requests to gpunion and to a Slurm, and print where the answers differ
    #[command(disable_help_flag = true)]
    Differ(commands::suite::Options),
    /// Measure a controller with 100,000 pending jobs, and one with 1,000 simulated nodes
    Scale,
    /// Time a large image from a registry to its job, beside skopeo and umoci; `-- --help` lists the options
    ImageTime(commands::load::Options),
    /// Time a project's data and environment on their way to a job, beside rsync; `-- --help` lists the options
    DataTime(commands::load::Options),
    /// Measure the planner beside that of an earlier release
    PlanTime(commands::plan_time::Options),
    /// Prove the invariants by absence: crate borders, tidiness, licences
    Ci(commands::ci::Options),
}

fn main() -> ExitCode {
    match run(Arguments::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<()> {
    let mut context = Context::new()?;
    match task {
        Task::Setup(options) => commands::setup::run(&mut context, &options),
        Task::Env(options) => commands::env::run(&mut context, &options),
        Task::Build(options) => commands::build::run(&mut context, &options),
        Task::Demo(options) => commands::demo::run(&mut context, &options),
        Task::Check(options) => commands::check::run(&mut context, &options),
        Task::Test(options) => commands::test::run(&mut context, &options),
        Task::Soak(options) => commands::soak::run(&mut context, &options),
        Task::Fuzz(options) => commands::fuzz::run(&context, &options),
        Task::Man(options) => commands::man::run(&context, &options),
        Task::Book => commands::book::run(&context),
        Task::Package(options) => commands::package::run(&mut context, &options),
        Task::Gpu => commands::gpu::run(&context),
        Task::Vm(options) => commands::vm::run(&mut context, &options),
        Task::Survive(options) => commands::suite::run(&context, "survive", &options),
        Task::Compare(options) => commands::load::compare(&mut context, &options),
        Task::Differ(options) => commands::suite::run(&context, "differ", &options),
        Task::Scale => commands::load::scale(&mut context),
        Task::ImageTime(options) => commands::load::image_time(&mut context, &options),
        Task::DataTime(options) => commands::load::data_time(&mut context, &options),
        Task::PlanTime(options) => commands::plan_time::run(&context, &options),
        Task::Ci(options) => commands::ci::run(&context, &options),
    }
}
