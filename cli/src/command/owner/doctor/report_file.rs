//! Writes the file of `gpun doctor --gpu --report`, which an owner sends to strangers.
//!
//! Messages quote paths, addresses and other programs' errors. So each text is made anonymous here, unless its key is
//! known to hold no name.

use std::{
    cmp::Reverse,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use gpun_host::folders;
use gpun_proto::host_name;
use serde_json::{Value, json};

use crate::{machine::checks, people::People};

/// The keys of a report whose values come only from gpunion or the driver, and would be damaged by a replacement.
const VERBATIM_KEYS: [&str; 7] =
    ["check", "running", "machine_ini", "kfd_topology", "kernel_module", "libraries", "program_mappings"];

/// The paths that begin like this are the same on all machines. Any other may name a user or a project.
const SYSTEM_PATHS: [&str; 14] = [
    "/bin/",
    "/dev/",
    "/etc/",
    "/lib/",
    "/proc/",
    "/run/gpunion",
    "/sbin/",
    "/sys/",
    "/usr/bin/",
    "/usr/lib",
    "/usr/local/bin/",
    "/usr/local/lib",
    "/usr/local/sbin/",
    "/usr/sbin/",
];

/// The variables that apply to the job of `--to`, whose values an error may quote.
const JOB_VARIABLES: [&str; 5] =
    ["SBATCH_ACCOUNT", "SBATCH_CONTAINER_IMAGE", "SBATCH_PARTITION", "SBATCH_QOS", "SBATCH_RESERVATION"];

/// The user ids that distributions give to people.
const PEOPLES_UIDS: std::ops::Range<u32> = 1000..65_534;

pub(super) struct ReportFile {
    path: PathBuf,
    secrets: PrivateWords,
}

impl ReportFile {
    /// Writes an empty report, so that a path that cannot be written is known before the checks run. `nodes` are the
    /// names of the nodes that messages may mention.
    pub(super) fn create(path: &Path, cluster_dir: &Path, nodes: &[String]) -> anyhow::Result<Self> {
        // The file is replaced by a rename, which would also replace a device or a link such as /dev/stdout.
        let is_replaceable = fs::symlink_metadata(path).ok().is_none_or(|metadata| metadata.is_file());
        ensure!(is_replaceable, "--report: {} is not a regular file; name a new one", path.display());
        let file = Self { path: path.to_owned(), secrets: PrivateWords::of_this_machine(cluster_dir, nodes) };
        file.update(&json!({ "checks": [] }))?;
        Ok(file)
    }

    /// Replaces the file by a report whose checks still run. It is on disk when this returns.
    pub(super) fn update(&self, report: &Value) -> anyhow::Result<()> {
        self.write(report.clone())
    }

    /// Replaces the file by the complete report. Only that has the key `ok`.
    pub(super) fn finish(self, report: &Value) -> anyhow::Result<()> {
        let mut findings = report["checks"].as_array().into_iter().flatten();
        let mut finished = report.clone();
        finished["ok"] = findings.all(|finding| checks::advice(finding).is_none()).into();
        self.write(finished)
    }

    fn write(&self, mut report: Value) -> anyhow::Result<()> {
        report["gpun"] = gpun_host::VERSION.into();
        self.secrets.remove_from_report(&mut report);
        gpun_host::file::replace(&self.path, format!("{report:#}\n").as_bytes(), 0o644)
            .with_context(|| format!("cannot write {}", self.path.display()))
    }
}

/// The words that a report must not contain.
struct PrivateWords {
    cluster_dir: String,
    /// Each name with its replacement. Longer names come first, because one name may be a part of another.
    names: Vec<(String, &'static str)>,
}

impl PrivateWords {
    fn new(cluster_dir: &Path, users: Vec<String>, machines: Vec<String>, settings: Vec<String>) -> Self {
        let mut names: Vec<(String, &'static str)> = users.into_iter().map(|name| (name, "USER")).collect();
        names.extend(machines.into_iter().map(|name| (name, "NODE")));
        names.extend(settings.into_iter().map(|value| (value, "SETTING")));
        // Messages speak of root, and that name is nobody's own.
        names.retain(|(name, _)| !name.is_empty() && name != "root");
        names.sort_by_key(|(name, _)| Reverse(name.len()));
        Self { cluster_dir: cluster_dir.to_string_lossy().into_owned(), names }
    }

    fn of_this_machine(cluster_dir: &Path, nodes: &[String]) -> Self {
        let mut users = people_in(&fs::read_to_string("/etc/passwd").unwrap_or_default());
        // Users of a directory service are not in that file.
        users.extend(std::env::var("SUDO_USER"));
        users.extend(People::default().find(nix::unistd::getuid().as_raw()).map(|person| person.name.clone()));
        let mut machines = nodes.to_vec();
        machines.push(host_name());
        for address in folders::peers(cluster_dir) {
            machines.extend(address.rsplit_once(':').map(|(host, _)| host.to_owned()));
        }
        let settings = JOB_VARIABLES.into_iter().filter_map(|name| std::env::var(name).ok()).collect();
        Self::new(cluster_dir, users, machines, settings)
    }

    fn remove_from_report(&self, report: &mut Value) {
        match report {
            Value::String(text) => *text = self.anonymous(text),
            Value::Object(fields) => {
                for (key, value) in fields {
                    if key == "node" {
                        // The folder of a node that is no longer configured may have been tried too.
                        *value = "NODE".into();
                    } else if !VERBATIM_KEYS.contains(&key.as_str()) {
                        self.remove_from_report(value);
                    }
                }
            }
            Value::Array(items) => {
                for item in items {
                    self.remove_from_report(item);
                }
            }
            _ => {}
        }
    }

    fn anonymous(&self, message: &str) -> String {
        let mut text = String::new();
        for word in message.replace(&self.cluster_dir, "CLUSTER_DIR").split_inclusive(char::is_whitespace) {
            text += &without_addresses(&without_private_paths(word));
        }
        for (name, replacement) in &self.names {
            text = replace_name(&text, name, replacement);
        }
        text
    }
}

/// Returns the names of the people in the text of passwd(5).
fn people_in(passwd: &str) -> Vec<String> {
    let mut names = Vec::new();
    for line in passwd.lines() {
        if let [name, _, uid, ..] = line.split(':').collect::<Vec<_>>()[..]
            && uid.parse().is_ok_and(|uid: u32| PEOPLES_UIDS.contains(&uid))
        {
            names.push(name.to_owned());
        }
    }
    names
}

/// Replaces the first absolute path in a word that is not the system's by `PATH`, with all that follows it. That also
/// hides a URL with its password.
fn without_private_paths(word: &str) -> String {
    for (start, _) in word.match_indices('/') {
        let (before, rest) = word.split_at(start);
        if before.ends_with(char::is_alphanumeric) || SYSTEM_PATHS.iter().any(|folder| rest.starts_with(folder)) {
            continue;
        }
        let path = rest.trim_end_matches(|c: char| c.is_whitespace() || ".,:;)`'\"".contains(c));
        return format!("{before}PATH{}", &rest[path.len()..]);
    }
    word.to_owned()
}

/// Replaces the IP addresses and the hosts' full names in a word by `HOST`.
fn without_addresses(word: &str) -> String {
    let mut text = word.to_owned();
    for part in word.split(|c: char| !c.is_alphanumeric() && !".-:".contains(c)) {
        let part = part.trim_end_matches(['.', ':']);
        // A colon is a part of an IPv6 address, and otherwise comes before a port.
        for host in [part].into_iter().chain(part.split(':')).filter(|host| is_host(host)) {
            text = text.replace(host, "HOST");
        }
    }
    text
}

/// Returns whether a text is an IP address, or a name of three or more parts. A file's name usually has two.
fn is_host(text: &str) -> bool {
    let labels: Vec<&str> = text.split('.').collect();
    let is_name = matches!(labels[..], [_, _, .., last] if last.len() > 1 && last.chars().all(char::is_alphabetic));
    is_name || text.parse::<IpAddr>().is_ok()
}

/// Replaces `name` wherever no letter or digit adjoins it.
fn replace_name(text: &str, name: &str, replacement: &str) -> String {
    let mut replaced = String::new();
    let mut copied = 0;
    for (start, _) in text.match_indices(name) {
        let end = start + name.len();
        if !text[..start].ends_with(char::is_alphanumeric) && !text[end..].starts_with(char::is_alphanumeric) {
            replaced += &text[copied..start];
            replaced += replacement;
            copied = end;
        }
    }
    replaced + &text[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn private_words() -> PrivateWords {
        let passwd = "root:x:0:0::/root:/bin/sh\nsys:x:3:3::/dev:/bin/false\nalice:x:1000:1000::/home/alice:/bin/sh\n\
                      gpu:x:1001:1001::/home/gpu:/bin/sh\n";
        let settings = vec!["ghcr.io/bob/base".to_owned()];
        PrivateWords::new(Path::new("/home/alice/cluster"), people_in(passwd), vec!["alice-desk".to_owned()], settings)
    }

    #[test]
    fn messages_lose_names_and_private_paths() {
        let rows = [
            ("cannot read /home/alice/cluster/doctor/x: denied", "cannot read CLUSTER_DIR/doctor/x: denied"),
            ("4.2 at /nfs/bob/bin/criu is old", "4.2 at PATH is old"),
            ("cannot open `/home/bob`.", "cannot open `PATH`."),
            ("from https://bob:s3cret@proxy:8080/v2", "from https:PATH"),
            ("PATH=/usr/bin/:/home/bob/bin and /usr/home/bob", "PATH=/usr/bin/:PATH and PATH"),
            ("10.1.2.3:7000, [2001:db8::7]:7000 or ctl.cs.example.", "HOST:7000, [HOST]:7000 or HOST."),
            ("cannot pull ghcr.io/bob/base: denied", "cannot pull SETTING: denied"),
            ("criu/mount.c:12 libcuda.so.1 595.58.03", "criu/mount.c:12 libcuda.so.1 595.58.03"),
            ("job of alice on alice-desk, not malice", "job of USER on NODE, not malice"),
            (
                "only root has /usr/sbin/criu and /sys/fs at 9 MiB/s",
                "only root has /usr/sbin/criu and /sys/fs at 9 MiB/s",
            ),
        ];
        for (message, expected) in rows {
            assert_eq!(private_words().anonymous(message), expected);
        }
    }

    #[test]
    fn a_users_name_does_not_damage_the_recording() {
        let report = |name: &str| {
            json!({
                "system": { "kernel": format!("6.8.0-{name}") },
                "checks": [{ "check": "use", "found": name, "advice": null }],
                "recordings": [{ "machine_ini": "[gpu]", "problem": name, "calls": [name] }],
            })
        };
        let mut changed = report("gpu");
        private_words().remove_from_report(&mut changed);
        assert_eq!(changed, report("USER"));
    }

    #[test]
    fn only_a_regular_file_is_replaced_and_only_a_finished_report_has_a_verdict() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("report.json");
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        for refused in [link.as_path(), dir.path(), &dir.path().join("missing/report.json")] {
            assert!(ReportFile::create(refused, dir.path(), &[]).is_err(), "{refused:?}");
        }

        let read = || serde_json::from_slice::<Value>(&fs::read(&path).unwrap()).unwrap();
        let file = ReportFile::create(&path, dir.path(), &[]).unwrap();
        file.update(&json!({ "checks": [], "running": "save" })).unwrap();
        assert!(read()["running"] == "save" && read()["ok"].is_null(), "{}", read());
        file.finish(&json!({ "checks": [{ "advice": "wait" }] })).unwrap();
        assert_eq!(read()["ok"], false);
    }
}
