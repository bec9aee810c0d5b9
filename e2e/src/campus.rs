//! Simulates a cluster of four machines: three with a controller each, and a login node. Each machine has its own
//! network namespace, cluster folder and node.

use std::{
    fs,
    ops::Deref,
    path::{Path, PathBuf},
    sync::Mutex,
};

use crate::{Cluster, Machine, Network, Ran, User, clock::build_preload_library, cluster, machines, program};

/// The options of `gpun join` that set the size of a node.
const NODE_SIZE: &str = "--cpus 4 --mem 2000";

/// One machine of a [`Campus`]. Users' commands reach it through Unix sockets, so they need not run in its network.
pub struct Site {
    cluster: Cluster,
    /// The name of the machine's node.
    pub name: String,
    /// The machine's network namespace.
    pub machine: Machine,
    gpun: Mutex<PathBuf>,
}

/// A direction of a machine's link, as the machine sees it.
#[derive(Clone, Copy, Debug)]
pub enum LinkDirection {
    Sent,
    Received,
}

impl Deref for Site {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Site {
    /// Creates the machine `m{number}`, with nothing running on it.
    pub fn plug(network: &Network, number: u8) -> Self {
        let (name, machine) = (format!("m{number}"), network.plug(number));
        Self { cluster: Cluster::empty(), name, machine, gpun: program("gpun").into() }
    }

    /// Returns the bytes that have passed the machine's link.
    pub fn link_bytes(&self, direction: LinkDirection) -> u64 {
        // These are the columns of the switch's counters.
        let column = match direction {
            LinkDirection::Sent => 2,
            LinkDirection::Received => 10,
        };
        let script = format!("awk '/{}:/ {{ print ${column} }}' /proc/net/dev", self.machine.cable);
        self.sh(User::Root, &script).trim().parse().expect("a number")
    }

    /// Makes [`Site::gpun`] run this program, and so start the daemons beside it.
    pub fn install(&self, gpun: PathBuf) {
        *self.gpun.lock().expect("no thread has panicked") = gpun;
    }

    /// Runs `gpun` as root in the machine's network. `line` is split into arguments at spaces.
    pub fn try_gpun(&self, line: &str) -> Ran {
        let enter = self.machine.command();
        let mut command = self.command_of(User::Root, Path::new("nsenter"));
        command.args(enter.get_args()).arg(&*self.gpun.lock().expect("no thread has panicked")).args(line.split(' '));
        // The daemons that `gpun` starts inherit the library, through which `slow_disk` delays their syncs.
        command
            .env("LD_PRELOAD", build_preload_library(self.work(), "slow"))
            .env("GPUN_TEST_SLOW", self.work().join("slow"));
        cluster::run(command, None)
    }

    /// Runs `gpun` like [`Site::try_gpun`], checks that it succeeds, and returns its standard output.
    #[track_caller]
    pub fn gpun(&self, line: &str) -> String {
        let ran = self.try_gpun(line);
        assert_eq!(ran.code, 0, "gpun {line} on {}: {ran:?}\n{}", self.name, self.logs());
        ran.out
    }

    /// Starts the daemons that are not running, with `passwd` as their list of accounts.
    #[track_caller]
    pub fn up_with_accounts(&self, passwd: &str) {
        fs::write(self.work().join("passwd"), passwd).expect("the accounts can be written");
        let mut command = self.command_of(User::Root, Path::new("nsenter"));
        command.args(self.machine.command().get_args());
        command
            .args(["unshare", "-m", "sh", "-c", "mount --bind passwd /etc/passwd && \"$0\" up"])
            .arg(program("gpun"));
        let ran = cluster::run(command, None);
        assert_eq!(ran.code, 0, "{ran:?}\n{}", self.logs());
    }

    /// Starts stopped machines at the same time, because each waits for a majority of the controllers.
    pub fn start_together(sites: &[Self]) {
        std::thread::scope(|scope| sites.iter().for_each(|site| drop(scope.spawn(|| site.gpun("up")))));
    }

    /// Starts a new cluster on this machine, with `toml` in its `gpunion.toml`.
    pub fn begin(&self, toml: &str) {
        self.begin_with(toml, "");
    }

    /// Starts a new cluster like [`Site::begin`], with the lines of `controller` in the table `[controller]`.
    pub fn begin_with(&self, toml: &str, controller: &str) {
        let address = self.machine.address();
        let name = &self.name;
        let own = format!(
            "[controller]\n{controller}link_address = \"{address}:6817\"\n[[node]]\nname = \"{name}\"\ncpus = 4\nmem = 2000\n"
        );
        fs::write(self.dir().join("gpunion.toml"), format!("{toml}{own}")).expect("gpunion.toml can be written");
        self.gpun("up");
    }

    /// Joins the cluster of `other`, which runs `gpun invite` with `option`. Returns the output of `gpun join`.
    pub fn join(&self, other: &Self, option: &str) -> String {
        self.join_with(other, option, NODE_SIZE)
    }

