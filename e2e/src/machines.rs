//! Simulates separate machines for nodes. Each is a network namespace, connected to the test's namespace by a veth
//! pair, its *cable*.
//!
//! Machine N has the address 10.77.N.2, and the test's end of its cable has 10.77.N.1. The controller listens only on
//! its loopback address, so the test's namespace forwards connections for [`CONTROLLER`] to it.

use std::{
    fs,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
};

use gpun_testkit::Namespaces;
use nix::sched::{CloneFlags, setns, unshare};

use crate::Cluster;

/// The address at which nodes on these machines reach the controller.
pub const CONTROLLER: &str = "10.77.0.1";

/// The network namespace that connects the machines. It applies to the thread that created it, and to everything that
/// this thread starts afterwards.
pub struct Network;

/// A simulated machine with a network namespace of its own.
pub struct Machine {
    namespaces: Namespaces,
    /// The name of the cable's interface in the test's namespace.
    pub(crate) cable: String,
}

/// Runs a program that must succeed. `args` is split at spaces.
pub(crate) fn run(program: &str, args: &str) {
    let ran = Command::new(program).args(args.split(' ')).output().unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(ran.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&ran.stderr));
}

impl Network {
    /// Moves the calling thread into a new network namespace.
    #[allow(clippy::new_without_default)] // It changes the calling thread.
    pub fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("root may make a network");
        run("ip", "link set lo up");
        run("ip", &format!("address add {CONTROLLER}/32 dev lo"));
        // The first option lets the machines reach each other, and the second lets them reach the controller's loopback
        // address. Both belong to the new namespace, and do not affect the host.
        for option in ["ip_forward", "conf/all/route_localnet"] {
            fs::write(format!("/proc/sys/net/ipv4/{option}"), "1").expect("an option of the network");
        }
        Self
    }

    /// Creates machine `number`, and restarts the daemon of `node` on it.
    pub fn machine(&self, cluster: &Cluster, node: &str, number: u8) -> Machine {
        let ControllerLink { address, port } = ControllerLink::read(cluster);
        let rule = format!("PREROUTING -p tcp -d {CONTROLLER} --dport {port} -j DNAT --to-destination {address}");
        let check = Command::new("iptables").args(["-t", "nat", "-C"]).args(rule.split(' ')).output();
        let has_rule = check.expect("iptables").status.success();
        if !has_rule {
            run("iptables", &format!("-t nat -A {rule}"));
        }
        let machine = self.plug(number);
        machine.take_daemon(cluster, node);
        machine
    }

    /// Creates machine `number` and connects it, with nothing running on it.
    pub fn plug(&self, number: u8) -> Machine {
        let namespaces = Namespaces::of_network().expect("root may make a network");
        let machine = Machine { namespaces, cable: format!("cable{number}") };
        let cable = &machine.cable;
        let pid = machine.namespaces.pid();
        run("ip", &format!("link add {cable} type veth peer name eth0 netns {pid}"));
        run("ip", &format!("address add 10.77.{number}.1/24 dev {cable}"));
        run("ip", &format!("link set {cable} up"));
        machine.run(&format!("ip address add 10.77.{number}.2/24 dev eth0"));
        machine.run("ip link set eth0 up");
        machine.run(&format!("ip route add default via 10.77.{number}.1"));
        machine
    }
}

impl Machine {
    /// Returns a command that runs its further arguments in the machine's network.
    pub fn command(&self) -> Command {
        self.namespaces.enter()
    }

    /// Calls `act` on a thread in the machine's network, for example to open a socket there.
    pub fn within<T: Send>(&self, act: impl FnOnce() -> T + Send) -> T {
        let network = fs::File::open(format!("/proc/{}/ns/net", self.namespaces.pid())).expect("its network");
        // `setns` moves the calling thread, and the test's own must stay in its network.
        let joined = std::thread::scope(|scope| {
            scope
                .spawn(|| {
                    setns(&network, CloneFlags::CLONE_NEWNET).expect("root may enter");
                    act()
                })
                .join()
        });
        joined.expect("no panic")
    }

