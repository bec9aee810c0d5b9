//! `gpun drain` and `gpun resume`: the owner of this machine takes it back, and lends it again.
//!
//! They speak with the node daemon on this machine alone: the controller may be out of reach.

use std::{
    fs,
    io::{self, Read, Write},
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
        job::JobState,
        job_ref::JobRef,
        moves::{Course, Move},
    },
    pb::{Guest, OwnerAnswer, OwnerAsk, OwnerDrain, OwnerLeave, OwnerLook, OwnerResume, owner_ask::Ask},
    step::{Frames, SOCKET_FOLDER, by_folder, frame},
};

use crate::{
    args::{Args, Opt, Usage},
    cluster, controller, handover,
    out::{Out, complain},
};

const NODE: Opt =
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

/// Of `gpun resume`.
pub const RESUME: Usage = Usage {
    command: "gpun resume",
    operands: "",
    count: (0, 0),
    about: "Lends this machine to the cluster again, after `gpun drain`.\n\
            Jobs that are only being saved stay where they are and go on.",
    options: &[NODE],
    examples: &[("gpun resume", "my machine may be used")],
};

/// GPUs that one machine may have.
const GPUS_MAX: usize = 1024;
/// How long saving a job may take.
const GRACE_S: u64 = 60;
/// Between two looks.
const PAUSE: Duration = Duration::from_millis(50);
/// How long the node daemon may take to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// A job that finds another node does so within this time.
const PLACED_WITHIN: Duration = Duration::from_secs(5);
/// How long the end of this command waits to see where the jobs go.
const FOLLOW: Duration = Duration::from_secs(30);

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
    let mut node = Door::find(args.get("--node"))?;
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

/// Saves the jobs of this machine and sends them elsewhere.
///
/// # Errors
/// The node daemon cannot be reached, or what was saved of a job may lie only here, and no other node has taken it yet.
pub fn send_all_away(reason: &str, out: &mut Out) -> anyhow::Result<()> {
    let mut node = Door::find(None)?;
    let now = node.ask(Ask::Drain(saving_all(reason)))?;
    see_off(node, now, out)
}

/// Saves the jobs of all nodes on this machine before it shuts down. It is lent again when it is back, unless its owner has it.
pub fn for_shutdown(out: &mut Out) {
    let drain = |name: &String| {
        let mut node = Door::open(name)?;
        node.ask(Ask::Shutdown(saving_all("the machine shuts down"))).map(|now| (node, now))
    };
    // All at once: a job is not to move to another node of this machine.
    let nodes: Vec<_> = names(&cluster::dir()).unwrap_or_default().iter().map(drain).collect();
    for node in nodes {
        if let Err(error) = node.and_then(|(node, now)| see_off(node, now, out)) {
            complain(&format!("gpun down: {error:#}"));
        }
    }
}

fn saving_all(reason: &str) -> OwnerDrain {
    OwnerDrain {
        leave: OwnerLeave::Saved.into(),
        within_s: GRACE_S,
        reason: reason.to_owned(),
        ..OwnerDrain::default()
    }
}

/// Waits until the jobs of a node that is being drained are in the vault, and then until other nodes have them.
fn see_off(mut node: Door, mut now: OwnerAnswer, out: &mut Out) -> anyhow::Result<()> {
    let guests = now.guests.clone();
    wait_while(&mut node, &mut now, |_| true)?;
    follow(&guests, &mut node, out)?;
    handover::wait(&now.node, out)
}

