//! `gpun take` takes this machine back for its owner while one command runs.

use std::{
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt,
    process::{Command, ExitStatus},
};

use anyhow::Context;
use clap::Args;
use gpun_proto::pb::{OwnerDrain, OwnerLook, OwnerResume, owner_ask::Ask};
use nix::sys::signal::{SigSet, Signal};

use super::drain::parse_gpu_list;
use crate::{
    catalog::examples,
    machine::eviction::{WhichNode, full_drain_request, wait_while},
    out::{Out, complain},
};

/// Take this machine back, run a command, and lend it again.
///
/// The jobs are saved and continue elsewhere, as with `gpun drain --now`. The command starts when they have left, or
/// with --gpu when those GPUs are free, and `gpun take` exits with its exit code. The machine stays yours if it was
/// already taken back, or if `gpun take` is killed.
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

/// Runs the user's command and returns its exit status, which is 128 plus the signal's number if a signal ended it.
pub fn run(args: &Options, _: &mut Out) -> anyhow::Result<u8> {
    let (program, arguments) = args.command.split_first().context("no command given")?;
    let mut node = args.node.connect()?;
    let before = node.ask(Ask::Look(OwnerLook {}))?;
    let requested_gpus = parse_gpu_list(args.gpu.as_deref())?;
    let was_taken = before.taken_ms > 0;
    // A machine that is already taken back as a whole must not be narrowed to some of its GPUs.
    let gpus = if was_taken && before.gpus.is_empty() { Vec::new() } else { requested_gpus.clone() };
    let mut state =
        node.ask(Ask::Drain(OwnerDrain { gpus, ..full_drain_request("its owner is running a program") }))?;
    let taken_ms = state.taken_ms;
    if state.guests.iter().any(|guest| guest.in_the_way) {
        complain("gpun take: saving the jobs");
    }
    if requested_gpus.is_empty() {
        wait_while(&mut node, &mut state, |guest| guest.in_the_way && !guest.gone)?;
    } else {
        wait_while(&mut node, &mut state, |guest| guest.in_the_way && !guest.gone && !guest.has_released_gpus)?;
    }

    let mut command = Command::new(program);
    command.args(arguments).envs(gpu_variables(&requested_gpus, &state.gpu_uuids));
    let result = run_to_end(&mut command);

    // A drain that somebody else has ordered, before or meanwhile, stays in force.
    let is_lent_again = !was_taken && resume_unless_drained_again(&args.node, taken_ms).unwrap_or(false);
    if !is_lent_again {
        complain(&format!("gpun take: {} remains drained; run `gpun resume` to lend it again", state.node));
    }
    let status = result.with_context(|| format!("cannot start {}", program.display()))?;
    Ok(status.code().or(status.signal().map(|signal| 128 + signal)).unwrap_or(1) as u8)
}

/// Runs `command` and waits for it. The terminal's signals are blocked in this process, which has to outlive the
/// command in order to lend the machine again.
fn run_to_end(command: &mut Command) -> io::Result<ExitStatus> {
    // The command starts before the signals are blocked, because it would inherit the mask.
    let mut child = command.spawn()?;
    SigSet::from_iter([Signal::SIGINT, Signal::SIGQUIT, Signal::SIGHUP]).thread_block()?;
    child.wait()
}

/// Lends the machine again if the drain from `taken_ms` is still the one in force, and returns whether it did.
fn resume_unless_drained_again(node: &WhichNode, taken_ms: u64) -> anyhow::Result<bool> {
    let mut socket = node.connect()?;
    if socket.ask(Ask::Look(OwnerLook {}))?.taken_ms != taken_ms {
        return Ok(false);
    }
    socket.ask(Ask::Resume(OwnerResume {}))?;
    Ok(true)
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