    /// Runs a command that must succeed in the machine's network. `line` is split at spaces.
    pub fn run(&self, line: &str) {
        let ran = self.command().args(line.split(' ')).output().expect("nsenter starts");
        assert!(ran.status.success(), "{line}: {}", String::from_utf8_lossy(&ran.stderr));
    }

    /// Limits each direction of the machine's link.
    pub fn limit_link(&self, mbit_per_s: u32) {
        let shape = format!("root tbf rate {mbit_per_s}mbit burst {mbit_per_s}kb latency 20ms");
        run("tc", &format!("qdisc add dev {} {shape}", self.cable));
        self.run(&format!("tc qdisc add dev eth0 {shape}"));
    }

    /// Kills a node's daemon, wherever it runs, and starts it on this machine.
    pub fn take_daemon(&self, cluster: &Cluster, node: &str) {
        let ControllerLink { address, port } = ControllerLink::read(cluster);
        let pid_file = format!("run/gpund-{node}.pid");
        let line = fs::read(format!("/proc/{}/cmdline", cluster.pid(&pid_file))).expect("its command line");
        let line = String::from_utf8(line).expect("text").replace(&address, &format!("{CONTROLLER}:{port}"));
        cluster.kill(&pid_file);
        let log_file = cluster.dir().join(format!("log/gpund-{node}.log"));
        let log = fs::OpenOptions::new().append(true).open(&log_file).expect("its log");
        let old_log_len = fs::read_to_string(&log_file).expect("its log").len();
        let mut daemon = self.command();
        // The daemon keeps its folders, except that a private vault is mounted over the shared one. So a checkpoint has
        // to travel from node to node, as between machines that share no vault.
        let own_vault = cluster.dir().join(format!("vault-{node}"));
        fs::create_dir_all(&own_vault).expect("a folder for its vault");
        fs::create_dir_all(cluster.dir().join("vault")).expect("a folder for the others' vault");
        daemon.args(["unshare", "--mount", "sh", "-c", "mount --bind \"$0\" \"$1\" && shift && exec \"$@\""]);
        daemon.arg(own_vault).arg(cluster.dir().join("vault"));
        daemon.args(line.trim_end_matches('\0').split('\0')).current_dir("/").process_group(0);
        let daemon = daemon.stdin(Stdio::null()).stdout(log.try_clone().expect("a copy")).stderr(log);
        let mut daemon = daemon.spawn().expect("nsenter starts");
        fs::write(cluster.dir().join(&pid_file), format!("{}\n", daemon.id())).expect("the pid file");
        // `gpun down` stops the daemon. This thread only reaps it.
        std::thread::spawn(move || daemon.wait());
        let attached = format!("attached address=\"{CONTROLLER}:");
        cluster.wait(&format!("{node} is back"), || {
            fs::read_to_string(&log_file).ok().filter(|log| log[old_log_len..].contains(&attached))
        });
        // Clients on another machine could not reach the daemon's socket, so remove it. Doing so any earlier could make
        // the daemon fail while it sets the socket up.
        fs::remove_file(cluster.dir().join(format!("run/step-{node}.sock"))).expect("the daemon's socket");
    }

    /// Returns the machine's IP address.
    pub fn address(&self) -> String {
        format!("10.77.{}.2", self.cable.trim_start_matches("cable"))
    }

    /// Disconnects the machine from the network.
    pub fn cut(&self) {
        run("ip", &format!("link set {} down", self.cable));
    }

    /// Reconnects the machine after [`Machine::cut`].
    pub fn mend(&self) {
        run("ip", &format!("link set {} up", self.cable));
    }
}

/// The loopback address on which the controller really listens for nodes.
struct ControllerLink {
    /// `HOST:PORT`.
    address: String,
    port: String,
}

impl ControllerLink {
    fn read(cluster: &Cluster) -> Self {
        let text = fs::read_to_string(cluster.dir().join("link.addr")).expect("the controller's address");
        let address = text.trim();
        let port = address.rsplit(':').next().expect("a port");
        Self { address: address.to_owned(), port: port.to_owned() }
    }
}
