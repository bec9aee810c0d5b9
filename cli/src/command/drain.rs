//! `gpun drain`: the owner of this machine takes it back.
//!
//! It speaks with the node daemon on this machine alone: the controller may be out of reach.

use std::time::Instant;

use anyhow::{Context, bail};
use clap::Args;
use gpun_compat::text::{array, time};
use gpun_proto::pb::{Guest, OwnerAnswer, OwnerDrain, OwnerLeave, owner_ask::Ask};

use crate::{
    catalog::examples,
    machine::{
        eviction::{GRACE_S, WhichNode, follow, wait_while},
        reach::{NOT_HEARD, Reach, ReachProbe},
    },
    out::Out,
};

#[doc(hidden)]
pub use crate::former::command::drain::*;

/// Take this machine back from the cluster, even if no controller can be reached.
///
/// No new jobs start, and running jobs finish. With --now they are saved and continue elsewhere; with --kill they end at
/// once and start again elsewhere. `gpun resume` lends the machine again. For root and the group that `owners` in
/// gpund.toml names.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun drain --now", "take the machine back now"),
    ("gpun drain --now --for 2h --reason lecture", "until after the lecture"),
    ("gpun drain --now --gpu 0", "take back one GPU"),
    ("gpun drain", "let the running jobs finish"),
]))]
pub struct Options {
    /// Save the running jobs, so that they continue elsewhere
    #[arg(long)]
    now: bool,
    /// End the running jobs at once; their unsaved work is lost
    #[arg(long)]
    kill: bool,
    /// Take only these GPUs, such as 0,2-3; jobs that do not use them stay
    #[arg(long, value_name = "LIST")]
    gpu: Option<String>,
    /// With --now: how long saving may take, such as 30s (default 60s)
    #[arg(long, value_name = "TIME")]
    grace: Option<String>,
    /// Lend the machine again after this time, such as 2h
    #[arg(long = "for", value_name = "TIME")]
    span: Option<String>,
    /// Shown by `sinfo -R`
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    #[command(flatten)]
    node: WhichNode,
}

/// GPUs that one machine may have.
const GPUS_MAX: usize = 1024;
/// Takes the machine back.
///
/// # Errors
/// The node daemon cannot be reached, or refuses.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let leave = match (args.now, args.kill) {
        (true, true) => bail!("--now saves the jobs and --kill does not: choose one"),
        (true, false) => OwnerLeave::Saved,
        (false, true) => OwnerLeave::Killed,
        (false, false) => OwnerLeave::Stay,
    };
    let span = |name, text: &Option<String>, usual| {
        text.as_deref().map_or(Ok(usual), |text| {
            time::span(text)
                .with_context(|| format!("{name}={text}: a time is a number with s, m, h or d, such as 30s"))
        })
    };
    let drain = OwnerDrain {
        leave: leave.into(),
        within_s: span("--grace", &args.grace, GRACE_S)?,
        for_s: span("--for", &args.span, 0)?,
        reason: args.reason.as_deref().unwrap_or_default().to_owned(),
        gpus: args.gpu.as_deref().map(gpus).transpose()?.unwrap_or_default(),
    };
    let started = Instant::now();
    let mut node = args.node.connect()?;
    // The probe begins before checkpoints can fill a slow network.
    let probe = ReachProbe::start();
    let mut now = node.ask(Ask::Drain(drain))?;
    let guests: Vec<Guest> = now.guests.iter().filter(|guest| guest.in_the_way).cloned().collect();
    let what = what(&now);
    if leave == OwnerLeave::Stay {
        out.line(&format!(
            "{what} {} no more jobs.{}",
            if now.gpus.len() > 1 { "take" } else { "takes" },
            match guests.len() {
                0 => " No job runs there.".to_owned(),
                1 => " One still runs there; with --now it is sent elsewhere.".to_owned(),
                many => format!(" {many} still run there; with --now they are sent elsewhere."),
            }
        ));
        out.flush();
        if node.wait_until_heard(probe)? == Reach::Silent {
            out.line(NOT_HEARD);
        }
        return Ok(0);
    }
    wait_while(&mut node, &mut now, |guest| guest.in_the_way && !guest.gone)?;
    let jobs = if guests.len() == 1 { "1 job".to_owned() } else { format!("{} jobs", guests.len()) };
    let is = if now.gpus.len() > 1 { "are" } else { "is" };
    if guests.is_empty() {
        out.line(&format!("{what} {is} yours; no job was running."));
    } else {
        out.line(&format!("{what} {is} yours: free of {jobs} after {:.1} s.", started.elapsed().as_secs_f32()));
    }
    out.flush();
    let reach = node.wait_until_heard(probe)?;
    follow(&guests, &mut node, reach, out)?;
    Ok(0)
}

/// Positions of GPUs, such as `0,2-3`.
pub(super) fn gpus(text: &str) -> anyhow::Result<Vec<u32>> {
    let list = array::parse(text).ok().filter(|list| list.max_running.is_none());
    let list = list.with_context(|| format!("--gpu={text}: GPUs are numbers from 0, such as 0,2-3"))?;
    Ok(list.tasks.iter().take(GPUS_MAX).collect())
}

/// What the owner has: `n1`, or `GPUs 0,2 of n1`.
fn what(answer: &OwnerAnswer) -> String {
    let list = array::show(&answer.gpus.iter().copied().collect());
    match answer.gpus.len() {
        0 => answer.node.clone(),
        1 => format!("GPU {list} of {}", answer.node),
        _ => format!("GPUs {list} of {}", answer.node),
    }
}
