//! `salloc`: holds an allocation for as long as a command runs on this machine.

use std::{
    io::{self, IsTerminal, Write},
    os::{
        fd::AsFd,
        unix::process::{CommandExt, ExitStatusExt},
    },
    process::{Child, Command},
    time::{Duration, Instant},
};

use gpun_compat::{
    option::OptionError,
    submit::salloc::{self, COMMAND, Options},
    text::hostlist,
    x11::INHERITED_VARIABLE,
};
use gpun_proto::core::{
    client::Client,
    job::ExitStatus,
    spec::{JobSpec, MemoryRequest},
};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::{Signal, kill, killpg},
        signalfd::SignalFd,
    },
    unistd::Pid,
};

use crate::{
    job::{
        allocation::{self, Allocation, Requester, WaitOutcome},
        environment::tres_per_task,
        request::read_node_file,
    },
    out::complain,
    people::People,
    slurm,
    step::{signals, variables, x11},
};

/// By default, the terminal's bell rings when the nodes arrive after a wait of more than this.
const BELL_DELAY: Duration = Duration::from_secs(10);
/// Slurm's salloc prints this before the reason why a job was refused.
const REFUSAL_PREFIX: &str = "Job submit/allocate failed";

/// Runs the command and returns its exit status.
pub fn run(args: &[String]) -> u8 {
    match prepare(args) {
        Ok(Prepared::Show(status)) => status,
        Ok(Prepared::Command(request)) => match request.run() {
            Ok(status) => status,
            Err(text) => {
                complain(text.trim_end());
                allocation::error_status()
            }
        },
        Err(error) => allocation::with_error_status(slurm::refuse(&error)),
    }
}

enum Prepared {
    /// Text such as `--help` has been printed, and this is the exit status.
    Show(u8),
    Command(Box<AllocationRequest>),
}

/// A parsed command line of `salloc`.
struct AllocationRequest {
    options: Options,
    /// The components of a heterogeneous job after the first.
    components: Vec<JobSpec>,
    /// The whole command line, without `salloc` itself.
    args: Vec<String>,
    /// The command to run. If it is empty, the user's shell runs.
    argv: Vec<String>,
}

fn prepare(args: &[String]) -> Result<Prepared, OptionError> {
    let zone = crate::zone::local();
    let mut parts = Vec::new();
    let mut argv = Vec::new();
    for part in COMMAND.components(args, false)? {
        let line = salloc::parse_with_files(&part, &slurm::variable, &slurm::context(&zone), Some(&read_node_file));
        let line = line.map_err(|error| allocation::reworded(error, REFUSAL_PREFIX))?;
        if let Some(show) = line.options.job.show {
            let synopsis = "[OPTIONS...] [: [OPTIONS...]]... [COMMAND [ARGS...]]";
            return Ok(Prepared::Show(slurm::show(show, &COMMAND, synopsis, "[command [args...]]")));
        }
        if !line.warning.is_empty() && !line.options.job.quiet {
            complain(line.warning.trim_end());
        }
        if line.options.x11.is_some()
            && let Err(why) = x11::UserDisplay::find()
        {
            return Err(OptionError { text: format!("salloc: error: {why}\n"), status: x11::NO_DISPLAY_STATUS.into() });
        }
        parts.push(line.options);
        argv = line.operands;
    }
    let no_shell = parts.iter().any(|options| options.no_shell);
    let given_name = parts.iter().map(|options| &options.job.spec.name).find(|name| !name.is_empty()).cloned();
    // The job is not named after the command, because the command runs outside the job.
    let name = given_name.unwrap_or_else(|| if no_shell { "no-shell" } else { "interactive" }.to_owned());
    for options in &mut parts {
        options.no_shell = no_shell;
        options.job.spec.name.clone_from(&name);
        options.job.spec.client = Some(if no_shell { Client::Nobody } else { Client::Salloc });
    }
    let options = parts.remove(0);
    let components = parts.into_iter().map(|options| options.job.spec).collect();
    Ok(Prepared::Command(Box::new(AllocationRequest { options, components, args: args.to_vec(), argv })))
}

