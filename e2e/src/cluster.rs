//! Starts a whole cluster on this machine with `gpun up`, and runs users' commands against it.

use std::{
    fs,
    io::Write,
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use gpun_testkit::disk::{FileSystem, LARGE_DISK_GIB};

use crate::{DEADLINE, Leftovers, poll, program, traffic::Traffic, wait_until};

/// The user who runs a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum User {
    Root,
    /// A user with this uid and gid, who has no entry in the user database.
    Guest(u32),
}

/// The result of a command that has ended.
#[derive(Debug)]
pub struct Ran {
    /// The exit code, or -1 if a signal ended the command.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// A cluster in a temporary folder. On drop it is stopped with `gpun down`, and its files are removed.
///
/// Its log gets an entry without effect every few seconds.
pub struct Cluster {
    dir: PathBuf,
    work: PathBuf,
    /// The extra arguments of `gpun up`.
    args: Vec<String>,
    /// The daemons' limit of open files. `None` means that they inherit the test's.
    open_files_limit: Option<u64>,
    _traffic: Traffic,
    _temp: tempfile::TempDir,
}

/// The folder in which clusters are created by default.
const DEFAULT_PARENT: &str = "/var/tmp";

/// `e2e/sandbox` links `gpun` here if the target folder is on the same mount, which saves a copy for each cluster.
const LINKED_PROGRAM: &str = "/var/tmp/.gpun";

/// The number of lines that [`Cluster::logs`] shows of each log.
const LOG_TAIL_LINES: usize = 30;

/// The settings with which a cluster is first started.
struct ClusterSetup<'a> {
    parent: &'a Path,
    args: &'a [&'a str],
    /// The text of `gpunion.toml`.
    cluster_toml: &'a str,
    /// The text of `gpund.toml`, if there is one.
    machine_toml: Option<&'a str>,
    open_files_limit: Option<u64>,
}

impl<'a> ClusterSetup<'a> {
    fn new(args: &'a [&'a str], cluster_toml: &'a str) -> Self {
        Self { parent: Path::new(DEFAULT_PARENT), args, cluster_toml, machine_toml: None, open_files_limit: None }
    }
}

impl Cluster {
    /// Starts a cluster with `args` as arguments of `gpun up`, and `toml` as its `gpunion.toml`.
    pub fn up(args: &[&str], toml: &str) -> Self {
        Self::up_with(&ClusterSetup::new(args, toml))
    }

    /// Starts a cluster like [`Cluster::up`], with all its files below `parent`. The files that are written before
    /// `gpun up` are synced, so they survive a simulated power cut.
    pub fn up_in(parent: &Path, args: &[&str], toml: &str) -> Self {
        Self::up_with(&ClusterSetup { parent, ..ClusterSetup::new(args, toml) })
    }

    /// Starts a cluster like [`Cluster::up`], whose daemons may each have at most `files` open files.
    pub fn up_with_files(args: &[&str], toml: &str, files: u64) -> Self {
        Self::up_with(&ClusterSetup { open_files_limit: Some(files), ..ClusterSetup::new(args, toml) })
    }

    /// Starts a cluster with `toml` as its `gpunion.toml`, and `machine` as its `gpund.toml`.
    pub fn up_on(toml: &str, machine: &str) -> Self {
        Self::up_with(&ClusterSetup { machine_toml: Some(machine), ..ClusterSetup::new(&[], toml) })
    }

    /// Creates the folders of a cluster, without writing any settings or starting anything.
    pub fn empty() -> Self {
        Self::create_folders(Path::new(DEFAULT_PARENT))
    }

    /// Unpacks the cluster that `e2e/released/write` has packed for a release, at its former path. Starts nothing.
    pub fn of_release(commit: &str) -> Self {
        let temp = tempfile::Builder::new().prefix(&format!("gpe{commit}")).rand_bytes(0).tempdir_in(DEFAULT_PARENT);
        let cluster = Self::in_folder(temp.expect("a temporary folder"));
        cluster.sh(
            User::Root,
            &format!("tar -C .. --numeric-owner -xf '{}/released/{commit}.tar.gz'", env!("CARGO_MANIFEST_DIR")),
        );
        cluster
    }

    fn create_folders(parent: &Path) -> Self {
        Self::in_folder(tempfile::Builder::new().prefix("gpe").tempdir_in(parent).expect("a temporary folder"))
    }

