//! The nodes that a job names: `--nodelist`, `--exclude`, files of node names, and the arbitrary distribution, in which
//! the list has one entry for each task.

use std::collections::BTreeMap;

use gpun_core::spec::{GresRequest, JobSpec};

use super::submission::{Submission, non_empty, submission_failed};
use crate::{
    option::{GivenOption, SetResult, ValueError},
    text::hostlist::{Hostlist, MAX_HOSTS},
};

/// Returns the text of a file, or the reason why it cannot be read.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> Result<String, String>;

pub(crate) const NODES_WITH_ARBITRARY: &str = "--nodes is incompatible with --distribution=arbitrary";

/// The state of the options that name nodes, apart from [`Submission::nodefile`].
#[derive(Debug, Clone, Default)]
pub(crate) struct NamedHosts {
    /// The requested nodes in the user's order, with repetitions.
    ordered: Hostlist,
    /// The option that has set [`Submission::nodefile`].
    file_origin: FileOrigin,
    /// The file of `--exclude`, until it has been read.
    exclude_file: Option<String>,
    /// Whether the distribution is `arbitrary`.
    pub is_arbitrary: bool,
}

#[derive(Debug, Clone, Copy, Default)]
enum FileOrigin {
    #[default]
    Nodelist,
    Nodefile,
    Hostfile,
}

impl FileOrigin {
    /// Adds Slurm's closing line for this option to the reason why its file cannot be used.
    fn error(self, reason: String) -> ValueError {
        match self {
            Self::Nodelist => ValueError::Plain(reason),
            Self::Nodefile => ValueError::Text(format!("{reason}\nInvalid --nodefile node file")),
            Self::Hostfile => ValueError::Plain(format!("{reason}\nFailure getting NodeNames from hostfile")),
        }
    }
}

/// Returns whether the value of `--nodelist` or `--exclude` names a file.
fn is_path(value: &str) -> bool {
    value.contains('/')
}

fn unique_names(hosts: &Hostlist) -> Vec<String> {
    let mut hosts = hosts.clone();
    hosts.sort_unique();
    hosts.iter().collect()
}

pub(crate) fn nodelist(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    if is_path(given.value) {
        submission.set_node_file(non_empty(given), FileOrigin::Nodelist);
        return Ok(());
    }
    let hosts =
        Hostlist::parse(given.value).map_err(|_| ValueError::Fatal("Invalid node list specified".to_owned()))?;
    submission.set_hosts(hosts);
    Ok(())
}

pub(crate) fn nodefile(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.set_node_file(non_empty(given), FileOrigin::Nodefile);
    Ok(())
}

pub(crate) fn exclude(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.hosts.exclude_file = non_empty(given).filter(|value| is_path(value));
    if submission.hosts.exclude_file.is_none() {
        let hosts = Hostlist::parse(given.value).map_err(|_| submission_failed("Invalid node name specified"))?;
        submission.spec.exclude = unique_names(&hosts);
    }
    Ok(())
}

/// Reads a file of host lists. `#` begins a comment, and `n1*3` means `n1` three times.
fn read_hosts(path: &str, read_file: ReadFile<'_>) -> Result<Hostlist, String> {
    let text =
        read_file(path).map_err(|reason| format!("slurm_allocate_resources error opening file {path}, {reason}"))?;
    let mut hosts = Hostlist::default();
    let mut count: u64 = 0;
    for (line, number) in text.lines().zip(1u64..) {
        let line = line.split('#').next().unwrap_or_default();
        let Some(entries) = parse_line(line) else {
            return Err(format!("line {number} of {path} is not a list of node names, such as n1,n[3-4] or n1*2"));
        };
        for (name, times) in entries {
            count = count.saturating_add(times);
            if count > MAX_HOSTS {
                return Err(format!("{path} has more than {MAX_HOSTS} node names"));
            }
            for _ in 0..times {
                hosts.push(&name);
            }
        }
    }
    if hosts.is_empty() { Err("Hostlist is empty!".to_owned()) } else { Ok(hosts) }
}

