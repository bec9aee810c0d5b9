//! A whole cluster on this machine, as `gpun up` makes it.

use std::{
    fs,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{DEADLINE, Leftovers, poll, program, wait_until};

/// Who runs a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum User {
    /// The superuser.
    Root,
    /// Somebody without an entry in the user directory.
    Guest(u32),
}

/// A command that ended.
#[derive(Debug)]
pub struct Ran {
    /// Exit status.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// A cluster, its folder and a folder for files of jobs.
pub struct Cluster {
    dir: PathBuf,
    work: PathBuf,
    args: Vec<String>,
    /// The hard limit of open files of its daemons, if they have one of their own.
    files: Option<u64>,
    _temp: tempfile::TempDir,
}

impl Cluster {
    /// A cluster with these arguments of `gpun up` and this configuration.
    pub fn up(args: &[&str], toml: &str) -> Self {
        Self::up_limited(Path::new("/var/tmp"), args, (toml, None), None)
    }

    /// The same, with all its files below this folder. What is there before `gpun up` is on the disk.
    pub fn up_in(parent: &Path, args: &[&str], toml: &str) -> Self {
        Self::up_limited(parent, args, (toml, None), None)
    }

    /// The same, with daemons that may open no more than this many files each.
    pub fn up_with_files(args: &[&str], toml: &str, files: u64) -> Self {
        Self::up_limited(Path::new("/var/tmp"), args, (toml, None), Some(files))
    }

    /// A cluster with this configuration, and this `gpund.toml`.
    pub fn up_on(toml: &str, machine: &str) -> Self {
        Self::up_limited(Path::new("/var/tmp"), &[], (toml, Some(machine)), None)
    }

    /// The folders of a cluster, in which nothing was written or started.
    pub fn empty() -> Self {
        Self::folders(Path::new("/var/tmp"))
    }

    fn folders(parent: &Path) -> Self {
        let temp = tempfile::Builder::new().prefix("gpe").tempdir_in(parent).expect("a temporary folder");
        let dir = temp.path().join("c");
        let work = temp.path().join("w");
        fs::create_dir(&dir).expect("a folder");
        fs::create_dir(&work).expect("a folder");
        for path in [temp.path(), &dir, &work] {
            open_up(path);
        }
        // Guests can't enter every target folder (such as one below root's home), so their commands are a copy.
        fs::copy(program("gpun"), temp.path().join("gpun")).expect("the program can be copied");
        Self { dir, work, args: Vec::new(), files: None, _temp: temp }
    }

    fn up_limited(parent: &Path, args: &[&str], (toml, machine): (&str, Option<&str>), files: Option<u64>) -> Self {
        let mut cluster = Self::folders(parent);
        (cluster.args, cluster.files) = (args.iter().map(|arg| (*arg).to_owned()).collect(), files);
        fs::write(cluster.dir.join("gpunion.toml"), toml).expect("the folder takes a file");
        machine
            .iter()
            .for_each(|toml| fs::write(cluster.dir.join("gpund.toml"), toml).expect("the folder takes a file"));
        if parent != Path::new("/var/tmp") {
            let folder = fs::File::open(parent).expect("a folder");
            nix::unistd::syncfs(&folder).expect("the disk takes it");
        }
        cluster.start();
        cluster
    }

    /// `gpun up` on the folder: starts what is not running.
    pub fn start(&self) {
        let mut command = match self.files {
            None => self.command(User::Root, "gpun"),
            Some(files) => {
                let mut command = self.command_of(User::Root, Path::new("prlimit"));
                command.arg(format!("--nofile={files}:{files}")).arg(program("gpun"));
                command
            }
        };
        command.args(self.up_args());
        let ran = run(command, None);
        assert_eq!(ran.code, 0, "gpun up: {ran:?}\n{}", self.logs());
    }

    /// What `gpun` gets to start it.
    pub fn up_args(&self) -> Vec<String> {
        let first = ["up".to_owned(), "--dir".to_owned(), self.dir.to_string_lossy().into_owned()];
        first.into_iter().chain(self.args.iter().cloned()).collect()
    }

    /// Ends all that runs, at once, as if the machine had lost its power.
    pub fn power_off(&self) {
        let dir = self.dir.to_string_lossy().into_owned();
        wait_until("all its processes are gone", || {
            let mut living = processes(&["gpun", &dir]);
            living.extend(processes(&["runc", &dir]));
            let groups = self.leftovers().cgroups;
            for group in groups.iter().rev() {
                let members = fs::read_to_string(format!("{group}/cgroup.procs")).unwrap_or_default();
                living.extend(members.lines().filter_map(|pid| pid.parse::<i32>().ok()).filter(|pid| *pid > 0));
                let _ = fs::remove_dir(group);
            }
            for pid in &living {
                let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
            }
            (living.is_empty() && groups.is_empty()).then_some(())
        });
        for point in self.leftovers().mounts.iter().rev() {
            let _ = Command::new("umount").args(["-l", point]).status();
        }
    }

