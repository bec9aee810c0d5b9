//! `gpun drain` takes this machine back for its owner.
//!
//! The request goes to the node daemon on this machine, so that it works while no controller can be reached.

use std::{
    sync::{Arc, OnceLock},
    time::Instant,
};

use anyhow::{Context, bail};
use clap::Args;
use gpun_compat::text::{array, printable::printable, time};
use gpun_proto::{
    DRAIN_CLAIM,
    pb::{Guest, OwnerAnswer, OwnerClaim, OwnerDrain, OwnerLeave, owner_ask::Ask},
};

use crate::{
    catalog::examples,
    machine::{
        eviction::{
            FOLLOW_TIMEOUT, GRACE_S, WhichNode, claim, claim_lines, describe_gpus, drain_end_line, follow,
            print_sending_end, sending_lines, wait_with_progress,
        },
        reach::{NOT_HEARD, Reach, ReachProbe},
    },
    out::{Out, complain, hint},
    step::signals,
};

/// Take this machine back from the cluster, even if no controller can be reached.
///
/// No new jobs start, and running jobs finish. With --now they are saved and continue elsewhere; with --kill they end
/// at once and start again elsewhere. `gpun resume` lends the machine again. Only root and the group named by `owners`
/// in gpund.toml can run this command.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun drain --now", "take the machine back now"),
    ("gpun drain --now --for 2h --reason lecture", "until after the lecture"),
    ("gpun drain --now --gpu 0", "take back one GPU"),
    ("gpun drain --now --gpu 1 --claim backup", "for a script, beside other drains"),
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
    /// The reason that `sinfo -R` shows
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Keep this drain apart from others, until `gpun resume --claim NAME`; do not wait to tell where the jobs go
    #[arg(long, value_name = "NAME")]
    claim: Option<String>,
    #[command(flatten)]
    node: WhichNode,
}

/// The most GPUs that are taken from the list of `--gpu`. No machine has more.
const GPUS_MAX: usize = 1024;

/// Runs the command and returns its exit status.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let leave = match (args.now, args.kill) {
        (true, true) => bail!("--now saves the jobs and --kill does not: choose one"),
        (true, false) => OwnerLeave::Saved,
        (false, true) => OwnerLeave::Killed,
        (false, false) => OwnerLeave::Stay,
    };
    let request = OwnerDrain {
        leave: leave.into(),
        within_s: parse_seconds("--grace", args.grace.as_deref())?.unwrap_or(GRACE_S),
        for_s: parse_seconds("--for", args.span.as_deref())?.unwrap_or(0),
        reason: args.reason.clone().unwrap_or_default(),
        gpus: parse_gpu_list(args.gpu.as_deref())?,
    };
    if args.grace.is_some() && !args.now {
        complain("gpun drain: warning: --grace has no effect without --now");
    }
    if let Some(name) = &args.claim {
        return make_claim(&args.node, name, request, out);
    }
    let drained_node = explain_interrupt()?;
    let started = Instant::now();
    // The probe starts first, before checkpoints can fill a slow network.
    let probe = ReachProbe::start();
    let (node, mut state) = claim::ask(&args.node, &Ask::Drain(request), DRAIN_CLAIM)?;
    drained_node.get_or_init(|| state.node.clone());
    let affected: Vec<Guest> = state.guests.iter().filter(|guest| guest.in_the_way).cloned().collect();
    let subject = describe_gpus(&state.node, &state.gpus);
    let Some(mut node) = node else {
        out.line(&outcome_line(&state, leave));
        out.line(
            "Its daemon is not running or does not answer. The drain holds when it is back; `sudo gpun up` starts it.",
        );
        return Ok(0);
    };

    if leave == OwnerLeave::Stay {
        out.line(&outcome_line(&state, leave));
        print_drain_end(&state, out);
        out.flush();
        if node.wait_until_heard(probe)? == Reach::Silent {
            out.line(NOT_HEARD);
        }
        return Ok(0);
    }

    wait_with_progress(&mut node, &mut state, started, out)?;
    let verb = if state.gpus.len() > 1 { "are" } else { "is" };
    let elapsed_s = started.elapsed().as_secs_f32();
    out.line(&match affected.len() {
        0 => format!("{subject} {verb} yours; no job was running."),
        1 => format!("{subject} {verb} yours; 1 job was cleared in {elapsed_s:.1} s."),
        count => format!("{subject} {verb} yours; {count} jobs were cleared in {elapsed_s:.1} s."),
    });
    for line in sending_lines(&state) {
        out.line(&line);
    }
    print_drain_end(&state, out);
    out.flush();
    if !affected.is_empty() {
        let limit_s = FOLLOW_TIMEOUT.as_secs();
        hint(&format!("this command now only waits, up to {limit_s} s, to tell where the jobs go; Ctrl-C is safe"));
    }
    let followed = node.wait_until_heard(probe).and_then(|reach| follow(&affected, &mut node, reach, out));
    // The drain itself has succeeded, and the owner may have stopped the daemon since.
    if let Err(error) = followed.and_then(|()| print_sending_end(&state, &mut node, out)) {
        complain(&format!("gpun drain: cannot tell where the jobs go, because {error}; ask `squeue` on a login node"));
    }
    Ok(0)
}

