//! Checks which crates each of our crates depends on, against the borders that ARCHITECTURE.md describes.
//!
//! [`MAY_USE`] lists the allowed dependencies among our own crates, and [`BANS`] the forbidden third-party ones. Each
//! ban states its reason and an alternative, and both are printed when it is violated. Only normal dependencies count,
//! not those of tests or build scripts.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail};
use gpun_testkit::shell;

use crate::context::Context;
use crate::metadata::Metadata;

/// For each of our crates, the others that it may depend on, directly or indirectly.
const MAY_USE: &[(&str, &[&str])] = &[
    ("gpun-core", &[]),
    ("gpun-sched", &["gpun-core"]),
    ("gpun-control", &["gpun-core"]),
    ("gpun-node", &["gpun-core"]),
    ("gpun-compat", &["gpun-core"]),
    ("gpun-host", &["gpun-core"]),
    ("gpun-proto", &["gpun-core", "gpun-host"]),
    ("gpun-depot", &["gpun-core", "gpun-host", "gpun-proto"]),
    ("gpun-depot-server", &["gpun-core", "gpun-compat", "gpun-host", "gpun-proto", "gpun-depot"]),
    ("gpun-disk", &[]),
    ("gpun-raft-store", &[]),
    (
        "gpunctld",
        &[
            "gpun-core",
            "gpun-sched",
            "gpun-control",
            "gpun-compat",
            "gpun-host",
            "gpun-proto",
            "gpun-depot",
            "gpun-depot-server",
            "gpun-raft-store",
        ],
    ),
    ("gpund-sys", &["gpun-core", "gpun-node", "gpun-host", "gpun-proto", "gpun-disk", "gpun-init"]),
    (
        "gpund-launch",
        &["gpun-core", "gpun-node", "gpun-host", "gpun-proto", "gpun-depot", "gpun-disk", "gpun-init", "gpund-sys"],
    ),
    (
        "gpund-store",
        &[
            "gpun-core",
            "gpun-node",
            "gpun-host",
            "gpun-proto",
            "gpun-depot",
            "gpun-disk",
            "gpun-init",
            "gpund-sys",
            "gpund-launch",
        ],
    ),
    (
        "gpund",
        &[
            "gpun-core",
            "gpun-node",
            "gpun-host",
            "gpun-proto",
            "gpun-depot",
            "gpun-disk",
            "gpun-init",
            "gpund-sys",
            "gpund-launch",
            "gpund-store",
        ],
    ),
    ("gpun-init", &[]),
    ("gpun-preload", &[]),
    ("gpun-ssh", &["gpun-init"]),
    ("gpun-gate", &["gpun-core", "gpun-host", "gpun-proto", "gpun-ssh", "gpun-init"]),
    ("gpun-study", &["gpun-core", "gpun-sched", "gpun-control", "gpun-node", "gpun-compat", "gpun-sim"]),
    // `gpun sim` needs the study, which brings in the crates that make the decisions.
    (
        "gpun-cli",
        &[
            "gpun-core",
            "gpun-compat",
            "gpun-host",
            "gpun-proto",
            "gpun-depot",
            "gpun-disk",
            "gpun-study",
            "gpun-sim",
            "gpun-sched",
            "gpun-control",
            "gpun-node",
        ],
    ),
    ("gpun-sim", &["gpun-core", "gpun-sched", "gpun-control", "gpun-node"]),
    (
        "gpun-bench",
        &[
            "gpun-core",
            "gpun-sched",
            "gpun-control",
            "gpun-node",
            "gpun-compat",
            "gpun-host",
            "gpun-proto",
            "gpun-depot",
            "gpun-raft-store",
            "gpunctld",
            "gpund",
            "gpund-sys",
            "gpund-launch",
            "gpund-store",
            "gpun-disk",
            "gpun-init",
            "gpun-sim",
            "gpun-testkit",
        ],
    ),
    // The tests drive real programs, and share only the types and the client with them.
    ("gpun-e2e", &["gpun-core", "gpun-compat", "gpun-host", "gpun-proto", "gpun-testkit"]),
    // Every parser of untrusted input is a fuzz target.
    (
        "gpun-fuzz",
        &[
            "gpun-core",
            "gpun-compat",
            "gpun-host",
            "gpun-proto",
            "gpun-depot",
            "gpun-node",
            "gpund",
            "gpund-sys",
            "gpund-launch",
            "gpund-store",
            "gpun-disk",
            "gpun-init",
            "gpun-cli",
            "gpun-study",
            "gpun-sim",
            "gpun-sched",
            "gpun-control",
        ],
    ),
    ("gpun-testkit", &[]),
    ("xtask", &["gpun-testkit"]),
    ("xtask-suites", &["xtask", "gpun-testkit"]),
];

