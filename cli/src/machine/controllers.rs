//! The controllers of this machine: started, added, replaced and removed.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use gpun_proto::{
    folders::{self, CLUSTER_KEY_FILE, CONTROLLERS_MAX, JOINING_FILE, controller_dir, is_joining, link_address},
    pb, peers,
    quick::{CallError, Code, Quick},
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
    let known = folders::controllers(dir);
    // All before the first answer is waited for: one alone may not be enough.
    let started = known.iter().map(|number| run(dir, *number)).collect::<anyhow::Result<Vec<_>>>()?;
    let (mut running, mut failed) = (Vec::new(), Vec::new());
    for (number, mut one) in known.iter().copied().zip(started) {
        match wait_for_start(&mut one) {
            Ok(()) => running.push(one),
            // Commands come in at the first. Any other is not needed as long as a majority runs.
            Err(error) if controller_dir(dir, number) != dir && (failed.len() + 1) * 2 < known.len() => {
                complain(&format!("gpun up: going on without controller {number}: {error:#}"));
                failed.push(number);
            }
            Err(error) => return Err(error),
        }
    }
    for number in known.iter().copied().filter(|number| is_joining(dir, *number) && !failed.contains(number)) {
        progress.say(&format!("controller {number} learns what the others know"));
        join(dir, number)?;
    }
    let quick = wait_for_answer(dir, &mut running)?;
    if wanted.is_some_and(|wanted| wanted < known.len() as u64) {
        complain(&format!(
            "gpun up: there are {} controllers, and they stay: `gpun controller remove N` lets one leave",
            known.len()
        ));
    }
    while wanted.is_some_and(|wanted| wanted > all(dir) as u64) {
        progress.say(&format!("controllers: {}", all(dir)));
        add_one(dir, None)?;
    }
    Ok(quick)
}

/// Where all controllers are dialled, this machine's first.
///
/// # Errors
/// None has an address yet.
pub fn addresses(dir: &Path) -> anyhow::Result<Vec<String>> {
    let here = folders::controllers(dir).into_iter().filter_map(|number| link_address(dir, number));
    let links: Vec<_> = here.chain(folders::peers(dir)).collect();
    if links.is_empty() { bail!("the controller's address is not known") } else { Ok(links) }
}

/// `gpun controller add`.
///
/// # Errors
/// It can't be started, or the others do not take it in.
pub fn add(out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let _lock = daemon::lock(&dir)?;
    ensure!(
        !dir.join(folders::JOINED_FILE).exists(),
        "this machine has no controller: run `gpun invite --controller` on one that has, and the command that it prints here"
    );
    let number = add_one(&dir, None)?;
    say_added(&dir, number, out);
    Ok(0)
}

/// Says that a controller was added, and what the cluster tolerates now.
pub(crate) fn say_added(dir: &Path, number: u64, out: &mut Out) {
    let Ok(shown) = ask(dir, |quick| quick.show_members(&pb::ShowMembersRequest {})) else { return };
    out.line(&format!("controller {number} runs; there are {} now", shown.members.len()));
    if shown.members.len().is_multiple_of(2) {
        out.line("An even number of controllers tolerates no more failures than one fewer. Add another.");
    }
}

/// `gpun controller remove N`.
///
/// # Errors
/// There is no such controller, or the others can't do without it.
pub fn remove(number: &str, out: &mut Out) -> anyhow::Result<u8> {
    let (dir, number) = (cluster::dir(), parse(number)?);
    let _lock = daemon::lock(&dir)?;
    let is_here = folders::controllers(&dir).contains(&number);
    leave(&dir, number, is_here)?;
    // It may have noticed, and put itself away.
    if folders::controllers(&dir).contains(&number) {
        folders::retire_controller(&dir, number).with_context(|| format!("cannot change {}", dir.display()))?;
    }
    let remain = ask(&dir, |quick| quick.show_members(&pb::ShowMembersRequest {}));
    let remain = remain.map(|shown| format!("; {} remain", shown.members.len())).unwrap_or_default();
    out.line(&format!("controller {number} has left{remain}"));
    Ok(0)
}

