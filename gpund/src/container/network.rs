//! Sets up a sealed job's private network. pasta turns the job's packets into ordinary connections of this machine,
//! which [`firewall`] restricts.
//!
//! The supervisor makes the namespace, and starts the runtime and CRIU in it. They take it for the machine's network,
//! so connections are saved and restored like those of any other job (ADR 0015).
//!
//! Debian and Ubuntu confine pasta with AppArmor. The profile allows files by their paths, and revokes inherited files
//! that it does not allow. So pasta gets a mount namespace in which everything that it reads has an allowed path, and
//! it writes its messages to a pipe.

use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use gpun_host::log::Discard as _;
use nix::fcntl::OFlag;
use nix::sched::{CloneFlags, setns};

use super::helpers::HelperGroup;
use super::hosts;
use super::runtime_error::last_line;
use crate::launch::spec::{LaunchSpec, Sealed};
use crate::sys::device::Device;
use crate::sys::raw::{Lifeline, NetworkNamespace, descriptor_path};
use crate::sys::{Linux, Sys, ensure_dirs, find_program, firewall, raw, slot};

/// The job's address. All jobs have the same one, so that it stays valid after a move.
const ADDRESS: &str = "169.254.77.2";
pub(crate) const GATEWAY: &str = "169.254.77.1";
/// The job's name server. pasta forwards queries for this address to the machine's name server.
pub(crate) const RESOLVER: &str = "169.254.77.53";

const TUN: &str = "/dev/net/tun";

/// The profiles of Debian 12 and 13 both let pasta open a namespace in this folder.
const NAMESPACE_FOLDER: &str = "/run/user/0/netns";

/// The limit for one read of pasta's output: the capacity of a pipe.
const MESSAGES_MAX_BYTES: u64 = 64 << 10;

const PASTA_START_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the package's pasta, which is the tested one, or else the system's.
pub(crate) fn find_pasta() -> Option<PathBuf> {
    let bundled = std::env::current_exe().ok().map(|program| program.with_file_name("pasta"));
    bundled.filter(|path| path.is_file()).or_else(|| find_program("pasta"))
}

/// Returns the reason why this machine cannot run sealed jobs, or `None` if it can.
pub(crate) fn lacking() -> Option<&'static str> {
    if find_pasta().is_none() {
        Some("pasta is not installed")
    } else if find_program("nft").is_none() {
        Some("nftables is not installed")
    } else if !Path::new(TUN).exists() {
        Some("there is no /dev/net/tun")
    } else if !super::allows_user_namespaces(&Linux) {
        Some("the kernel does not allow user namespaces")
    } else {
        None
    }
}

/// Returns the interface of the default route in this thread's network namespace.
pub(crate) fn default_route_interface() -> Option<String> {
    let routes = fs::read_to_string("/proc/thread-self/net/route").ok()?;
    for line in routes.lines() {
        let fields: Vec<&str> = line.split('\t').collect();
        // The default route has neither a destination nor a mask.
        if let [interface, "00000000", _, _, _, _, _, "00000000", ..] = fields[..] {
            return Some(interface.to_owned());
        }
    }
    None
}

/// A sealed job's network namespace. It ends with the supervisor.
pub struct Network {
    /// Owns the network namespace. Its only user is the one as whom pasta runs.
    user_namespace: OwnedFd,
    job_namespace: OwnedFd,
    host_namespace: File,
    node_dir: PathBuf,
    cgroup_parent: String,
    lifeline: Lifeline,
    /// The pipe for pasta's output. Neither end blocks, because a job can make pasta write. What does not fit is lost.
    message_reader: PipeReader,
    message_writer: PipeWriter,
}

impl Network {
    /// Makes a network that has only a loopback interface. The job's staging area must be mounted.
    pub fn new(spec: &LaunchSpec, sealed: &Sealed) -> io::Result<Self> {
        let node_dir = spec.node_dir().to_owned();
        let root_only = vec![(0, slot::of_network(&node_dir), 1)];
        let namespaces = raw::new_namespaces(&[root_only.clone(), root_only], NetworkNamespace::New)?;
        // The machine's own device file may be closed to users. Only the supervisor's children see this one.
        let tun = sealed.stage.join("tun");
        Linux.make_device(&tun, &Device::find(Path::new(TUN))?)?;
        Linux.bind(&tun, Path::new(TUN))?;
        let (reader, writer) = nix::unistd::pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
        let network = Self {
            user_namespace: namespaces.user,
            job_namespace: namespaces.network,
            host_namespace: File::open("/proc/thread-self/ns/net")?,
            node_dir,
            cgroup_parent: spec.cgroup_parent.clone(),
            lifeline: Lifeline::new()?,
            message_reader: reader.into(),
            message_writer: writer.into(),
        };
        network.inside(|| {
            raw::loopback_up()?;
            // The network is the job's own, so it may listen on any port.
            fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0")
        })??;
        Ok(network)
    }

