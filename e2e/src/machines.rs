//! Nodes as machines of their own: each in a network namespace, with one cable to that of the test. The controller listens on its
//! loopback address only, so the test's side of the cables hands on what is for it.

use std::{
    fs,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
};

use nix::sched::{CloneFlags, setns, unshare};

use crate::{Cluster, wait_until};

/// Where nodes find the controller.
pub const CONTROLLER: &str = "10.77.0.1";

/// The network between them. Of the thread that made it, and of whatever that starts from then on.
pub struct Network;

/// A node in a namespace of its own.
pub struct Machine {
    /// Keeps the namespace.
    holder: Child,
    cable: String,
}

pub(crate) fn run(program: &str, args: &str) {
    let ran = Command::new(program).args(args.split(' ')).output().unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(ran.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&ran.stderr));
}

impl Network {
    /// Leaves the machine's own network for a new one.
    #[allow(clippy::new_without_default)] // It changes the calling thread.
    pub fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("root may make a network");
        run("ip", "link set lo up");
        run("ip", &format!("address add {CONTROLLER}/32 dev lo"));
        // These are the new network's own.
        for option in ["ip_forward", "conf/all/route_localnet"] {
            fs::write(format!("/proc/sys/net/ipv4/{option}"), "1").expect("an option of the network");
        }
        Self
    }

    /// Starts the daemon of a node anew, on the machine of this number.
    pub fn machine(&self, cluster: &Cluster, node: &str, number: u8) -> Machine {
        let (link, port) = link(cluster);
        let handed_on = format!("-p tcp -d {CONTROLLER} --dport {port} -j DNAT --to-destination {link}");
        let rule = |way: &str| {
            Command::new("iptables").args(format!("-t nat {way} PREROUTING {handed_on}").split(' ')).output()
        };
        if !rule("-C").expect("iptables").status.success() {
            run("iptables", &format!("-t nat -A PREROUTING {handed_on}"));
        }
        let machine = self.plug(number);
        machine.take_daemon(cluster, node);
        machine
    }

    /// A machine on which nothing runs yet.
    pub fn plug(&self, number: u8) -> Machine {
        let mut hold = Command::new("unshare");
        let holder = hold.args(["--net", "sleep", "infinity"]).stdin(Stdio::null()).spawn().expect("unshare starts");
        let own = fs::read_link("/proc/thread-self/ns/net").expect("a network");
        wait_until("the machine's network", || {
            fs::read_link(format!("/proc/{}/ns/net", holder.id())).ok().filter(|net| *net != own)
        });
        let machine = Machine { holder, cable: format!("cable{number}") };
        let (cable, pid) = (&machine.cable, machine.holder.id());
        run("ip", &format!("link add {cable} type veth peer name eth0 netns {pid}"));
        run("ip", &format!("address add 10.77.{number}.1/24 dev {cable}"));
        run("ip", &format!("link set {cable} up"));
        machine.run("ip link set lo up");
        machine.run(&format!("ip address add 10.77.{number}.2/24 dev eth0"));
        machine.run("ip link set eth0 up");
        machine.run(&format!("ip route add default via 10.77.{number}.1"));
        machine
    }
}

impl Machine {
    /// What runs another command there, which follows.
    pub fn command(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.holder.id())).arg("--");
        command
    }

    /// Does something in its network, such as opening a socket.
    pub fn within<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        let network = fs::File::open(format!("/proc/{}/ns/net", self.holder.id())).expect("its network");
        let enter = || setns(&network, CloneFlags::CLONE_NEWNET).map(|()| act());
        std::thread::scope(|scope| scope.spawn(enter).join()).expect("no panic").expect("root may enter")
    }

    /// Runs a command on the machine.
    pub fn run(&self, line: &str) {
        let ran = self.command().args(line.split(' ')).output().expect("nsenter starts");
        assert!(ran.status.success(), "{line}: {}", String::from_utf8_lossy(&ran.stderr));
    }

    /// Kills a node's daemon, wherever it runs, and starts it on this machine.
    pub fn take_daemon(&self, cluster: &Cluster, node: &str) {
        let (link, port) = link(cluster);
        let pid_file = format!("run/gpund-{node}.pid");
        let line = fs::read(format!("/proc/{}/cmdline", cluster.pid(&pid_file))).expect("its command line");
        let line = String::from_utf8(line).expect("text").replace(&link, &format!("{CONTROLLER}:{port}"));
        cluster.kill(&pid_file);
        let log_file = cluster.dir().join(format!("log/gpund-{node}.log"));
        let log = fs::OpenOptions::new().append(true).open(&log_file).expect("its log");
        let before = fs::read_to_string(&log_file).expect("its log").len();
        let mut daemon = self.command();
        // It has the folders that it was started with, and a vault of its own.
        let own = cluster.dir().join(format!("vault-{node}"));
        fs::create_dir_all(&own).expect("a folder for its vault");
        fs::create_dir_all(cluster.dir().join("vault")).expect("a folder for the others' vault");
        daemon.args(["unshare", "--mount", "sh", "-c", "mount --bind \"$0\" \"$1\" && shift && exec \"$@\""]);
        daemon.arg(own).arg(cluster.dir().join("vault"));
        daemon.args(line.trim_end_matches('\0').split('\0')).current_dir("/").process_group(0);
        let daemon = daemon.stdin(Stdio::null()).stdout(log.try_clone().expect("a copy")).stderr(log);
        let mut daemon = daemon.spawn().expect("nsenter starts");
        fs::write(cluster.dir().join(&pid_file), format!("{}\n", daemon.id())).expect("the pid file");
        // `gpun down` ends it.
        std::thread::spawn(move || daemon.wait());
        let attached = format!("attached address=\"{CONTROLLER}:");
        cluster.wait(&format!("{node} is back"), || {
            fs::read_to_string(&log_file).ok().filter(|log| log[before..].contains(&attached))
        });
        // On another machine nobody would find its socket. Not earlier: a daemon that is still setting it up would fail.
        fs::remove_file(cluster.dir().join(format!("run/step-{node}.sock"))).expect("the daemon's socket");
    }

    /// Its address.
    pub fn address(&self) -> String {
        format!("10.77.{}.2", self.cable.trim_start_matches("cable"))
    }

    /// Pulls its cable out.
    pub fn cut(&self) {
        run("ip", &format!("link set {} down", self.cable));
    }

    /// Puts it back.
    pub fn mend(&self) {
        run("ip", &format!("link set {} up", self.cable));
    }
}

/// The controller's own address, and its port.
fn link(cluster: &Cluster) -> (String, String) {
    let link = fs::read_to_string(cluster.dir().join("link.addr")).expect("the controller's address");
    (link.trim().to_owned(), link.trim().rsplit(':').next().expect("a port").to_owned())
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
