//! Runs the owner's programs that concern the whole machine: `health_check` and `reboot_program` of gpund.toml.
//!
//! The controller only says in which state the node is, and when it may reboot.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use gpun_core::desired::Desired;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Daemon;
use crate::config::{HealthCheckState, MachineConfig};
use crate::shim::hooks;
use crate::sys::{Linux, Sys};

/// How long a health check may run, as in Slurm.
const HEALTH_CHECK_TIMEOUT_S: u32 = 60;

/// The settings and the progress of both programs.
#[derive(Default)]
pub(super) struct Upkeep {
    health_check: Option<HealthCheck>,
    /// The reboot program followed by its arguments.
    reboot_command: Vec<String>,
    /// See [`MachineConfig::reboot_marker`].
    boot: Option<u64>,
    /// The reboot program has been started for the order in the current document.
    has_begun_reboot: bool,
}

struct HealthCheck {
    program: PathBuf,
    /// Zero means that the check runs only once.
    interval: Duration,
    states: Vec<HealthCheckState>,
    /// When the check was last due. `None` until the first one.
    last_due: Option<Instant>,
    running: Option<JoinHandle<()>>,
}

impl Daemon {
    /// Takes the health check and the reboot program from the machine's settings.
    pub fn set_upkeep(&mut self, machine: &MachineConfig) {
        let health_check = machine.health_check.clone().map(|program| HealthCheck {
            program,
            interval: Duration::from_secs(machine.health_check_interval_s.into()),
            states: machine.health_check_states.clone(),
            last_due: None,
            running: None,
        });
        self.upkeep = Upkeep {
            health_check,
            reboot_command: machine.reboot_command(),
            boot: machine.reboot_marker(),
            has_begun_reboot: false,
        };
    }

    /// Starts the health check if it is due. Returns the time until the next one.
    ///
    /// The first check runs in any state. None runs without a controller, because a check acts through `scontrol`.
    pub(super) fn check_health(&mut self) -> Option<Duration> {
        let check = self.upkeep.health_check.as_mut()?;
        self.link.as_ref()?;
        let desired = self.node.desired()?;
        if let Some(last_due) = check.last_due {
            if check.interval.is_zero() {
                return None;
            }
            let wait = check.interval.saturating_sub(last_due.elapsed());
            if !wait.is_zero() {
                return Some(wait);
            }
        }
        let is_wanted = check.last_due.is_none() || check.states.iter().any(|state| is_in_state(desired, *state));
        check.last_due = Some(Instant::now());
        if is_wanted && check.running.as_ref().is_none_or(JoinHandle::is_finished) {
            let site = &self.site;
            let arguments =
                hooks::machine_arguments(&check.program, &site.cluster_dir, &site.node_name, HEALTH_CHECK_TIMEOUT_S);
            check.running = Some(tokio::spawn(run("health_check", check.program.clone(), arguments)));
        }
        (!check.interval.is_zero()).then_some(check.interval)
    }

    /// Starts the reboot program if the controller orders this boot to end, and the owner is not using the machine.
    pub(super) fn reboot_if_ordered(&mut self) {
        let Some((program, extra)) = self.upkeep.reboot_command.split_first() else { return };
        let is_ordered = self.node.desired().is_some_and(|desired| desired.reboot == self.upkeep.boot);
        if !is_ordered {
            self.upkeep.has_begun_reboot = false;
            return;
        }
        if self.upkeep.has_begun_reboot || self.taken_back.borrow().is_some() {
            return;
        }
        self.upkeep.has_begun_reboot = true;
        tracing::info!(%program, "rebooting the machine at an operator's request");
        let mut arguments =
            hooks::machine_arguments(Path::new(program), &self.site.cluster_dir, &self.site.node_name, 0);
        arguments.extend_from_slice(extra);
        tokio::spawn(run("reboot_program", PathBuf::from(program), arguments));
    }
}

fn is_in_state(desired: &Desired, state: HealthCheckState) -> bool {
    let is_idle = desired.jobs.is_empty();
    match state {
        HealthCheckState::Any => true,
        HealthCheckState::Idle => is_idle,
        HealthCheckState::NondrainedIdle => is_idle && !desired.is_drained,
        HealthCheckState::Mixed => !is_idle && !desired.is_full,
        HealthCheckState::Alloc => desired.is_full,
    }
}

/// Runs the program of `key` in gpund.toml, and logs a failure with the end of its standard error.
async fn run(key: &'static str, program: PathBuf, arguments: Vec<String>) {
    // A process that the program leaves behind would keep a pipe open. The program also runs if there is no file.
    let errors = Linux.unnamed_file(&std::env::temp_dir()).ok();
    let stderr = errors.as_ref().and_then(|file| file.try_clone().ok()).map_or_else(Stdio::null, Stdio::from);
    let mut command = Command::new(hooks::RUNNER);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
    match command.status().await {
        Ok(status) if status.success() => {}
        Ok(status) => {
            let text = errors.and_then(|file| read_end(file).ok()).unwrap_or_default();
            let failure = hooks::describe_failure(key, &program, &status.to_string());
            tracing::warn!(output = hooks::end_of_output(&text), "{failure}");
        }
        Err(error) => tracing::error!(key, %error, "cannot start a program of gpund.toml"),
    }
}

fn read_end(mut file: File) -> io::Result<String> {
    let limit = hooks::LOGGED_OUTPUT_BYTES as u64;
    let start = file.metadata()?.len().saturating_sub(limit);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use gpun_core::checkpoint::CheckpointOptions;
    use gpun_core::desired::DesiredJob;
    use gpun_core::{Attempt, IndexSet, JobId, TimeLimit};

    use super::*;

    fn job() -> DesiredJob {
        DesiredJob {
            job: JobId(1),
            attempt: Attempt(1),
            time_limit: TimeLimit::Infinite,
            end: None,
            signals: Vec::new(),
            messages: Vec::new(),
            suspended: false,
            steps: Vec::new(),
            checkpoint: CheckpointOptions::default(),
            saves: 0,
            returns: false,
            gpus: IndexSet::new(),
            leaves_s: None,
            is_preempted: false,
            is_over_budget: false,
            is_past_deadline: false,
            training: None,
            idle_s: None,
            yield_s: None,
            is_unused: false,
            gives_way: false,
            relays_departure: false,
            departs_after_s: None,
            script_limit_s: None,
        }
    }

    #[test]
    fn a_health_check_runs_in_the_states_that_are_named() {
        use HealthCheckState::{Alloc, Any, Idle, Mixed, NondrainedIdle};
        let rows: [(Desired, &[HealthCheckState]); 4] = [
            (Desired::default(), &[Any, Idle, NondrainedIdle]),
            (Desired { is_drained: true, ..Desired::default() }, &[Any, Idle]),
            (Desired { jobs: vec![job()], ..Desired::default() }, &[Any, Mixed]),
            (Desired { jobs: vec![job()], is_full: true, ..Desired::default() }, &[Any, Alloc]),
        ];
        for (desired, expected) in rows {
            let mut states = vec![Any, Idle, NondrainedIdle, Mixed, Alloc];
            states.retain(|state| is_in_state(&desired, *state));
            assert_eq!(states, expected, "{desired:?}");
        }
    }
}
