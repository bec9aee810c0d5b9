//! Tells a user how to get a refused request accepted, where the refusal says only that no node suits it.
//!
//! Slurm's words for that refusal must stay, so the advice is a line of its own. `apply` never asks for it.

use std::cmp::Reverse;

use crate::{
    Digest, Refusal, State,
    apply::submit::fill_in_defaults,
    depot::{DataFolder, PinnedImage, Workspace},
    job::Owner,
    need::{MachineRequirements, NodeRequirements},
    node::Node,
    spec::JobSpec,
};

/// The most data folders that are named as the largest.
const NAMED_FOLDERS_MAX: usize = 3;

impl State {
    /// Returns advice on a request that is not heterogeneous, if sealing it, taking less data along or upgrading nodes
    /// would help.
    pub fn advice(&self, owner: &Owner, spec: &JobSpec, refusal: &Refusal) -> Option<String> {
        use Refusal::{CpusPerNode, Layout, Memory, NodeConfigUnavailable};
        if !matches!(refusal, NodeConfigUnavailable | Memory | CpusPerNode | Layout) {
            return None;
        }
        if self.lacks_only_nodes_for_training(owner, spec) {
            let text = "the nodes that suit the job run a version without --checkpoint=training, best or --resume; \
                        ask an operator to upgrade them, or submit it with --checkpoint=auto";
            return Some(text.to_owned());
        }
        let nodes = self.nodes_asked_for(spec);
        if spec.is_sealed() {
            return why_project_fits_nowhere(spec, &nodes);
        }
        if !nodes.iter().any(|node| node.inventory.apart) {
            return None;
        }
        let mut spec = spec.clone();
        fill_in_defaults(self, &mut spec);
        // An estimate also refuses a request that is acceptable, if its nodes are out of service.
        if self.would_accept(owner, &spec).is_ok() || self.would_accept(owner, &self.as_sealed(&spec)?).is_err() {
            return None;
        }
        Some(format!("only machines without your home have what the job asks for: {}", way_to_seal(&spec)))
    }

    /// Returns a plain batch job's request as a sealed one, if its user has not decided against that and a machine that
    /// is apart has free processors.
    pub fn sealed_alternative(&self, spec: &JobSpec) -> Option<JobSpec> {
        let is_bound = spec.needs_home || spec.client.is_some() || spec.nodes_min() > 1;
        // A job that is held or waits for others would wait as long if it were sealed.
        if spec.is_sealed() || is_bound || spec.dependency.is_some() || spec.hold {
            return None;
        }
        let lacks_home =
            |node: &Node| spec.desk.as_ref().map_or(node.inventory.apart, |origin| origin.account.machine != node.name);
        let has_room = |node: &&Node| lacks_home(node) && node.takes_jobs() && node.cpus_free() > 0;
        self.nodes_asked_for(spec).iter().any(has_room).then(|| self.as_sealed(spec))?
    }

    fn lacks_only_nodes_for_training(&self, owner: &Owner, spec: &JobSpec) -> bool {
        let mut spec = spec.clone();
        fill_in_defaults(self, &mut spec);
        spec.saves_training()
            && self.would_accept(owner, &spec).is_err()
            && self.would_accept(owner, &JobSpec { checkpoint: None, default_checkpoint: None, ..spec }).is_ok()
    }

    fn nodes_asked_for(&self, spec: &JobSpec) -> Vec<&Node> {
        let mut partitions: Vec<_> = spec.partitions.iter().filter_map(|name| self.partition(name)).collect();
        if partitions.is_empty() {
            partitions.extend(self.default_partition());
        }
        partitions.into_iter().flat_map(|partition| self.nodes_of(partition)).map(|node| &**node).collect()
    }