/// Returns the names in one line of such a file, each with its number of repetitions.
fn parse_line(line: &str) -> Option<Vec<(String, u64)>> {
    // The host files of MPI have lines such as `n1 slots=2` and `n1:2`.
    if line.contains(['=', ':']) {
        return None;
    }
    let mut entries: Vec<(String, u64)> = Vec::new();
    for (index, part) in line.split('*').enumerate() {
        let mut names = part;
        if index > 0 {
            let (digits, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
            entries.last_mut()?.1 = digits.parse().ok()?;
            names = rest;
        }
        entries.extend(Hostlist::parse(names).ok()?.iter().map(|name| (name, 1)));
    }
    Some(entries)
}

impl Submission {
    fn set_hosts(&mut self, hosts: Hostlist) {
        self.spec.node_list = unique_names(&hosts);
        self.hosts.ordered = hosts;
        self.nodefile = None;
    }

    fn set_node_file(&mut self, path: Option<String>, origin: FileOrigin) {
        self.set_hosts(Hostlist::default());
        self.nodefile = path;
        self.hosts.file_origin = origin;
    }

    /// Returns whether an option names a file of nodes that has not been read.
    pub(crate) fn has_unread_node_file(&self) -> bool {
        self.nodefile.is_some() || self.hosts.exclude_file.is_some()
    }

    /// Reads the files that the options name. Where no option names nodes, `SLURM_HOSTFILE` does, and then makes the
    /// distribution arbitrary. Without `read_file`, the files stay unread.
    pub(crate) fn read_node_files(
        &mut self,
        env: &dyn Fn(&str) -> Option<String>,
        read_file: Option<ReadFile<'_>>,
    ) -> Result<(), ValueError> {
        let Some(read_file) = read_file else { return Ok(()) };
        if self.nodefile.is_none()
            && self.spec.node_list.is_empty()
            && let Some(path) = env("SLURM_HOSTFILE").filter(|path| !path.is_empty())
        {
            let path = if is_path(&path) { path } else { format!("./{path}") };
            self.set_node_file(Some(path), FileOrigin::Hostfile);
            self.hosts.is_arbitrary = true;
        }
        if let Some(path) = self.nodefile.take() {
            let hosts = read_hosts(&path, read_file).map_err(|reason| self.hosts.file_origin.error(reason))?;
            self.set_hosts(hosts);
        }
        if let Some(path) = self.hosts.exclude_file.take() {
            self.spec.exclude = unique_names(&read_hosts(&path, read_file).map_err(ValueError::Plain)?);
        }
        Ok(())
    }

    /// Copies the list of the job's arbitrary distribution to a step that names no nodes.
    pub(crate) fn inherit_arbitrary_list(&mut self, env: &dyn Fn(&str) -> Option<String>) {
        if self.spec.node_list.is_empty()
            && let Some(Ok(hosts)) = env("SLURM_ARBITRARY_NODELIST").map(|list| Hostlist::parse(&list))
        {
            self.set_hosts(hosts);
        }
    }

    /// Returns the node of each task under the arbitrary distribution. With `tasks`, the rest of the list is dropped.
    pub(crate) fn assign_tasks_to_hosts(&mut self, tasks: Option<u32>) -> Result<Vec<String>, ValueError> {
        let mut hosts: Vec<String> = self.hosts.ordered.iter().collect();
        if hosts.is_empty() {
            let text = "With Arbitrary distribution you need to specify a nodelist or hostfile with the -w option";
            return Err(ValueError::Plain(text.to_owned()));
        }
        let tasks = tasks.map_or(hosts.len(), |tasks| tasks as usize);
        if tasks > hosts.len() {
            return Err(self.hosts.file_origin.error("Too few NodeNames in Slurm Hostfile".to_owned()));
        }
        hosts.truncate(tasks);
        self.set_hosts(Hostlist::from_names(&hosts));
        Ok(hosts)
    }

    /// Sizes an allocation for the arbitrary distribution, and passes the list to its steps.
    pub(super) fn allocate_arbitrarily(&mut self) -> Result<(), ValueError> {
        if self.spec.nodes_min.is_some() {
            return Err(ValueError::Plain(NODES_WITH_ARBITRARY.to_owned()));
        }
        let hosts = self.assign_tasks_to_hosts(self.spec.ntasks)?;
        make_room_for_tasks(&mut self.spec, &hosts);
        self.set_variable("SLURM_DISTRIBUTION", "arbitrary");
        self.set_variable("SLURM_ARBITRARY_NODELIST", &Hostlist::from_names(&hosts).to_string());
        Ok(())
    }
}

/// Returns how often each of `nodes` occurs in `task_hosts`.
pub fn tasks_on_nodes(nodes: &[String], task_hosts: &[String]) -> Vec<u32> {
    let mut counts: BTreeMap<&String, u32> = BTreeMap::new();
    for host in task_hosts {
        *counts.entry(host).or_default() += 1;
    }
    nodes.iter().map(|node| counts.get(node).copied().unwrap_or(0)).collect()
}

/// Returns the ranks of the tasks that `task_hosts` puts on `node`.
pub fn ranks_on_node(node: &str, task_hosts: &[String]) -> Vec<u32> {
    task_hosts.iter().zip(0..).filter(|(host, _)| *host == node).map(|(_, rank)| rank).collect()
}

/// Requests exactly the listed nodes. A request cannot differ by node, so each gets room for the most tasks of any.
fn make_room_for_tasks(spec: &mut JobSpec, task_hosts: &[String]) {
    let counts = tasks_on_nodes(&spec.node_list, task_hosts);
    let most = counts.iter().copied().max().unwrap_or(1);
    spec.nodes_min = Some(counts.len() as u32);
    spec.nodes_max = spec.nodes_min;
    spec.ntasks = Some(task_hosts.len() as u32);
    spec.ntasks_per_node = Some(most);
    if counts.iter().all(|count| *count == most) {
        return;
    }
    if !spec.overcommit {
        spec.mincpus = spec.mincpus.max(Some(most.saturating_mul(spec.cpus_per_task())));
    }
    for request in &spec.gres_per_task {
        if spec.gres.iter().all(|per_node| per_node.name != request.name) {
            spec.gres.push(GresRequest { count: request.count.saturating_mul(most), bare: false, ..request.clone() });
        }
    }
}
