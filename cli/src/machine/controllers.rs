//! The controllers of an embedded cluster: started, added and removed on this machine.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use gpun_proto::{
    folders::{CONTROLLERS_MAX, controller_dir, other_controllers, started_mark},
    pb,
    quick::Quick,
};

use super::{
    daemon::{self, Daemon, PAUSE},
    progress::Progress,
};
use crate::{
    cluster, controller,
    out::{Out, complain},
};

/// How long a controller may take to answer.
const CONTROLLER_WAIT: Duration = Duration::from_secs(30);
/// How long a new one may take to learn what the others know.
const JOIN_WAIT: Duration = Duration::from_secs(600);
/// How long one that was removed may take to end.
const END_WAIT: Duration = Duration::from_secs(20);
/// The file with the address that nodes and other controllers dial; written by each controller.
const LINK_FILE: &str = "link.addr";

/// Reads how many controllers are wished for.
///
/// # Errors
/// It is no such number.
pub fn count(text: &str) -> anyhow::Result<u64> {
    let count = text.parse().ok().filter(|count| (1..=CONTROLLERS_MAX).contains(count));
    count.with_context(|| {
        format!("--controllers {text} is not a number from 1 to {CONTROLLERS_MAX}; 3 tolerate the failure of one")
    })
}

/// Starts those that do not run, and as many new ones as are `wanted`; comes back when the cluster answers.
///
/// # Errors
/// One can't be started, or does not answer.
pub fn start(dir: &Path, wanted: Option<u64>, progress: &Progress) -> anyhow::Result<Quick> {
    progress.say("controller");
    let known = numbers(dir);
    // All before the first answer is waited for: one alone may not be enough.
    let started = known.iter().map(|number| run(dir, *number)).collect::<anyhow::Result<Vec<_>>>()?;
    let (mut running, mut failed) = (Vec::new(), Vec::new());
    for (number, mut one) in known.iter().copied().zip(started) {
        match wait_for_start(&mut one) {
            Ok(()) => running.push(one),
            // Commands come in at the first. Any other is not needed as long as a majority runs.
            Err(error) if number > 1 && (failed.len() + 1) * 2 < known.len() => {
                complain(&format!("gpun up: going on without controller {number}: {error:#}"));
                failed.push(number);
            }
            Err(error) => return Err(error),
        }
    }
    let mut quick = wait_for_answer(dir, &mut running)?;
    if wanted.is_some_and(|wanted| wanted < known.len() as u64) {
        complain(&format!(
            "gpun up: there are {} controllers, and they stay: `gpun controller remove N` lets one leave",
            known.len()
        ));
    }
    for number in known.iter().copied().filter(|number| *number > 1 && !failed.contains(number)) {
        join(dir, number, &mut quick)?;
    }
    while wanted.is_some_and(|wanted| wanted > numbers(dir).len() as u64) {
        progress.say(&format!("controllers: {}", numbers(dir).len()));
        add_one(dir, &mut quick)?;
    }
    Ok(quick)
}

/// Where all controllers of this machine are dialled.
///
/// # Errors
/// The first has no address yet.
pub fn addresses(dir: &Path) -> anyhow::Result<Vec<String>> {
    let links = numbers(dir).into_iter().filter_map(|number| address(dir, number)).collect::<Vec<_>>();
    if links.is_empty() { bail!("the controller's address is not known") } else { Ok(links) }
}

/// `gpun controller add`.
///
/// # Errors
/// It can't be started, or the others do not take it in.
pub fn add(out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let _lock = daemon::lock(&dir)?;
    let number = add_one(&dir, &mut controller::connect()?)?;
    out.line(&format!("controller {number} runs; there are {} now", numbers(&dir).len()));
    if numbers(&dir).len().is_multiple_of(2) {
        out.line("An even number of controllers tolerates no more failures than one fewer. Add another.");
    }
    Ok(0)
}