    fn in_folder(temp: tempfile::TempDir) -> Self {
        let dir = temp.path().join("c");
        let work = temp.path().join("w");
        fs::create_dir(&dir).expect("a folder");
        fs::create_dir(&work).expect("a folder");
        set_mode(temp.path(), 0o755);
        set_mode(&dir, 0o755);
        set_mode(&work, 0o777);
        // Guests run a copy of `gpun`, because the target folder may be closed to them, as it is below root's home.
        let copy = temp.path().join("gpun");
        if fs::hard_link(LINKED_PROGRAM, &copy).is_err() {
            fs::copy(program("gpun"), copy).expect("the program can be copied");
        }
        let traffic = Traffic::start(dir.clone());
        Self { dir, work, args: Vec::new(), open_files_limit: None, _traffic: traffic, _temp: temp }
    }

    fn up_with(setup: &ClusterSetup<'_>) -> Self {
        let mut cluster = Self::create_folders(setup.parent);
        cluster.args = setup.args.iter().map(|arg| (*arg).to_owned()).collect();
        cluster.open_files_limit = setup.open_files_limit;
        fs::write(cluster.dir.join("gpunion.toml"), setup.cluster_toml).expect("gpunion.toml can be written");
        if let Some(toml) = setup.machine_toml {
            fs::write(cluster.dir.join("gpund.toml"), toml).expect("gpund.toml can be written");
        }
        if setup.parent == Path::new(DEFAULT_PARENT) {
            // `gpun up` then need not copy itself.
            let bin = cluster.dir.join("bin");
            fs::create_dir(&bin).expect("a folder");
            fs::hard_link(cluster.dir.with_file_name("gpun"), bin.join("gpun")).expect("a link on one disk");
        } else {
            let folder = fs::File::open(setup.parent).expect("a folder");
            nix::unistd::syncfs(&folder).expect("the disk can be synced");
        }
        cluster.start();
        cluster
    }

    /// Mounts a new disk on a path in the cluster's folder. It has another order of names than the host's, and `noatime`.
    pub fn mount_own_disk(&self, path: &str) {
        let mut mount = Command::new("mount");
        mount.arg("-onoatime");
        FileSystem::Ext4.mount_new(mount, &self.dir.join(path), LARGE_DISK_GIB).expect("root may mount");
    }

