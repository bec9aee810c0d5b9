//! Speaks for the owner with the node daemons of this machine, and follows the jobs that leave. It needs no controller.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, bail};
use gpun_compat::text::{array, memory, printable::printable, time};
use gpun_proto::{
    core::{
        JobId,
        job::{Job, JobState},
        job_ref::JobRef,
        lending::{InForce, Policy},
        moves::Course,
        view::JobView,
    },
    folders::JOINED_FILE,
    pb::{Guest, OwnerAnswer, OwnerAsk, OwnerDrain, OwnerLeave, OwnerLook, owner_ask::Ask},
    step::{Frames, SOCKET_FOLDER, by_folder, frame},
};

use super::{
    handover, outbox,
    reach::{NOT_HEARD, Reach, ReachProbe},
};
use crate::{
    cluster::{self, local_nodes as names},
    controller,
    out::{Out, complain},
};

pub(crate) use gpun_proto::EVICTION_GRACE_S as GRACE_S;

/// Between two looks.
pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// Between two looks at whether the controller has recorded a change, which takes one write to its disk.
const REGISTERING_PAUSE: Duration = Duration::from_millis(5);

/// How long the node daemon may take to answer.
pub(crate) const ANSWER_WAIT: Duration = Duration::from_secs(10);

/// A job that finds another node does so within this time after it begins to wait.
pub(crate) const PLACED_WITHIN: Duration = Duration::from_secs(5);

/// How long the end of this command waits to see where the jobs go.
pub(crate) const FOLLOW: Duration = Duration::from_secs(30);

/// How long a machine that leaves or shuts down waits until its jobs' checkpoints are stored.
pub(crate) const STORING_WAIT: Duration = Duration::from_secs(600);

/// A longer wait is announced.
const SILENT_WAIT: Duration = Duration::from_secs(5);

/// Saves the jobs of this machine and sends them elsewhere.
///
/// # Errors
/// The node daemon cannot be reached, or what was saved of a job may lie only here, and no other node has taken it yet.
pub fn send_all_away(reason: &str, out: &mut Out) -> anyhow::Result<()> {
    send_all_away_within(reason, STORING_WAIT, out)
}

/// Like [`send_all_away`], and waits for at most `patience` until the jobs are saved and stored.
pub(crate) fn send_all_away_within(reason: &str, patience: Duration, out: &mut Out) -> anyhow::Result<()> {
    let mut node = NodeSocket::find(None)?;
    let now = node.ask(Ask::Drain(saving_all(reason)))?;
    see_off(node, now, patience, out)
}

/// Saves the jobs of all nodes on this machine before it shuts down. It is lent again when it is back, unless its owner has it.
pub fn for_shutdown(out: &mut Out) {
    let drain = |name: &String| {
        let mut node = NodeSocket::open(name)?;
        node.ask(Ask::Shutdown(saving_all("the machine shuts down"))).map(|now| (node, now))
    };
    // All at once: a job is not to move to another node of this machine.
    let nodes: Vec<_> = names(&cluster::dir()).unwrap_or_default().iter().map(drain).collect();
    for node in nodes {
        if let Err(error) = node.and_then(|(node, now)| see_off(node, now, STORING_WAIT, out)) {
            complain(&format!("gpun down: {error:#}"));
        }
    }
}

pub(crate) fn saving_all(reason: &str) -> OwnerDrain {
    OwnerDrain {
        leave: OwnerLeave::Saved.into(),
        within_s: GRACE_S,
        reason: reason.to_owned(),
        ..OwnerDrain::default()
    }
}

/// Waits until the jobs of a node that is being drained are in the vault, and then until other nodes have them.
fn see_off(mut node: NodeSocket, mut now: OwnerAnswer, patience: Duration, out: &mut Out) -> anyhow::Result<()> {
    let guests = now.guests.clone();
    let begun = Instant::now();
    let mut is_told = false;
    while let Some(guest) = now.guests.first() {
        let seconds = patience.as_secs();
        if begun.elapsed() > patience {
            bail!("job {} is not saved and stored after {seconds} s; the cluster may be out of reach", guest.job_id);
        }
        if !is_told && begun.elapsed() > SILENT_WAIT {
            out.line(&format!("Waiting for at most {seconds} s until the jobs are saved and stored."));
            out.flush();
            is_told = true;
        }
        now = look_again(&mut node)?;
    }
    if !guests.is_empty() {
        follow(&guests, &mut node, ReachProbe::start().finish(), out)?;
    }
    outbox::wait(&cluster::dir(), &now.node, out);
    handover::wait(&now.node, out)
}

