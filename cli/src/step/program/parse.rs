//! Parses an `srun` command line into a [`Program`], and resolves the job, the image and the files that it names.

use std::{io::IsTerminal, path::Path};

use gpun_compat::{
    option::{OptionError, VariableLookup},
    step::{
        multi_prog, parts,
        srun::{self, COMMAND, Options, StepScope},
    },
};
use jiff::tz::TimeZone;

use super::{PTY_NEEDS_ONE_TASK, Program, REFUSAL_PREFIX};
use crate::{
    job::{allocation, depot, named, request::read_node_file},
    out::{self, Out, complain},
    slurm,
    step::{around, x11},
};

/// The result of parsing a command line.
pub(crate) enum Prepared {
    /// Text such as `--help` has been printed, and this is the exit status.
    Show(u8),
    Step(Program),
}

/// The part of a program that runs as one step, in one component of the job.
pub(super) struct ProgramPart {
    pub options: Options,
    /// The whole command line, without `srun` itself.
    pub args: Vec<String>,
    /// The program and its arguments. With `--multi-prog`, the first word names the configuration file instead.
    pub argv: Vec<String>,
    /// The command of each task, with `--multi-prog`.
    pub task_commands: Option<Vec<Vec<String>>>,
    /// The step's name.
    pub name: String,
    pub submit_line: String,
    /// The index of the component in a heterogeneous job, or 0 in any other job.
    pub component: u32,
    /// The value for `StepSpec::ends_job`, unless the options decide it.
    pub ends_job: Option<bool>,
}

enum ParsedPart {
    /// Text has been printed, and this is the exit status.
    Shown(u8),
    Part(Box<ProgramPart>),
}

/// Parses srun's arguments. `variable` supplies the environment variables that set options.
pub(crate) fn prepare(args: &[String], variable: VariableLookup<'_>) -> Result<Prepared, OptionError> {
    let mut parts = Vec::new();
    let mut names_components = false;
    let args_by_part = parts::split(args)?;
    let has_components = variable("SLURM_HET_SIZE").is_some();
    let scope = if args_by_part.len() > 1 && !has_components { StepScope::PartOfJob } else { StepScope::WholeJob };
    for (part_args, position) in args_by_part.iter().zip(0..) {
        let named = srun::het_group(part_args)?;
        names_components |= named.is_some();
        for component in named.unwrap_or_else(|| vec![position]) {
            match parse_part(part_args, args, component, scope, variable)? {
                ParsedPart::Part(part) => parts.push(*part),
                ParsedPart::Shown(status) => return Ok(Prepared::Show(status)),
            }
        }
    }
    if parts.iter().any(|part| part.options.mpi != parts[0].options.mpi) {
        return Err(option_error("--mpi is only supported in the first heterogeneous component"));
    }
    if parts.iter().any(|part| part.options.job.test_only) {
        for part in &mut parts {
            part.options.job.test_only = true;
        }
    }
    // Several parts in a job without components each get nodes of their own.
    let is_in_plain_job = !has_components && parts.iter().all(|part| part.options.job_id.is_some());
    let divides_job = parts.len() > 1 && is_in_plain_job && !names_components;
    if divides_job {
        check_parts_fit(&parts, variable)?;
        for part in &mut parts {
            part.component = 0;
        }
    }
    Ok(Prepared::Step(Program { parts, divides_job }))
}

/// Refuses parts that together need more nodes than their job has.
fn check_parts_fit(parts: &[ProgramPart], variable: VariableLookup<'_>) -> Result<(), OptionError> {
    let Some(job_nodes) = variable("SLURM_JOB_NUM_NODES").and_then(|text| text.parse::<u32>().ok()) else {
        return Ok(());
    };
    let mut taken: u32 = 0;
    for part in parts {
        let nodes = part.options.nodes.unwrap_or(job_nodes);
        if taken.saturating_add(nodes) > job_nodes {
            return Err(option_error(&format!(
                "Allocation failure of {nodes} nodes: job size of {job_nodes}, already allocated {taken} nodes to \
                 previous components."
            )));
        }
        taken += nodes;
    }
    Ok(())
}