    /// Works like [`Site::join`], with these options for the size of the node.
    pub fn join_with(&self, other: &Self, option: &str, size: &str) -> String {
        let invitation = other.gpun(&format!("invite {option}"));
        let invitation = invitation.rsplit_once("gpun join ").expect("an invitation").1.trim();
        self.gpun(&format!("join {invitation} --name {} {size}", self.name))
    }

    /// Returns the number of the machine's controller, or 0 if it has none.
    pub fn number(&self) -> u64 {
        gpun_host::folders::first_controller(self.dir()).unwrap_or(0)
    }

    /// Makes each sync of the machine's daemons take a second, or restores the normal speed.
    pub fn slow_disk(&self, is_slow: bool) {
        if is_slow { self.touch("slow") } else { fs::remove_file(self.work().join("slow")).expect("it was slow") }
    }

    /// Runs one of our commands as root, and returns its standard output even if it fails.
    fn query(&self, name: &str, args: &[&str]) -> String {
        self.run(User::Root, name, args).out
    }

    /// Returns whether the condition of [`Campus::wait_whole`] holds, as seen from this machine.
    fn sees_whole_campus(&self, controllers: usize) -> bool {
        let members = self.query("gpun", &["controller", "list"]);
        let answering = members.lines().filter(|line| line.contains(" leader ") || line.contains(" follower ")).count();
        let nodes = self.query("sinfo", &["-hN", "-t", "idle,mixed,alloc", "-o", "%N"]);
        answering == controllers && nodes.lines().count() == 4 && !self.query("gpun", &["machines"]).contains(" -\n")
    }
}

/// The machines `m1` to `m4`; the last is the login node.
pub struct Campus(pub [Site; 4]);

impl Campus {
    /// Creates the machines, with nothing running on them. The calling thread moves into a new network that connects
    /// them.
    pub fn empty() -> Self {
        let network = Network::new();
        Self([1, 2, 3, 4].map(|number| Site::plug(&network, number)))
    }

    /// Starts a cluster with these settings on all four machines, following the manual.
    pub fn up(toml: &str) -> Self {
        let campus = Self::empty();
        campus.start(toml);
        campus
    }

    /// Does what [`Campus::up`] does on existing machines.
    pub fn start(&self, toml: &str) {
        let [first, second, third, login] = &self.0;
        crate::add_account("alice", 61001);
        crate::add_account("bob", 61002);
        first.begin(toml);
        login.join(first, "--submit");
        second.join(first, "--controller");
        let printed = third.join(second, "--controller");
        assert!(printed.contains("controller 3 is running; there are now 3"), "{printed}");
    }

    /// Waits until `asked` reports a leading controller, and returns that controller's machine.
    pub fn leader(&self, asked: &Site) -> &Site {
        asked.wait("somebody leads", || {
            let list = asked.run(User::Root, "gpun", &["controller", "list"]).out;
            let line = list.lines().find(|line| line.contains(" leader "))?;
            self.0.iter().find(|site| line.contains(&format!(" {}:", site.machine.address())))
        })
    }

    /// Returns a machine other than `site` that has a controller.
    pub fn other_than(&self, site: &Site) -> &Site {
        self.0.iter().find(|other| other.name != site.name && other.number() > 0).expect("another controller")
    }

    /// Partitions the network, so that the machines in `part` reach only each other. An empty `part` heals the network.
    pub fn split(&self, part: &[&Site]) {
        machines::run("iptables", "-F FORWARD");
        for outsider in &self.0 {
            if part.iter().any(|member| member.name == outsider.name) {
                continue;
            }
            for member in part {
                let inside = member.machine.address();
                let outside = outsider.machine.address();
                machines::run("iptables", &format!("-A FORWARD -s {inside} -d {outside} -j DROP"));
                machines::run("iptables", &format!("-A FORWARD -s {outside} -d {inside} -j DROP"));
            }
        }
    }

    /// Waits until exactly `controllers` controllers are the leader or its followers, and all nodes are attached to the
    /// leader.
    #[track_caller]
    pub fn wait_whole(&self, controllers: usize) {
        let login = &self.0[3];
        if crate::poll(crate::DEADLINE, || login.sees_whole_campus(controllers).then_some(())).is_none() {
            let members = login.query("gpun", &["controller", "list"]);
            let machines = login.query("gpun", &["machines"]);
            let logs: String = self.0.iter().map(|site| site.logs()).collect();
            panic!("{members}{machines}{logs}");
        }
    }
}

impl Drop for Campus {
    fn drop(&mut self) {
        // Keep the jobs, because they cannot be requeued once the controllers have lost their majority.
        for site in &self.0 {
            site.try_gpun("down --keep-jobs");
        }
        for site in &self.0 {
            site.power_off();
        }
    }
}
