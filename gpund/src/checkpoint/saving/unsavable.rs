//! Ends the parts of a job that keep it from being saved, so that the rest can be.
//!
//! This is done only to a job that has to leave its node. In any such job, a stuck SSH connection may be ended. In a
//! session, any step and any process except process 1 may be. The job's user is told what was ended, and why.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use gpun_init::ssh_files;

use crate::checkpoint::{DumpPurpose, criu, gpu};
use crate::launch::attempts::read_record;
use crate::launch::entry::JobEntry;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::step::record::StepFiles;
use crate::sys::cgroup::Cgroups;
use crate::sys::process::differs_in_namespace;
use crate::sys::{Linux, ProcessHandle, ignore_not_found};

/// How long processes have to exit after SIGTERM, and again after SIGKILL.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// A message names at most this many processes, and counts the others.
const NAMES_MAX: usize = 4;

/// Ends the processes of one job that are in the way of its dump, and records them.
pub(crate) struct ObstacleRemover<'a> {
    dir: &'a JobDir,
    spec: &'a LaunchSpec,
    cgroups: &'a Cgroups,
    /// Nothing is ended for a periodic checkpoint.
    purpose: DumpPurpose,
    /// The processes on which CRIU failed in the previous try.
    suspects: Vec<i32>,
}

fn ended_file(dir: &JobDir) -> PathBuf {
    dir.entry(JobEntry::EndedProcesses)
}

/// Returns one line that says what was ended so that the job could be saved, or `None` if nothing was.
pub(crate) fn ended_processes(dir: &JobDir) -> Option<String> {
    let text = fs::read_to_string(ended_file(dir)).ok()?;
    Some(text.lines().collect::<Vec<_>>().join("; "))
}

impl<'a> ObstacleRemover<'a> {
    /// Removes the record of an earlier dump.
    pub(crate) fn new(
        dir: &'a JobDir,
        spec: &'a LaunchSpec,
        cgroups: &'a Cgroups,
        purpose: DumpPurpose,
    ) -> io::Result<Self> {
        ignore_not_found(fs::remove_file(ended_file(dir)))?;
        Ok(Self { dir, spec, cgroups, purpose, suspects: Vec::new() })
    }

    /// Returns false if the job may as well stay. That can change during a dump, when an owner takes the machine back.
    pub(crate) fn may_harm(&self) -> bool {
        self.purpose == DumpPurpose::Leaving && !read_record(self.dir).is_some_and(|record| record.done.stays_whole)
    }

    fn processes(&self) -> Vec<i32> {
        self.cgroups.processes(&Linux, &self.spec.cgroup())
    }

    /// Ends a step that could not be paused because of `error`. Returns that error if the step may not be ended.
    pub(crate) fn end_stuck_step(&self, step: u32, files: &StepFiles, error: io::Error) -> io::Result<()> {
        let may_end = self.may_harm() && (self.spec.moves.session || files.is_connection());
        if !may_end {
            return Err(error);
        }
        let group = format!("{}/step_{step}", self.spec.cgroup());
        self.cgroups.kill(&Linux, &group, EXIT_TIMEOUT)?;
        let what = if files.is_connection() { "an SSH connection" } else { "a step" };
        self.record(&format!("{what} could not be saved and was ended ({error})"))
    }

    /// Ends the processes of a session that have left one of the job's namespaces.
    pub(crate) fn end_processes_in_other_namespaces(&self) -> io::Result<()> {
        if self.spec.moves.session {
            self.end_processes(&self.processes_in_other_namespaces()?, "it has namespaces of its own")?;
        }
        Ok(())
    }

    pub(crate) fn processes_in_other_namespaces(&self) -> io::Result<Vec<i32>> {
        let Some(running) = self.dir.read_running()? else { return Ok(Vec::new()) };
        let mut pids = self.processes();
        pids.retain(|pid| differs_in_namespace(*pid, running.init_pid));
        Ok(pids)
    }