/// Parses the arguments of one component.
fn parse_part(
    part_args: &[String],
    all_args: &[String],
    component: u32,
    scope: StepScope,
    variable: VariableLookup<'_>,
) -> Result<ParsedPart, OptionError> {
    let line = parse_in_local_zone(part_args, scope, &|name| component_variable(variable, component, name))
        .map_err(|error| allocation::reworded(error, REFUSAL_PREFIX))?;
    let mut options = line.options;
    if let Some(status) = print_requested_text(&options) {
        return Ok(ParsedPart::Shown(status));
    }
    if let Some(reference) = &options.job_part {
        let id = named::id_of_part(reference)
            .map_err(|reason| option_error(&format!("Unable to create step for job {}: {reason}", reference.job)))?;
        options.job_id = Some(id);
    }
    let Some(program) = line.operands.first() else {
        return Err(OptionError { text: "srun: fatal: No command given to execute.\n".to_owned(), status: 1 });
    };
    if variable("SLURM_TEST_EXEC").is_some() && !options.multi_prog && !around::is_executable(program) {
        return Err(OptionError { text: format!("srun: fatal: Can not execute {program}\n"), status: 1 });
    }
    if options.x11.is_some()
        && let Err(why) = x11::UserDisplay::find()
    {
        return Err(OptionError { text: format!("srun: error: {why}\n"), status: x11::NO_DISPLAY_STATUS.into() });
    }
    depot::pin(COMMAND.program, &mut options.job.spec).map_err(|error| option_error(&error.to_string()))?;
    if !line.warning.is_empty() && !options.job.quiet {
        complain(line.warning.trim_end());
    }
    if options.pty && !std::io::stdin().is_terminal() {
        complain("srun: error: ioctl(TIOCGWINSZ): Inappropriate ioctl for device");
        complain("srun: error: Not using a pseudo-terminal, disregarding --pty option");
        options.pty = false;
    }
    let task_count = requested_task_count(&options);
    if options.pty && task_count > 1 {
        return Err(option_error(PTY_NEEDS_ONE_TASK));
    }
    let task_commands = if options.multi_prog { Some(read_multi_prog(program, task_count)?) } else { None };
    let name = options.name.clone().unwrap_or_else(|| default_step_name(program));
    let submit_words: Vec<&str> = std::iter::once("srun").chain(all_args.iter().map(String::as_str)).collect();
    Ok(ParsedPart::Part(Box::new(ProgramPart {
        options,
        args: all_args.to_vec(),
        argv: line.operands,
        task_commands,
        name,
        submit_line: submit_words.join(" "),
        component,
        ends_job: None,
    })))
}

/// Calls [`srun::parse`], and reads the times of `--begin` and `--deadline` in the local zone.
fn parse_in_local_zone(
    args: &[String],
    scope: StepScope,
    variable: VariableLookup<'_>,
) -> Result<srun::Line, OptionError> {
    // Loading the zone is slow and most lines name no time, so the first pass uses UTC.
    let line = srun::parse_in_scope(args, variable, &slurm::context(&TimeZone::UTC), Some(&read_node_file), scope)?;
    let spec = &line.options.job.spec;
    if spec.begin.is_none() && spec.deadline.is_none() {
        return Ok(line);
    }
    let zone = crate::zone::local();
    srun::parse_in_scope(args, variable, &slurm::context(&zone), Some(&read_node_file), scope)
}

/// Returns the value that a variable has for one component of a heterogeneous job.
fn component_variable(variable: VariableLookup<'_>, component: u32, name: &str) -> Option<String> {
    // The job's id must stay that of the first component, to which the component's index is added later.
    if name != "SLURM_JOB_ID"
        && let Some(value) = variable(&format!("{name}_HET_GROUP_{component}"))
    {
        return Some(value);
    }
    // Without a suffix, these variables describe only the first component.
    if matches!(name, "SLURM_CPUS_PER_TASK" | "SLURM_TRES_PER_TASK") && component != 0 {
        return None;
    }
    variable(name)
}

/// Prints the text for options such as `--help` and `--mpi=list`. Returns the exit status if there was such an option.
fn print_requested_text(options: &Options) -> Option<u8> {
    if let Some(show) = options.job.show {
        return Some(slurm::show(show, &COMMAND, "[OPTIONS...] PROGRAM [ARGS...]", "executable [args...]"));
    }
    if options.lists_mpi {
        let mut out = Out::default();
        out.line("MPI plugin types are...\n\tnone\n\tpmix\n\tpmi2");
        return Some(out.finish(0));
    }
    None
}

/// Returns the number of tasks that follows from the options alone. The controller may create more.
fn requested_task_count(options: &Options) -> u32 {
    let nodes = options.nodes.unwrap_or(1).max(1);
    options.ntasks.unwrap_or_else(|| nodes.saturating_mul(options.job.spec.ntasks_per_node.unwrap_or(1)))
}

/// Reads the configuration file of `--multi-prog`, and returns the command of each task.
fn read_multi_prog(path: &str, task_count: u32) -> Result<Vec<Vec<String>>, OptionError> {
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) => {
            out::hint(&format!("{path}: {error}"));
            return Err(option_error(&format!("Could not open multi_prog config file {path}")));
        }
    };
    multi_prog::parse(&text, task_count).map_err(|error| option_error(&format!("{path}: {error}")))
}

fn default_step_name(program: &str) -> String {
    match Path::new(program).file_name() {
        Some(name) => name.to_string_lossy().into_owned(),
        None => program.to_owned(),
    }
}

fn option_error(text: &str) -> OptionError {
    OptionError::new(COMMAND.program, text, 1)
}
