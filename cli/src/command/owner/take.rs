//! `gpun take` takes this machine back for its owner while one command runs.

use std::{
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt,
    process::{self, Command, ExitStatus},
};

use anyhow::Context;
use clap::Args;
use gpun_proto::{
    DRAIN_CLAIM,
    pb::{Guest, OwnerClaim, OwnerDrain, owner_ask::Ask},
};
use nix::sys::signal::{SigSet, Signal};

use super::drain::parse_gpu_list;
use crate::{
    catalog::examples,
    machine::eviction::{WhichNode, claim, full_drain_request},
    out::{Out, complain},
};

/// Take this machine back, run a command, and lend it again.
///
/// The jobs are saved and continue elsewhere, as with `gpun drain --now`. The command starts when they have left, or
/// with --gpu when those GPUs are free, and `gpun take` exits with its exit code. They stay yours until the command ends,
/// even if `gpun take` is killed. What others have taken or drained stays theirs.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun take -- python train.py", "the whole machine for this program"),
    ("gpun take --gpu 0 -- python train.py", "only GPU 0; other jobs stay"),
]))]
pub(crate) struct Options {
    /// Take only these GPUs, such as 0,2-3; CUDA_VISIBLE_DEVICES names them for the command
    #[arg(long, value_name = "LIST")]
    gpu: Option<String>,
    #[command(flatten)]
    node: WhichNode,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Runs the user's command and returns its exit status, which is 128 plus the signal's number if a signal ended it.
pub(crate) fn run(args: &Options, _: &mut Out) -> anyhow::Result<u8> {
    let (program, arguments) = args.command.split_first().context("no command given")?;
    let gpus = parse_gpu_list(args.gpu.as_deref())?;
    let has_left: fn(&Guest) -> bool =
        if gpus.is_empty() { |guest| guest.gone } else { |guest| guest.gone || guest.has_released_gpus };
    let request = OwnerClaim {
        name: format!("take-{}", process::id()),
        drain: Some(OwnerDrain { gpus: gpus.clone(), ..full_drain_request("its owner is running a program") }),
        holder_pid: process::id(),
        ..OwnerClaim::default()
    };
    let state = claim::clear(&args.node, request.clone(), has_left, || complain("gpun take: saving the jobs"))?;

    let mut command = Command::new(program);
    command.args(arguments).envs(gpu_variables(&gpus, &state.gpu_uuids));
    let result = run_to_end(&mut command, |holder_pid| {
        let handed_over = Ask::Claim(OwnerClaim { holder_pid, ..request.clone() });
        if let Err(error) = claim::ask(&args.node, &handed_over, &request.name) {
            complain(&format!("gpun take: {error:#}"));
        }
    });

    // The claim ends by itself within a second. This only spares the next command that wait.
    if let Ok(Some(state)) = claim::release(&args.node, &request.name)
        && state.claims.iter().any(|claim| claim.name == DRAIN_CLAIM)
    {
        complain(&format!("gpun take: {} remains drained; run `gpun resume` to lend it again", state.node));
    }
    let status = result.with_context(|| format!("cannot start {}", program.display()))?;
    Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8)
}

/// Runs `command`, passes its pid to `on_start`, and waits for it. The terminal's signals are blocked in this process,
/// which has to outlive the command in order to pass on its exit status.
fn run_to_end(command: &mut Command, on_start: impl FnOnce(u32)) -> io::Result<ExitStatus> {
    // The command starts before the signals are blocked, because it would inherit the mask.
    let mut child = command.spawn()?;
    SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGHUP]).thread_block()?;
    on_start(child.id());
    child.wait()
}

/// Returns the variables that restrict a program to these GPUs. CUDA numbers GPUs in another order than the node does,
/// unless it is told to order them by their bus addresses.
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
