//! Configures OpenSSH's client in a job, so that `ssh` to one of the job's nodes stays in the job (ADR 0055).
//!
//! The rules are in the run folder, and each node writes them anew. The system's configuration only includes them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::{fs, io};

use gpun_host::folders::GPUN_COPY;
use gpun_host::log::Discard as _;
use gpun_init::RUN_DIR;

use super::hostroot::{Bind, is_system};
use super::hosts::{self, RESOLVER};
use super::image;
use super::image_files::ImageFiles;
use super::restrict::Restrictions;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::{JobNode, LaunchSpec, Root};
use crate::sys::{FileKind, Sys, as_user, behind_links};

/// The name of the rules in the run folder.
pub(crate) const RULES_FILE: &str = "ssh_config";

const SYSTEM_FILE: &str = "/etc/ssh/ssh_config";

/// The first value of a setting holds, so this name sorts first.
const DROP_IN_FILE: &str = "/etc/ssh/ssh_config.d/00-gpunion.conf";

/// Debian gives a machine's own name the address 127.0.1.1.
const LOOPBACK_NAMES: [&str; 4] = ["localhost", "127.0.0.1", "127.0.1.1", "::1"];

/// Returns the addresses by which other machines may call this one.
pub(crate) fn own_addresses() -> Vec<String> {
    let listed =
        nix::ifaddrs::getifaddrs().inspect_err(|error| tracing::warn!(%error, "cannot list the machine's addresses"));
    let addresses = listed.into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v6 = address.as_sockaddr_in6().map(|found| found.ip()).filter(|ip| !ip.is_unicast_link_local());
        address.as_sockaddr_in().map(|found| IpAddr::V4(found.ip())).or(v6.map(IpAddr::V6))
    });
    addresses.filter(|address| !address.is_loopback()).map(|address| address.to_string()).collect()
}

fn include_line() -> String {
    format!("Include {RUN_DIR}/{RULES_FILE}\n")
}

/// Returns the bind of a copy of the node's configuration that includes the rules, if the job sees such a file.
pub(super) fn for_host(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    restrictions: &Restrictions<'_>,
) -> Result<Option<Bind>, PrepareError> {
    let original = behind_links(sys, Path::new(SYSTEM_FILE));
    let is_shown = is_system(&original) && restrictions.hiding(&original).is_none();
    if spec.job_nodes.is_empty() || !is_shown || !matches!(sys.kind_as(&original, &spec.identity), Ok(FileKind::File)) {
        return Ok(None);
    }
    let user = &spec.identity;
    let mut text = include_line().into_bytes();
    // ssh too goes on without a file that its user cannot read.
    as_user(user.uid, user.gid, &user.groups, || fs::read(&original)).map(|read| text.extend(read)).log_err();
    let copy = dir.bundle().join(RULES_FILE);
    sys.create(&copy, &text, 0o644, None).map_err(on_node("cannot write", &copy))?;
    Ok(Some(Bind::plain(&copy, &original, true)))
}

/// Includes the rules in an image's configuration. That also holds for a client that the job installs later.
pub(super) fn add_to_image(files: &ImageFiles, spec: &LaunchSpec) -> io::Result<()> {
    if spec.job_nodes.is_empty() {
        return Ok(());
    }
    files.put_file(Path::new(DROP_IN_FILE), include_line().as_bytes())
}

pub(super) fn write_rules(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    if spec.job_nodes.is_empty() {
        return Ok(());
    }
    let Some(cluster) = spec.mounts.iter().find(|mount| !mount.by_user) else { return Ok(()) };
    let resolver = sys.read(&behind_links(sys, Path::new(RESOLVER))).unwrap_or_default();
    let is_file = matches!(sys.kind(&cluster.source.as_path().join("bin/gpun")), Ok(FileKind::File));
    let name = if is_file || matches!(spec.root, Root::Host { .. }) { "gpun" } else { GPUN_COPY };
    let gpun = format!("{}/bin/{name}", cluster.target.lossy());
    let text = rules(spec, &gpun, &search_domains(&String::from_utf8_lossy(&resolver)), &hosts::text(sys, spec));
    // ssh refuses an included file unless it is root's or its user's, and a nested user namespace knows only the user.
    sys.create(&dir.run().join(RULES_FILE), text.as_bytes(), 0o444, Some((spec.identity.uid, spec.identity.gid)))
}

fn search_domains(resolver: &str) -> Vec<&str> {
    let lists = resolver.lines().filter_map(|line| line.strip_prefix("search").or(line.strip_prefix("domain")));
    lists.flat_map(str::split_whitespace).collect()
}