    /// Ends the processes on which CRIU has failed twice in a row, and returns whether there were any. A single failure
    /// may come from a command that was just talking to the controller.
    ///
    /// Call it with the log of a failed dump, once the job has run again.
    pub(crate) fn end_culprits(&mut self, log: &str, why: &str) -> io::Result<bool> {
        let members = self.processes();
        let blamed = match find_culprit(log) {
            Some(Culprit::Process(pid)) => vec![pid],
            Some(Culprit::Socket(inode)) => holders_of(&format!("socket:[{inode}]"), &members),
            Some(Culprit::ControllingTerminal) => holders_of("/dev/tty", &members),
            None => Vec::new(),
        };
        // CRIU cannot attach to a process that a debugger traces. The debugger is to blame then.
        let tracers: Vec<i32> =
            members.iter().filter_map(|pid| tracer_of(*pid)).filter(|pid| members.contains(pid)).collect();
        let (mut culprits, why) =
            if tracers.is_empty() { (blamed, why) } else { (tracers, "it traces another process") };
        let earlier_suspects = std::mem::replace(&mut self.suspects, culprits.clone());
        culprits.retain(|pid| earlier_suspects.contains(pid));
        self.end_processes(&culprits, why)
    }

    /// Ends those of these processes that belong to the job, except process 1, and returns whether there were any. Does
    /// nothing unless the job is a session that has to leave.
    pub(crate) fn end_processes(&self, pids: &[i32], why: &str) -> io::Result<bool> {
        let Some(running) = self.dir.read_running()? else { return Ok(false) };
        if !self.may_harm() || !self.spec.moves.session {
            return Ok(false);
        }
        let mut victims: Vec<(i32, ProcessHandle)> =
            pids.iter().filter_map(|&pid| Some((pid, ProcessHandle::open(pid).ok()?))).collect();
        // Membership is checked only once the processes are held, because a pid may have been reused.
        let members = self.processes();
        victims.retain(|(pid, _)| *pid != running.init_pid && members.contains(pid));
        if victims.is_empty() {
            return Ok(false);
        }
        let mut names: Vec<String> = victims.iter().take(NAMES_MAX).map(|(pid, _)| program_name(*pid)).collect();
        if victims.len() > NAMES_MAX {
            names.push(format!("{} more", victims.len() - NAMES_MAX));
        }
        self.record(&format!("{} could not be saved and was ended ({why})", names.join(", ")))?;
        gpu::forget_programs(self.dir, victims.iter().map(|(pid, _)| *pid))?;
        // A stopped process handles SIGTERM only once it is continued.
        self.signal_and_wait(&victims, &[libc::SIGTERM, libc::SIGCONT]);
        self.signal_and_wait(&victims, &[libc::SIGKILL]);
        Ok(true)
    }

    /// Sends the signals, and waits at most [`EXIT_TIMEOUT`] for the processes to exit.
    fn signal_and_wait(&self, victims: &[(i32, ProcessHandle)], signals: &[i32]) {
        for &signal in signals {
            for (_, process) in victims {
                process.signal(signal).log_err();
            }
        }
        let started = Instant::now();
        while started.elapsed() < EXIT_TIMEOUT {
            let members = self.processes();
            if !victims.iter().any(|(pid, _)| members.contains(pid)) {
                return;
            }
            if gpu::is_off(self.dir) {
                gpu::thaw_briefly(self.dir, Instant::now() + EXIT_TIMEOUT).log_err();
            } else {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
    }

    /// Adds a line to two files: one in the job's folder for the controller, one in the run folder for the terminals.
    fn record(&self, line: &str) -> io::Result<()> {
        let mut lines = fs::read_to_string(ended_file(self.dir)).unwrap_or_default();
        // The job chooses its programs' names, and the line is shown on terminals.
        lines.push_str(&line.replace(char::is_control, " "));
        lines.push('\n');
        fs::write(ended_file(self.dir), &lines)?;
        let notice: String = lines
            .lines()
            .map(|line| format!("When job {} had to leave {}, {line}.\n", self.spec.job_id, self.spec.node_name))
            .collect();
        gpun_host::file::replace_unsynced(&self.dir.run().join(ssh_files::ENDED), notice.as_bytes(), 0o644)
    }
}

/// Returns those of `pids` that have `file` open, by its name in `/proc/PID/fd`.
fn holders_of(file: &str, pids: &[i32]) -> Vec<i32> {
    pids.iter().copied().filter(|pid| holds(*pid, Path::new(file))).collect()
}

fn holds(pid: i32, file: &Path) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    descriptors.flatten().any(|entry| fs::read_link(entry.path()).is_ok_and(|target| target == file))
}

/// Returns the program's name in backticks. Its arguments are left out: others read this too, and they may be secret.
fn program_name(pid: i32) -> String {
    let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
    format!("`{}`", String::from_utf8_lossy(&name).trim_end())
}

fn tracer_of(pid: i32) -> Option<i32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix("TracerPid:")?.trim().parse().ok()).filter(|pid| *pid > 0)
}