/// Makes the claim `name`, and returns as soon as the jobs that have to leave have left.
fn make_claim(which: &WhichNode, name: &str, drain: OwnerDrain, out: &mut Out) -> anyhow::Result<u8> {
    let leave = drain.leave();
    let has_left: fn(&Guest) -> bool = if leave == OwnerLeave::Stay { |_| true } else { |guest| guest.gone };
    let request = OwnerClaim { name: name.to_owned(), drain: Some(drain), ..OwnerClaim::default() };
    let mut state = claim::clear(which, request, has_left, || {})?;
    out.line(&outcome_line(&state, leave));
    state.claims.retain(|claim| claim.name == name);
    for line in claim_lines(&state).chain(sending_lines(&state)) {
        out.line(&printable(&line));
    }
    Ok(0)
}

/// Says what a drain has achieved once the jobs that have to leave have left.
fn outcome_line(state: &OwnerAnswer, leave: OwnerLeave) -> String {
    let subject = describe_gpus(&state.node, &state.gpus);
    let (takes, is) = if state.gpus.len() > 1 { ("take", "are") } else { ("takes", "is") };
    if leave != OwnerLeave::Stay {
        return format!("{subject} {is} yours.");
    }
    let remaining = state.guests.iter().filter(|guest| guest.in_the_way).count();
    format!("{subject} {takes} no more jobs. {}", describe_remaining_jobs(remaining))
}

/// Makes Ctrl-C say that the drain continues, once the returned cell has the name of the node that has accepted it.
/// This must be called before any other thread starts.
fn explain_interrupt() -> anyhow::Result<Arc<OnceLock<String>>> {
    let drained_node: Arc<OnceLock<String>> = Arc::default();
    let name = Arc::clone(&drained_node);
    let explain = move || {
        if let Some(name) = name.get() {
            complain(&format!("gpun drain: the drain of {name} goes on; `gpun resume` withdraws it"));
        }
    };
    signals::before_interrupt(explain).context("cannot watch for Ctrl-C")?;
    Ok(drained_node)
}

/// Says when the lending resumes, if the drain ends by itself.
fn print_drain_end(state: &OwnerAnswer, out: &mut Out) {
    if state.until_ms > 0
        && let Some(line) = drain_end_line(state)
    {
        out.line(&line);
    }
}

/// Parses the value of `option`, if it was given, as a time such as `30s`.
fn parse_seconds(option: &str, value: Option<&str>) -> anyhow::Result<Option<u64>> {
    let Some(text) = value else { return Ok(None) };
    if text.strip_suffix(['s', 'm', 'h', 'd']).unwrap_or(text).parse::<u64>() == Ok(0) {
        bail!("{option}={text}: the time must be at least 1s");
    }
    let seconds = time::span(text)
        .with_context(|| format!("{option}={text}: expected a number followed by s, m, h or d, such as 30s"))?;
    Ok(Some(seconds))
}

/// Parses the value of `--gpu`, such as `0,2-3`, into positions. Without the option the list is empty, which means the
/// whole machine.
pub(crate) fn parse_gpu_list(value: Option<&str>) -> anyhow::Result<Vec<u32>> {
    let Some(text) = value else { return Ok(Vec::new()) };
    match array::parse(text) {
        // The parser is that of `--array`, which also accepts a limit such as `%2`. That means nothing for GPUs.
        Ok(list) if list.max_running.is_none() => Ok(list.tasks.iter().take(GPUS_MAX).collect()),
        _ => bail!("--gpu={text}: expected GPU numbers counted from 0, such as 0,2-3"),
    }
}

fn describe_remaining_jobs(count: usize) -> String {
    match count {
        0 => "No job is running there.".to_owned(),
        1 => "1 job is still running there; use --now to move it.".to_owned(),
        _ => format!("{count} jobs are still running there; use --now to move them."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_zero_is_refused_for_being_zero() {
        for (text, problem) in [("0", "at least 1s"), ("0m", "at least 1s"), ("soon", "expected a number")] {
            let message = parse_seconds("--grace", Some(text)).unwrap_err().to_string();
            assert!(message.contains(problem), "{message}");
        }
        assert_eq!(parse_seconds("--grace", Some("10s")).unwrap(), Some(10));
    }
}