/// Which of a crate's dependencies a ban applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Direct and indirect dependencies.
    Any,
    /// Only those that the crate's own manifest names.
    Direct,
}

/// Forbids each of `crates` to depend on any of `dependencies`.
struct Ban {
    crates: &'static [&'static str],
    reach: Reach,
    dependencies: &'static [&'static str],
    reason: &'static str,
    instead: &'static str,
}

const PURE_CRATES: &[&str] = &["gpun-core", "gpun-sched", "gpun-control", "gpun-node"];
const CRATES_WITHOUT_STORAGE_ACCESS: &[&str] = &[
    "gpun-core",
    "gpun-sched",
    "gpun-control",
    "gpun-node",
    "gpun-compat",
    "gpun-host",
    "gpun-proto",
    "gpun-depot",
    "gpun-depot-server",
    "gpunctld",
    "gpund",
    "gpund-sys",
    "gpund-launch",
    "gpund-store",
    "gpun-init",
    "gpun-preload",
    "gpun-ssh",
    "gpun-gate",
    "gpun-cli",
    "gpun-sim",
    "gpun-study",
    "gpun-e2e",
    "gpun-fuzz",
    "gpun-testkit",
    "xtask",
    "xtask-suites",
];
const CRATES_BELOW_WIRE: &[&str] = &[
    "gpun-host",
    "gpun-core",
    "gpun-sched",
    "gpun-control",
    "gpun-node",
    "gpun-compat",
    "gpun-raft-store",
    "gpun-init",
    "gpun-preload",
    "gpun-ssh",
    "xtask",
];
const ALL_CRATES: &[&str] = &[
    "gpun-core",
    "gpun-sched",
    "gpun-control",
    "gpun-node",
    "gpun-compat",
    "gpun-host",
    "gpun-proto",
    "gpun-disk",
    "gpun-depot",
    "gpun-depot-server",
    "gpun-raft-store",
    "gpunctld",
    "gpund",
    "gpund-sys",
    "gpund-launch",
    "gpund-store",
    "gpun-init",
    "gpun-preload",
    "gpun-ssh",
    "gpun-gate",
    "gpun-cli",
    "gpun-sim",
    "gpun-study",
    "gpun-bench",
    "gpun-e2e",
    "gpun-fuzz",
    "gpun-testkit",
    "xtask",
    "xtask-suites",
];

