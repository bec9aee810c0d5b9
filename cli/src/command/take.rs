//! `gpun take`: the owner has this machine for one command.

use std::{ffi::OsString, os::unix::process::ExitStatusExt, process::Command};

use anyhow::Context;
use clap::Args;
use gpun_proto::pb::{OwnerDrain, OwnerLook, OwnerResume, owner_ask::Ask};
use nix::sys::signal::{SigSet, Signal};

use super::drain::gpus;
use crate::{
    catalog::examples,
    machine::eviction::{WhichNode, saving_all, wait_while},
    out::{Out, complain},
};

/// Take this machine back, run a command, and lend it again.
///
/// The jobs are saved and continue elsewhere, as with `gpun drain --now`. The command starts when they have left, and its
/// exit code is that of `gpun take`. A machine that was taken back before stays yours; so does one whose `gpun take` is killed.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun take -- python train.py", "the whole machine for this program"),
    ("gpun take --gpu 0 -- python train.py", "only GPU 0; other jobs stay"),
]))]
pub struct Options {
    /// Take only these GPUs, such as 0,2-3; CUDA_VISIBLE_DEVICES names them for the command
    #[arg(long, value_name = "LIST")]
    gpu: Option<String>,
    #[command(flatten)]
    node: WhichNode,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Takes, runs and lends.
///
/// # Errors
/// The node daemon cannot be reached or refuses, or the command cannot be started.
pub fn run(args: &Options, _: &mut Out) -> anyhow::Result<u8> {
    let (program, arguments) = args.command.split_first().context("name a command")?;
    let mut node = args.node.connect()?;
    let before = node.ask(Ask::Look(OwnerLook {}))?;
    let named = args.gpu.as_deref().map(gpus).transpose()?.unwrap_or_default();
    let has_whole_machine = before.taken_ms > 0 && before.gpus.is_empty();
    let gpus = if has_whole_machine { Vec::new() } else { named.clone() };
    let mut now = node.ask(Ask::Drain(OwnerDrain { gpus, ..saving_all("its owner runs a program") }))?;
    let taken_ms = now.taken_ms;
    if now.guests.iter().any(|guest| guest.in_the_way) {
        complain("gpun take: the jobs are being saved");
    }
    wait_while(&mut node, &mut now, |guest| guest.in_the_way && !guest.gone)?;
    let ended = Command::new(program).args(arguments).envs(gpu_variables(&named, &now.gpu_uuids)).spawn().and_then(
        |mut child| {
            // What the terminal sends is for the command, after whose end there is still work.
            SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGHUP]).thread_block()?;
            child.wait()
        },
    );
    let lend = || {
        let mut node = args.node.connect()?;
        // What anybody else has said, before or meanwhile, stays.
        if before.taken_ms == 0 && node.ask(Ask::Look(OwnerLook {}))?.taken_ms == taken_ms {
            return node.ask(Ask::Resume(OwnerResume {})).map(|_| true);
        }
        Ok(false)
    };
    if !lend().unwrap_or(false) {
        complain(&format!("gpun take: {} stays taken back; `gpun resume` lends it again", now.node));
    }
    let status = ended.with_context(|| format!("cannot start {}", program.display()))?;
    Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8)
}

/// Returns the variables that keep a program on these GPUs. CUDA's own numbers are in another order than the node's, unless it is
/// told to count by the bus.
fn gpu_variables(positions: &[u32], uuids: &[String]) -> Vec<(&'static str, String)> {
    if positions.is_empty() {
        return Vec::new();
    }
    let mut names = Vec::new();
    for position in positions {
        match uuids.get(*position as usize) {
            Some(uuid) if !uuid.is_empty() => names.push(uuid.clone()),
            _ => names.push(position.to_string()),
        }
    }
    vec![("CUDA_VISIBLE_DEVICES", names.join(",")), ("CUDA_DEVICE_ORDER", "PCI_BUS_ID".to_owned())]
}
