//! How host names resolve in a container. Its `/etc/hosts` is the node's own, and the job's nodes by their names: programs look for
//! each other by what `SLURM_JOB_NODELIST` says. Its name servers are the node's.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use gpun_proto::HOSTS_MARK;

use super::hostroot::{Bind, HostPlan, is_system, without_dots};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::{Kind, Sys, behind_links};

/// Where names are looked up first.
const HOSTS: &str = "/etc/hosts";

/// Which name servers are asked.
pub const RESOLVER: &str = "/etc/resolv.conf";

/// The copy of [`RESOLVER`] in the job's run folder.
pub const RESOLVER_COPY: &str = "resolv.conf";

/// Gives a job without an image the node's name servers where [`RESOLVER`] is a link out of what the job sees, as into `/run` with
/// systemd-resolved. The link then leads on to a copy. A bind would be a mount that the job's next node may not have.
///
/// # Errors
/// The copy can't be written.
pub fn link_resolver(sys: &dyn Sys, dir: &JobDir, plan: &mut HostPlan) -> Result<(), PrepareError> {
    let next = |at: &PathBuf| match sys.kind(at) {
        Ok(Kind::Link(to)) => Some(without_dots(&at.parent()?.join(to))),
        _ => None,
    };
    let unseen = std::iter::successors(Some(RESOLVER.into()), next).take(16).find(|at| !is_system(at));
    let copy = dir.run().join(RESOLVER_COPY);
    if let (Some(at), Ok(text)) = (unseen, sys.read(&behind_links(sys, Path::new(RESOLVER)))) {
        sys.create(&copy, &text, 0o644, None).map_err(on_node("cannot write", &copy))?;
        plan.link(&at, &Path::new(gpun_init::RUN_DIR).join(RESOLVER_COPY));
    }
    Ok(())
}

/// Writes the file; gives its mount.
///
/// # Errors
/// It can't be written.
pub fn bind(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Bind, PrepareError> {
    let of_node = sys.read(Path::new(HOSTS)).unwrap_or_default();
    let own = dir.bundle().join("hosts");
    let text = with_nodes(&String::from_utf8_lossy(&of_node), spec);
    sys.create(&own, text.as_bytes(), 0o644, None).map_err(on_node("cannot write", &own))?;
    Ok(Bind::plain(&own, Path::new(HOSTS), true))
}

/// What the node's own file says of a name counts. A name stands there once: several clusters on one machine have an `n1` each, and who
/// looks that up would find as many addresses.
fn with_nodes(of_node: &str, spec: &LaunchSpec) -> String {
    let (ours, theirs): (Vec<&str>, Vec<&str>) =
        of_node.split_inclusive('\n').partition(|line| line.contains(HOSTS_MARK));
    let of_node = theirs.concat();
    let known = |name: &str| {
        let lines = of_node.lines().map(|line| line.split('#').next().unwrap_or_default());
        lines.flat_map(|line| line.split_whitespace().skip(1)).any(|have| have == name)
    };
    let mut text = of_node.clone();
    // A job that has moved keeps its host name and variables, and means itself by them.
    let first = &spec.moves.first_node;
    if !first.is_empty() && *first != spec.node_name {
        let without = |line: &str| {
            let mut words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
            let count = words.len();
            words.retain(|word| word != first);
            match words.len() {
                left if left == count => line.to_owned(),
                0 | 1 => String::new(),
                _ => words.join(" ") + "\n",
            }
        };
        let own = spec.own_address().unwrap_or(Ipv4Addr::LOCALHOST.into());
        text = format!("{own}\t{first}\n") + &of_node.split_inclusive('\n').map(without).collect::<String>();
    }
    for (name, address) in spec.hosts.iter().filter(|(name, _)| !known(name)) {
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text.push_str(&format!("{address}\t{name}\n"));
    }
    let mut told: BTreeSet<&str> = spec.hosts.iter().map(|(name, _)| name.as_str()).chain([first.as_str()]).collect();
    for line in ours {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let address = words.next().unwrap_or_default();
        let new: Vec<&str> = words.filter(|name| told.insert(name)).collect();
        if !new.is_empty() {
            text.push_str(&format!("{address}\t{}\n", new.join(" ")));
        }
    }
    text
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
            ("10.9.9.9 gpu n1 # n2\n", "10.9.9.9 gpu n1 # n2\n::1\tn2\n"),
        ] {
            assert_eq!(with_nodes(have, &spec), right);
        }
        spec.moves.first_node = "n0".to_owned();
        let have = "10.0.0.9 n0\n10.0.0.9 n0 old # x\n10.0.0.9 n0 # gpunion in /x\n";
        assert_eq!(with_nodes(have, &spec), "10.0.0.1\tn0\n10.0.0.9 old\n10.0.0.1\tn1\n::1\tn2\n");
    }
}
