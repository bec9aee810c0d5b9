//! Checks the users, groups and files that `gpunion.toml` names.
//!
//! They change without an edit of the file, so they never keep a controller from starting again. `gpun reload` refuses
//! one that is new in the file and cannot be used. The others cause warnings.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use gpun_core::{State, partition::Partition, settings::Settings};
use gpun_host::folders;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use toml::{Table, Value};
use x509_parser::time::ASN1Time;

use super::{Config, FILE_NAME, offer::cluster_keys};
use crate::{api::access::read_key, filter::check_syntax, users::UserDirectory};

#[derive(Debug, PartialEq)]
enum Reference {
    Operator(String),
    Group(String),
    ProxyUser(String),
    /// Releases have accepted a partition without a name, so a controller must start with one.
    Partition(String),
    Filter(PathBuf),
    Certificate {
        chain: PathBuf,
        key: PathBuf,
    },
    TokenKey(PathBuf),
    File {
        key: &'static str,
        path: PathBuf,
    },
}

impl Reference {
    fn check(&self, dir: &Path) -> anyhow::Result<()> {
        let users = UserDirectory::default();
        match self {
            Self::Operator(name) => ensure!(
                users.uid_of_user(name).is_some(),
                "cluster.operators names `{name}`, who is not a user here: correct or remove the name, because whoever \
                 gets it is an operator"
            ),
            Self::Group(name) => ensure!(
                users.gid_of_group(name).is_some(),
                "allow_groups names `{name}`, which is not a group here: correct or remove the name"
            ),
            Self::ProxyUser(name) => ensure!(
                users.uid_of_user(name).is_some(),
                "login.proxy_user names `{name}`, who is not a user here: name the user that the proxy runs as"
            ),
            Self::Partition(name) => ensure!(!name.trim().is_empty(), "a [[partition]] has an empty name: give it one"),
            Self::Filter(path) => {
                check_syntax(&dir.join(path)).context("no job can be submitted with this cluster.job_submit")?;
            }
            Self::Certificate { chain, key } => {
                check_expiry(chain).with_context(|| format!("controller.rest_certificate {}", chain.display()))?;
                gpun_proto::http::acceptor(chain, key).context("controller.rest_certificate_key")?;
            }
            Self::TokenKey(path) => drop(read_key(path)?),
            Self::File { key, path } => {
                fs::read(path).with_context(|| format!("{key}: cannot read {}", path.display()))?;
            }
        }
        Ok(())
    }
}

fn check_expiry(chain: &Path) -> anyhow::Result<()> {
    let der = CertificateDer::from_pem_file(chain)?;
    let end = x509_parser::parse_x509_certificate(&der)?.1.validity().not_after;
    ensure!(ASN1Time::now() <= end, "it expired on {}, so browsers refuse it: renew it", end.to_datetime().date());
    Ok(())
}

fn references(file: &Table) -> Vec<Reference> {
    let get = |table: &str, key: &str| file.get(table)?.get(key);
    let path = |table: &str, key: &str| text(get(table, key)).map(PathBuf::from);
    let mut found: Vec<Reference> = texts(get("cluster", "operators")).map(Reference::Operator).collect();
    for partition in file.get("partition").and_then(Value::as_array).into_iter().flatten() {
        found.extend(text(partition.get("name")).map(Reference::Partition));
        found.extend(texts(partition.get("allow_groups")).map(Reference::Group));
    }
    // Only the proxy's machine needs its user.
    found.extend(text(get("login", "socket").and(get("login", "proxy_user"))).map(Reference::ProxyUser));
    found.extend(path("cluster", "job_submit").map(Reference::Filter));
    found.extend(path("controller", "rest_jwt_key").map(Reference::TokenKey));
    let tls = path("controller", "rest_certificate").zip(path("controller", "rest_certificate_key"));
    found.extend(tls.map(|(chain, key)| Reference::Certificate { chain, key }));
    let mut files = vec![
        ("mail.program", get("mail", "program")),
        ("login.create", get("login", "create")),
        ("depot.store_options_file", get("depot", "store_options_file")),
        ("depot.former_store_options_file", get("depot", "former_store_options_file")),
        ("depot.copy_options_file", get("depot", "copy_options_file")),
    ];
    for (_, login) in get("depot", "logins").and_then(Value::as_table).into_iter().flatten() {
        files.push(("password_file in depot.logins", login.get("password_file")));
    }
    found.extend(files.into_iter().filter_map(|(key, path)| Some(Reference::File { key, path: text(path)?.into() })));
    found
}