/// Waits for as long as there is such a guest.
fn wait_while(node: &mut Door, now: &mut OwnerAnswer, is_such: fn(&Guest) -> bool) -> anyhow::Result<()> {
    while now.guests.iter().any(is_such) {
        thread::sleep(PAUSE);
        *now = node.ask(Ask::Look(OwnerLook {}))?;
        if now.taken_ms == 0 {
            bail!("somebody lent {} again meanwhile", now.node);
        }
    }
    Ok(())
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

/// Lends the machine again.
///
/// # Errors
/// The node daemon cannot be reached, or refuses.
pub fn resume(args: &Args, out: &mut Out) -> anyhow::Result<u8> {
    let now = Door::find(args.get("--node"))?.ask(Ask::Resume(OwnerResume {}))?;
    out.line(&format!("{} is lent again.", now.node));
    Ok(0)
}

/// Says where the jobs went, as far as a controller tells that soon.
fn follow(guests: &[Guest], door: &mut Door, out: &mut Out) -> anyhow::Result<()> {
    let mut left: Vec<&Guest> = guests.iter().collect();
    let started = Instant::now();
    let Ok(mut quick) = controller::connect_to(&cluster::dir(), Duration::ZERO) else {
        if !left.is_empty() {
            out.line("No controller can be reached: it hears of the jobs when the network is back.");
        }
        return Ok(());
    };
    while !left.is_empty() && started.elapsed() < FOLLOW {
        let asked: Vec<JobRef> =
            left.iter().map(|guest| JobRef { job: JobId(guest.job_id), tasks: None, component: None }).collect();
        let Ok(jobs) = controller::list_jobs(&mut quick, &controller::request_jobs(&asked)) else { break };
        // They may come back as soon as it is lent again.
        let is_lent = door.ask(Ask::Look(OwnerLook {}))?.taken_ms == 0;
        left.retain(|guest| {
            let Some(view) = jobs.jobs.iter().find(|view| view.job.id.0 == guest.job_id) else { return false };
            let went_on = is_lent || view.job.attempt.0 > guest.attempt;
            let moved = view.job.moved.as_deref().filter(|moved| moved.attempt.0 >= guest.attempt);
            let set_back = moved.filter(|moved| moved.course != Course::Continues);
            let cause = |moved: &Move| format!(": {}", moved.cause());
            let what = match view.job.state {
                // What was saved of it has arrived there.
                JobState::Running if went_on && handover::has_started(&view.job) => {
                    let nodes = view.nodes.join(",");
                    match set_back {
                        Some(moved) => format!("{}: {}", moved.outcome(&format!(" on {nodes}")), moved.cause()),
                        None => format!("goes on on {nodes}"),
                    }
                }
                JobState::Running | JobState::Suspended => return true,
                // No plan has looked at it yet, or the next one will.
                JobState::Pending if view.last_evaluated.is_none() || started.elapsed() < PLACED_WITHIN => return true,
                JobState::Pending => {
                    let then = set_back.map(|moved| format!(", and then {}: {}", moved.outcome(""), moved.cause()));
                    format!("waits for another node{}", then.unwrap_or_default())
                }
                JobState::Preempted => format!("has ended for good{}", set_back.map_or_else(String::new, cause)),
                _ => "has ended".to_owned(),
            };
            out.line(&printable(&format!("Job {} of {} {what}.", guest.job_id, guest.user)));
            out.flush();
            false
        });
        thread::sleep(PAUSE);
    }
    for guest in left {
        out.line(&printable(&format!("Job {} of {} is still being moved.", guest.job_id, guest.user)));
    }
    Ok(())
}

/// Who is on this machine: a table for each of its nodes, empty where nobody may ask or nothing runs.
pub fn guests() -> String {
    let Ok(names) = names(&cluster::dir()) else { return String::new() };
    let answers = names.iter().filter_map(|name| Door::open(name).ok()?.ask(Ask::Look(OwnerLook {})).ok());
    answers.map(|answer| table(&answer)).collect()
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

/// The nodes of the cluster that have their daemon on this machine.
fn names(dir: &Path) -> io::Result<Vec<String>> {
    let files = fs::read_dir(dir.join(SOCKET_FOLDER))?.flatten().filter_map(|file| file.file_name().into_string().ok());
    let mut names: Vec<String> =
        files.filter_map(|name| Some(name.strip_prefix("owner-")?.strip_suffix(".sock")?.to_owned())).collect();
    names.sort();
    Ok(names)
}

/// A connection to a node daemon on this machine.
struct Door {
    node: String,
    stream: UnixStream,
    frames: Frames,
}

impl Door {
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

    fn open(node: &str) -> anyhow::Result<Self> {
        let path = cluster::dir().join(SOCKET_FOLDER).join(gpun_proto::step::owner_socket_name(node));
        let stream = by_folder(&path, UnixStream::connect)
            .with_context(|| format!("the daemon of node {node} does not answer at {}", path.display()))?;
        stream.set_read_timeout(Some(ANSWER_WAIT))?;
        Ok(Self { node: node.to_owned(), stream, frames: Frames::default() })
    }

    fn ask(&mut self, ask: Ask) -> anyhow::Result<OwnerAnswer> {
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
