//! `sattach`: shows the output of a running step, and with `--pty` connects to its terminal.

use std::{io::IsTerminal, time::Duration};

use gpun_compat::{
    names::error,
    option::OptionError,
    step::sattach::{self, COMMAND, Options},
    text::hostlist,
};
use gpun_proto::{
    core::{Refusal, step},
    decode,
    pb::{self, StepHello, StepMade, StepNode, create_step_reply},
};
use jiff::tz::TimeZone;

use crate::{
    cluster, controller,
    job::named,
    out::{Out, complain},
    slurm,
    step::{
        NodeTasks,
        link::{ConnectError, Link},
        session::{InputSource, Session, SessionOptions},
        signals,
        streams::{FileNameValues, OutputStream, StreamMode, Streams},
    },
};

/// How long to wait for a step that is still being started.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The most ranks for which streams are opened on a node's word alone.
const RANKS_MAX: u32 = 1 << 16;

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let options = match sattach::parse(args, &slurm::context(&utc)) {
        Ok(options) => options,
        Err(error) => return refuse(&error),
    };
    if let Some(show) = options.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] JOB.STEP", "JOB.STEP");
    }
    match attach(&options) {
        Ok(status) => status,
        Err(text) => {
            complain(&format!("sattach: error: {text}"));
            1
        }
    }
}

/// Prints why the command line is refused. As in Slurm, the usage line goes to standard output.
fn refuse(error: &OptionError) -> u8 {
    let Some(reason) = error.text.strip_suffix(sattach::USAGE) else { return slurm::refuse(error) };
    let status = slurm::refuse(&OptionError { text: reason.to_owned(), status: error.status });
    let mut out = Out::default();
    out.text(sattach::USAGE);
    out.finish(status)
}

/// Attaches to the step and returns the exit status. The error is the message for standard error.
fn attach(options: &Options) -> Result<u8, String> {
    let FoundStep { job, step, key } =
        find_step(options).map_err(|reason| format!("Could not get job step info: {reason}"))?;
    let task_counts: Vec<u32> = step.nodes.iter().map(|node| node.tasks).collect();
    // The nodes name their ranks. These count only for an earlier node, which does not.
    let assumed_ranks = step::ranks(&task_counts, step::Distribution::Block);
    let hello = StepHello {
        job_id: job,
        step: options.step,
        token: key,
        attach: true,
        wants_recent_output: !options.layout,
        ..StepHello::default()
    };
    let links = connect_to_nodes(&step.nodes, &assumed_ranks, &hello)?;
    let layout: Vec<NodeTasks> = links.iter().map(|link| (link.node.clone(), link.tasks.clone())).collect();
    let task_count: u32 = task_counts.iter().sum();
    if options.layout {
        return Ok(print_layout(&layout, task_count));
    }
    // In a later component of a heterogeneous step, the ranks do not begin at 0.
    let rank_count = layout.iter().flat_map(|(_, ranks)| ranks).max().map_or(0, |last| last.saturating_add(1));
    let names = FileNameValues { job, array: None, step: options.step, name: "", user: "", nodes: &layout };
    let output_mode = StreamMode::parse(options.output.as_deref());
    let error_mode = StreamMode::parse(options.error.as_deref());
    let modes = [(OutputStream::Output, &output_mode), (OutputStream::Error, &error_mode)];
    let streams = Streams::open(modes, rank_count.min(task_count.max(RANKS_MAX)), &names, false, options.label)
        .map_err(|(path, error)| format!("{path}: {error}"))?;
    let has_terminal = options.pty && std::io::stdin().is_terminal();
    let input = if has_terminal { Vec::from_iter(InputSource::stdin(vec![0]).ok()) } else { Vec::new() };
    // Without a terminal no signal is caught, so Ctrl-C ends this process and the step continues.
    let signals = if has_terminal { signals::watch() } else { signals::watch_only(&[]) };
    let signals = signals.map_err(|error| format!("cannot watch signals: {error}"))?;
    let session_options = SessionOptions {
        step: format!("StepId={}.{}", job, options.step),
        tasks: task_count,
        forwards_interrupts: true,
        pty: has_terminal,
        no_kill: true,
        kill_wait: Duration::from_secs(step.kill_wait_s),
        ..SessionOptions::default()
    };
    Ok(Session::new(links, session_options, None).run(Vec::new(), &signals, streams, input))
}

/// The controller's description of a running step.
struct FoundStep {
    job: u32,
    step: StepMade,
    /// The digest of the step's token, which is enough to attach to it.
    key: Vec<u8>,
}

fn find_step(options: &Options) -> Result<FoundStep, String> {
    let job = match &options.job_part {
        Some(part) => named::id_of_part(part)?,
        None => options.job,
    };
    let mut client = controller::connect().map_err(|error| controller::error_message(&error))?;
    let request = pb::FindStepRequest { job_id: job, step: options.step };
    let reply = client.find_step(&request).map_err(|error| controller::error_message(&error))?;
    match reply.found.and_then(|found| found.result) {
        Some(create_step_reply::Result::Made(step)) => Ok(FoundStep { job, step, key: reply.key }),
        Some(create_step_reply::Result::Refusal(refusal)) => {
            let refusal = decode::<Refusal>(&refusal).map_err(|error| error.to_string())?;
            Err(error::of(&refusal, error::Operation::Other))
        }
        None => Err("the controller gave no answer".to_owned()),
    }
}

fn connect_to_nodes(nodes: &[StepNode], ranks: &[Vec<u32>], hello: &StepHello) -> Result<Vec<Link>, String> {
    let dir = cluster::dir();
    let mut links = Vec::new();
    for (node, tasks) in nodes.iter().zip(ranks) {
        let link =
            Link::connect_with_retries(CONNECT_TIMEOUT, &dir, node, tasks, hello).map_err(|error| match error {
                ConnectError::Refused(reason) | ConnectError::Busy(reason) => format!("{}: {reason}", node.name),
                ConnectError::Unreachable(error) => format!("cannot reach {}: {error}", node.name),
                ConnectError::Closed => format!("{} closed the connection", node.name),
            })?;
        links.push(link);
    }
    Ok(links)
}

/// Prints the output of `--layout` in Slurm's format, and returns the exit status.
fn print_layout(layout: &[NodeTasks], task_count: u32) -> u8 {
    let mut out = Out::default();
    let names = hostlist::compress(layout.iter().map(|(name, _)| name.as_str()));
    out.line(&format!("Job step layout:\n\t{task_count} tasks, {} nodes ({names})\n", layout.len()));
    for (index, (name, ranks)) in layout.iter().enumerate() {
        let list: String = ranks.iter().map(|rank| format!("{rank} ")).collect();
        out.line(&format!("\tNode {index} ({name}), {} task(s): {list}", ranks.len()));
    }
    out.finish(0)
}
