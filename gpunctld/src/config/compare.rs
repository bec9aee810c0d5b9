//! Compares the keys that stay with each controller's machine, so that a difference shows before the lead moves.
//!
//! Only digests of the values leave a machine, and only the names of keys reach a command. A user or a file that
//! cannot be used is named.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use gpun_compat::cluster_keys::{is_machine_key, mixed_keys};
use gpun_proto::{MESSAGE_MAX_BYTES, caller::Opening, pb::MachineSettings, step::first_frame, trust::Tls};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    Config,
    live::LiveConfig,
    offer::cluster_keys,
    references::{empty_partition, outdated_groups},
};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The machine's keys that users would notice if the next leader or the depot's next primary had other values.
const COMPARED: [&str; 6] =
    ["[login] create", "[mail] program", "[mail] smtp", "[depot] store", "[depot] copy", "[depot] logins"];

/// The digest of each key's value, by a name such as `[mail] program`.
pub(super) type KeyDigests = BTreeMap<String, String>;

/// The answer of each controller by its number, or `None` if it gave none.
type Answers = BTreeMap<u64, Option<MachineSettings>>;

impl Config {
    pub(super) fn digests(&self, is_wanted: impl Fn(&str, &str, &toml::Value) -> bool) -> KeyDigests {
        mixed_keys(&self.table)
            .filter(|(table, key, value)| is_wanted(table, key, value))
            .map(|(table, key, value)| {
                (format!("[{table}] {key}"), blake3::hash(value.to_string().as_bytes()).to_string())
            })
            .collect()
    }

    pub(super) fn service_digests(&self) -> KeyDigests {
        self.digests(|table, key, value| !is_machine_key(table, key, value))
    }

    /// Returns the names of the wanted keys that have another value in `other`.
    pub(super) fn changed_keys(
        &self,
        other: &Self,
        is_wanted: impl Fn(&str, &str, &toml::Value) -> bool,
    ) -> Vec<String> {
        let ours = self.digests(&is_wanted);
        let theirs = other.digests(&is_wanted);
        let keys: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
        keys.into_iter().filter(|key| ours.get(*key) != theirs.get(*key)).cloned().collect()
    }
}

/// Returns whether a controller reads a key only when it starts.
pub(super) fn needs_restart(table: &str, key: &str, value: &toml::Value) -> bool {
    let is_read_once = (table == "controller" && key != "rest_jwt_key") || (table, key) == ("depot", "folder");
    is_read_once && is_machine_key(table, key, value)
}

impl LiveConfig {
    /// Returns this controller's answer to [`Opening::MachineSettings`].
    pub(crate) async fn machine_settings(self: &Arc<Self>) -> io::Result<MachineSettings> {
        let config = self.clone();
        Ok(spawn_blocking(move || config.read_machine_settings()).await?)
    }

    fn read_machine_settings(&self) -> MachineSettings {
        let revision = self.revision();
        let config = self.current();
        let own_keys = config.digests(is_machine_key);
        let mut answer = MachineSettings {
            host: gpun_proto::host_name(),
            revision,
            has_login_socket: own_keys.contains_key("[login] socket"),
            own_keys: own_keys.into_iter().filter(|(key, _)| COMPARED.contains(&key.as_str())).collect(),
            service_keys: config.service_digests().into_iter().collect(),
            need_restart: config.changed_keys(&self.started, needs_restart),
            unreadable: Vec::new(),
            problems: config.problems(&self.dir),
        };
        let state = self.store.view();
        answer.problems.extend(self.file().why_not_applied(&self.dir, state.view.settings()));
        if self.store.status().role.is_leader {
            answer.problems.extend(outdated_groups(&state.view));
        }
        // Only the leader serves metrics.
        if config.metrics_address.is_some() {
            answer.own_keys.insert("[controller] metrics_address".to_owned(), String::new());
        }
        // A leader that has neither makes no link for `gpun web`.
        if config.rest.origin(&answer.host).is_some() {
            answer.own_keys.insert("[controller] rest_address or rest_url".to_owned(), String::new());
        }
        let mut files = vec![
            (
                "[cluster] job_submit".to_owned(),
                state.view.settings().job_submit.as_ref().map(|path| self.dir.join(path)),
            ),
            ("[controller] rest_jwt_key".to_owned(), config.rest.jwt_key.clone()),
            ("[login] create".to_owned(), config.rest.login.as_ref().and_then(|login| login.create.clone())),
            ("[depot] store_options_file".to_owned(), config.depot.store_options_file.clone()),
            ("[depot] former_store_options_file".to_owned(), config.depot.former_store_options_file.clone()),
            ("[depot] copy_options_file".to_owned(), config.depot.copy_options_file.clone()),
        ];
        for (host, login) in &config.depot.logins {
            files.push((format!("[depot] password_file of {host}"), Some(login.password_file.clone())));
        }
        for (key, path) in files {
            match path.map(fs::read) {
                Some(Ok(bytes)) => {
                    answer.own_keys.insert(key, blake3::hash(&bytes).to_string());
                }
                Some(Err(_)) => answer.unreadable.push(key),
                None => {}
            }
        }
        answer
    }

    fn revision(&self) -> u64 {
        self.store.view().view.settings().source.as_ref().map_or(0, |source| source.revision)
    }