fn text(value: Option<&Value>) -> Option<String> {
    value?.as_str().map(str::to_owned)
}

fn texts(list: Option<&Value>) -> impl Iterator<Item = String> {
    list.and_then(Value::as_array).into_iter().flatten().filter_map(|value| text(Some(value)))
}

impl Config {
    /// Describes what this file names and this machine cannot use.
    pub(super) fn problems(&self, dir: &Path) -> Vec<String> {
        self.problems_except(dir, Vec::new())
    }

    /// Like [`Self::problems`], but only for what an edit has added. `running` is the file as it was last read.
    pub(super) fn new_problems(&self, dir: &Path, running: &Self, cluster: &Settings) -> Vec<String> {
        self.problems_except(dir, running.accepted_references(dir, cluster))
    }

    fn problems_except(&self, dir: &Path, mut skipped: Vec<Reference>) -> Vec<String> {
        let mut problems = Vec::new();
        for reference in references(&self.table) {
            if !skipped.contains(&reference) {
                problems.extend(reference.check(dir).err().map(|error| format!("{error:#}")));
                skipped.push(reference);
            }
        }
        problems
    }

    /// Returns what the settings in effect name, and what the file's base does.
    fn accepted_references(&self, dir: &Path, cluster: &Settings) -> Vec<Reference> {
        let base = folders::settings_base(dir).and_then(|base| base.text.parse().ok());
        let accepted = base.into_iter().chain([cluster_keys(cluster)]);
        accepted.flat_map(|keys| references(&keys.put_into(&self.table))).collect()
    }

    /// Says why a restart does not apply this file: whoever later got a mistyped name would be an operator.
    pub(super) fn why_not_applied(&self, dir: &Path, cluster: &Settings) -> Option<String> {
        let is_new = |name: &str| !self.accepted_references(dir, cluster).contains(&Reference::Operator(name.into()));
        let (name, _) = self.unknown_operators.iter().find(|(name, _)| is_new(name))?;
        Some(format!(
            "{FILE_NAME} was not applied at the start, because the operator `{name}` was unknown: correct that, and run \
             `gpun reload`"
        ))
    }

    /// Fails unless the operators and the mail program exist, as they must for a new cluster.
    pub(crate) fn check_as_new(&self, dir: &Path) -> anyhow::Result<()> {
        let invalid = format!("{} is invalid", dir.join(FILE_NAME).display());
        if let Some((name, line)) = self.unknown_operators.first() {
            anyhow::bail!("{invalid}: {line}: cluster.operators names `{name}`, who is not a user here");
        }
        if let Some(program) = text(self.table.get("mail").and_then(|mail| mail.get("program"))) {
            ensure!(Path::new(&program).is_file(), "{invalid}: mail.program: {program} does not exist");
        }
        Ok(())
    }
}

/// Returns a warning if a partition names nodes, and none of them has joined.
pub(super) fn empty_partition(partition: &Partition, state: &State) -> Option<String> {
    let is_empty = !partition.nodes.is_empty() && !state.nodes().any(|node| partition.has_node(&node.name));
    is_empty.then(|| {
        format!("the nodes of partition `{}` match no node: correct them, or add those machines", partition.name)
    })
}