const BANS: &[Ban] = &[
    Ban {
        crates: PURE_CRATES,
        reach: Reach::Any,
        dependencies: &[
            "tokio",
            "mio",
            "futures",
            "futures-util",
            "futures-executor",
            "async-trait",
            "smol",
            "async-std",
        ],
        reason: "apply and plan must give every replica the same result, so they wait for nothing",
        instead: "a plain function; the caller in gpunctld does the waiting",
    },
    Ban {
        crates: PURE_CRATES,
        reach: Reach::Any,
        dependencies: &["rand", "getrandom", "fastrand", "uuid", "ahash", "hashbrown"],
        reason: "two replicas would draw different numbers, or walk a hash table in different orders",
        instead: "an id or a choice that is derived from State; BTreeMap, BTreeSet or imbl::OrdMap for collections",
    },
    Ban {
        crates: PURE_CRATES,
        reach: Reach::Any,
        dependencies: &["chrono", "jiff", "time", "web-time"],
        reason: "time comes stamped in the log entry; no clock is read in apply or plan",
        instead: "core's own timestamp and duration types; text with time zones belongs to gpun-compat",
    },
    Ban {
        crates: PURE_CRATES,
        reach: Reach::Any,
        dependencies: &["nix", "libc", "rustix", "socket2", "tempfile", "tracing", "log", "serde_json", "toml", "clap"],
        reason: "no file, network, environment, log or text format is in reach of the state machine",
        instead: "data in, data out; the daemon around it reads, writes and logs",
    },
    Ban {
        crates: &["gpun-compat"],
        reach: Reach::Any,
        dependencies: &["tokio", "nix", "rand", "getrandom", "tracing", "hyper", "axum"],
        reason: "Slurm's text is translated by pure functions, so that every case is a row in a table test",
        instead: "arguments: the current time, the zone and the user are handed in by the caller",
    },
    Ban {
        crates: CRATES_BELOW_WIRE,
        reach: Reach::Any,
        dependencies: &["tonic", "tonic-prost", "hyper", "h2"],
        reason: "only gpun-proto, and what stands on it, knows the wire",
        instead: "core's types; gpun-proto converts them, and gpunctld carries raft-store's bytes",
    },
    Ban {
        // Not gpun-raft-store: it writes consensus records (vote, log id, membership) in its own protobuf messages.
        crates: &["gpun-core", "gpun-sched", "gpun-compat", "gpun-init", "xtask"],
        reach: Reach::Any,
        dependencies: &["prost", "protox"],
        reason: "a second definition of the same types would have to be kept equal by hand",
        instead: "minicbor on core's own types (docs/dev/adr/0002); messages of the wire belong to gpun-proto",
    },
    Ban {
        crates: CRATES_WITHOUT_STORAGE_ACCESS,
        reach: Reach::Direct,
        dependencies: &["openraft", "rocksdb", "librocksdb-sys"],
        reason: "gpun-raft-store hides the consensus library and the storage engine, so that either can be replaced",
        instead: "gpun-raft-store's own types and its Apply trait",
    },
    Ban {
        crates: &["gpun-host", "gpun-proto", "gpund", "gpun-init", "gpun-cli"],
        reach: Reach::Any,
        dependencies: &["openraft", "rocksdb", "librocksdb-sys"],
        reason: "a lent machine and a client hold no cluster state",
        instead: "a request to gpunctld through gpun-proto; gpund keeps its ledger in plain files",
    },
    Ban {
        crates: &["gpun-init"],
        reach: Reach::Any,
        dependencies: &["tokio", "mio", "clap", "tracing", "serde_json", "anyhow"],
        reason: "process 1 of every container stays small: each page of it is mapped, dumped and restored with each job",
        instead: "the standard library or libc directly; what is hard is decided by gpund and handed over as plain data",
    },
    Ban {
        crates: &["xtask"],
        reach: Reach::Any,
        dependencies: &["tokio", "rocksdb", "librocksdb-sys", "openraft"],
        reason: "xtask builds RocksDB and must itself build in seconds",
        instead: "std::process and a file",
    },
    Ban {
        crates: ALL_CRATES,
        reach: Reach::Any,
        dependencies: &[
            "bincode",
            "figment",
            "cgroups-rs",
            "rust-criu",
            "libcontainer",
            "openssl-sys",
            "aws-lc-sys",
            "cmake",
        ],
        reason: "unmaintained, or it drags a C toolchain or old versions of half the tree in (docs/dev/dependencies.md)",
        instead: "minicbor for stored bytes, toml with serde for files, our own code over /sys/fs/cgroup, runc and criu as \
                  processes, ring for TLS",
    },
];

/// The names of one crate's dependencies. `all` includes `direct`.
#[derive(Default)]
struct DependencyTree {
    all: BTreeSet<String>,
    direct: BTreeSet<String>,
}

