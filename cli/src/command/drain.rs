//! `gpun drain`: the owner of this machine takes it back.
//!
//! It speaks with the node daemon on this machine alone: the controller may be out of reach.

use std::{
    io::{Read, Write},
    time::Instant,
};

use anyhow::{Context, bail};
use gpun_compat::text::{array, time};
use gpun_proto::pb::{Guest, OwnerAnswer, OwnerDrain, OwnerLeave, owner_ask::Ask};

use crate::{
    args::{Args, Opt, Usage},
    machine::eviction::{GRACE_S, NodeSocket, follow, wait_while},
    out::Out,
};

#[doc(hidden)]
pub use crate::former::command::drain::*;

pub(crate) const NODE: Opt =
    Opt { name: "--node", value: Some("NAME"), help: "which, where the cluster has several nodes on this machine" };

/// Of `gpun drain`.
pub const USAGE: Usage = Usage {
    command: "gpun drain",
    operands: "",
    count: (0, 0),
    about: "Takes this machine back from the cluster, also when no controller can be reached.\n\
            No new jobs come. Those that run end in their own time; with --now they are saved and go on elsewhere, and the\n\
            machine is free within seconds; with --kill they end at once, and start again elsewhere. `gpun resume` lends the\n\
            machine again. For root, and the group that `owners` in gpund.toml names.",
    options: &[
        Opt { name: "--now", value: None, help: "save the jobs that run, and have them go on elsewhere" },
        Opt { name: "--kill", value: None, help: "end them at once, whatever is lost" },
        Opt { name: "--gpu", value: Some("LIST"), help: "only these GPUs, such as 0,2-3; jobs without them stay" },
        Opt { name: "--grace", value: Some("TIME"), help: "with --now: how long saving may take, such as 30s (60s)" },
        Opt { name: "--for", value: Some("TIME"), help: "lend the machine again by itself after that, such as 2h" },
        Opt { name: "--reason", value: Some("TEXT"), help: "shown to those who wonder where the node is" },
        NODE,
    ],
    examples: &[
        ("gpun drain --now", "I need my machine"),
        ("gpun drain --now --for 2h --reason lecture", "until after the lecture"),
        ("gpun drain --now --gpu 0", "one GPU is enough for me"),
        ("gpun drain", "let the guests finish"),
    ],
};

/// GPUs that one machine may have.
const GPUS_MAX: usize = 1024;
/// Takes the machine back.
///
/// # Errors
/// The node daemon cannot be reached, or refuses.
pub fn run(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let leave = match (args.has("--now"), args.has("--kill")) {
        (true, true) => bail!("--now saves the jobs and --kill does not: choose one"),
        (true, false) => OwnerLeave::Saved,
        (false, true) => OwnerLeave::Killed,
        (false, false) => OwnerLeave::Stay,
    };
    let span = |name, usual| {
        args.get(name).map_or(Ok(usual), |text| {
            time::span(text)
                .with_context(|| format!("{name}={text}: a time is a number with s, m, h or d, such as 30s"))
        })
    };
    let drain = OwnerDrain {
        leave: leave.into(),
        within_s: span("--grace", GRACE_S)?,
        for_s: span("--for", 0)?,
        reason: args.get("--reason").unwrap_or_default().to_owned(),
        gpus: args.get("--gpu").map(gpus).transpose()?.unwrap_or_default(),
    };
    let started = Instant::now();
    let mut node = NodeSocket::find(args.get("--node"))?;
    let mut now = node.ask(Ask::Drain(drain))?;
    let guests: Vec<Guest> = now.guests.iter().filter(|guest| guest.in_the_way).cloned().collect();
    let what = what(&now);
    if leave == OwnerLeave::Stay {
        out.line(&format!(
            "{what} {} no more jobs.{}",
            if now.gpus.len() > 1 { "take" } else { "takes" },
            match guests.len() {
                0 => " Nobody is there.".to_owned(),
                1 => " One still runs there; with --now it is sent elsewhere.".to_owned(),
                many => format!(" {many} still run there; with --now they are sent elsewhere."),
            }
        ));
        return Ok(0);
    }
    wait_while(&mut node, &mut now, |guest| guest.in_the_way && !guest.gone)?;
    let jobs = if guests.len() == 1 { "1 job".to_owned() } else { format!("{} jobs", guests.len()) };
    let is = if now.gpus.len() > 1 { "are" } else { "is" };
    out.line(&format!("{what} {is} yours: free of {jobs} after {:.1} s.", started.elapsed().as_secs_f32()));
    out.flush();
    follow(&guests, &mut node, out)?;
    Ok(0)
}

/// Positions of GPUs, such as `0,2-3`.
fn gpus(text: &str) -> anyhow::Result<Vec<u32>> {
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
