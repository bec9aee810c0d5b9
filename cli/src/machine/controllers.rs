//! Starts, adds, replaces and removes the controllers on this machine.
//!
//! The first controller keeps its files in the cluster's folder itself, and each further one in a folder of its own. A
//! new controller is marked as joining until the others have made it a member, so that `gpun up` can finish an addition
//! that was interrupted.

use std::{
    fs,
    path::Path,
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use gpun_host::folders::{
    self, CLUSTER_KEY_FILE, CONTROLLERS_MAX, JOINING_FILE, controller_dir, is_joining, link_address,
};
use gpun_proto::{
    pb, peers,
    quick::{BlockingClient, CallError, Code},
};

use super::{
    daemon::{self, Daemon, POLL_INTERVAL},
    depot_state,
    progress::Progress,
    service,
};
use crate::{
    cluster, controller,
    out::{Out, complain},
};

/// How long a controller may take to start, and then to answer.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call about membership may take. A new controller has to copy the whole state during such a call.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a controller that was removed may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A controller on this machine that is running or has just been started.
struct ControllerProcess {
    daemon: Daemon,
    /// The child process, or `None` if the controller was already running.
    child: Option<Child>,
}

impl ControllerProcess {
    /// Starts the controller `number` unless it is running.
    fn start(dir: &Path, number: u64) -> anyhow::Result<Self> {
        let daemon = Daemon::controller_of(dir, number);
        daemon.wait_if_dying();
        if daemon.pid().is_some() {
            return Ok(Self { daemon, child: None });
        }
        let mut command = Command::new(daemon::program("gpunctld")?);
        command.arg("--dir").arg(dir);
        if controller_dir(dir, number) != dir {
            command.args(["--number", &number.to_string()]);
        }
        service::add_environment(dir, &mut command)?;
        let child = daemon.start(&mut command)?;
        Ok(Self { daemon, child: Some(child) })
    }

    /// Waits until the controller can be dialled. It writes its pid file only after it has written its address.
    fn wait_until_listening(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        while self.daemon.pid().is_none() {
            self.check_alive()?;
            if started.elapsed() > START_TIMEOUT {
                bail!("{} did not start in time; {}", self.daemon.title, self.daemon.log_tail());
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Fails if this command has started the controller and it has exited.
    fn check_alive(&mut self) -> anyhow::Result<()> {
        if let Some(child) = &mut self.child
            && let Ok(Some(status)) = child.try_wait()
        {
            bail!("{} ended with {status}; {}", self.daemon.title, self.daemon.log_tail());
        }
        Ok(())
    }
}

/// Parses the value of `--controllers`.
pub(crate) fn count(text: &str) -> anyhow::Result<u64> {
    let count = text.parse().ok().filter(|count| (1..=CONTROLLERS_MAX).contains(count));
    count.with_context(|| {
        format!(
            "--controllers {text} is not a number from 1 to {CONTROLLERS_MAX}; three controllers survive the failure \
             of one"
        )
    })
}

/// Starts this machine's controllers, and returns a connection once the cluster answers.
///
/// New controllers are added until the cluster has `wanted`. None is removed if it has more.
pub(crate) fn start(dir: &Path, wanted: Option<u64>, progress: &Progress) -> anyhow::Result<BlockingClient> {
    progress.say("controller");
    let numbers = folders::controllers(dir);
    // All are started before any is awaited, because one alone may not be a majority.
    let mut started = Vec::new();
    for &number in &numbers {
        started.push((number, ControllerProcess::start(dir, number)?));
    }
    let mut running = Vec::new();
    let mut failed = Vec::new();
    for (number, mut process) in started {
        let Err(error) = process.wait_until_listening() else {
            running.push(process);
            continue;
        };
        // Commands connect to the first controller. Any other may be missing as long as a majority runs.
        let is_first = controller_dir(dir, number) == dir;
        let majority_remains = (failed.len() + 1) * 2 < numbers.len();
        if is_first || !majority_remains {
            return Err(error);
        }
        complain(&format!("gpun up: continuing without controller {number}: {error:#}"));
        failed.push(number);
    }
    for &number in &numbers {
        if is_joining(dir, number) && !failed.contains(&number) {
            progress.say(&format!("controller {number} is catching up with the others"));
            join(dir, number)?;
        }
    }
    let client = wait_for_answer(dir, &mut running)?;
    let Some(wanted) = wanted else { return Ok(client) };
    if wanted < numbers.len() as u64 {
        complain(&format!(
            "gpun up: keeping the {} existing controllers: use `gpun controller remove N` to remove one",
            numbers.len()
        ));
    }
    while wanted > member_count(dir) as u64 {
        progress.say(&format!("controllers: {}", member_count(dir)));
        create_controller(dir, None)?;
    }
    Ok(client)
}

/// Returns the addresses of all controllers, beginning with those on this machine. Fails if none has an address yet.
pub(crate) fn addresses(dir: &Path) -> anyhow::Result<Vec<String>> {
    let local = folders::controllers(dir).into_iter().filter_map(|number| link_address(dir, number));
    let addresses: Vec<_> = local.chain(folders::peers(dir)).collect();
    ensure!(!addresses.is_empty(), "the controller's address is not known");
    Ok(addresses)
}

/// Runs `gpun controller add`.
pub(crate) fn add(out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let _lock = daemon::lock(&dir)?;
    ensure!(
        !dir.join(folders::JOINED_FILE).exists(),
        "this machine has no controller: run `gpun invite --controller` on a machine that has one, then run the \
         printed command here"
    );
    let number = create_controller(&dir, None)?;
    say_added(&dir, number, out);
    Ok(0)
}

/// Prints that a controller was added, and warns if the number of controllers is even.
pub(crate) fn say_added(dir: &Path, number: u64, out: &mut Out) {
    let Ok(count) = fetch_member_count(dir) else { return };
    out.line(&format!("controller {number} is running; there are now {count}"));
    if count.is_multiple_of(2) {
        out.line("An even number of controllers survives no more failures than the odd number below it. Add another.");
    }
}

/// Runs `gpun controller remove N`.
pub(crate) fn remove(number: &str, out: &mut Out) -> anyhow::Result<u8> {
    let dir = cluster::dir();
    let number = parse_number(number)?;
    let _lock = daemon::lock(&dir)?;
    if folders::controllers(&dir).contains(&number) {
        remove_local_member(&dir, number)?;
    } else {
        depot_state::warn_of_removal(&dir, number);
        remove_member(&dir, number)?;
    }
    // The controller may have noticed its removal, and retired its folder itself.
    if folders::controllers(&dir).contains(&number) {
        folders::retire_controller(&dir, number).with_context(|| format!("cannot change {}", dir.display()))?;
    }
    match fetch_member_count(&dir) {
        Ok(count) => out.line(&format!("controller {number} has left; {count} remain")),
        Err(_) => out.line(&format!("controller {number} has left")),
    }
    Ok(0)
}

/// Makes a controller the leader, and returns the exit status.
pub(crate) fn lead(number: &str, out: &mut Out) -> anyhow::Result<u8> {
    let id = parse_number(number)?;
    ensure!(nix::unistd::geteuid().is_root(), "only root can choose the leader: run the same command with `sudo`");
    call_any_controller(&cluster::dir(), |client| client.hand_over(&pb::HandOverRequest { id }))?;
    out.line(&format!("controller {id} is the leader"));
    Ok(0)
}

/// Replaces a controller on this machine with a new one, and returns the new one's number. A majority of the other
/// controllers must answer.
pub(crate) fn replace(dir: &Path, number: &str) -> anyhow::Result<u64> {
    let number = parse_number(number)?;
    let _lock = daemon::wait_for_lock(dir)?;
    let local = folders::controllers(dir);
    ensure!(
        local.contains(&number),
        "controller {number} is not on this machine: replace it on its own machine. If that machine is gone, run \
         `gpun controller remove {number}` and `gpun invite --controller`"
    );
    ensure!(
        folders::has_several_controllers(dir),
        "there is no other controller to copy from: restore a backup with `gpun controller restore FILE`"
    );
    for other in local.into_iter().filter(|other| *other != number) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a failure is ignored, because the remaining controllers may be a majority"
        )]
        let _ = ControllerProcess::start(dir, other).and_then(|mut process| process.wait_until_listening());
    }
    remove_local_member(dir, number)?;
    create_controller(dir, Some(number))
}

fn parse_number(text: &str) -> anyhow::Result<u64> {
    text.parse().ok().with_context(|| format!("{text} is not a controller number"))
}

/// Removes a controller from the cluster's members.
fn remove_member(dir: &Path, number: u64) -> Result<(), CallError> {
    let request = pb::ChangeMemberRequest { id: number, address: String::new() };
    call_any_controller(dir, |client| client.change_member(&request))?;
    Ok(())
}

/// Removes a controller on this machine from the cluster's members, and stops it.
fn remove_local_member(dir: &Path, number: u64) -> anyhow::Result<()> {
    depot_state::warn_of_removal(dir, number);
    match remove_member(dir, number) {
        // An earlier command, here or on another machine, has already removed it.
        Err(error) if error.code() == Some(Code::NotFound) => {}
        result => result?,
    }
    let daemon = Daemon::controller_of(dir, number);
    match daemon.ask_to_end() {
        Some(pid) => daemon.wait_end(pid, EXIT_TIMEOUT),
        None => Ok(()),
    }
}

/// Makes a call about membership.
///
/// The controller on this machine may be the one that is down or joining. So if there are controllers on other machines
/// and this one has the cluster's key, the members are dialled directly instead of through the local socket.
fn call_any_controller<T>(
    dir: &Path,
    mut call: impl FnMut(&mut BlockingClient) -> Result<T, CallError>,
) -> Result<T, CallError> {
    let mut addresses = folders::peers(dir);
    if addresses.is_empty() || !dir.join(CLUSTER_KEY_FILE).exists() {
        let mut client = controller::connect_to(dir, controller::QUERY_PATIENCE)?;
        client.set_timeout(Some(MEMBERSHIP_TIMEOUT))?;
        return call(&mut client);
    }
    let local_members = folders::controllers(dir).into_iter().filter(|number| !is_joining(dir, *number));
    addresses.extend(local_members.filter_map(|number| link_address(dir, number)));
    let resolved: Vec<String> = addresses
        .iter()
        .flat_map(|address| crate::getent::addresses(address))
        .map(|address| address.to_string())
        .collect();
    peers::ask(dir, &resolved, |client: &mut BlockingClient| {
        client.set_timeout(Some(MEMBERSHIP_TIMEOUT))?;
        call(client)
    })
}

/// Returns how many controllers the cluster has according to the files in its folder.
fn member_count(dir: &Path) -> usize {
    folders::controllers(dir).len() + folders::peers(dir).len()
}

/// Returns how many controllers the cluster has according to the controllers themselves.
fn fetch_member_count(dir: &Path) -> Result<usize, CallError> {
    let reply = call_any_controller(dir, |client| client.show_members(&pb::ShowMembersRequest {}))?;
    Ok(reply.members.len())
}

/// Waits until a query through the cluster's socket succeeds, and returns that connection.
fn wait_for_answer(dir: &Path, running: &mut [ControllerProcess]) -> anyhow::Result<BlockingClient> {
    let started = Instant::now();
    loop {
        if let Ok(mut client) = BlockingClient::connect(&cluster::socket(dir))
            && controller::show_cluster(&mut client).is_ok()
        {
            return Ok(client);
        }
        for process in running.iter_mut() {
            process.check_alive()?;
        }
        if started.elapsed() > START_TIMEOUT {
            let log_tail = running.first().map(|process| process.daemon.log_tail()).unwrap_or_default();
            let peers = folders::peers(dir).join(", ");
            let needs = if peers.is_empty() {
                String::new()
            } else {
                format!(". It needs a majority together with the controllers at {peers}")
            };
            bail!("gpunctld did not answer within {} s{needs}; {log_tail}", START_TIMEOUT.as_secs());
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Creates a controller on this machine, starts it and makes it a member. Returns its number.
fn create_controller(dir: &Path, replaces: Option<u64>) -> anyhow::Result<u64> {
    let number = call_any_controller(dir, |client| client.take_number(&pb::TakeNumberRequest {}))?.number;
    folders::prepare_controller(dir, number, replaces).with_context(|| format!("cannot change {}", dir.display()))?;
    ControllerProcess::start(dir, number)?.wait_until_listening()?;
    join(dir, number)?;
    Ok(number)
}

/// Makes a running controller a member of the cluster, and then removes the file that marks it as joining.
fn join(dir: &Path, number: u64) -> anyhow::Result<()> {
    let address = link_address(dir, number).with_context(|| format!("controller {number} has no address yet"))?;
    let request = pb::ChangeMemberRequest { id: number, address };
    call_any_controller(dir, |client| client.change_member(&request)).with_context(|| {
        format!("the other controllers did not admit controller {number}; run `gpun up` to try again")
    })?;
    let folder = controller_dir(dir, number);
    fs::remove_file(folder.join(JOINING_FILE))?;
    Ok(fs::File::open(folder)?.sync_all()?)
}