/// Asks cargo for the dependencies of every workspace member, prints each violation, and fails if there is one.
pub(crate) fn check(context: &Context) -> Result<()> {
    let mut trees = BTreeMap::new();
    for (name, _) in Metadata::load(context)?.members() {
        let all = list_dependencies(context, &name, &[])?;
        let direct = list_dependencies(context, &name, &["--depth", "1"])?;
        trees.insert(name, DependencyTree { all, direct });
    }
    let violations = find_violations(&trees);
    if violations.is_empty() {
        println!("borders: {} crates keep to them", trees.len());
        return Ok(());
    }
    for violation in &violations {
        println!("borders: {violation}");
    }
    bail!("{} crate borders are crossed", violations.len())
}

/// Returns the crates that `package` depends on, as `cargo tree` lists them with these further options.
pub(crate) fn list_dependencies(context: &Context, package: &str, tree_options: &[&str]) -> Result<BTreeSet<String>> {
    let mut command = context.cargo();
    command.args(["tree", "--package", package, "--edges", "normal", "--prefix", "none"]);
    let text = shell::read(command.args(tree_options).args(context.locked()))?;
    let (root, rest) = text.split_once('\n').context("cargo tree printed nothing")?;
    if package_name(root) != Some(package) {
        bail!("cargo tree of {package} begins with {root:?}");
    }
    Ok(rest.lines().filter_map(package_name).map(str::to_owned).collect())
}

/// Returns the package name in a line of `cargo tree`, such as `serde v1.0.229 (proc-macro) (*)`.
fn package_name(line: &str) -> Option<&str> {
    line.split_whitespace().next()
}

fn find_violations(trees: &BTreeMap<String, DependencyTree>) -> Vec<String> {
    let mut found = Vec::new();
    for (package, tree) in trees {
        match MAY_USE.iter().find(|(name, _)| name == package) {
            Some((_, may_use)) => found.extend(check_own_crates(package, tree, may_use, trees)),
            None => {
                found.push(format!("{package} has no row in xtask/src/borders.rs: say there what it may depend on"))
            }
        }
        for ban in BANS {
            if ban.crates.contains(&package.as_str()) {
                found.extend(check_ban(package, tree, ban));
            }
        }
    }
    found
}

/// Returns a message for each of our crates that `package` depends on although `may_use` does not list it.
fn check_own_crates(
    package: &str,
    tree: &DependencyTree,
    may_use: &[&str],
    workspace: &BTreeMap<String, DependencyTree>,
) -> Vec<String> {
    let allowed = if may_use.is_empty() { "none of our crates".to_owned() } else { may_use.join(", ") };
    let mut messages = Vec::new();
    for name in &tree.all {
        if workspace.contains_key(name) && !may_use.contains(&name.as_str()) {
            messages.push(format!("{package} depends on {name}; it may depend on {allowed} (design: ARCHITECTURE.md)"));
        }
    }
    messages
}

