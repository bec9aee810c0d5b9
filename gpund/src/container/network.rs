//! A sealed job's own network. pasta turns its packets into ordinary connections of this machine, which [`firewall`] restricts.
//!
//! The supervisor makes the namespace, and starts the runtime and CRIU in it. To these it is the machine's network, so connections are
//! saved and restored as those of any job (ADR 0015).

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use crate::launch::spec::{LaunchSpec, Sealed};
use crate::sys::device::Device;
use crate::sys::{Linux, Sys, firewall, program, raw, slot};

/// The same for all jobs, so that they stay right after a move.
const ADDRESS: &str = "169.254.77.2";
const GATEWAY: &str = "169.254.77.1";
/// pasta passes what is sent there on to the machine's name server.
pub const RESOLVER: &str = "169.254.77.53";

const TUN: &str = "/dev/net/tun";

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
fn way_out() -> Option<String> {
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
    /// Where pasta finds it.
    file: PathBuf,
    node_dir: PathBuf,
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
        let (file, tun) = (sealed.stage.join("net"), sealed.stage.join("tun"));
        File::create(&file)?;
        Linux.bind(Path::new(&format!("/proc/self/fd/{}", own.as_raw_fd())), &file)?;
        // The machine's own may be closed to users. Only the supervisor's children see this one.
        Linux.make_device(&tun, &Device::find(Path::new(TUN))?).and_then(|()| Linux.bind(&tun, Path::new(TUN)))?;
        let network = Self { users, own, machines: File::open("/proc/thread-self/ns/net")?, file, node_dir };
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

    /// Starts pasta, which dies with this process, and gives its pid once the job has a route. None: the machine has none itself.
    ///
    /// # Errors
    /// The firewall's rules cannot be set, or pasta does not start. What it says is in this process's standard error.
    pub fn connect(&self) -> io::Result<Option<i32>> {
        self.guard()?;
        let Some(interface) = way_out() else { return Ok(None) };
        let mut command = Command::new(program("pasta").ok_or_else(|| io::Error::other("pasta is not installed"))?);
        command.args([
            "--foreground",
            "--quiet",
            "--runas",
            "0:0",
            "--config-net",
            "-4",
            "-i",
            &interface,
            "-I",
            "eth0",
        ]);
        command.args(["-a", ADDRESS, "-n", "24", "-g", GATEWAY, "--dns-forward", RESOLVER, "--no-map-gw"]);
        // No port is passed on, in either direction.
        command.args(["-t", "none", "-u", "none", "-T", "none", "-U", "none"]);
        command.args(["--netns-only", "--no-netns-quit", "--netns"]).arg(&self.file);
        command.stdin(Stdio::null()).stdout(io::stderr());
        raw::as_root_of(&mut command, &self.users);
        raw::die_with_parent(&mut command);
        let (mut pasta, begun) = (command.spawn()?, Instant::now());
        while self.inside(way_out)?.is_none() {
            if pasta.try_wait()?.is_some() || begun.elapsed() > START_WAIT {
                let _ = pasta.kill();
                return Err(io::Error::other("pasta does not start"));
            }
            std::thread::sleep(Duration::from_micros(500));
        }
        Ok(Some(pasta.id() as i32))
    }
}
