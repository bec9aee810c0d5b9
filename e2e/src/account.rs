//! Creates users with an account and a home folder, which `ssh` needs.

use std::{fs, io::Write, os::unix::fs::chown, path::Path, process::Command};

use crate::{Cluster, Ran, User, cluster::run};

/// Gives a user id a name on all machines of the test. Without one, it is refused on a login node.
pub fn add_account(name: &str, uid: u32) {
    append_account(name, uid, Path::new("/"));
}

fn append_account(name: &str, uid: u32, home: &Path) {
    let mut accounts = fs::File::options().append(true).open("/etc/passwd").expect("the accounts");
    writeln!(accounts, "{name}:x:{uid}:{uid}::{}:/bin/bash", home.display()).expect("an account");
}

/// A user of one cluster, whose home is the folder of the same name in the cluster's work folder.
#[derive(Clone, Copy)]
pub struct Account<'a> {
    cluster: &'a Cluster,
    name: &'static str,
    uid: u32,
}

impl<'a> Account<'a> {
    /// Adds the user to `/etc/passwd`, of which the test's sandbox has its own copy. Writes the output of `gpun
    /// ssh-config` to the user's `~/.ssh/config`.
    pub fn new(cluster: &'a Cluster, name: &'static str, uid: u32) -> Self {
        let home = cluster.work().join(name);
        fs::create_dir(&home).expect("a home");
        chown(&home, Some(uid), Some(uid)).expect("the home's owner can be changed");
        append_account(name, uid, &home);
        let account = Self { cluster, name, uid };
        account.sh("mkdir .ssh; gpun ssh-config --here > .ssh/config");
        account
    }

    /// Returns a command that runs a shell line as this user, in the home folder.
    pub fn shell(&self, line: &str) -> Command {
        let mut shell = self.cluster.shell(User::Guest(self.uid), line);
        let home = self.cluster.work().join(self.name);
        shell.env("HOME", &home).env("USER", self.name).current_dir(home);
        shell
    }

    /// Runs a shell line as this user, and waits for its end.
    pub fn run(&self, line: &str) -> Ran {
        run(self.shell(line), None)
    }

    /// Runs a shell line that must succeed, and returns its standard output.
    #[track_caller]
    pub fn sh(&self, line: &str) -> String {
        let ran = self.run(line);
        assert_eq!(ran.code, 0, "{line}: {ran:?}\n{}", self.cluster.logs());
        ran.out
    }

    /// Starts a session, and returns its job id.
    #[track_caller]
    pub fn session(&self, options: &str) -> u32 {
        let printed = self.sh(&format!("gpun session start --mem=500 {options}"));
        printed.split(' ').nth(1).and_then(|number| number.parse().ok()).expect(&printed)
    }
}

impl Cluster {
    /// Drains the node on which a job runs, and then resumes it. Returns the output of `gpun drain`.
    #[track_caller]
    pub fn move_job(&self, job: u32) -> String {
        let node = self.shown(job, "BatchHost");
        self.sh(User::Root, &format!("gpun drain --now --node {node} && gpun resume --node {node} > /dev/null"))
    }
}