impl AllocationRequest {
    /// Gets the allocation, runs the command in it, and returns the exit status. The error is the text for standard
    /// error.
    fn run(&self) -> Result<u8, String> {
        let options = &self.options;
        let mut specs: Vec<JobSpec> = std::iter::once(&options.job.spec).chain(&self.components).cloned().collect();
        for spec in &mut specs {
            spec.immediate = options.immediate_s.is_some();
            allocation::describe(spec, COMMAND.program, &self.args)?;
        }
        let requester = Requester {
            program: COMMAND.program,
            refused: REFUSAL_PREFIX,
            clusters: options.job.clusters.as_deref(),
            quiet: options.job.quiet,
        };
        let started = Instant::now();
        let Some(job) = allocation::submit(&requester, specs, options.job.test_only)? else { return Ok(0) };
        // The signals must be blocked before `hold` starts its thread, which inherits the mask.
        let signals = signals::watch_with(&[Signal::SIGCHLD]).map_err(|error| cannot_hold(job, &error.into()))?;
        let mut allocation = Allocation::hold(&requester, job).map_err(|error| cannot_hold(job, &error))?;
        if let Err(outcome) = allocation.wait_for_nodes(&signals, options.immediate_s) {
            return Ok(self.abandon(&allocation, &outcome));
        }
        allocation.say(&format!("Granted job allocation {job}"));
        if options.bell.unwrap_or(started.elapsed() > BELL_DELAY) && io::stdout().is_terminal() {
            #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
            let _ = io::stdout().write_all(b"\x07").and_then(|()| io::stdout().flush());
        }
        match allocation.wait(Some(&signals), None, Allocation::is_ready) {
            WaitOutcome::There | WaitOutcome::Late => {}
            outcome => return Ok(self.abandon(&allocation, &outcome)),
        }
        let nodes = allocation.latest().map(|view| hostlist::compress(view.nodes.iter().map(String::as_str)));
        allocation.say(&format!("Nodes {} are ready for job", nodes.unwrap_or_default()));
        if options.no_shell {
            return Ok(0);
        }
        match signals::spawn_unblocked(&mut self.command(&allocation)) {
            Ok(child) => Ok(self.supervise(&mut allocation, &signals, child)),
            Err(error) => {
                let program = self.argv.first().map_or("the shell", String::as_str);
                complain(&format!("salloc: error: Unable to exec command \"{program}\": {error}"));
                Ok(relinquish(&allocation, ExitStatus { code: 1, signal: 0 }))
            }
        }
    }

    /// Cancels a job that got no nodes, unless it has ended already. Prints why, and returns the exit status.
    fn abandon(&self, allocation: &Allocation, outcome: &WaitOutcome) -> u8 {
        match outcome {
            WaitOutcome::Signal(_) => {
                allocation.cancel();
                allocation.say(&format!("Job allocation {} has been revoked.", allocation.job));
                allocation.say("Job aborted due to signal");
            }
            WaitOutcome::Late => {
                allocation.cancel();
                let reason = if self.options.immediate_s.is_some_and(|seconds| seconds <= 1) {
                    "Immediate execution impossible, insufficient priority"
                } else {
                    "Connection timed out"
                };
                complain(&format!("salloc: error: {REFUSAL_PREFIX}: {reason}"));
                return allocation::immediate_status();
            }
            WaitOutcome::Over | WaitOutcome::There => {
                allocation.say(&format!("Job allocation {} has been revoked.", allocation.job));
            }
        }
        allocation::error_status()
    }

    /// Returns the command, or the user's shell if none was given, with the allocation's variables.
    fn command(&self, allocation: &Allocation) -> Command {
        let mut command = match self.argv.split_first() {
            Some((program, args)) => {
                let mut command = Command::new(program);
                command.args(args);
                command
            }
            None => Command::new(user_shell()),
        };
        let job = &self.options.job;
        command.envs(job.told.iter().cloned());
        if let Some(tres) = tres_per_task(job.spec.cpus_per_task, &job.spec.gres_per_task) {
            command.env("SLURM_TRES_PER_TASK", tres);
        }
        if let Some(nodes) = self.options.x11 {
            command.env(INHERITED_VARIABLE, nodes.for_steps_of(allocation.job));
        }
        // Slurm's salloc exports neither the dependency nor the default memory.
        let has_default_memory = job.spec.memory == MemoryRequest::Default;
        for (name, value) in variables::for_salloc_command(allocation.environment()) {
            let is_default_memory = has_default_memory && name.as_encoded_bytes().starts_with(b"SLURM_MEM_PER_");
            if !is_default_memory && name != "SLURM_JOB_DEPENDENCY" {
                command.env(name, value);
            }
        }
        command.current_dir(allocation::work_dir(&self.options.job.spec.work_dir));
        if self.options.kill_command.is_some() && !io::stdin().is_terminal() {
            // With a group of its own, `--kill-command` also reaches the command's children.
            command.process_group(0);
        }
        command
    }