    /// Runs `gpun up` on the cluster's folder, which starts the daemons that are not running.
    pub fn start(&self) {
        let mut command = match self.open_files_limit {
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

    /// Returns the arguments of `gpun` that start this cluster.
    pub fn up_args(&self) -> Vec<String> {
        let first = ["up".to_owned(), "--dir".to_owned(), self.dir.to_string_lossy().into_owned()];
        first.into_iter().chain(self.args.iter().cloned()).collect()
    }

    /// Stops the daemons as their systemd service does, while a fake `systemctl` reports the machine as `system_state`.
    /// Returns what that printed.
    pub fn stop_service(&self, system_state: &str) -> String {
        let systemctl = self.work().join("systemctl");
        fs::write(&systemctl, format!("#!/bin/sh\necho {system_state}\n")).expect("the folder is ours");
        set_mode(&systemctl, 0o755);
        let mut stop = self.command(User::Root, "gpun");
        stop.args(["down", "--service"]).env("PATH", self.work()).env("MAINPID", "1");
        let ran = run(stop, None);
        assert!(ran.out.contains("is down"), "{ran:?}");
        ran.out
    }

    /// Kills all daemons and jobs at once and removes their cgroups and mounts, as if the machine had lost power.
    pub fn power_off(&self) {
        let dir = self.dir.to_string_lossy().into_owned();
        // This takes several rounds: a process may start another before it dies, and only empty cgroups can be removed.
        wait_until("all its processes are gone", || {
            let mut living = processes(&["gpun", &dir]);
            living.extend(["runc", "/proc/self/exe"].into_iter().flat_map(|program| processes(&[program, &dir])));
            let groups = self.leftovers().cgroups;
            for group in groups.iter().rev() {
                let members = fs::read_to_string(format!("{group}/cgroup.procs")).unwrap_or_default();
                // A process of another PID namespace can be listed as 0, which would kill the test's own group.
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

    /// Returns the cluster's folder, which commands find through `GPUN_DIR`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the work folder, in which commands run. Every user and job may write to it.
    pub fn work(&self) -> &Path {
        &self.work
    }

    /// Runs one of our commands, such as `squeue`, in the work folder, and waits for its end.
    pub fn run(&self, user: User, name: &str, args: &[&str]) -> Ran {
        self.run_with(user, name, args, None)
    }

    /// Runs one of our commands like [`Cluster::run`], with this standard input.
    pub fn run_with(&self, user: User, name: &str, args: &[&str], stdin: Option<&[u8]>) -> Ran {
        let mut command = self.command(user, name);
        command.args(args);
        run(command, stdin)
    }

    /// Returns a command that runs `gpun` under the name `name`, for this cluster.
    pub fn command(&self, user: User, name: &str) -> Command {
        let gpun = match user {
            User::Root => program("gpun"),
            User::Guest(_) => self.dir.with_file_name("gpun"),
        };
        let mut command = self.command_of(user, &gpun);
        command.arg0(name);
        command
    }

    /// Returns a command that runs any program in the work folder, with a minimal environment that points to this
    /// cluster.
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

    /// Returns a command that runs a line in bash, with our commands on the PATH.
    pub fn shell(&self, user: User, line: &str) -> Command {
        let mut command = self.command_of(user, Path::new("/bin/bash"));
        command.env("PATH", format!("{}/bin:/usr/bin:/bin", self.dir.display())).arg("-c").arg(line);
        command
    }

    /// Runs a shell line that must succeed, and returns its standard output.
    #[track_caller]
    pub fn sh(&self, user: User, line: &str) -> String {
        let ran = run(self.shell(user, line), None);
        assert_eq!(ran.code, 0, "{line}: {ran:?}\n{}", self.logs());
        ran.out
    }

    /// Runs `sbatch`, which must succeed, and returns the job's id.
    pub fn sbatch(&self, user: User, args: &[&str]) -> u32 {
        self.run_sbatch(user, args, None)
    }

    /// Runs `sbatch` with `script` on its standard input, and returns the job's id.
    pub fn sbatch_script(&self, user: User, args: &[&str], script: &[u8]) -> u32 {
        self.run_sbatch(user, args, Some(script))
    }

    fn run_sbatch(&self, user: User, args: &[&str], stdin: Option<&[u8]>) -> u32 {
        let mut all = vec!["--parsable"];
        all.extend(args);
        let ran = self.run_with(user, "sbatch", &all, stdin);
        ran.out.trim().parse().unwrap_or_else(|_| panic!("sbatch {args:?}: {ran:?}\n{}", self.logs()))
    }

    /// Returns what `squeue -o FORMAT` prints for a job, or `None` if the job is unknown or the output is empty.
    pub fn field(&self, job: u32, format: &str) -> Option<String> {
        let ran = self.run(User::Root, "squeue", &["-h", "-t", "all", "-j", &job.to_string(), "-o", format]);
        if ran.code != 0 || ran.out.trim().is_empty() {
            return None;
        }
        Some(ran.out.trim_end().to_owned())
    }

    /// Returns the job's state, such as `RUNNING`, or an empty string if the job is unknown.
    pub fn state(&self, job: u32) -> String {
        self.field(job, "%T").unwrap_or_default()
    }

    /// Waits like [`wait_until`]. On a timeout, the panic also shows the queue, the leftovers and the logs.
    #[track_caller]
    pub fn wait<T>(&self, what: &str, done: impl FnMut() -> Option<T>) -> T {
        let Some(value) = poll(DEADLINE, done) else {
            let queue = self.run(User::Root, "squeue", &["-t", "all", "-o", "%i %j %T %N %r"]).out;
            panic!("{what}: not after {} s\n{queue}{:?}\n{}", DEADLINE.as_secs(), self.leftovers(), self.logs())
        };
        value
    }

    /// Waits until a file in the work folder has grown by at least `more` lines.
    #[track_caller]
    pub fn wait_more_lines(&self, name: &str, more: usize) {
        let wanted = self.read(name).lines().count() + more;
        self.wait(&format!("{name} grows"), || (self.read(name).lines().count() >= wanted).then_some(()));
    }

    /// Creates an empty file in the work folder, to signal a job that waits for it.
    pub fn touch(&self, name: &str) {
        fs::write(self.work.join(name), "").expect("the work folder is writable");
    }

    /// Waits until the job is in this state, such as `RUNNING`.
    #[track_caller]
    pub fn wait_state(&self, job: u32, state: &str) {
        self.wait(&format!("job {job} is {state}"), || (self.state(job) == state).then_some(()));
    }

    /// Waits until the job has ended in any way, and returns its final state.
    #[track_caller]
    pub fn wait_over(&self, job: u32) -> String {
        self.wait(&format!("job {job} ends"), || {
            let state = self.state(job);
            match state.as_str() {
                "PENDING" | "RUNNING" | "COMPLETING" | "SUSPENDED" | "CONFIGURING" => None,
                _ => Some(state),
            }
        })
    }

    /// Returns the value of one key in the output of `scontrol show job`.
    pub fn shown(&self, job: u32, key: &str) -> String {
        let ran = self.run(User::Root, "scontrol", &["show", "job", "-o", &job.to_string()]);
        let found = ran.out.split_whitespace().find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
        found.unwrap_or_else(|| panic!("no {key} in {ran:?}")).to_owned()
    }

    /// Returns the text of a file in the work folder, or an empty string if it cannot be read.
    pub fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.work.join(name)).unwrap_or_default()).into_owned()
    }

    /// Returns the text of a file in the work folder, or `None` if it cannot be read.
    pub fn read_if(&self, name: &str) -> Option<String> {
        fs::read_to_string(self.work.join(name)).ok()
    }

    /// Returns the pid in a pid file, whose path is relative to the cluster's folder.
    pub fn pid(&self, file: &str) -> i32 {
        let text = fs::read_to_string(self.dir.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
        text.trim().parse().expect("a pid file holds a number")
    }

    /// Sends SIGKILL to the process in a pid file, and waits until it has exited.
    pub fn kill(&self, file: &str) {
        let pid = self.pid(file);
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        wait_until("the process is gone", || has_exited(pid).then_some(()));
    }

    /// Waits until no job is running or completing and none has leftovers. Then checks that all CPUs are free.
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

    /// Returns the cgroups and mounts of this cluster's jobs that still exist.
    pub fn leftovers(&self) -> Leftovers {
        Leftovers::of(&self.dir)
    }

    /// Returns the end of each daemon's log, for the message of a failing test.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        for entry in fs::read_dir(self.dir.join("log")).into_iter().flatten().flatten() {
            let log = fs::read_to_string(entry.path()).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(LOG_TAIL_LINES).collect();
            text += &format!("--- {}\n", entry.path().display());
            for line in tail.iter().rev() {
                text += &format!("{line}\n");
            }
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let dir = self.dir.to_string_lossy().into_owned();
        let ran = self.run(User::Root, "gpun", &["down", "--dir", &dir]);
        Leftovers::remove_cgroups(&self.dir);
        // A second panic would abort the process before the test's other values are dropped.
        if ran.code != 0 && !std::thread::panicking() {
            panic!("gpun down: {ran:?}");
        }
    }
}

/// Runs a command to its end and captures its output. Without `stdin`, its input is `/dev/null`.
pub(crate) fn run(mut command: Command, stdin: Option<&[u8]>) -> Ran {
    command.stdin(if stdin.is_some() { Stdio::piped() } else { Stdio::null() });
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    if let (Some(bytes), Some(mut pipe)) = (stdin, child.stdin.take()) {
        // The command may exit without reading its input. Its exit code and output say why.
        let _ = pipe.write_all(bytes);
    }
    let Output { status, stdout, stderr } = child.wait_with_output().expect("the command ends");
    Ran {
        code: status.code().unwrap_or(-1),
        out: String::from_utf8_lossy(&stdout).into_owned(),
        err: String::from_utf8_lossy(&stderr).into_owned(),
    }
}

pub(crate) fn has_exited(pid: i32) -> bool {
    // A zombie counts as exited, because its parent may not have reaped it yet. But while it has other threads, they
    // still hold its files.
    if fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|threads| threads.count() > 1) {
        return false;
    }
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state follows the command name, which is in parentheses.
    let state = stat.rsplit(')').next().and_then(|rest| rest.trim().chars().next());
    matches!(state, None | Some('Z'))
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("the folder is ours");
}

/// Returns the pids of the processes whose command line contains all of these words.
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