/// Waits for as long as there is such a guest.
pub(crate) fn wait_while(
    node: &mut NodeSocket,
    now: &mut OwnerAnswer,
    is_such: fn(&Guest) -> bool,
) -> anyhow::Result<()> {
    while now.guests.iter().any(is_such) {
        *now = look_again(node)?;
    }
    Ok(())
}

/// Asks a node that is being drained, after a pause.
fn look_again(node: &mut NodeSocket) -> anyhow::Result<OwnerAnswer> {
    thread::sleep(PAUSE);
    let now = node.ask(Ask::Look(OwnerLook {}))?;
    if now.taken_ms == 0 {
        bail!("somebody lent {} again meanwhile", now.node);
    }
    Ok(now)
}

/// Says what has become of each guest. A controller knows where it went; otherwise the node tells whether it was saved.
pub(crate) fn follow(guests: &[Guest], node: &mut NodeSocket, reach: Reach, out: &mut Out) -> anyhow::Result<()> {
    let mut left: Vec<&Guest> = guests.iter().collect();
    let started = Instant::now();
    let mut pending_since = BTreeMap::new();
    let mut quick = match reach {
        Reach::Answers => controller::connect_to(&cluster::dir(), Duration::ZERO).ok(),
        Reach::Silent => None,
    };
    // A lent machine that reaches no controller does not reach the depot either, so waiting for its guests' work is of no use.
    let is_cut_off = reach == Reach::Silent && cluster::dir().join(JOINED_FILE).exists();
    while !left.is_empty() && started.elapsed() < FOLLOW {
        let asked: Vec<JobRef> =
            left.iter().map(|guest| JobRef { job: JobId(guest.job_id), tasks: None, component: None }).collect();
        let listed =
            quick.as_mut().and_then(|quick| controller::list_jobs(quick, &controller::request_jobs(&asked)).ok());
        if listed.is_none() {
            quick = None;
        }
        let views = listed.unwrap_or_default().jobs;
        let here = node.ask(Ask::Look(OwnerLook {}))?;
        for guest in std::mem::take(&mut left) {
            let fate = match views.iter().find(|view| view.job.id.0 == guest.job_id) {
                Some(view) => fate_in_cluster(guest, view, &here, &mut pending_since),
                None => fate_on_node(guest, &here),
            };
            match fate {
                Some(fate) => out.line(&printable(&format!("Job {} of {} {fate}.", guest.job_id, guest.user))),
                None => left.push(guest),
            }
        }
        out.flush();
        if is_cut_off {
            break;
        }
        thread::sleep(PAUSE);
    }
    let fate =
        if is_cut_off { "has stopped here, but its work has not been passed on" } else { "is still being moved" };
    for guest in left {
        out.line(&printable(&format!("Job {} of {} {fate}.", guest.job_id, guest.user)));
    }
    if reach == Reach::Silent {
        out.line(NOT_HEARD);
    }
    Ok(())
}

/// Returns `None` while the guest's work is still being stored.
fn fate_on_node(guest: &Guest, here: &OwnerAnswer) -> Option<String> {
    let key = (guest.job_id, guest.attempt);
    if here.guests.iter().any(|one| (one.job_id, one.attempt) == key) {
        return None;
    }
    Some(match here.former_guests.iter().find(|one| (one.job_id, one.attempt) == key) {
        Some(former) if former.is_saved => "was saved, and can continue elsewhere".to_owned(),
        Some(former) if former.reason.is_empty() => "was ended without being saved".to_owned(),
        Some(former) => format!("was ended without being saved: {}", former.reason),
        None => "is no longer here".to_owned(),
    })
}

