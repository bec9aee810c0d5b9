//! `salloc`: nodes for as long as a command runs here.

use std::{
    io::{IsTerminal, Write},
    os::{
        fd::AsFd,
        unix::process::{CommandExt, ExitStatusExt},
    },
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use gpun_compat::{
    option::OptionError,
    submit::salloc::{self, COMMAND, Options},
    text::hostlist,
};
use gpun_proto::core::{client::Client, job::ExitStatus, spec::JobSpec};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{SigSet, Signal, kill, killpg},
        signalfd::SignalFd,
    },
    unistd::Pid,
};

use crate::{
    job::allocation::{self, Allocation, Asked, Waited},
    out::complain,
    people::People,
    slurm,
    step::{session, variables},
};

/// After a wait of this length the terminal's bell rings.
const LONG: Duration = Duration::from_secs(10);
/// What Slurm says before the reason of a refusal.
const REFUSED: &str = "Job submit/allocate failed";

/// Runs the command; gives the exit status.
pub fn run(args: &[String]) -> u8 {
    match prepare(args) {
        Ok(Prepared::Show(status)) => status,
        Ok(Prepared::Command(wanted)) => match wanted.run() {
            Ok(status) => status,
            Err(text) => {
                complain(text.trim_end());
                allocation::error_status()
            }
        },
        Err(error) => slurm::refuse(&error),
    }
}

enum Prepared {
    /// Something was printed instead.
    Show(u8),
    Command(Box<Wanted>),
}

/// An allocation as it was asked for, and what runs in it.
struct Wanted {
    options: Options,
    /// Further components of a heterogeneous job.
    components: Vec<JobSpec>,
    args: Vec<String>,
    argv: Vec<String>,
}

fn prepare(args: &[String]) -> Result<Prepared, OptionError> {
    let zone = crate::zone::local();
    let (mut all, mut argv) = (Vec::new(), Vec::new());
    for part in COMMAND.components(args, false)? {
        let line = salloc::parse(&part, &slurm::variable, &slurm::context(&zone));
        let line = line.map_err(|error| allocation::reworded(error, REFUSED))?;
        if let Some(show) = line.options.job.show {
            let synopsis = "[OPTIONS...] [: [OPTIONS...]]... [COMMAND [ARGS...]]";
            return Ok(Prepared::Show(slurm::show(show, &COMMAND, synopsis, "[command [args...]]")));
        }
        if !line.warning.is_empty() && !line.options.job.quiet {
            complain(line.warning.trim_end());
        }
        all.push(line.options);
        argv = line.operands;
    }
    let no_shell = all.iter().any(|options| options.no_shell);
    let named = all.iter().map(|options| &options.job.spec.name).find(|name| !name.is_empty()).cloned();
    // Also with a command: it is not part of the job.
    let name = named.unwrap_or_else(|| if no_shell { "no-shell" } else { "interactive" }.to_owned());
    for options in &mut all {
        options.no_shell = no_shell;
        options.job.spec.name.clone_from(&name);
        options.job.spec.client = Some(if no_shell { Client::Nobody } else { Client::Salloc });
    }
    let options = all.remove(0);
    let components = all.into_iter().map(|options| options.job.spec).collect();
    Ok(Prepared::Command(Box::new(Wanted { options, components, args: args.to_vec(), argv })))
}

impl Wanted {
    fn run(&self) -> Result<u8, String> {
        let options = &self.options;
        let mut specs: Vec<JobSpec> = std::iter::once(&options.job.spec).chain(&self.components).cloned().collect();
        specs.iter_mut().try_for_each(|spec| allocation::describe(spec, COMMAND.program, &self.args))?;
        let asked = Asked {
            program: COMMAND.program,
            refused: REFUSED,
            clusters: options.job.clusters.as_deref(),
            quiet: options.job.quiet,
        };
        let begun = Instant::now();
        let Some(job) = allocation::submit(&asked, specs, options.job.test_only)? else { return Ok(0) };
        let broken = |error: std::io::Error| format!("salloc: error: job {job} can't be held: {error}");
        // Before the thread begins: it shall have none of these signals either.
        let signals = session::watched_and(&[Signal::SIGCHLD]).map_err(|error| broken(error.into()))?;
        let mut allocation = Allocation::hold(&asked, job).map_err(broken)?;
        if let Err(waited) = allocation.wait_for_nodes(&signals, options.immediate_s) {
            return Ok(self.without_nodes(&allocation, &waited));
        }
        allocation.say(&format!("Granted job allocation {job}"));
        if options.bell.unwrap_or(begun.elapsed() > LONG) && std::io::stdout().is_terminal() {
            let _ = std::io::stdout().write_all(b"\x07").and_then(|()| std::io::stdout().flush());
        }
        match allocation.wait(Some(&signals), None, Allocation::is_ready) {
            Waited::There | Waited::Late => {}
            waited => return Ok(self.without_nodes(&allocation, &waited)),
        }
        let nodes = allocation.latest().map(|view| hostlist::compress(view.nodes.iter().map(String::as_str)));
        allocation.say(&format!("Nodes {} are ready for job", nodes.unwrap_or_default()));
        if options.no_shell {
            return Ok(0);
        }
        let mut command = self.command(&allocation);
        // The command takes over which signals are blocked, and shall have none.
        let spawn = || SigSet::all().thread_unblock().map_err(std::io::Error::from).and_then(|()| command.spawn());
        let spawned = thread::scope(|scope| scope.spawn(spawn).join());
        let child = match spawned.unwrap_or_else(|_| Err(std::io::Error::other("it could not be started"))) {
            Ok(child) => child,
            Err(error) => {
                let program = self.argv.first().map_or("the shell", String::as_str);
                complain(&format!("salloc: error: Unable to exec command \"{program}\": {error}"));
                return Ok(relinquish(&allocation, ExitStatus { code: 1, signal: 0 }, 1));
            }
        };
        Ok(self.attend(&mut allocation, &signals, child))
    }