/// Returns a block of `ssh_config` for each of the job's nodes.
///
/// Another user or port means another server, such as git's or one that the job has started. The host name is replaced
/// by one that does not resolve, so that a `ProxyJump` of the user's reaches no machine with its key unchecked, and so
/// that jobs do not share a `ControlPath`.
fn rules(spec: &LaunchSpec, gpun: &str, domains: &[&str], hosts_file: &str) -> String {
    let mut users = spec.identity.user_name.replace(|c| !is_plain(c), "?");
    if image::remaps_root(spec) {
        users.push_str(",root");
    }
    if users.is_empty() || gpun.contains(char::is_control) {
        return String::new();
    }
    let gpun = gpun.replace('%', "%%").replace('\'', r#"'"'"'"#);
    let mut text = String::new();
    for (JobNode { name, job_id, .. }, hosts) in host_names(spec, domains, hosts_file) {
        // A job on one node may move while it connects.
        let node_option = if spec.job_nodes.len() > 1 { format!("--node={name} ") } else { String::new() };
        text.push_str(&format!(
            "Match host {hosts} user {users} exec \"test %p = 22\"\n  \
             HostName {name}.gpun-{job_id}.invalid\n  \
             ProxyCommand '{gpun}' ssh --stdio {node_option}{job_id}\n  \
             StrictHostKeyChecking no\n  UserKnownHostsFile /dev/null\n  LogLevel ERROR\n  ServerAliveInterval 0\n"
        ));
    }
    text
}

/// Returns each node with the names and addresses that mean it, separated by commas.
///
/// Nodes on one machine share all but their names. What is shared means this node, or else the first that has it.
fn host_names<'a>(spec: &'a LaunchSpec, domains: &[&str], hosts_file: &str) -> Vec<(&'a JobNode, String)> {
    let mut nodes: Vec<&JobNode> = spec.job_nodes.iter().filter(|node| is_host_name(&node.name)).collect();
    nodes.sort_by_key(|node| (node.name != spec.node_name, node.job_id != spec.job_id));
    let mut taken: BTreeSet<String> = BTreeSet::new();
    nodes.retain(|node| taken.insert(node.name.clone()));

    let mut named = Vec::new();
    for node in nodes {
        let mut aliases = node.aliases.clone();
        aliases.extend(hosts::names_of(hosts_file, &node.aliases));
        aliases.extend(domains.iter().map(|domain| format!("{}.{domain}", node.name)));
        if node.name == spec.node_name {
            aliases.extend(LOOPBACK_NAMES.map(str::to_owned));
            // A job that has moved keeps its host name.
            aliases.push(spec.moves.first_node.clone());
        }
        aliases.retain(|alias| is_host_name(alias) && taken.insert(alias.clone()));
        aliases.insert(0, node.name.clone());
        named.push((node, aliases.join(",")));
    }
    named
}

/// Other machines choose their own names, which must not become patterns, settings or commands here.
fn is_host_name(name: &str) -> bool {
    (1..=253).contains(&name.len()) && name.chars().all(is_plain)
}

fn is_plain(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.:".contains(character)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn node(name: &str, job_id: u32, aliases: &[&str]) -> JobNode {
        JobNode { name: name.to_owned(), job_id, aliases: aliases.iter().map(ToString::to_string).collect() }
    }

    /// Returns the settings that OpenSSH derives from `rules`. It does not connect.
    fn settings(rules: &str, arguments: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, rules).unwrap();
        let mut ssh = Command::new("ssh");
        ssh.env("SHELL", "/bin/sh").arg("-GF").arg(file.path()).args(arguments.split(' '));
        let ran = ssh.output().unwrap();
        assert!(ran.status.success(), "{ran:?}\n{rules}");
        String::from_utf8(ran.stdout).unwrap()
    }

    #[test]
    fn only_the_users_logins_on_the_jobs_nodes_are_redirected() {
        let mut spec = crate::container::tests::spec();
        spec.identity.user_name = "alice".to_owned();
        spec.moves.first_node = "old".to_owned();
        spec.job_nodes = vec![
            node("n2", 7, &["shared", "192.0.2.2", "n3"]),
            node("n1", 8, &[]),
            node("n1", 7, &["shared", ""]),
            node("n3", 8, &["Desk.Example", "*", "a,b", "x\nHost *\nPort 1"]),
            node("n4;id", 7, &["n4"]),
        ];
        let hosts_file = "192.0.2.2 n2-ib # b\n192.0.2.20 n20\n";
        let rules =
            rules(&spec, "/a b/5%/bin/gpun", &search_domains("# search no.example\nsearch lab.example\n"), hosts_file);
        let rows = [
            ("alice@n2", Some("n2 7")),
            ("-2 -a -x -l alice -p 22 n2", Some("n2 7")),
            ("alice@192.0.2.2", Some("n2 7")),
            ("alice@n2.lab.example", Some("n2 7")),
            ("-o HostName=n2 alice@worker", Some("n2 7")),
            ("alice@n2-ib", Some("n2 7")),
            ("alice@n3", Some("n3 8")),
            ("alice@desk.example", Some("n3 8")),
            ("alice@n1", Some("n1 7")),
            ("alice@shared", Some("n1 7")),
            ("alice@localhost", Some("n1 7")),
            ("alice@old", Some("n1 7")),
            ("git@n2", None),
            ("root@n2", None),
            ("-p 2222 alice@n2", None),
            ("alice@n2.no.example", None),
            ("alice@n20", None),
            ("alice@n4", None),
            ("alice@b", None),
        ];
        for (arguments, target) in rows {
            let found = settings(&rules, arguments);
            match target {
                Some(target) => {
                    let line = format!("proxycommand '/a b/5%%/bin/gpun' ssh --stdio --node={target}\n");
                    assert!(found.contains(&line), "{arguments}: {found}");
                }
                None => assert_eq!(found, settings("", arguments), "{arguments}"),
            }
        }
    }
}
