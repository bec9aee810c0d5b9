//! What keeps a job that has to leave from being saved, and may be ended so that the rest is: an SSH connection that is stuck, and in a
//! session any process. Its user is told which, and why.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use gpun_init::door;

use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::step::record::StepFiles;
use crate::sys::cgroup::Cgroups;
use crate::sys::{Held, Linux, gone_is_fine};

/// Between SIGTERM and SIGKILL, and after that.
const END_WAIT: Duration = Duration::from_secs(3);

/// CRIU saves no process that has another one of these than its container.
const SPACES: [&str; 6] = ["user", "mnt", "net", "pid", "ipc", "uts"];

/// So many are named, and the others counted.
const NAMED_MAX: usize = 4;

/// Ends processes of one job, and notes them.
pub(super) struct Ending<'a> {
    dir: &'a JobDir,
    spec: &'a LaunchSpec,
    cgroups: &'a Cgroups,
    /// The job has to leave its node. For a checkpoint after which it runs on, nothing is ended.
    leaves: bool,
    /// What CRIU has failed at in the last try.
    suspects: Vec<i32>,
}

fn list(dir: &JobDir) -> PathBuf {
    dir.path().join(door::ENDED)
}

/// What was ended so that the job could be saved, in one line.
pub(crate) fn ended(dir: &JobDir) -> Option<String> {
    Some(fs::read_to_string(list(dir)).ok()?.lines().collect::<Vec<_>>().join("; "))
}

impl<'a> Ending<'a> {
    pub(super) fn new(dir: &'a JobDir, spec: &'a LaunchSpec, cgroups: &'a Cgroups, leaves: bool) -> io::Result<Self> {
        gone_is_fine(fs::remove_file(list(dir)))?;
        Ok(Self { dir, spec, cgroups, leaves, suspects: Vec::new() })
    }

    fn processes(&self) -> Vec<i32> {
        self.cgroups.processes(&Linux, &self.spec.cgroup())
    }

    /// Ends a step that does not stand still, if that may be done; else gives the error back.
    pub(super) fn step(&self, step: u32, files: &StepFiles, error: io::Error) -> io::Result<()> {
        if !(self.leaves && (self.spec.moves.session || files.is_connection())) {
            return Err(error);
        }
        let group = format!("{}/step_{step}", self.spec.cgroup());
        self.cgroups.kill(&Linux, &group, END_WAIT)?;
        let what = if files.is_connection() { "an SSH connection" } else { "a step" };
        self.note(&format!("{what} could not be saved and was ended ({error})"))
    }

    /// Ends the processes that have left a namespace of the job's.
    pub(super) fn strangers(&self) -> io::Result<()> {
        let Some(init) = self.dir.read_running()?.filter(|_| self.spec.moves.session) else { return Ok(()) };
        let space = |pid: i32, name| fs::metadata(format!("/proc/{pid}/ns/{name}")).ok().map(|meta| meta.ino());
        let differs =
            |pid: i32, name| space(pid, name).zip(space(init.init_pid, name)).is_some_and(|(its, own)| its != own);
        let strangers = self.processes().into_iter().filter(|pid| SPACES.into_iter().any(|name| differs(*pid, name)));
        self.end(&strangers.collect::<Vec<_>>(), "it has namespaces of its own").map(drop)
    }

    /// After a dump has failed with this log, and the job runs again: ends the process at which CRIU has failed twice in a row. Once
    /// may be a command that was speaking with the controller. True: something was ended.
    pub(super) fn culprits(&mut self, log: &str, why: &str) -> io::Result<bool> {
        let members = self.processes();
        let holds = |pid: &i32, inode: u64| {
            let open = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            open.filter_map(|fd| fs::read_link(fd.path()).ok())
                .any(|to| to.as_os_str() == &*format!("socket:[{inode}]"))
        };
        let found = match blamed(log) {
            Some(Blamed::Process(pid)) => vec![pid],
            Some(Blamed::Socket(inode)) => members.iter().copied().filter(|pid| holds(pid, inode)).collect(),
            None => Vec::new(),
        };
        // A debugger keeps CRIU from the process that it traces.
        let tracers: Vec<i32> =
            members.iter().filter_map(|pid| tracer(*pid)).filter(|pid| members.contains(pid)).collect();
        let (found, why) = if tracers.is_empty() { (found, why) } else { (tracers, "it traces another process") };
        let before = std::mem::replace(&mut self.suspects, found.clone());
        self.end(&found.into_iter().filter(|pid| before.contains(pid)).collect::<Vec<_>>(), why)
    }