/// Warns of groups whose id is not the recorded one, as after a start while the directory of users was down.
pub(super) fn outdated_groups(state: &State) -> Vec<String> {
    let users = UserDirectory::default();
    let mut warnings = Vec::new();
    for partition in state.partitions().filter(|partition| !partition.by_command) {
        for (group, recorded) in &partition.allow_groups {
            if users.gid_of_group(group).is_some_and(|gid| gid != *recorded) {
                let name = &partition.name;
                warnings.push(format!("partition `{name}` lacks the present id of group `{group}`: run `gpun reload`"));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::{super::offer::FileStatus, *};

    const EXPIRED: &str = "-----BEGIN CERTIFICATE-----
MIG+MHICAQEwBQYDK2VwMAwxCjAIBgNVBAMMAWEwHhcNMjAwMTAxMDAwMDAwWhcN
MjAwMTAyMDAwMDAwWjAMMQowCAYDVQQDDAFhMCowBQYDK2VwAyEA3n1gwZ0x5ZHL
sH5/Dr6dCcfj+myOz/nTJo+OPA2X4pQwBQYDK2VwA0EAu3so0DfVurfuysr5G3Fn
fcwEDcO+DUvupAk27vmCZZsN4++3RNbRYqxXqQf1PEsSKt1rTAgCT5iO+3CNQ7rp
Bg==
-----END CERTIFICATE-----";

    fn read(dir: &Path, text: &str) -> Config {
        fs::write(dir.join(FILE_NAME), text).unwrap();
        Config::read_for_restart(dir).unwrap()
    }

    fn recorded(file: &Config) -> Settings {
        Settings { source: Some(file.source_after(&Settings::default())), ..file.settings.clone() }
    }

    #[test]
    fn what_cannot_be_used_is_refused_when_new_and_a_warning_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        for (name, text) in [("bad.lua", "if then"), ("good.lua", "#!/bin/lua\nerror('ran')"), ("old.pem", EXPIRED)] {
            fs::write(dir.join(name), text).unwrap();
        }
        let tls = |name| format!("[controller]\nrest_certificate = {:?}\nrest_certificate_key = '/k'", dir.join(name));
        let rows = [
            ("cluster.operators = ['root', 'no-such']", "`no-such`, who is not a user"),
            ("partition = [{ name = 'a', allow_groups = ['no-such'] }]", "not a group"),
            ("partition = [{ name = '' }]", "empty name"),
            ("login = { socket = '/s', proxy_user = 'no-such', header = 'H' }", "login.proxy_user"),
            ("cluster.job_submit = 'no.lua'", "no.lua"),
            ("cluster.job_submit = 'bad.lua'", "bad.lua:1:"),
            ("mail.program = '/no/such'", "mail.program"),
            ("controller.rest_jwt_key = '/no/such'", "rest_jwt_key"),
            (&tls("no.pem"), "no.pem"),
            (&tls("old.pem"), "expired on 2020-01-02"),
        ];
        let before = read(dir, "cluster.job_submit = 'good.lua'\nlogin = { proxy_user = 'elsewhere', header = 'H' }");
        assert_eq!(before.problems(dir), [""; 0]);
        for (text, words) in rows {
            let file = read(dir, text);
            let problems = file.problems(dir);
            assert!(matches!(&problems[..], [problem] if problem.contains(words)), "{text}: {problems:?}");
            assert_eq!(file.new_problems(dir, &before, &recorded(&before)), problems);
            assert_eq!(file.new_problems(dir, &file, &recorded(&file)), [""; 0]);
        }
    }

    #[test]
    fn a_start_adds_no_unknown_operator() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let before = read(dir, "cluster.operators = ['has-left']");
        before.take_as_base(dir);
        assert!(before.settings.operators.is_empty());
        assert_eq!(before.why_not_applied(dir, &recorded(&read(dir, ""))), None);
        for (name, status) in [("root", FileStatus::Changed), ("mistyped", FileStatus::NothingNew)] {
            let file = read(dir, &format!("cluster.operators = ['has-left', '{name}']"));
            assert_eq!(file.status(dir, &recorded(&before)), status);
        }
    }
}