/// `gpun controller remove N`.
///
/// # Errors
/// There is no such controller, or the others can't do without it.
pub fn remove(number: &str, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let _lock = daemon::lock(&dir)?;
    let number: u64 = number.parse().ok().with_context(|| format!("{number} is not the number of a controller"))?;
    if number == 1 {
        bail!("controller 1 keeps the cluster's own folder and can't be removed; the others can");
    }
    let mut quick = controller::connect()?;
    quick.change_member(&pb::ChangeMemberRequest { id: number, address: String::new() })?;
    let daemon = Daemon::controller_of(&dir, number);
    if let Some(pid) = daemon.ask_to_end() {
        daemon.wait_end(pid, END_WAIT)?;
    }
    let folder = controller_dir(&dir, number);
    if folder.exists() {
        fs::remove_dir_all(&folder).with_context(|| format!("cannot remove {}", folder.display()))?;
    }
    // Not every one has started.
    let _ = fs::remove_file(started_mark(&dir, number));
    out.line(&format!("controller {number} has left; {} remain", numbers(&dir).len()));
    Ok(0)
}

/// The controllers of this machine.
fn numbers(dir: &Path) -> Vec<u64> {
    std::iter::once(1).chain(other_controllers(dir).into_iter().map(|(number, _)| number)).collect()
}

fn address(dir: &Path, number: u64) -> Option<String> {
    let text = fs::read_to_string(controller_dir(dir, number).join(LINK_FILE)).ok()?;
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// Starts a controller unless it runs.
fn run(dir: &Path, number: u64) -> anyhow::Result<(Daemon, Option<Child>)> {
    let daemon = Daemon::controller_of(dir, number);
    if daemon.pid().is_some() {
        return Ok((daemon, None));
    }
    let mut command = Command::new(daemon::program("gpunctld")?);
    command.arg("--dir").arg(dir);
    if number > 1 {
        command.args(["--number", &number.to_string()]);
    }
    let child = daemon.start(&mut command)?;
    Ok((daemon, Some(child)))
}

fn wait_for_answer(dir: &Path, started: &mut [(Daemon, Option<Child>)]) -> anyhow::Result<Quick> {
    let begun = Instant::now();
    loop {
        if let Ok(mut quick) = Quick::connect(&cluster::socket(dir))
            && controller::show_cluster(&mut quick).is_ok()
            && address(dir, 1).is_some()
        {
            return Ok(quick);
        }
        check(started)?;
        if begun.elapsed() > CONTROLLER_WAIT {
            let words = started.first().map(|(daemon, _)| daemon.last_words()).unwrap_or_default();
            bail!("gpunctld does not answer after {} s; {words}", CONTROLLER_WAIT.as_secs());
        }
        thread::sleep(PAUSE);
    }
}

/// Waits until it can be dialled. It has written down its address before its process id.
fn wait_for_start(one: &mut (Daemon, Option<Child>)) -> anyhow::Result<()> {
    let begun = Instant::now();
    while one.0.pid().is_none() {
        check(std::slice::from_mut(one))?;
        if begun.elapsed() > CONTROLLER_WAIT {
            bail!("{} does not start; {}", one.0.title, one.0.last_words());
        }
        thread::sleep(PAUSE);
    }
    Ok(())
}

/// Fails if one of them has ended.
fn check(started: &mut [(Daemon, Option<Child>)]) -> anyhow::Result<()> {
    for (daemon, child) in started {
        if let Some(status) = child.as_mut().and_then(|child| child.try_wait().ok().flatten()) {
            bail!("{} ended with {status}; {}", daemon.title, daemon.last_words());
        }
    }
    Ok(())
}

fn add_one(dir: &Path, quick: &mut Quick) -> anyhow::Result<u64> {
    let known = numbers(dir);
    let free = (2..=CONTROLLERS_MAX).find(|number| !known.contains(number));
    let number = free.with_context(|| format!("there are {CONTROLLERS_MAX} controllers, and more do not help"))?;
    let folder = controller_dir(dir, number);
    fs::create_dir_all(&folder).with_context(|| format!("cannot make {}", folder.display()))?;
    wait_for_start(&mut run(dir, number)?)?;
    join(dir, number, quick)?;
    Ok(number)
}

/// Has the others take a controller in, unless they have.
fn join(dir: &Path, number: u64, quick: &mut Quick) -> anyhow::Result<()> {
    let address = address(dir, number).with_context(|| format!("controller {number} has no address yet"))?;
    quick.set_timeout(Some(JOIN_WAIT))?;
    let taken = quick.change_member(&pb::ChangeMemberRequest { id: number, address });
    taken.map(drop).with_context(|| format!("the others do not take controller {number} in"))
}