/// Lets a controller of this machine leave, and a new one take its place. Gives that one's number.
///
/// # Errors
/// It is none of this machine, or a majority of the others does not answer.
pub(crate) fn replace(dir: &Path, number: &str) -> anyhow::Result<u64> {
    let number = parse(number)?;
    let _lock = daemon::wait_for_lock(dir)?;
    let here = folders::controllers(dir);
    ensure!(
        here.contains(&number),
        "controller {number} is not on this machine: replace it on its own. If that is gone, `gpun controller remove {number}` and \
         `gpun invite --controller`"
    );
    ensure!(
        folders::has_several_controllers(dir),
        "there is no other controller to copy from: `gpun controller restore FILE` brings a backup back"
    );
    for other in here.into_iter().filter(|other| *other != number) {
        // The others may be enough.
        let _ = run(dir, other).and_then(|mut started| wait_for_start(&mut started));
    }
    leave(dir, number, true)?;
    add_one(dir, Some(number))
}

fn parse(number: &str) -> anyhow::Result<u64> {
    number.parse().ok().with_context(|| format!("{number} is not the number of a controller"))
}

/// Takes a controller out of the cluster, and ends it if it `is_here`.
fn leave(dir: &Path, number: u64, is_here: bool) -> anyhow::Result<()> {
    match ask(dir, |quick| quick.change_member(&pb::ChangeMemberRequest { id: number, address: String::new() })) {
        // An earlier call got so far, or one on another machine.
        Err(error) if is_here && error.code() == Some(Code::NotFound) => {}
        left => drop(left?),
    }
    let daemon = Daemon::controller_of(dir, number);
    match is_here.then(|| daemon.ask_to_end()).flatten() {
        Some(pid) => daemon.wait_end(pid, END_WAIT),
        None => Ok(()),
    }
}

/// Makes a call that the controller of this machine may not be fit to pass on.
fn ask<T>(dir: &Path, mut call: impl FnMut(&mut Quick) -> Result<T, CallError>) -> Result<T, CallError> {
    let mut patiently = |quick: &mut Quick| {
        quick.set_timeout(Some(JOIN_WAIT))?;
        call(quick)
    };
    let mut addresses = folders::peers(dir);
    if addresses.is_empty() || !dir.join(CLUSTER_KEY_FILE).exists() {
        return patiently(&mut controller::connect_to(dir, controller::QUERY_PATIENCE)?);
    }
    let members = folders::controllers(dir).into_iter().filter(|number| !is_joining(dir, *number));
    addresses.extend(members.filter_map(|number| link_address(dir, number)));
    let numeric = addresses.iter().flat_map(|one| crate::getent::addresses(one)).map(|one| one.to_string());
    peers::ask(dir, &numeric.collect::<Vec<_>>(), patiently)
}

/// How many controllers the cluster has.
fn all(dir: &Path) -> usize {
    folders::controllers(dir).len() + folders::peers(dir).len()
}

/// Starts a controller unless it runs.
fn run(dir: &Path, number: u64) -> anyhow::Result<(Daemon, Option<Child>)> {
    let daemon = Daemon::controller_of(dir, number);
    daemon.wait_if_dying();
    if daemon.pid().is_some() {
        return Ok((daemon, None));
    }
    let mut command = Command::new(daemon::program("gpunctld")?);
    command.arg("--dir").arg(dir);
    if controller_dir(dir, number) != dir {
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
        {
            return Ok(quick);
        }
        check(started)?;
        if begun.elapsed() > CONTROLLER_WAIT {
            let words = started.first().map(|(daemon, _)| daemon.last_words()).unwrap_or_default();
            let peers = folders::peers(dir).join(", ");
            let needs = if peers.is_empty() { peers } else { format!(". It needs a majority with those at {peers}") };
            bail!("gpunctld does not answer after {} s{needs}; {words}", CONTROLLER_WAIT.as_secs());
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

fn add_one(dir: &Path, replaces: Option<u64>) -> anyhow::Result<u64> {
    let number = ask(dir, |quick| quick.take_number(&pb::TakeNumberRequest {}))?.number;
    folders::prepare_controller(dir, number, replaces).with_context(|| format!("cannot change {}", dir.display()))?;
    wait_for_start(&mut run(dir, number)?)?;
    join(dir, number)?;
    Ok(number)
}

/// Has the others take a new controller in.
fn join(dir: &Path, number: u64) -> anyhow::Result<()> {
    let address = link_address(dir, number).with_context(|| format!("controller {number} has no address yet"))?;
    let request = pb::ChangeMemberRequest { id: number, address };
    ask(dir, |quick| quick.change_member(&request))
        .with_context(|| format!("the others do not take controller {number} in; `gpun up` tries again"))?;
    let folder = controller_dir(dir, number);
    fs::remove_file(folder.join(JOINING_FILE))?;
    Ok(fs::File::open(folder)?.sync_all()?)
}