    /// Ends those of these processes that are the session's, but never process 1. True: there were some.
    pub(super) fn end(&self, pids: &[i32], why: &str) -> io::Result<bool> {
        let Some(init) = self.dir.read_running()?.filter(|_| self.leaves && self.spec.moves.session) else {
            return Ok(false);
        };
        let mut held: Vec<(i32, Held)> = pids.iter().filter_map(|pid| Some((*pid, Held::open(*pid).ok()?))).collect();
        // After they are held: a number may have become another's.
        let members = self.processes();
        held.retain(|(pid, _)| *pid != init.init_pid && members.contains(pid));
        if held.is_empty() {
            return Ok(false);
        }
        let mut names: Vec<String> = held.iter().take(NAMED_MAX).map(|(pid, _)| name(*pid)).collect();
        names.extend((held.len() > NAMED_MAX).then(|| format!("{} more", held.len() - NAMED_MAX)));
        self.note(&format!("{} could not be saved and was ended ({why})", names.join(", ")))?;
        for signals in [&[libc::SIGTERM, libc::SIGCONT][..], &[libc::SIGKILL]] {
            signals.iter().for_each(|signal| held.iter().for_each(|(_, process)| drop(process.signal(*signal))));
            let begun = Instant::now();
            while begun.elapsed() < END_WAIT
                && self.processes().iter().any(|pid| held.iter().any(|(one, _)| one == pid))
            {
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        Ok(true)
    }

    /// For the controller, and for the job's terminals.
    fn note(&self, line: &str) -> io::Result<()> {
        let all = fs::read_to_string(list(self.dir)).unwrap_or_default() + &line.replace(char::is_control, " ") + "\n";
        fs::write(list(self.dir), &all)?;
        let told: String = all
            .lines()
            .map(|line| format!("When job {} had to leave {}, {line}.\n", self.spec.job_id, self.spec.node_name))
            .collect();
        gpun_proto::file::replace_unsynced(&self.dir.run().join(door::ENDED), told.as_bytes(), 0o644)
    }
}

/// Only the program's name: others read this too, and arguments may be secret.
fn name(pid: i32) -> String {
    format!("`{}`", String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/comm")).unwrap_or_default()).trim_end())
}

fn tracer(pid: i32) -> Option<i32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status.lines().find_map(|line| line.strip_prefix("TracerPid:")?.trim().parse().ok()).filter(|pid| *pid > 0)
}

/// What CRIU was at when it failed.
#[derive(Debug, PartialEq, Eq)]
enum Blamed {
    Process(i32),
    /// A socket, by its inode, that leads out of the job.
    Socket(u64),
}

/// Reads CRIU's log. Names of the job's files are in it, so what is found may be made up.
fn blamed(log: &str) -> Option<Blamed> {
    let after = |line: &str, mark: &str| {
        line.split_once(mark)?.1.trim_start().split(|c: char| !c.is_ascii_digit()).next()?.parse::<u64>().ok()
    };
    let mut at = None;
    for line in log.lines() {
        if super::is_error(line) {
            return at;
        } else if let Some(pid) = after(line, "Dumping task (pid:") {
            at = i32::try_from(pid).ok().map(Blamed::Process);
        } else if line.contains("Dumping external sockets") {
            at = None;
        } else if let Some(inode) =
            after(line, "Runaway socket: ino").or_else(|| after(line, "Ext stream not supported: ino"))
        {
            // That is the end outside of the job.
            at = Some(Blamed::Socket(after(line, "peer_ino").filter(|peer| *peer > 0).unwrap_or(inode)));
        }
    }
    None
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
        let rows = [
            (format!("{harmless}{}{}{error}{}", task(5), task(6), task(7)), Some(Blamed::Process(6))),
            (format!("{}{outside}{error}", task(5)), Some(Blamed::Socket(70))),
            (format!("{}(00.02) unix: Dumping external sockets\n{error}", task(5)), None),
            (format!("{error}{}", task(5)), None),
            (task(5), None),
            (format!("Dumping task (pid: 99999999999999999999999)\n{error}"), None),
        ];
        for (log, right) in rows {
            assert_eq!(blamed(&log), right, "{log}");
        }
    }
}