    /// There will be no allocation: says so.
    fn without_nodes(&self, allocation: &Allocation, waited: &Waited) -> u8 {
        match waited {
            Waited::Signal(_) => {
                allocation.cancel();
                allocation.say(&format!("Job allocation {} has been revoked.", allocation.job));
                allocation.say("Job aborted due to signal");
            }
            Waited::Late => {
                allocation.cancel();
                let now = self.options.immediate_s.is_some_and(|s| s <= 1);
                let why =
                    if now { "Immediate execution impossible, insufficient priority" } else { "Connection timed out" };
                complain(&format!("salloc: error: {REFUSED}: {why}"));
            }
            Waited::Over | Waited::There => {
                allocation.say(&format!("Job allocation {} has been revoked.", allocation.job));
            }
        }
        allocation::error_status()
    }

    /// The command, or the user's shell, with the variables of the allocation.
    fn command(&self, allocation: &Allocation) -> Command {
        let mut command = match self.argv.split_first() {
            Some((program, args)) => {
                let mut command = Command::new(program);
                command.args(args);
                command
            }
            None => Command::new(shell()),
        };
        command.envs(variables::of_allocation(allocation.environment()));
        command.current_dir(allocation::work_dir(&self.options.job.spec.work_dir));
        if self.options.kill_command.is_some() && !std::io::stdin().is_terminal() {
            command.process_group(0);
        }
        command
    }

    /// Stays until the command has ended, whatever becomes of the allocation meanwhile.
    fn attend(&self, allocation: &mut Allocation, signals: &SignalFd, mut child: Child) -> u8 {
        let pid = Pid::from_raw(child.id() as i32);
        let from_terminal = std::io::stdin().is_terminal();
        let (mut revoked, mut killed, mut is_away) = (false, false, false);
        loop {
            // Reaped only here, so the number is the child's as long as it is used.
            if let Ok(Some(status)) = child.try_wait() {
                let exit = ExitStatus {
                    code: status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(0),
                    signal: status.signal().and_then(|signal| u8::try_from(signal).ok()).unwrap_or(0),
                };
                return match (revoked, killed) {
                    (_, true) => 1,
                    (true, _) => exit.code,
                    _ => relinquish(allocation, exit, exit.code),
                };
            }
            let mut fds = vec![PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
            if !revoked {
                fds.push(PollFd::new(allocation.as_fd(), PollFlags::POLLIN));
            }
            let _ = poll(&mut fds, PollTimeout::NONE);
            while let Ok(Some(info)) = signals.read_signal() {
                match Signal::try_from(info.ssi_signo as i32) {
                    Ok(Signal::SIGHUP) => {
                        allocation.cancel();
                        return 1;
                    }
                    // What a terminal sends, the command has had too.
                    Ok(Signal::SIGINT) if from_terminal => {}
                    Ok(Signal::SIGINT | Signal::SIGTERM) if !revoked => allocation.cancel(),
                    _ => {}
                }
            }
            allocation.look();
            allocation.say_moves(&mut is_away);
            if revoked || !allocation.is_over() {
                continue;
            }
            revoked = true;
            let job = allocation.job;
            allocation.say(&if allocation.is_timed_out() {
                format!("Job {job} has exceeded its time limit and its allocation has been revoked.")
            } else {
                format!("Job allocation {job} has been revoked.")
            });
            allocation.say_taken_back();
            if let Some(signal) = self.options.kill_command.and_then(|number| Signal::try_from(number).ok()) {
                // In a group of its own, what the command started ends with it.
                killed = if from_terminal { kill(pid, signal) } else { killpg(pid, signal) }.is_ok();
            }
        }
    }
}

fn relinquish(allocation: &Allocation, exit: ExitStatus, status: u8) -> u8 {
    allocation.say(&format!("Relinquishing job allocation {}", allocation.job));
    allocation.finish(exit);
    status
}

/// The caller's shell.
fn shell() -> String {
    let of_login = || People::default().find(nix::unistd::Uid::current().as_raw()).map(|person| person.shell.clone());
    slurm::variable("SHELL").or_else(of_login).filter(|shell| !shell.is_empty()).unwrap_or_else(|| "/bin/sh".to_owned())
}