    /// Asks all controllers, including this one, and waits for those that have yet to apply the latest settings.
    pub(super) async fn ask_controllers(&self, tls: &Tls) -> Answers {
        let answers = self.store.status().members.into_iter().map(|status| async move {
            let answer = timeout(ANSWER_TIMEOUT, ask(&status.member.addr, tls, self.revision())).await;
            (status.member.node_id, answer.ok().and_then(Result::ok))
        });
        join_all(answers).await.into_iter().collect()
    }

    /// Returns what an operator should correct in the controllers' files.
    pub(crate) async fn compare_controllers(&self, tls: &Tls) -> Vec<String> {
        let shares_services = cluster_keys(self.store.view().view.settings()).has_services();
        let mut problems = problems(&self.ask_controllers(tls).await, shares_services);
        let state = self.store.view();
        problems.extend(state.view.partitions().filter_map(|partition| empty_partition(partition, &state.view)));
        problems
    }
}

async fn ask(address: &str, tls: &Tls, revision: u64) -> io::Result<MachineSettings> {
    loop {
        let mut stream = Opening::MachineSettings.dial(address, tls).await?;
        let answer: MachineSettings = first_frame(&mut stream, MESSAGE_MAX_BYTES).await?;
        if answer.revision >= revision {
            return Ok(answer);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn problems(answers: &Answers, shares_services: bool) -> Vec<String> {
    let mut problems = Vec::new();
    let mut machines = Vec::new();
    for (number, answer) in answers {
        let Some(answer) = answer else {
            problems.push(format!("controller {number} was not compared: it is silent"));
            continue;
        };
        let name = format!("controller {number} ({})", answer.host);
        if !answer.need_restart.is_empty() {
            let keys = answer.need_restart.join(", ");
            problems.push(format!("{name} needs `gpun down --keep-jobs && gpun up` for {keys}"));
        }
        machines.push((name, answer));
    }
    for problem in machines.iter().flat_map(|(_, machine)| &machine.problems).collect::<BTreeSet<_>>() {
        let affected = machines.iter().filter(|(_, machine)| machine.problems.contains(problem));
        let names: Vec<&str> = affected.map(|(name, _)| name.as_str()).collect();
        problems.push(format!("on {}: {problem}", names.join(", ")));
    }
    for key in machines.iter().flat_map(|(_, machine)| machine.own_keys.keys()).collect::<BTreeSet<_>>() {
        let readable = machines.iter().filter(|(_, machine)| !machine.unreadable.contains(key));
        if let Some(how) = difference(readable.map(|(name, machine)| (name, machine.own_keys.get(key)))) {
            let advice = if key.contains("_address") { "set it" } else { "make it the same" };
            problems.push(format!("{key} {how}: {advice} on each machine, and run `gpun reload` there"));
        }
    }
    let service_keys: BTreeSet<_> = machines.iter().flat_map(|(_, machine)| machine.service_keys.keys()).collect();
    for key in &service_keys {
        if !shares_services
            && let Some(how) = difference(machines.iter().map(|(name, machine)| (name, machine.service_keys.get(*key))))
        {
            problems.push(format!("{key} {how}: run `gpun reload --force` on the machine whose file is right"));
        }
    }
    let has_login = service_keys.iter().any(|key| *key == "[login] header");
    let has_socket = machines.iter().any(|(_, machine)| machine.has_login_socket);
    if machines.len() == answers.len() && has_login != has_socket {
        let missing = if has_login { "socket" } else { "proxy_user and header" };
        problems.push(format!("the campus login is off: set {missing} in [login] on the proxy's machine"));
    }
    problems
}

/// Says how the controllers differ in one key, given each one's name and value.
fn difference<'a>(values: impl Iterator<Item = (&'a String, Option<&'a String>)>) -> Option<String> {
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (name, value) in values {
        groups.entry(value).or_default().push(name);
    }
    if groups.len() < 2 {
        return None;
    }
    if let Some(names) = groups.get(&None) {
        return Some(format!("is missing on {}", names.join(", ")));
    }
    let groups: Vec<String> = groups.values().map(|names| names.join(", ")).collect();
    Some(format!("has one value on {}", groups.join(" and another on ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(text: &str) -> MachineSettings {
        let config = Config { table: text.parse().unwrap(), ..Config::parse("").unwrap() };
        MachineSettings {
            own_keys: config.digests(is_machine_key).into_iter().collect(),
            service_keys: config.service_digests().into_iter().collect(),
            ..MachineSettings::default()
        }
    }

    #[test]
    fn differences_are_named_without_their_values() {
        let rows = [
            ("mail.program = '/a'", Some("mail.program = '/a'"), ""),
            ("mail.program = '/a'", Some(""), "[mail] program is missing on controller 2"),
            ("mail.smtp = 'secret@a'", Some("mail.smtp = 'secret@b'"), "[mail] smtp has one value on"),
            ("depot.user_gib = 1", Some(""), "`gpun reload --force`"),
            ("login.header = 'H'", Some("login.header = 'H'"), "set socket"),
            ("login.header = 'H'", None, "controller 2 was not compared"),
        ];
        for (first, second, words) in rows {
            let found = problems(&[(1, Some(machine(first))), (2, second.map(machine))].into(), false);
            assert_eq!(found.len(), usize::from(!words.is_empty()), "{found:?}");
            assert!(found.concat().contains(words) && !found.concat().contains("secret"), "{found:?}");
        }
    }
}
