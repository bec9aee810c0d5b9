//! `sattach`: the output of a step that runs, here too; with `--pty` its terminal.

use std::{fs::File, io::IsTerminal, os::fd::AsFd, time::Duration};

use gpun_compat::{
    names::error,
    step::sattach::{self, COMMAND, Options},
    text::hostlist,
};
use gpun_proto::{
    core::{Refusal, step},
    decode,
    pb::{self, StepHello, create_step_reply},
};
use jiff::tz::TimeZone;
use nix::sys::signalfd::SignalFd;

use crate::{
    cluster, controller,
    job::named,
    out::{Out, complain},
    slurm,
    step::{
        link::{Link, NoLink},
        session::{self, Input, Rules, Session},
        streams::{Mode, Names, Streams, Which},
    },
};

/// A step that is just being started is waited for this long.
const PATIENCE: Duration = Duration::from_secs(10);

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    let utc = TimeZone::UTC;
    let asked = match sattach::parse(args, &slurm::context(&utc)) {
        Ok(asked) => asked,
        Err(error) => return slurm::refuse(&error),
    };
    if let Some(show) = asked.show {
        return slurm::show(show, &COMMAND, "[OPTIONS...] JOB.STEP", "JOB.STEP");
    }
    match attach(&asked) {
        Ok(status) => status,
        Err(text) => {
            complain(&format!("sattach: error: {text}"));
            1
        }
    }
}

fn attach(asked: &Options) -> Result<u8, String> {
    let failed = |words: &str| format!("Could not get job step info: {words}");
    let job = asked.job_part.as_ref().map_or(Ok(asked.job), named::number).map_err(|words| failed(&words))?;
    let mut quick = controller::connect().map_err(|error| failed(&controller::words(&error)))?;
    let request = pb::FindStepRequest { job_id: job, step: asked.step };
    let reply = quick.find_step(&request).map_err(|error| failed(&controller::words(&error)))?;
    let made = match reply.found.and_then(|found| found.result) {
        Some(create_step_reply::Result::Made(made)) => made,
        Some(create_step_reply::Result::Refusal(refusal)) => {
            let refusal = decode::<Refusal>(&refusal).map_err(|error| failed(&error.to_string()))?;
            return Err(failed(&error::of(&refusal, error::Doing::Other)));
        }
        None => return Err(failed("the controller gave no answer")),
    };
    let counts: Vec<u32> = made.nodes.iter().map(|node| node.tasks).collect();
    let ranks = step::ranks(&counts, step::Distribution::Block);
    let places: Vec<(String, Vec<u32>)> = made.nodes.iter().map(|node| node.name.clone()).zip(ranks).collect();
    let tasks = counts.iter().sum();
    if asked.layout {
        return Ok(show_layout(&places, tasks));
    }
    let hello = StepHello { job_id: job, step: asked.step, token: reply.key, attach: true, ..StepHello::default() };
    let dir = cluster::dir();
    let mut links = Vec::new();
    for (node, (_, tasks)) in made.nodes.iter().zip(&places) {
        let link = Link::knock_until(PATIENCE, &dir, node, tasks, &hello).map_err(|error| match error {
            NoLink::Refused(why) | NoLink::Busy(why) => format!("{}: {why}", node.name),
            NoLink::Connect(error) => format!("{} can't be reached: {error}", node.name),
            NoLink::Closed => format!("{} closed the connection", node.name),
        })?;
        links.push(link);
    }
    let names = Names { job, array: None, step: asked.step, name: "", user: "", nodes: &places };
    let (output, error) = (Mode::parse(asked.output.as_deref()), Mode::parse(asked.error.as_deref()));
    let modes = [(Which::Output, &output), (Which::Error, &error)];
    let streams =
        Streams::open(modes, tasks, &names, false, asked.label).map_err(|(path, error)| format!("{path}: {error}"))?;
    let has_terminal = asked.pty && std::io::stdin().is_terminal();
    let input = match std::io::stdin().as_fd().try_clone_to_owned() {
        Ok(keys) if has_terminal => Input::From(File::from(keys), vec![0]),
        _ => Input::None,
    };
    // Without a terminal Ctrl-C ends this process, and the step goes on.
    let signals = if has_terminal { session::watched() } else { session::watched_only(&[]) };
    let signals: SignalFd = signals.map_err(|error| format!("signals can't be watched: {error}"))?;
    let rules = Rules {
        step: format!("StepId={}.{}", job, asked.step),
        tasks,
        hand_on_interrupts: true,
        pty: has_terminal,
        no_kill: true,
        kill_wait: Duration::from_secs(made.kill_wait_s),
        ..Rules::default()
    };
    Ok(Session::new(links, rules, None).run(Vec::new(), &signals, streams, input))
}

/// In Slurm's form.
fn show_layout(places: &[(String, Vec<u32>)], tasks: u32) -> u8 {
    let mut out = Out::default();
    let names = hostlist::compress(places.iter().map(|(name, _)| name.as_str()));
    out.line(&format!("Job step layout:\n\t{tasks} tasks, {} nodes ({names})\n", places.len()));
    for (at, (name, ranks)) in places.iter().enumerate() {
        let ranks: String = ranks.iter().map(|rank| format!("{rank} ")).collect();
        out.line(&format!("\tNode {at} ({name}), {} task(s): {ranks}", ranks.split_whitespace().count()));
    }
    out.finish(0)
}