    /// The cluster's folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A folder that jobs may write to; anyone may.
    pub fn work(&self) -> &Path {
        &self.work
    }

    /// Runs a command of ours in the work folder.
    pub fn run(&self, user: User, name: &str, args: &[&str]) -> Ran {
        self.run_with(user, name, args, None)
    }

    /// Runs a command of ours in the work folder with this standard input.
    pub fn run_with(&self, user: User, name: &str, args: &[&str], stdin: Option<&[u8]>) -> Ran {
        let mut command = self.command(user, name);
        command.args(args);
        run(command, stdin)
    }

    /// The command, not yet started: `gpun` by another name, for the cluster.
    pub fn command(&self, user: User, name: &str) -> Command {
        let guests = self.dir.with_file_name("gpun");
        let mut command = self.command_of(user, &if user == User::Root { program("gpun") } else { guests });
        command.arg0(name);
        command
    }

    /// A command of any program, not yet started, for the cluster.
    pub fn command_of(&self, user: User, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.work).env_clear();
        command
            .env("PATH", "/usr/bin:/bin")
            .env("GPUN_DIR", &self.dir)
            .env("HOME", "/")
            .env("LANG", "C.UTF-8")
            .env("TZ", "UTC");
        if let User::Guest(uid) = user {
            command.uid(uid).gid(uid);
        }
        command
    }

    /// A line for a shell that finds our commands, not yet started.
    pub fn shell(&self, user: User, line: &str) -> Command {
        let mut command = self.command_of(user, Path::new("/bin/bash"));
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", self.dir.display())).arg("-c").arg(line);
        command
    }

    /// Runs a shell line that has to succeed, and gives its output.
    #[track_caller]
    pub fn sh(&self, user: User, line: &str) -> String {
        let ran = run(self.shell(user, line), None);
        assert_eq!(ran.code, 0, "{line}: {ran:?}\n{}", self.logs());
        ran.out
    }

    /// Submits and gives the job's number.
    pub fn sbatch(&self, user: User, args: &[&str]) -> u32 {
        let mut all = vec!["--parsable"];
        all.extend(args);
        let ran = self.run(user, "sbatch", &all);
        ran.out.trim().parse().unwrap_or_else(|_| panic!("sbatch {args:?}: {ran:?}\n{}", self.logs()))
    }

    /// Submits a script of this text and gives the job's number.
    pub fn sbatch_script(&self, user: User, args: &[&str], script: &[u8]) -> u32 {
        let mut all = vec!["--parsable"];
        all.extend(args);
        let ran = self.run_with(user, "sbatch", &all, Some(script));
        ran.out.trim().parse().unwrap_or_else(|_| panic!("sbatch {args:?}: {ran:?}\n{}", self.logs()))
    }

    /// A field of a job, as `squeue -o` prints it; nothing for a job that is not known.
    pub fn field(&self, job: u32, format: &str) -> Option<String> {
        let ran = self.run(User::Root, "squeue", &["-h", "-t", "all", "-j", &job.to_string(), "-o", format]);
        (ran.code == 0 && !ran.out.trim().is_empty()).then(|| ran.out.trim_end().to_owned())
    }

    /// The job's state, long.
    pub fn state(&self, job: u32) -> String {
        self.field(job, "%T").unwrap_or_default()
    }

    /// [`wait_until`] that shows the queue and the logs as they are when it gives up.
    #[track_caller]
    pub fn wait<T>(&self, what: &str, done: impl FnMut() -> Option<T>) -> T {
        let Some(value) = poll(DEADLINE, done) else {
            let queue = self.run(User::Root, "squeue", &["-t", "all", "-o", "%i %j %T %N %r"]).out;
            panic!("{what}: not after {} s\n{queue}{:?}\n{}", DEADLINE.as_secs(), self.leftovers(), self.logs())
        };
        value
    }

    /// Waits until a file of the work folder has so many lines more than now.
    #[track_caller]
    pub fn wait_more_lines(&self, name: &str, more: usize) {
        let lines = || self.read(name).lines().count();
        let before = lines();
        self.wait(&format!("{name} grows"), || (lines() >= before + more).then_some(()));
    }

    /// Makes an empty file in the work folder, for a job that waits for it.
    pub fn touch(&self, name: &str) {
        fs::write(self.work.join(name), "").expect("the work folder takes a file");
    }