    /// Returns the request as a sealed batch job with an empty workspace, or `None` if no node could run a sync agent.
    fn as_sealed(&self, spec: &JobSpec) -> Option<JobSpec> {
        let submit_node = match &spec.desk {
            Some(origin) => self.node_named(&origin.account.machine)?,
            None => self.nodes().find(|node| self.can_run_sync_agent(node))?,
        };
        let any_image = PinnedImage {
            digest: Digest([0; 32]),
            bytes: 0,
            architectures: Vec::new(),
            is_sent: false,
            is_there: true,
            cuda: None,
        };
        Some(JobSpec {
            nodes_max: Some(1),
            client: None,
            image: Some(spec.image.clone().unwrap_or(Box::new(any_image))),
            workspace: Some(Box::new(Workspace {
                porter: submit_node.name.clone(),
                list: Some(Digest([0; 32])),
                ..Workspace::default()
            })),
            ..spec.clone()
        })
    }

    /// Returns true if a node can copy and deliver workspaces. The table of rights does not let a lent machine send or
    /// fetch its users' own files.
    pub(crate) fn can_run_sync_agent(&self, node: &Node) -> bool {
        node.inventory.has_depot && !self.machines.is_lent(&node.name)
    }
}

/// Says how the user of a plain request gets onto a machine that is apart.
pub(crate) fn way_to_seal(spec: &JobSpec) -> &'static str {
    if spec.client.is_some() {
        "use `gpun session start --workspace=sync` for a shell, or `sbatch --workspace=sync` for a script"
    } else if spec.session {
        "add --workspace=sync"
    } else {
        "add --workspace=sync to the options of sbatch"
    }
}

/// Explains why a sealed job's data folders or interval rule out every one of `nodes` that suits it otherwise.
///
/// Only the folders' paths and sizes, and which of them have the same list, matter. So a command can ask before it
/// sends them.
pub fn why_project_fits_nowhere(spec: &JobSpec, nodes: &[&Node]) -> Option<String> {
    let workspace = spec.workspace.as_deref().filter(|workspace| workspace.needs_projects())?;
    let need = NodeRequirements::new(spec);
    let ground = MachineRequirements { needs_projects: false, data_bytes: 0, disk_gib: 0, ..need.ground };
    let other_needs = NodeRequirements { ground, ..need };
    let mut suited = nodes.to_vec();
    suited.retain(|node| other_needs.admits(&node.inventory) && is_asked_for(spec, node));
    if suited.is_empty() || suited.iter().any(|node| need.admits(&node.inventory)) {
        return None;
    }
    suited.retain(|node| node.inventory.runs_projects);
    let Some(most) = suited.iter().map(|node| room_for_data(node)).max() else {
        let text = "the nodes that suit the job run a version without --data, --env and --workspace-every; ask an \
                    operator to upgrade them";
        return Some(text.to_owned());
    };
    if workspace.folders.is_empty() {
        return None;
    }
    let needed_mib = workspace.data_bytes().div_ceil(1 << 20);
    let problem = if workspace.data_bytes() > most {
        format!("the job has {needed_mib} MiB of data, but the nodes that suit it take at most {} MiB", most >> 20)
    } else {
        format!("no node that suits the job has the disk space for its image, workspace and {needed_mib} MiB of data")
    };
    Some(format!("{problem}; name fewer or smaller folders. The largest: {}", largest_folders(workspace)))
}

/// Returns true if the job's choice of nodes includes `node`, and the node has its generic resources.
fn is_asked_for(spec: &JobSpec, node: &Node) -> bool {
    (spec.node_list.is_empty() || spec.node_list.contains(&node.name))
        && !spec.exclude.contains(&node.name)
        && spec.gres_of_job().iter().all(|(name, kind, count)| node.gres_count(name, *kind) >= *count)
}

fn room_for_data(node: &Node) -> u64 {
    node.inventory.data_bytes_max.unwrap_or(u64::MAX)
}

fn largest_folders(workspace: &Workspace) -> String {
    let mut folders: Vec<&DataFolder> = workspace.distinct_folders().collect();
    folders.sort_by_key(|folder| Reverse(folder.bytes));
    folders.truncate(NAMED_FOLDERS_MAX);
    let described: Vec<String> =
        folders.iter().map(|folder| format!("{} ({} MiB)", folder.path, folder.bytes.div_ceil(1 << 20))).collect();
    described.join(", ")
}