/// Returns a message for each dependency of `package` that `ban` forbids.
fn check_ban(package: &str, tree: &DependencyTree, ban: &Ban) -> Vec<String> {
    let used = match ban.reach {
        Reach::Any => &tree.all,
        Reach::Direct => &tree.direct,
    };
    let mut messages = Vec::new();
    for name in ban.dependencies {
        if used.contains(*name) {
            messages.push(format!(
                "{package} depends on {name}: {}; use {} (find it: cargo tree -p {package} -i {name})",
                ban.reason, ban.instead
            ));
        }
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds trees from rows of a crate's name, its direct dependencies and its indirect ones.
    fn trees(rows: &[(&str, &[&str], &[&str])]) -> BTreeMap<String, DependencyTree> {
        let mut trees = BTreeMap::new();
        for &(name, direct, indirect) in rows {
            let all = direct.iter().chain(indirect).map(ToString::to_string).collect();
            let direct = direct.iter().map(ToString::to_string).collect();
            trees.insert(name.to_owned(), DependencyTree { all, direct });
        }
        trees
    }

    fn messages(rows: &[(&str, &[&str], &[&str])]) -> String {
        find_violations(&trees(rows)).join("\n")
    }

    #[test]
    fn a_tree_within_the_borders_passes() {
        let rows: &[(&str, &[&str], &[&str])] = &[
            ("gpun-core", &["imbl", "minicbor"], &["rand_core"]),
            ("gpun-sched", &["gpun-core"], &["imbl"]),
            ("gpun-raft-store", &["openraft", "rocksdb"], &["tokio"]),
            ("gpunctld", &["gpun-core", "gpun-raft-store", "tonic"], &["rocksdb", "openraft"]),
        ];
        assert_eq!(messages(rows), "");
    }

    #[test]
    fn each_crossed_border_names_reason_and_replacement() {
        let core: (&str, &[&str], &[&str]) = ("gpun-core", &[], &[]);
        for (row, words) in [
            (("gpun-core", &["tokio"][..], &[][..]), ["gpun-core depends on tokio", "a plain function"]),
            (("gpun-core", &["imbl"], &["getrandom"]), ["gpun-core depends on getrandom", "BTreeMap"]),
            (("gpun-sched", &["jiff"], &[]), ["gpun-sched depends on jiff", "no clock is read"]),
            (("gpun-sched", &["gpun-core"], &["libc"]), ["gpun-sched depends on libc", "data in, data out"]),
            (("gpun-node", &["nix"], &[]), ["gpun-node depends on nix", "data in, data out"]),
            (("gpun-compat", &["tonic"], &[]), ["gpun-compat depends on tonic", "gpun-proto converts"]),
            (("gpun-raft-store", &["gpun-core"], &[]), ["gpun-raft-store depends on gpun-core", "none of our crates"]),
            (("gpun-raft-store", &[], &["tonic"]), ["gpun-raft-store depends on tonic", "knows the wire"]),
            (("gpun-sched", &[], &["prost"]), ["gpun-sched depends on prost", "minicbor"]),
            (("gpunctld", &["openraft"], &[]), ["gpunctld depends on openraft", "Apply trait"]),
            (("gpun-cli", &[], &["rocksdb"]), ["gpun-cli depends on rocksdb", "hold no cluster state"]),
            (("gpun-init", &["anyhow"], &[]), ["gpun-init depends on anyhow", "stays small"]),
            (("gpund", &["gpun-core", "bincode"], &[]), ["gpund depends on bincode", "minicbor"]),
            (("gpun-new", &[], &[]), ["gpun-new has no row", "borders.rs"]),
        ] {
            let found = if row.0 == core.0 { messages(&[row]) } else { messages(&[core, row]) };
            assert_eq!(found.lines().count(), 1, "{found}");
            assert!(words.iter().all(|word| found.contains(word)), "{found}");
        }
    }

    #[test]
    fn consensus_and_storage_may_stand_behind_raft_store_only() {
        assert_eq!(messages(&[("gpunctld", &[], &["openraft", "rocksdb"])]), "");
        assert!(messages(&[("gpunctld", &["rocksdb"], &[])]).contains("hides the consensus library"));
    }

    #[test]
    fn a_line_of_the_tree_begins_with_the_name() {
        for (line, expected) in [
            ("serde_derive v1.0.229 (proc-macro) (*)", Some("serde_derive")),
            ("gpun-core v0.1.0 (/w/core)", Some("gpun-core")),
            ("", None),
        ] {
            assert_eq!(package_name(line), expected);
        }
    }

    #[test]
    fn every_table_speaks_of_the_same_crates() {
        let known: BTreeSet<_> = MAY_USE.iter().map(|(name, _)| *name).collect();
        assert_eq!(known, ALL_CRATES.iter().copied().collect());
        let used = MAY_USE.iter().flat_map(|(_, may)| may.iter()).chain(BANS.iter().flat_map(|ban| ban.crates.iter()));
        assert_eq!(used.filter(|name| !known.contains(**name)).count(), 0);
    }
}