    /// Runs `action` with this thread in the job's network. A child that it starts stays there.
    pub(crate) fn inside<T>(&self, action: impl FnOnce() -> T) -> io::Result<T> {
        setns(&self.job_namespace, CloneFlags::CLONE_NEWNET)?;
        let result = action();
        setns(&self.host_namespace, CloneFlags::CLONE_NEWNET)?;
        Ok(result)
    }

    /// Ensures that the machine's firewall has the rules for guests.
    pub(crate) fn guard(&self) -> io::Result<()> {
        firewall::ensure(&self.node_dir, || Ok(crate::policy::read(&self.node_dir)?.policy.opening))
    }

    /// Sets the firewall's rules, starts pasta, and returns its pid once the job has a route. Returns `None` if the
    /// machine has no default route itself. pasta is killed when the network is dropped or this process ends.
    pub fn connect(&self) -> io::Result<Option<i32>> {
        // The rules come first, so that no packet of the job leaves unfiltered.
        self.guard()?;
        let Some(interface) = default_route_interface() else { return Ok(None) };
        let mut pasta = self.spawn_pasta(&interface)?;
        let started = Instant::now();
        while self.inside(default_route_interface)?.is_none() {
            if started.elapsed() > PASTA_START_TIMEOUT {
                pasta.kill()?;
                pasta.wait()?;
            }
            if let Some(status) = pasta.try_wait()? {
                let why = self.last_message().unwrap_or_else(|| status.to_string());
                return Err(io::Error::other(format!("cannot start pasta: {why}")));
            }
            std::thread::sleep(Duration::from_micros(500));
        }
        Ok(Some(pasta.id() as i32))
    }

    /// Returns the last line that pasta has written since the previous call.
    pub(crate) fn last_message(&self) -> Option<String> {
        let mut bytes = Vec::new();
        // The read fails once the pipe is empty, and keeps what it has got.
        (&self.message_reader).take(MESSAGES_MAX_BYTES).read_to_end(&mut bytes).log_err();
        let text = String::from_utf8_lossy(&bytes);
        let line = last_line(&text);
        (!line.is_empty()).then(|| line.to_owned())
    }

    fn spawn_pasta(&self, interface: &str) -> io::Result<Child> {
        let namespace = Path::new(NAMESPACE_FOLDER).join("job");
        let mut command = Command::new(find_pasta().ok_or_else(|| io::Error::other("pasta is not installed"))?);
        command.args(["--foreground", "--quiet", "--runas", "0:0"]);
        command.args(["--config-net", "-4", "-i", interface, "-I", "eth0"]);
        command.args(["-a", ADDRESS, "-n", "24", "-g", GATEWAY, "--dns-forward", RESOLVER, "--no-map-gw"]);
        // No port is forwarded, in either direction.
        command.args(["-t", "none", "-u", "none", "-T", "none", "-U", "none"]);
        command.args(["--netns-only", "--no-netns-quit", "--netns"]).arg(&namespace);
        command.stdin(Stdio::null()).stdout(self.message_writer.try_clone()?).stderr(self.message_writer.try_clone()?);
        HelperGroup::Small.place(&mut command, &self.cgroup_parent)?;
        self.lifeline.tie(&mut command);
        raw::as_root_of(&mut command, &self.user_namespace);
        // A mount namespace belongs to the thread that makes it, so the supervisor keeps its own.
        std::thread::scope(|scope| {
            let starter = std::thread::Builder::new().spawn_scoped(scope, || {
                self.mount_for_pasta(&namespace)?;
                command.spawn()
            })?;
            starter.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Moves this thread into a new mount namespace with a new `/run`, and binds the job's network at `namespace`.
    fn mount_for_pasta(&self, namespace: &Path) -> io::Result<()> {
        let resolver = Path::new(hosts::RESOLVER);
        let name_servers = fs::read(resolver).unwrap_or_default();
        let run = Path::new("/run");
        Linux.private_mounts()?;
        Linux.mount_memory(run)?;
        Linux.own(run, 0o755, (0, 0))?;
        ensure_dirs(&Linux, Path::new(NAMESPACE_FOLDER))?;
        File::create(namespace)?;
        Linux.bind(&descriptor_path(&self.job_namespace), namespace)?;
        // systemd-resolved makes the file a link into `/run`, which Debian 12's profile does not follow. So a copy is
        // mounted on the link itself.
        if resolver.is_symlink() {
            let copy = run.join("resolv.conf");
            Linux.create(&copy, &name_servers, 0o644, None)?;
            let link = File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(resolver)?;
            Linux.bind(&copy, &descriptor_path(&link))?;
        }
        Ok(())
    }
}