/// Returns `None` while the guest is on its way. A job is pending only once its checkpoint is in the vault, which may take long.
fn fate_in_cluster(
    guest: &Guest,
    view: &JobView,
    here: &OwnerAnswer,
    pending_since: &mut BTreeMap<u32, Instant>,
) -> Option<String> {
    let job = &view.job;
    // It may stay or come back as soon as the machine is lent again.
    let went_on = here.taken_ms == 0 || job.attempt.0 > guest.attempt;
    let moved = job.moved.as_deref().filter(|moved| moved.attempt.0 >= guest.attempt);
    let set_back = moved.filter(|moved| moved.course != Course::Continues);
    let nodes = view.nodes.join(",");
    let fate = match (job.state, set_back) {
        (JobState::Running, _) if !went_on || !handover::has_started(job) => return None,
        (JobState::Running, Some(moved)) => format!("{}: {}", moved.outcome(&format!(" on {nodes}")), moved.cause()),
        // Such as one that has called `scontrol requeue`.
        (JobState::Running, None) if has_restarted(job, guest) => format!("starts again on {nodes}"),
        (JobState::Running, None) => format!("continues on {nodes}"),
        (JobState::Suspended, _) => return None,
        (JobState::Pending, _) => {
            let since = pending_since.entry(guest.job_id).or_insert_with(Instant::now);
            // No plan has looked at it yet, or the next one will.
            if view.last_evaluated.is_none() || since.elapsed() < PLACED_WITHIN {
                return None;
            }
            let then = set_back.map(|moved| format!(", and then {}: {}", moved.outcome(""), moved.cause()));
            format!("waits for another node{}", then.unwrap_or_default())
        }
        (JobState::Preempted, Some(moved)) => format!("has ended for good: {}", moved.cause()),
        (JobState::Preempted, None) => "has ended for good".to_owned(),
        _ if job.attempt.0 > guest.attempt && job.run.is_some() => {
            format!("went on to {nodes}, and has already ended there")
        }
        _ => "has ended".to_owned(),
    };
    // The detail names what was ended so that the rest could be saved. After a failed restore it is about that instead.
    match moved {
        Some(moved) if set_back.is_none() && moved.failed_on.is_empty() && !moved.detail.is_empty() => {
            Some(format!("{fate}, but {}", moved.detail))
        }
        _ => Some(fate),
    }
}

/// True if a job runs in a later attempt than the guest's, and that did not begin from a checkpoint.
fn has_restarted(job: &Job, guest: &Guest) -> bool {
    job.attempt.0 > guest.attempt && job.run.as_ref().is_some_and(|run| run.resumed_s.is_none())
}

/// Asks a node of the cluster in `dir` for its state.
pub(crate) fn look(dir: &Path, node: &str) -> anyhow::Result<OwnerAnswer> {
    NodeSocket::open_in(dir, node)?.ask(Ask::Look(OwnerLook {}))
}

/// Asks the nodes of this machine. Only an owner gets answers.
pub(crate) fn local_nodes() -> Vec<OwnerAnswer> {
    let dir = cluster::dir();
    names(&dir).unwrap_or_default().iter().filter_map(|name| look(&dir, name).ok()).collect()
}

/// Who is on this machine: a table for each of its nodes, empty where nobody may ask or nothing runs.
pub fn guests() -> String {
    let tables: String = local_nodes().iter().map(table).collect();
    let dir = cluster::dir();
    let is_shared = !tables.is_empty() && dir.join(JOINED_FILE).exists() && !super::folder::is_apart(&dir);
    let shared = "This machine is shared: guests have its user numbers, and reach its files and services. To close them,\n\
                  `gpun leave`, and join by an invitation of `gpun invite --apart`.\n";
    tables + if is_shared { shared } else { "" }
}

/// The policy of the node that has answered.
pub(crate) fn in_force(answer: &OwnerAnswer) -> InForce {
    gpun_proto::decode(&answer.policy).unwrap_or_default()
}