    /// Waits until the command has exited, even if the allocation ends first, and returns the exit status. Only SIGHUP
    /// ends the wait early.
    fn supervise(&self, allocation: &mut Allocation, signals: &SignalFd, mut child: Child) -> u8 {
        let has_terminal = io::stdin().is_terminal();
        let mut is_revoked = false;
        let mut was_killed = false;
        let mut known_attempt = allocation.attempt();
        loop {
            // The child is reaped only here, so its process id cannot be reused while it may still be signalled.
            if let Ok(Some(status)) = child.try_wait() {
                let exit = ExitStatus {
                    code: status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(0),
                    signal: status.signal().and_then(|signal| u8::try_from(signal).ok()).unwrap_or(0),
                };
                if was_killed {
                    return 1;
                }
                return if is_revoked { exit.code } else { relinquish(allocation, exit) };
            }
            let mut fds = vec![PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
            if !is_revoked {
                fds.push(PollFd::new(allocation.as_fd(), PollFlags::POLLIN));
            }
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the caller looks at each source again, also after a signal"
            )]
            let _ = poll(&mut fds, PollTimeout::NONE);
            while let Ok(Some(info)) = signals.read_signal() {
                match Signal::try_from(info.ssi_signo as i32) {
                    Ok(Signal::SIGHUP) => {
                        allocation.cancel();
                        return 1;
                    }
                    // The terminal has sent Ctrl-C to the command too, for which it was meant.
                    Ok(Signal::SIGINT) if has_terminal => {}
                    Ok(Signal::SIGINT | Signal::SIGTERM) if !is_revoked => allocation.cancel(),
                    _ => {}
                }
            }
            allocation.apply_updates();
            allocation.say_moves(&mut known_attempt);
            if !is_revoked && allocation.is_over() {
                is_revoked = true;
                report_revocation(allocation);
                was_killed = self.kill_command(&child, has_terminal);
            }
        }
    }

    /// Sends the signal of `--kill-command`, and returns whether it was sent.
    fn kill_command(&self, child: &Child, has_terminal: bool) -> bool {
        let Some(Ok(signal)) = self.options.kill_command.map(Signal::try_from) else { return false };
        let pid = Pid::from_raw(child.id() as i32);
        // Without a terminal the command has a process group of its own, so its children get the signal too.
        let result = if has_terminal { kill(pid, signal) } else { killpg(pid, signal) };
        result.is_ok()
    }
}

fn report_revocation(allocation: &mut Allocation) {
    let job = allocation.job;
    if allocation.is_timed_out() {
        allocation.say(&format!("Job {job} has exceeded its time limit and its allocation has been revoked."));
    } else {
        allocation.say(&format!("Job allocation {job} has been revoked."));
    }
    allocation.say_taken_back();
}

/// Ends the allocation with the command's status, and returns the exit code.
fn relinquish(allocation: &Allocation, exit: ExitStatus) -> u8 {
    allocation.say(&format!("Relinquishing job allocation {}", allocation.job));
    allocation.finish(exit);
    exit.code
}

fn cannot_hold(job: u32, error: &io::Error) -> String {
    format!("salloc: error: cannot hold the allocation of job {job}: {error}")
}

/// Returns the value of `SHELL`, or else the caller's login shell. If that is empty, returns `/bin/sh`.
fn user_shell() -> String {
    let shell = slurm::variable("SHELL").or_else(login_shell);
    shell.filter(|shell| !shell.is_empty()).unwrap_or_else(|| "/bin/sh".to_owned())
}

fn login_shell() -> Option<String> {
    let uid = nix::unistd::Uid::current().as_raw();
    Some(People::default().find(uid)?.shell.clone())
}
