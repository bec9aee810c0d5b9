//! Users with an account and a home, as `ssh` needs them.

use std::{fs, io::Write, os::unix::fs::chown, process::Command};

use crate::{Cluster, Ran, User, cluster::run};

/// A user of one cluster. The home is `NAME` in the work folder.
#[derive(Clone, Copy)]
pub struct Account<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    uid: u32,
}

impl<'a> Account<'a> {
    /// Adds it to `/etc/passwd`, which is the sandbox's own, with what `gpun ssh-config` prints in `~/.ssh/config`.
    pub fn new(cluster: &'a Cluster, name: &'static str, uid: u32) -> Self {
        let home = cluster.work().join(name);
        fs::create_dir(&home).and_then(|()| chown(&home, Some(uid), Some(uid))).expect("a home");
        let mut accounts = fs::File::options().append(true).open("/etc/passwd").expect("the accounts");
        writeln!(accounts, "{name}:x:{uid}:{uid}::{}:/bin/bash", home.display()).expect("an account");
        let account = Self { cluster, name, uid };
        account.sh("mkdir .ssh; gpun ssh-config --here > .ssh/config");
        account
    }

    /// A line for a shell in the home, not yet started.
    pub fn shell(&self, line: &str) -> Command {
        let (mut shell, home) = (self.cluster.shell(User::Guest(self.uid), line), self.cluster.work().join(self.name));
        shell.env("HOME", &home).env("USER", self.name).current_dir(home);
        shell
    }

    /// Runs a line.
    pub fn run(&self, line: &str) -> Ran {
        run(self.shell(line), None)
    }

    /// Runs a line that has to succeed, and gives its output.
    #[track_caller]
    pub fn sh(&self, line: &str) -> String {
        let ran = self.run(line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}\n{}", self.cluster.logs());
        ran.out
    }

    /// Starts a session, and gives its number.
    #[track_caller]
    pub fn session(&self, options: &str) -> u32 {
        let said = self.sh(&format!("gpun session start --mem=500 {options}"));
        said.split(' ').nth(1).and_then(|number| number.parse().ok()).expect(&said)
    }
}

impl Cluster {
    /// Takes back the node on which a job runs, and lends it again. Gives what `gpun drain` said.
    #[track_caller]
    pub fn move_job(&self, job: u32) -> String {
        let node = self.shown(job, "BatchHost");
        self.sh(User::Root, &format!("gpun drain --now --node {node} && gpun resume --node {node} > /dev/null"))
    }
}