/// The thing that CRIU was dumping when it failed.
#[derive(Debug, PartialEq, Eq)]
enum Culprit {
    Process(i32),
    /// The inode of a socket that leads out of the job.
    Socket(u64),
    /// `/dev/tty`, which dash and `less` keep open. CRIU refuses it if the terminal is another process's.
    ControllingTerminal,
}

/// Finds the culprit in CRIU's log. The log contains names of the job's files, so the job can forge the result.
fn find_culprit(log: &str) -> Option<Culprit> {
    let mut current = None;
    for line in log.lines() {
        if criu::is_error_line(line) {
            // CRIU checks the terminals after all processes, so the last of those is not to blame.
            return if line.contains("ctty inheritance detected") {
                Some(Culprit::ControllingTerminal)
            } else {
                current
            };
        } else if let Some(pid) = number_after(line, "Dumping task (pid:") {
            current = i32::try_from(pid).ok().map(Culprit::Process);
        } else if line.contains("Dumping external sockets") {
            current = None;
        } else if let Some(inode) =
            number_after(line, "Runaway socket: ino").or_else(|| number_after(line, "Ext stream not supported: ino"))
        {
            // CRIU names the end outside of the job. The job holds its peer.
            let peer = number_after(line, "peer_ino").filter(|peer| *peer > 0);
            current = Some(Culprit::Socket(peer.unwrap_or(inode)));
        }
    }
    None
}

fn number_after(line: &str, marker: &str) -> Option<u64> {
    let (_, rest) = line.split_once(marker)?;
    let digits = rest.trim_start().split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_tells_what_criu_failed_at() {
        let task = |pid: u32| format!("(00.01) Dumping task (pid: {pid} comm: python3)\n");
        let error = "(00.02) Error (criu/files-ext.c:94): Can't dump file 3 of that type\n";
        let harmless = "(00.00) Error (criu/util.c:1): rlimit: Can't setup RLIMIT_NOFILE\n";
        let outside =
            "(00.02) unix: Dumping external sockets\n(00.02) unix: Runaway socket: ino 71 peer_ino 70 family 1\n";
        let terminal = "(00.02) Error (criu/tty.c:1): tty: ctty inheritance detected sid/pgrp 9 (ctty pid_real 6)\n";
        let rows = [
            (format!("{}{terminal}", task(5)), Some(Culprit::ControllingTerminal)),
            (format!("{harmless}{}{}{error}{}", task(5), task(6), task(7)), Some(Culprit::Process(6))),
            (format!("{}{outside}{error}", task(5)), Some(Culprit::Socket(70))),
            (format!("{}(00.02) unix: Dumping external sockets\n{error}", task(5)), None),
            (format!("{error}{}", task(5)), None),
            (task(5), None),
            (format!("Dumping task (pid: 99999999999999999999999)\n{error}"), None),
        ];
        for (log, expected) in rows {
            assert_eq!(find_culprit(&log), expected, "{log}");
        }
    }
}