/// What it does now.
pub(crate) fn policy_lines(answer: &OwnerAnswer) -> Vec<String> {
    let mut lines =
        Vec::from_iter((!answer.withheld.is_empty()).then(|| format!("The policy keeps back {}.", answer.withheld)));
    lines.extend(drain_end_line(answer));
    lines.extend(hours_line(answer));
    let leaving = answer.guests.iter().filter(|guest| guest.sent_away);
    lines.extend(leaving.map(|guest| format!("The policy sends job {} of {} away.", guest.job_id, guest.user)));
    let broken = in_force(answer).promises_broken;
    lines.extend((broken > 0).then(|| format!("Jobs that a drain has sent away within the promised time: {broken}.")));
    lines
}

/// Says when the owner's drain ends, if there is one.
fn drain_end_line(answer: &OwnerAnswer) -> Option<String> {
    if answer.taken_ms == 0 {
        return None;
    }
    let lending = if answer.gpus.is_empty() { "Lending" } else { "Lending of the drained GPUs" };
    let when = match local_time(answer.until_ms, "%A, %Y-%m-%d at %H:%M %Z") {
        Some(at) => format!("on {at}"),
        None => "with `gpun resume`".to_owned(),
    };
    let limit = if in_force(answer).policy.hours.is_empty() { "" } else { ", as far as the policy's hours allow" };
    Some(format!("{lending} resumes {when}{limit}."))
}

/// Says when the policy's hours next begin or end. That changes nothing for a machine that is drained.
fn hours_line(answer: &OwnerAnswer) -> Option<String> {
    let at = local_time(answer.hours_change_ms, "%A at %H:%M %Z")?;
    let is_drained = answer.taken_ms > 0 && answer.gpus.is_empty();
    let change = match (is_drained, answer.withheld.ends_with("outside of its hours")) {
        (false, true) => "Lending begins",
        (false, false) => "Lending stops",
        (true, true) => "The policy's hours begin",
        (true, false) => "The policy's hours end",
    };
    Some(format!("{change} on {at}."))
}

/// Returns `None` for 0, which means never, and for a time beyond the calendar.
fn local_time(unix_ms: u64, format: &str) -> Option<String> {
    let unix_ms = i64::try_from(unix_ms).ok().filter(|ms| *ms > 0)?;
    let at = jiff::Timestamp::from_millisecond(unix_ms).ok()?.to_zoned_datetime(crate::zone::local());
    Some(at.strftime(format).to_string())
}

fn table(answer: &OwnerAnswer) -> String {
    let part = match answer.gpus.len() {
        0 => String::new(),
        1 => format!("GPU {} ", array::show(&answer.gpus.iter().copied().collect())),
        _ => format!("GPUs {} ", array::show(&answer.gpus.iter().copied().collect())),
    };
    let state = match (answer.taken_ms, answer.reason.as_str()) {
        (0, _) => "lent".to_owned(),
        (_, "") => format!("{part}taken back by its owner"),
        (_, reason) => format!("{part}taken back by its owner: {reason}"),
    };
    let mut lines = vec![format!("{} on this machine, {state}", answer.node)];
    lines.extend(policy_lines(answer).iter().map(|line| format!("  {line}")));
    if let Some(bytes) = answer.disk_bytes {
        lines.push(format!(
            "  The node's folder, with guests' files and images, took {} when it was last measured.",
            gpun_depot::size(bytes)
        ));
    }
    if answer.guests.is_empty() {
        lines.push("  nobody is here".to_owned());
    } else {
        lines.push(format!(
            "  {:<8} {:<12} {:>11} {:>5} {:>8}  {}",
            "JOB", "USER", "HERE FOR", "CPUS", "MEMORY", "DEVICES"
        ));
    }
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    lines.extend(answer.guests.iter().map(|guest| {
        let since = match (guest.gone, guest.since_ms) {
            (true, _) => "gone".to_owned(),
            (_, 0) => "starting".to_owned(),
            (_, ms) => time::long(now_ms.saturating_sub(ms) / 1000),
        };
        let (memory, devices) = (memory::exact(guest.memory_mib), guest.devices.join(" "));
        format!("  {:<8} {:<12} {since:>11} {:>5} {memory:>8}  {devices}", guest.job_id, guest.user, guest.cpus)
    }));
    lines.iter().map(|line| format!("{}\n", printable(line.trim_end()))).collect()
}

