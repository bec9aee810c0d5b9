//! Sets up how host names resolve in a container.
//!
//! The container's `/etc/hosts` is the node's own plus the job's nodes, because programs look for each other by the
//! names in `SLURM_JOB_NODELIST`. Its name servers are the node's.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::str::SplitWhitespace;

use gpun_proto::HOSTS_MARK;

use super::hostroot::{Bind, HostPlan, is_system, without_dots};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{FileKind, Sys, behind_links};

pub(super) const HOSTS: &str = "/etc/hosts";

pub(crate) const RESOLVER: &str = "/etc/resolv.conf";

/// The name of the copy of [`RESOLVER`] in the job's run folder.
pub(crate) const RESOLVER_COPY: &str = "resolv.conf";

/// Repairs [`RESOLVER`] for a job without an image if it is a link to a path that the job does not see, as it is with
/// systemd-resolved. The skeleton gets a link from that path to a copy. A bind would add a mount that the job's next
/// node may not have.
pub(crate) fn link_resolver(sys: &dyn Sys, dir: &JobDir, plan: &mut HostPlan) -> Result<(), PrepareError> {
    let Some(hidden) = first_hidden_resolver_path(sys) else { return Ok(()) };
    let Ok(text) = sys.read(&behind_links(sys, Path::new(RESOLVER))) else { return Ok(()) };
    let copy = dir.run().join(RESOLVER_COPY);
    sys.create(&copy, &text, 0o644, None).map_err(on_node("cannot write", &copy))?;
    plan.link(&hidden, &Path::new(gpun_init::RUN_DIR).join(RESOLVER_COPY));
    Ok(())
}

/// Follows the links from [`RESOLVER`], and returns the first path that is outside the system folders.
fn first_hidden_resolver_path(sys: &dyn Sys) -> Option<PathBuf> {
    let mut path = PathBuf::from(RESOLVER);
    for _ in 0..16 {
        if !is_system(&path) {
            return Some(path);
        }
        let Ok(FileKind::Link(destination)) = sys.kind(&path) else { return None };
        path = without_dots(&path.parent()?.join(destination));
    }
    None
}

/// Writes the container's `/etc/hosts` into the bundle and returns its bind.
pub(crate) fn bind(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Bind, PrepareError> {
    let copy = dir.bundle().join("hosts");
    sys.create(&copy, text(sys, spec).as_bytes(), 0o644, None).map_err(on_node("cannot write", &copy))?;
    Ok(Bind::plain(&copy, Path::new(HOSTS), true))
}

/// Returns the text of the container's `/etc/hosts`.
pub(super) fn text(sys: &dyn Sys, spec: &LaunchSpec) -> String {
    with_nodes(&String::from_utf8_lossy(&sys.read(Path::new(HOSTS)).unwrap_or_default()), spec)
}

/// Returns the node's hosts file with the job's nodes added. The administrator's lines take precedence.
///
/// Of the lines that gpunion itself has added to the node's file, each name is kept only once. Several clusters on one
/// machine each have an `n1`, and a lookup would otherwise find all their addresses.
fn with_nodes(node_file: &str, spec: &LaunchSpec) -> String {
    let (gpunion_lines, admin_lines): (Vec<&str>, Vec<&str>) =
        node_file.split_inclusive('\n').partition(|line| line.contains(HOSTS_MARK));

    // A job that has moved keeps its host name and variables, so its first node's name must lead to this node.
    let first_node = spec.moves.first_node.as_str();
    let mut text = if !first_node.is_empty() && first_node != spec.node_name {
        let address = spec.own_address().unwrap_or(Ipv4Addr::LOCALHOST.into());
        let others: String = admin_lines.iter().map(|line| without_name(line, first_node)).collect();
        format!("{address}\t{first_node}\n{others}")
    } else {
        admin_lines.concat()
    };

    for (name, address) in &spec.hosts {
        if admin_lines.iter().any(|line| has_name(line, name)) {
            continue;
        }
        append_line(&mut text, &format!("{address}\t{name}"));
    }

    let mut listed: BTreeSet<&str> = spec.hosts.iter().map(|(name, _)| name.as_str()).collect();
    listed.insert(first_node);
    for line in gpunion_lines {
        let mut fields = fields(line);
        let address = fields.next().unwrap_or_default();
        let new_names: Vec<&str> = fields.filter(|name| listed.insert(name)).collect();
        if !new_names.is_empty() {
            append_line(&mut text, &format!("{address}\t{}", new_names.join(" ")));
        }
    }
    text
}

/// Appends a line to a file's text, whose last line may lack its line feed.
fn append_line(text: &mut String, line: &str) {
    if !text.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    text.push_str(line);
    text.push('\n');
}

/// Returns the address and then the names of a line, without its comment.
fn fields(line: &str) -> SplitWhitespace<'_> {
    line.split('#').next().unwrap_or_default().split_whitespace()
}

/// Returns the names that a hosts file gives to any of `addresses`. Those of loopback addresses are left out, because
/// such a line often only blocks a name.
pub(super) fn names_of(file: &str, addresses: &[String]) -> Vec<String> {
    let addresses: Vec<IpAddr> = addresses.iter().filter_map(|text| text.parse().ok()).collect();
    let is_wanted =
        |text: &str| text.parse().is_ok_and(|found: IpAddr| !found.is_loopback() && addresses.contains(&found));
    let lines = file.lines().filter(|line| fields(line).next().is_some_and(is_wanted));
    lines.flat_map(|line| fields(line).skip(1)).map(str::to_owned).collect()
}

fn has_name(line: &str, name: &str) -> bool {
    fields(line).skip(1).any(|listed| listed == name)
}

/// Removes `name` from a line. Returns `""` if no other name is left.
fn without_name(line: &str, name: &str) -> String {
    if !fields(line).any(|field| field == name) {
        return line.to_owned();
    }
    let remaining: Vec<&str> = fields(line).filter(|field| *field != name).collect();
    if remaining.len() < 2 { String::new() } else { remaining.join(" ") + "\n" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_added_unless_the_node_knows_them() {
        let mut spec = crate::container::tests::spec();
        spec.hosts =
            [("n1", "10.0.0.1"), ("n2", "::1")].map(|(name, at)| (name.to_owned(), at.parse().unwrap())).into();
        for (have, right) in [
            ("", "10.0.0.1\tn1\n::1\tn2\n"),
            ("127.0.0.1 localhost", "127.0.0.1 localhost\n10.0.0.1\tn1\n::1\tn2\n"),
            (
                "127.0.0.1 n1 n2 n3 # gpunion in /x\n::1 ip6\n127.0.0.1 n1 n3 # gpunion in /y\n",
                "::1 ip6\n10.0.0.1\tn1\n::1\tn2\n127.0.0.1\tn3\n",
            ),
            ("127.0.0.1 n3 # gpunion in /x\n10.9.9.9 n1 n2", "10.9.9.9 n1 n2\n127.0.0.1\tn3\n"),
            ("10.9.9.9 gpu n1 # n2\n", "10.9.9.9 gpu n1 # n2\n::1\tn2\n"),
        ] {
            assert_eq!(with_nodes(have, &spec), right);
        }
        spec.moves.first_node = "n0".to_owned();
        let have = "10.0.0.9 n0\n10.0.0.9 n0 old # x\n10.0.0.9 n0 # gpunion in /x\n";
        assert_eq!(with_nodes(have, &spec), "10.0.0.1\tn0\n10.0.0.9 old\n10.0.0.1\tn1\n::1\tn2\n");
    }
}
