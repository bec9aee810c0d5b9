//! Keeps a plain job whose folder is on a local disk on the nodes that have that disk.
//!
//! On another machine the same path leads to nothing, or to another copy. So the submitter records a [`LocalFolder`],
//! each node registers its [`LocalDisks`], and [`FolderNeed::is_met_by`] compares them. The numbers in both are made of
//! the kernel's boot id, which not even a cloned machine shares. The name of the submitter's node outlasts a reboot.
//! ADR 0063 has the reasons.

use minicbor::{Decode, Encode};

use crate::{State, advice::way_to_seal, node::Node, spec::JobSpec};

/// The most mounts that a node registers.
pub const MOUNTS_MAX: usize = 64;

/// A job's folder that is on a disk of the submitter's machine, which does not export it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LocalFolder {
    /// One of that machine's nodes, if it has any.
    #[n(0)]
    pub node: Option<String>,
    /// The mount that shows the folder, as in [`LocalDisks::mounts`].
    #[n(1)]
    pub mount: u64,
}

impl LocalFolder {
    pub fn new(node: Option<String>, mount: u64) -> Self {
        Self { node, mount }
    }
}

/// The local file systems that a node's daemon had when it started.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct LocalDisks {
    /// Identifies the daemon's mount namespace. Nodes that share it also share what is mounted later.
    #[n(0)]
    pub namespace: u64,
    /// Each identifies a file system together with the path under which it appears.
    #[n(1)]
    pub mounts: Vec<u64>,
}

impl LocalDisks {
    pub fn new(namespace: u64, mounts: Vec<u64>) -> Self {
        Self { namespace, mounts }
    }
}

/// What a cluster does about a plain job with a [`LocalFolder`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum LocalFolderRule {
    /// The job runs on any node, and is warned on one that lacks its folder.
    #[n(0)]
    #[default]
    Warn,
    /// The job runs only on nodes that have its folder.
    #[n(1)]
    Stay,
    /// The site keeps equal copies on its machines.
    #[n(2)]
    Ignore,
}

impl LocalFolderRule {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The test for the nodes that have a [`LocalFolder`]. It is equal for all folders of one mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FolderNeed<'a> {
    node: Option<&'a str>,
    mount: u64,
    /// What `node` has registered last.
    namespace: Option<u64>,
    host_name: Option<&'a str>,
}

impl FolderNeed<'_> {
    pub fn is_met_by(&self, node: &Node) -> bool {
        if self.node == Some(node.name.as_str()) {
            return true;
        }
        match &node.inventory.disks {
            Some(disks) => self.namespace == Some(disks.namespace) || disks.mounts.contains(&self.mount),
            // A node of an earlier version says no more about its machine.
            None => self.host_name == Some(node.inventory.host_name.as_str()),
        }
    }
}

impl State {
    /// Returns what the job's nodes must have, or `None` if its folder does not restrict them.
    pub fn folder_need<'a>(&'a self, spec: &'a JobSpec) -> Option<FolderNeed<'a>> {
        if let Some(origin) = spec.desk.as_deref().filter(|_| !spec.is_sealed()) {
            let node = Some(origin.account.machine.as_str());
            return Some(FolderNeed { node, mount: 0, namespace: None, host_name: None });
        }
        self.folder_need_under(LocalFolderRule::Stay, spec)
    }

    fn folder_need_under<'a>(&'a self, rule: LocalFolderRule, spec: &'a JobSpec) -> Option<FolderNeed<'a>> {
        let folder = spec.local_folder.as_deref()?;
        // A user who names nodes vouches for the folder there.
        if self.settings.local_folders != rule || spec.is_sealed() || !spec.node_list.is_empty() {
            return None;
        }
        let node = folder.node.as_deref();
        let inventory = node.and_then(|name| self.node_named(name)).map(|node| &*node.inventory);
        Some(FolderNeed {
            node,
            mount: folder.mount,
            namespace: inventory.and_then(|inventory| inventory.disks.as_ref()).map(|disks| disks.namespace),
            host_name: inventory.map(|inventory| inventory.host_name.as_str()),
        })
    }

    /// Returns the warning for a job that the cluster lets run on `nodes`, if one of them lacks its folder.
    pub fn folder_warning<'a>(&self, spec: &JobSpec, nodes: impl IntoIterator<Item = &'a Node>) -> Option<String> {
        let need = self.folder_need_under(LocalFolderRule::Warn, spec)?;
        let node = nodes.into_iter().find(|node| !need.is_met_by(node))?;
        Some(format!(
            "{}, so {} has another folder under that path, or none; to run elsewhere, {}",
            spec.whereabouts(),
            node.name,
            spec.ways_to_other_machines()
        ))
    }
}

impl JobSpec {
    /// Says on which machine's disk a job with a [`LocalFolder`] has its folder.
    pub fn whereabouts(&self) -> String {
        if let Some(origin) = &self.desk {
            return format!("the job uses your account and files on {}", origin.account.machine);
        }
        let node = self.local_folder.as_ref().and_then(|folder| folder.node.as_deref());
        let machine = node.or(self.submit_host.as_deref()).unwrap_or("the submitting machine");
        format!("the folder {} is on a local disk of {machine}", self.work_dir)
    }

    /// Says how a new job gets its folder to other machines.
    pub fn ways_to_other_machines(&self) -> String {
        if self.desk.is_some() {
            let nodes = if self.nodes_min() > 1 { "ask for one node, and " } else { "" };
            return format!("{nodes}{}", way_to_seal(self));
        }
        let shared = "submit from a shared folder";
        if self.nodes_min() > 1 || self.cron.is_some() {
            return shared.to_owned();
        }
        format!("{shared}, or {}", way_to_seal(self))
    }

    /// Sets the working folder. The submitter's proof does not hold for another one, which counts as shared.
    pub fn change_work_dir(&mut self, path: String) {
        if path != self.work_dir {
            self.work_dir = path;
            self.local_folder = None;
        }
    }
}
