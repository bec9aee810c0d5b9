//! A sealed job's own network. pasta turns its packets into ordinary connections of this machine, which [`firewall`] restricts.
//!
//! The supervisor makes the namespace, and starts the runtime and CRIU in it. To these it is the machine's network, so connections are
//! saved and restored as those of any job (ADR 0015).
//!
//! Debian and Ubuntu confine pasta with AppArmor. Its profile allows files by their paths, and takes away inherited files that it does
//! not allow. So pasta gets mounts of its own, in which all that it reads has an allowed path, and it writes to a pipe.

use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};

use super::helpers::HelperGroup;
use super::hosts;
use super::runtime_error::last_line;
use crate::launch::spec::{LaunchSpec, Sealed};
use crate::sys::device::Device;
use crate::sys::raw::Lifeline;
use crate::sys::{Linux, Sys, ensure_dirs, firewall, program, raw, slot};

/// The same for all jobs, so that they stay right after a move.
const ADDRESS: &str = "169.254.77.2";
pub(crate) const GATEWAY: &str = "169.254.77.1";
/// pasta passes what is sent there on to the machine's name server.
pub const RESOLVER: &str = "169.254.77.53";

const TUN: &str = "/dev/net/tun";

/// The profiles of Debian 12 and 13 both let pasta open a namespace in this folder.
const NAMESPACE_FOLDER: &str = "/run/user/0/netns";

/// The most that is read at once of what pasta has written: as much as a pipe holds.
const MESSAGES_MAX_BYTES: u64 = 64 << 10;

/// How long pasta may take to start.
const START_WAIT: Duration = Duration::from_secs(30);

/// What this machine lacks to run sealed jobs.
pub fn lacking() -> Option<&'static str> {
    let needs = [
        (program("pasta").is_some(), "pasta is not installed"),
        (program("nft").is_some(), "nftables is not installed"),
        (Path::new(TUN).exists(), "there is no /dev/net/tun"),
        (super::allows_user_namespaces(&Linux), "the kernel allows no user namespaces"),
    ];
    needs.into_iter().find_map(|(has, what)| (!has).then_some(what))
}

/// The interface of the default route in this thread's network.
pub(crate) fn way_out() -> Option<String> {
    let routes = fs::read_to_string("/proc/thread-self/net/route").ok()?;
    let is_default = |words: &Vec<&str>| words.get(1) == Some(&"00000000") && words.get(7) == Some(&"00000000");
    routes.lines().map(|line| line.split('\t').collect()).find(is_default).map(|words| words[0].to_owned())
}

/// The namespace. It ends with the supervisor.
pub struct Network {
    /// Owns it, and has one user: pasta's.
    users: OwnedFd,
    own: OwnedFd,
    machines: File,
    node_dir: PathBuf,
    cgroup_parent: String,
    lifeline: Lifeline,
    /// pasta's output. Neither end blocks: a job can make pasta write, and what the pipe cannot hold is lost.
    messages: (PipeReader, PipeWriter),
}

impl Network {
    /// Makes it, with nothing but its loopback interface. The job's stage is mounted.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn new(spec: &LaunchSpec, sealed: &Sealed) -> io::Result<Self> {
        let node_dir = spec.node_dir().to_owned();
        let root = vec![(0, slot::of_network(&node_dir), 1)];
        let [users, own] = raw::new_spaces(&[root.clone(), root], true)?;
        let tun = sealed.stage.join("tun");
        // The machine's own may be closed to users. Only the supervisor's children see this one.
        Linux.make_device(&tun, &Device::find(Path::new(TUN))?).and_then(|()| Linux.bind(&tun, Path::new(TUN)))?;
        let (reader, writer) = nix::unistd::pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
        let network = Self {
            users,
            own,
            machines: File::open("/proc/thread-self/ns/net")?,
            node_dir,
            cgroup_parent: spec.cgroup_parent.clone(),
            lifeline: Lifeline::new()?,
            messages: (reader.into(), writer.into()),
        };
        network.inside(|| {
            raw::loopback_up().and_then(|()| fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"))
        })??;
        Ok(network)
    }

    /// Does something in it, such as starting a child.
    ///
    /// # Errors
    /// It cannot be entered, or left.
    pub fn inside<T>(&self, act: impl FnOnce() -> T) -> io::Result<T> {
        setns(&self.own, CloneFlags::CLONE_NEWNET)?;
        let done = act();
        setns(&self.machines, CloneFlags::CLONE_NEWNET)?;
        Ok(done)
    }