    /// Waits for a state.
    #[track_caller]
    pub fn wait_state(&self, job: u32, state: &str) {
        self.wait(&format!("job {job} is {state}"), || (self.state(job) == state).then_some(()));
    }

    /// Waits until the job is over, whatever its end; gives its state.
    #[track_caller]
    pub fn wait_over(&self, job: u32) -> String {
        let state = || {
            Some(self.state(job)).filter(|state| {
                !matches!(state.as_str(), "PENDING" | "RUNNING" | "COMPLETING" | "SUSPENDED" | "CONFIGURING")
            })
        };
        self.wait(&format!("job {job} ends"), state)
    }

    /// One key of `scontrol show job`.
    pub fn shown(&self, job: u32, key: &str) -> String {
        let ran = self.run(User::Root, "scontrol", &["show", "job", "-o", &job.to_string()]);
        let found = ran.out.split_whitespace().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
        found.unwrap_or_else(|| panic!("no {key} in {ran:?}")).to_owned()
    }

    /// A file in the work folder; empty if it is not there.
    pub fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.work.join(name)).unwrap_or_default()).into_owned()
    }

    /// What is in a file of the work folder, if it is there.
    pub fn read_if(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.work.join(name)).ok()
    }

    /// The process in a pid file of the cluster's folder.
    pub fn pid(&self, file: &str) -> i32 {
        let text = fs::read_to_string(self.dir.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
        text.trim().parse().expect("a pid file holds a number")
    }

    /// `kill -9` of the process in a pid file, and the wait for its end.
    pub fn kill(&self, file: &str) {
        let pid = self.pid(file);
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        wait_until("the process is gone", || gone(pid).then_some(()));
    }

    /// Waits until no job holds anything and nothing of any is left.
    #[track_caller]
    pub fn wait_clean(&self) {
        let nothing = Leftovers::default();
        self.wait("nothing is left of any job", || {
            let ran = self.run(User::Root, "squeue", &["-h", "-t", "R,CG", "-o", "%i"]);
            (ran.code == 0 && ran.out.trim().is_empty() && self.leftovers() == nothing).then_some(())
        });
        let used = self.run(User::Root, "sinfo", &["-h", "-o", "%C"]).out;
        assert!(used.lines().all(|line| line.trim().starts_with("0/")), "CPUs are still taken: {used}");
    }

    /// Cgroups and mounts of this cluster's jobs.
    pub fn leftovers(&self) -> Leftovers {
        Leftovers::of(&self.dir)
    }

    /// The daemons' logs, for a failing test.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        for entry in fs::read_dir(self.dir.join("log")).into_iter().flatten().flatten() {
            let log = fs::read_to_string(entry.path()).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(30).collect();
            text += &format!("--- {}\n", entry.path().display());
            tail.iter().rev().for_each(|line| text += &format!("{line}\n"));
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let dir = self.dir.to_string_lossy().into_owned();
        let ran = self.run(User::Root, "gpun", &["down", "--dir", &dir]);
        Leftovers::remove_cgroups(&self.dir);
        if ran.code != 0 && !std::thread::panicking() {
            panic!("gpun down: {ran:?}");
        }
    }
}

pub(crate) fn run(mut command: Command, stdin: Option<&[u8]>) -> Ran {
    command.stdin(if stdin.is_some() { Stdio::piped() } else { Stdio::null() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    if let (Some(bytes), Some(mut pipe)) = (stdin, child.stdin.take()) {
        use std::io::Write;
        let _ = pipe.write_all(bytes);
    }
    let Output { status, stdout, stderr } = child.wait_with_output().expect("the command ends");
    Ran {
        code: status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&stdout).into_owned(),
        err: String::from_utf8_lossy(&stderr).into_owned(),
    }
}

fn gone(pid: i32) -> bool {
    // A zombie is dead enough: whoever started it may not have looked yet. But its other threads still hold its files.
    if fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1) {
        return false;
    }
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit(')').next().and_then(|rest| rest.trim().chars().next()).is_none_or(|state| state == 'Z')
}

fn open_up(path: &Path) {
    use std::os::unix::fs::PermissionsExt;
    let mode = if path.ends_with("w") { 0o777 } else { 0o755 };
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("the folder is ours");
}

/// The processes whose command line has all of these words.
pub fn processes(words: &[&str]) -> Vec<i32> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").expect("/proc").flatten() {
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else { continue };
        let line = String::from_utf8_lossy(&fs::read(entry.path().join("cmdline")).unwrap_or_default()).into_owned();
        if words.iter().all(|word| line.contains(word)) {
            found.push(pid);
        }
    }
    found
}