/// The option `--node`.
#[derive(clap::Args)]
pub struct WhichNode {
    /// Which node, if the cluster has several on this machine
    #[arg(long, value_name = "NAME", global = true)]
    node: Option<String>,
}

impl WhichNode {
    pub(crate) fn connect(&self) -> anyhow::Result<NodeSocket> {
        NodeSocket::find(self.node.as_deref())
    }
}

/// A connection to a node daemon on this machine.
pub(crate) struct NodeSocket {
    node: String,
    stream: UnixStream,
    frames: Frames,
}

impl NodeSocket {
    /// That of the one node on this machine, or of the one that is named.
    fn find(named: Option<&str>) -> anyhow::Result<Self> {
        let dir = cluster::dir();
        let names = names(&dir).unwrap_or_default();
        match (named, names.as_slice()) {
            (Some(name), _) => Self::open(name),
            (None, [one]) => Self::open(one),
            (None, []) => bail!("no node daemon of the cluster in {} runs on this machine", dir.display()),
            (None, many) => bail!("this machine has several nodes: name one with --node ({})", many.join(", ")),
        }
    }

    pub(crate) fn open(node: &str) -> anyhow::Result<Self> {
        Self::open_in(&cluster::dir(), node)
    }

    fn open_in(dir: &Path, node: &str) -> anyhow::Result<Self> {
        let path = dir.join(SOCKET_FOLDER).join(gpun_proto::step::owner_socket_name(node));
        let stream = by_folder(&path, UnixStream::connect)
            .with_context(|| format!("the daemon of node {node} does not answer at {}", path.display()))?;
        stream.set_read_timeout(Some(ANSWER_WAIT))?;
        Ok(Self { node: node.to_owned(), stream, frames: Frames::default() })
    }

    /// Puts a policy in force, or asks what it would do.
    pub(crate) fn send_policy(&mut self, policy: &Policy, is_test: bool) -> anyhow::Result<OwnerAnswer> {
        let policy = gpun_proto::encode(policy);
        self.ask(Ask::Policy(gpun_proto::pb::OwnerPolicy { policy, is_test }))
    }

    /// Like [`Self::send_policy`], and waits until a controller has recorded the change.
    pub(crate) fn set_policy(&mut self, policy: &Policy, is_test: bool) -> anyhow::Result<OwnerAnswer> {
        let answer = self.send_policy(policy, is_test)?;
        if !is_test {
            self.wait_until_registered()?;
        }
        Ok(answer)
    }

    /// Waits until a controller has recorded the owner's last change, so that no job that is submitted later is placed by the former
    /// terms. The daemon ends the wait after some seconds if no controller is in reach.
    fn wait_until_registered(&mut self) -> anyhow::Result<()> {
        let begun = Instant::now();
        while self.ask(Ask::Look(OwnerLook {}))?.is_registering && begun.elapsed() < ANSWER_WAIT {
            thread::sleep(REGISTERING_PAUSE);
        }
        Ok(())
    }

    /// Like [`Self::wait_until_registered`], and says whether a controller was in reach. The daemon's answer does not tell.
    pub(crate) fn wait_until_heard(&mut self, probe: ReachProbe) -> anyhow::Result<Reach> {
        self.wait_until_registered()?;
        Ok(probe.finish())
    }

    pub(crate) fn ask(&mut self, ask: Ask) -> anyhow::Result<OwnerAnswer> {
        let silent = || format!("the daemon of node {} does not answer", self.node);
        self.stream.write_all(&frame(&OwnerAsk { ask: Some(ask) })).with_context(silent)?;
        let mut buffer = [0; 4096];
        loop {
            if let Some(answer) = self.frames.next_message::<OwnerAnswer>()? {
                return if answer.refused.is_empty() { Ok(answer) } else { Err(anyhow::Error::msg(answer.refused)) };
            }
            let got = self.stream.read(&mut buffer).with_context(silent)?;
            if got == 0 {
                bail!("the daemon of node {} closed the connection", self.node);
            }
            self.frames.push(buffer.get(..got).unwrap_or_default());
        }
    }
}