    /// Sees to it that the machine's firewall has the rules for guests.
    ///
    /// # Errors
    /// It has not.
    pub fn guard(&self) -> io::Result<()> {
        firewall::ensure(&self.node_dir, || Ok(crate::policy::read(&self.node_dir)?.policy.opening))
    }

    /// Starts pasta, and returns its pid once the job has a route. `None`: the machine has no route itself. pasta is killed when the
    /// network is dropped or this process ends.
    ///
    /// # Errors
    /// The firewall's rules cannot be set, or pasta does not start.
    pub fn connect(&self) -> io::Result<Option<i32>> {
        self.guard()?;
        let Some(interface) = way_out() else { return Ok(None) };
        let mut pasta = self.spawn_pasta(&interface)?;
        let begun = Instant::now();
        while self.inside(way_out)?.is_none() {
            if begun.elapsed() > START_WAIT {
                pasta.kill()?;
                pasta.wait()?;
            }
            if let Some(status) = pasta.try_wait()? {
                let why = self.last_message().unwrap_or_else(|| status.to_string());
                return Err(io::Error::other(format!("pasta does not start: {why}")));
            }
            std::thread::sleep(Duration::from_micros(500));
        }
        Ok(Some(pasta.id() as i32))
    }

    /// Returns the last line that pasta has written since the previous call.
    pub(crate) fn last_message(&self) -> Option<String> {
        let mut bytes = Vec::new();
        // The read fails once the pipe is empty, and keeps what it has got.
        let _ = (&self.messages.0).take(MESSAGES_MAX_BYTES).read_to_end(&mut bytes);
        let text = String::from_utf8_lossy(&bytes);
        let line = last_line(&text);
        (!line.is_empty()).then(|| line.to_owned())
    }

    fn spawn_pasta(&self, interface: &str) -> io::Result<Child> {
        let namespace = Path::new(NAMESPACE_FOLDER).join("job");
        let mut command = Command::new(program("pasta").ok_or_else(|| io::Error::other("pasta is not installed"))?);
        command.args(["--foreground", "--quiet", "--runas", "0:0"]);
        command.args(["--config-net", "-4", "-i", interface, "-I", "eth0"]);
        command.args(["-a", ADDRESS, "-n", "24", "-g", GATEWAY, "--dns-forward", RESOLVER, "--no-map-gw"]);
        // No port is passed on, in either direction.
        command.args(["-t", "none", "-u", "none", "-T", "none", "-U", "none"]);
        command.args(["--netns-only", "--no-netns-quit", "--netns"]).arg(&namespace);
        command.stdin(Stdio::null()).stdout(self.messages.1.try_clone()?).stderr(self.messages.1.try_clone()?);
        HelperGroup::Small.place(&mut command, &self.cgroup_parent)?;
        self.lifeline.tie(&mut command);
        raw::as_root_of(&mut command, &self.users);
        // A mount namespace belongs to the thread that makes it, so the supervisor keeps its own.
        std::thread::scope(|scope| {
            let starter = std::thread::Builder::new().spawn_scoped(scope, || {
                self.mount_for_pasta(&namespace)?;
                command.spawn()
            })?;
            starter.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Moves this thread into a new mount namespace, whose `/run` is new and has the network's namespace at that path.
    fn mount_for_pasta(&self, namespace: &Path) -> io::Result<()> {
        let resolver = Path::new(hosts::RESOLVER);
        let name_servers = fs::read(resolver).unwrap_or_default();
        let run = Path::new("/run");
        Linux.private_mounts()?;
        Linux.mount_memory(run)?;
        Linux.own(run, 0o755, (0, 0))?;
        ensure_dirs(&Linux, Path::new(NAMESPACE_FOLDER))?;
        File::create(namespace)?;
        Linux.bind(&path_of(&self.own), namespace)?;
        // systemd-resolved makes it a link into `/run`, which Debian 12's profile does not follow. The link itself is covered.
        if resolver.is_symlink() {
            let copy = run.join("resolv.conf");
            Linux.create(&copy, &name_servers, 0o644, None)?;
            let link = File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(resolver)?;
            Linux.bind(&copy, &path_of(&link))?;
        }
        Ok(())
    }
}

fn path_of(descriptor: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd()).into()
}
