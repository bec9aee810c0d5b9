//! Three machines with a controller each, and a login node. Each has a network, a cluster's folder and a node of its own.

use std::{fs, ops::Deref, path::Path};

use crate::{Cluster, Machine, Network, Ran, User, clock::preload, cluster, machines, program};

/// The sizes of each node.
const SIZE: &str = "--cpus 4 --mem 2000";

/// One machine. Commands of users reach its sockets from anywhere.
pub struct Site {
    cluster: Cluster,
    /// Its node's name.
    pub name: String,
    /// Its network.
    pub machine: Machine,
}

impl Deref for Site {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Site {
    /// Runs `gpun` as root in the machine's network.
    pub fn try_gpun(&self, line: &str) -> Ran {
        let (enter, mut command) = (self.machine.command(), self.command_of(User::Root, Path::new("nsenter")));
        command.args(enter.get_args()).arg(program("gpun")).args(line.split(' '));
        command.env("LD_PRELOAD", preload(self.work(), "slow")).env("GPUN_TEST_SLOW", self.work().join("slow"));
        cluster::run(command, None)
    }

    /// The same, for what has to succeed; gives its output.
    #[track_caller]
    pub fn gpun(&self, line: &str) -> String {
        let ran = self.try_gpun(line);
        assert_eq!(ran.code, 0, "gpun {line} on {}: {ran:?}\n{}", self.name, self.logs());
        ran.out
    }

    /// Begins a cluster with these settings.
    pub fn begin(&self, toml: &str) {
        self.begin_with(toml, "");
    }

    /// Begins a cluster with these settings, and with these lines in `[controller]`.
    pub fn begin_with(&self, toml: &str, controller: &str) {
        let (address, name) = (self.machine.address(), &self.name);
        let own = format!(
            "[controller]\n{controller}link_address = \"{address}:6817\"\n[[node]]\nname = \"{name}\"\ncpus = 4\nmem = 2000\n"
        );
        fs::write(self.dir().join("gpunion.toml"), format!("{toml}{own}")).expect("the folder takes a file");
        self.gpun("up");
    }

    /// Joins by an invitation that `other` makes with this option.
    pub fn join(&self, other: &Self, option: &str) -> String {
        let invitation = other.gpun(&format!("invite {option}"));
        let invitation = invitation.rsplit_once("gpun join ").expect("an invitation").1.trim();
        self.gpun(&format!("join {invitation} --name {} {SIZE}", self.name))
    }

    /// The number of its controller.
    pub fn number(&self) -> u64 {
        gpun_proto::folders::first_controller(self.dir()).unwrap_or(0)
    }

    /// Makes each sync of its daemons take a second, or not any more.
    pub fn slow_disk(&self, is_slow: bool) {
        if is_slow { self.touch("slow") } else { fs::remove_file(self.work().join("slow")).expect("it was slow") }
    }
}

/// The machines `m1` to `m4`; the last is the login node.
pub struct Campus(pub [Site; 4]);

impl Campus {
    /// Nothing runs on them yet. The calling thread gets a new network, which connects them.
    pub fn empty() -> Self {
        let network = Network::new();
        Self([1, 2, 3, 4].map(|at| Site {
            cluster: Cluster::empty(),
            name: format!("m{at}"),
            machine: network.plug(at),
        }))
    }

    /// A cluster with these settings, made as the manual says.
    pub fn up(toml: &str) -> Self {
        let campus = Self::empty();
        let [first, second, third, login] = &campus.0;
        first.begin(toml);
        login.join(first, "--submit");
        second.join(first, "--controller");
        let said = third.join(second, "--controller");
        assert!(said.contains("controller 3 runs; there are 3 now"), "{said}");
        campus
    }

    /// The machine of the controller that leads, as this one is told.
    pub fn leader(&self, asked: &Site) -> &Site {
        asked.wait("somebody leads", || {
            let list = asked.run(User::Root, "gpun", &["controller", "list"]).out;
            let line = list.lines().find(|line| line.contains(" leader "))?;
            self.0.iter().find(|site| line.contains(&format!(" {}:", site.machine.address())))
        })
    }

    /// A controller's machine other than this one.
    pub fn other_than(&self, site: &Site) -> &Site {
        self.0.iter().find(|other| other.name != site.name && other.number() > 0).expect("another controller")
    }

    /// Lets these machines reach only each other; none: all reach all.
    pub fn split(&self, part: &[&Site]) {
        machines::run("iptables", "-F FORWARD");
        for other in self.0.iter().filter(|site| part.iter().all(|one| one.name != site.name)) {
            for (one, other) in part.iter().map(|one| (one.machine.address(), other.machine.address())) {
                machines::run("iptables", &format!("-A FORWARD -s {one} -d {other} -j DROP"));
                machines::run("iptables", &format!("-A FORWARD -s {other} -d {one} -j DROP"));
            }
        }
    }

    /// Waits until so many controllers answer the leader, and all nodes are attached to it.
    #[track_caller]
    pub fn wait_whole(&self, controllers: usize) {
        let login = &self.0[3];
        let list = |args: &[&str]| login.run(User::Root, "gpun", args).out;
        let is_whole = || {
            let members = list(&["controller", "list"]);
            let answer =
                members.lines().filter(|line| line.contains(" leader ") || line.contains(" follower ")).count();
            let nodes = login.run(User::Root, "sinfo", &["-hN", "-t", "idle,mixed,alloc", "-o", "%N"]).out;
            answer == controllers && nodes.lines().count() == 4 && !list(&["machines"]).contains(" -\n")
        };
        let whole = crate::poll(crate::DEADLINE, || is_whole().then_some(()));
        let logs = || self.0.iter().map(|site| site.logs()).collect::<String>();
        assert!(whole.is_some(), "{}{}{}", list(&["controller", "list"]), list(&["machines"]), logs());
    }
}

impl Drop for Campus {
    fn drop(&mut self) {
        // Without a majority no job can be put back.
        self.0.iter().for_each(|site| drop(site.try_gpun("down --keep-jobs")));
        self.0.iter().for_each(|site| site.power_off());
    }
}
