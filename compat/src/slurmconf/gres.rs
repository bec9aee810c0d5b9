//! Combines a node's `Gres` in slurm.conf with the device files that gres.conf lists for it.
//!
//! slurm.conf decides which resources a node has and how many. gres.conf only adds their device files. If it lists
//! fewer files than slurm.conf counts, the count is lowered; surplus files are left out. A line of gres.conf gets its
//! notes last, when it is known whether any node used it.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::gpu::SHARD;

use super::{
    ImportNote, ImportOutcome,
    lines::Line,
    nodes::NODES_MAX,
    setting::{self, REPLACED, Setting, look_up},
};
use crate::text::{hostlist, jobid};

/// The most names of nodes and files in all lines of gres.conf together.
const NAMES_MAX: u64 = 16 * NODES_MAX;

/// The most device files of one resource on one node. This is Slurm's limit.
const FILES_MAX: usize = 1024;

/// Keys of gres.conf that have no equivalent, each with what gpunion does instead.
const NOT_CARRIED: &[(&str, &str)] = &[
    ("Cores", "devices are not tied to these cores; a job gets CPUs near its GPUs, as the machine reports them"),
    ("CPUs", "devices are not tied to these cores; a job gets CPUs near its GPUs, as the machine reports them"),
    ("Flags", "there are no flags; a job gets the variables of its GPUs' maker"),
    ("Links", "the node asks the driver which GPUs are linked"),
    ("MultipleFiles", "a resource has one device file; the node finds MIG instances by itself"),
];

/// The keys of gres.conf that assign device files to nodes.
const DEVICE_KEYS: [&str; 5] = ["NodeName", "Name", "Type", "File", "Count"];

/// A comma-separated part of `Gres=`.
struct Resource {
    name: String,
    kind: Option<String>,
    count: u32,
}

impl Resource {
    /// Formats the resource for `[[node]]`, without device files.
    fn without_files(&self) -> String {
        match &self.kind {
            Some(kind) => format!("{}:{kind}:{}", self.name, self.count),
            None => format!("{}:{}", self.name, self.count),
        }
    }

    /// Formats the resource for `[[node]]`, with one unit for each file. A missing type leaves an empty field, so that
    /// the fields after it keep their positions.
    fn with_files(&self, files: Vec<&String>) -> String {
        let kind = self.kind.as_deref().unwrap_or_default();
        format!("{}:{kind}:{}:{}", self.name, files.len(), hostlist::compress(files))
    }
}

/// A valid line of gres.conf that names a resource.
struct GresLine<'a> {
    line: &'a Line,
    /// The resource's name in lower case.
    name: String,
    kind: Option<&'a str>,
    files: Vec<String>,
    /// The number of nodes that the line names. `None` means that it applies to all nodes.
    node_count: Option<usize>,
    /// The number of nodes whose `Gres` has matched the line so far.
    uses: usize,
}

impl GresLine<'_> {
    /// Returns the note for one of the line's settings. All nodes must have been converted.
    fn note(&self, setting: Setting<'_>) -> ImportNote {
        // Comparing addresses tells the last occurrence of a key from an earlier one with the same value.
        let is_overridden = self.line.get(setting.key).is_some_and(|last| !std::ptr::eq(last, setting.value));
        if is_overridden {
            setting.note(ImportOutcome::NotNeeded, REPLACED)
        } else if self.uses == 0 || (setting.is("NodeName") && self.node_count > Some(self.uses)) {
            setting.note(
                ImportOutcome::NotCarried,
                "a node that it is for has no Gres of this name and type in slurm.conf, and does not offer it",
            )
        } else if setting.is("Count") {
            setting.note(ImportOutcome::NotNeeded, "the number in slurm.conf counts")
        } else if setting.is("Type") {
            setting.note(ImportOutcome::NotNeeded, "jobs can ask for the type that slurm.conf names")
        } else if is_shared(&self.name) {
            setting
                .note(ImportOutcome::NotCarried, "shards are spread evenly over a node's GPUs, and mps is only counted")
        } else if self.files.is_empty() {
            setting.note(ImportOutcome::NotNeeded, "the line names no device file")
        } else {
            setting.note(ImportOutcome::Carried, "node.gres")
        }
    }
}

/// The parsed gres.conf.
#[derive(Default)]
pub(super) struct GresConf<'a> {
    lines: Vec<GresLine<'a>>,
    /// Indexes into `lines`, by node and resource name. Lines for all nodes are under the node `None`.
    index: BTreeMap<(Option<String>, String), Vec<usize>>,
}

impl<'a> GresConf<'a> {
    pub(super) fn read(lines: &'a [Line], notes: &mut Vec<ImportNote>) -> Self {
        let mut conf = Self::default();
        let mut budget = NAMES_MAX;
        for line in lines {
            let (settings, others): (Vec<_>, Vec<_>) = setting::of(line).partition(is_device_key);
            notes.extend(others.iter().map(other_key_note));
            let Some(name) = line.get("Name") else {
                note_nameless_line(&settings, notes);
                continue;
            };
            if let Err(note) = conf.add_line(line, name.to_lowercase(), &mut budget) {
                notes.push(note);
                notes.extend(
                    settings.iter().map(|setting| setting.note(ImportOutcome::NotCarried, "its line is left out")),
                );
            }
        }
        conf
    }

    /// Expands the nodes and files of a line, and stores it. An error is the note for the invalid setting.
    fn add_line(&mut self, line: &'a Line, name: String, budget: &mut u64) -> Result<(), ImportNote> {
        let hosts = expand_last(line, "NodeName", |setting| setting.hosts(budget));
        let files = expand_last(line, "File", |setting| device_files(setting, budget));
        let hosts: Option<BTreeSet<String>> = hosts?.map(BTreeSet::from_iter);
        let files = files?.unwrap_or_default();
        let node_count = hosts.as_ref().map(BTreeSet::len);
        let index_hosts = match hosts {
            Some(hosts) => hosts.into_iter().map(Some).collect(),
            None => vec![None],
        };
        for host in index_hosts {
            self.index.entry((host, name.clone())).or_default().push(self.lines.len());
        }
        self.lines.push(GresLine { line, name, kind: line.get("Type"), files, node_count, uses: 0 });
        Ok(())
    }

    /// Returns the `gres` list of `[[node]]` for each of `hosts`, which share the setting `gres`.
    pub(super) fn resources(
        &mut self,
        gres: &Setting<'_>,
        hosts: &[String],
        notes: &mut Vec<ImportNote>,
    ) -> Vec<Vec<String>> {
        let resources = parse_gres(gres, notes);
        hosts.iter().map(|host| self.resources_of_host(host, &resources, gres, notes)).collect()
    }

    /// Returns `NAME[:TYPE]:COUNT[:FILES]` for each resource of one node. No device file is assigned twice.
    fn resources_of_host(
        &mut self,
        host: &str,
        resources: &[Resource],
        gres: &Setting<'_>,
        notes: &mut Vec<ImportNote>,
    ) -> Vec<String> {
        let mut formatted = Vec::new();
        let mut used_lines = BTreeSet::new();
        let mut listed_files = BTreeSet::new();
        let mut assigned_files = BTreeSet::new();
        for resource in resources {
            let indexes = self.matching_lines(host, resource);
            let files: Vec<&String> =
                indexes.iter().flat_map(|index| &self.lines[*index].files).take(FILES_MAX).collect();
            used_lines.extend(indexes);
            if files.is_empty() || is_shared(&resource.name) {
                formatted.push(resource.without_files());
                continue;
            }
            listed_files.extend(files.iter().copied());
            let count = resource.count as usize;
            let own: Vec<&String> = files.into_iter().filter(|file| assigned_files.insert(*file)).take(count).collect();
            if own.len() < count {
                notes.push(count_mismatch_note(gres, "fewer"));
            }
            if !own.is_empty() {
                formatted.push(resource.with_files(own));
            }
        }
        if listed_files.len() > assigned_files.len() {
            notes.push(count_mismatch_note(gres, "more"));
        }
        for index in used_lines {
            self.lines[index].uses += 1;
        }
        formatted
    }

    /// Returns the indexes of the lines that describe a node's resource: those with the same type, or if there are
    /// none, those where the line or the resource has no type.
    fn matching_lines(&self, host: &str, resource: &Resource) -> Vec<usize> {
        let mut candidates = BTreeSet::new();
        for host in [Some(host.to_owned()), None] {
            if let Some(indexes) = self.index.get(&(host, resource.name.to_lowercase())) {
                candidates.extend(indexes.iter().take(FILES_MAX).copied());
            }
        }
        let kind = resource.kind.as_deref().map(str::to_lowercase);
        let (same_type, mut others): (Vec<usize>, Vec<usize>) =
            candidates.into_iter().partition(|index| self.lines[*index].kind.map(str::to_lowercase) == kind);
        if !same_type.is_empty() {
            return same_type;
        }
        others.retain(|index| kind.is_none() || self.lines[*index].kind.is_none());
        others
    }

    /// Adds the notes for the stored lines. Call it after all nodes have been converted.
    pub(crate) fn note_outcomes(&self, notes: &mut Vec<ImportNote>) {
        for gres_line in &self.lines {
            notes.extend(setting::of(gres_line.line).filter(is_device_key).map(|setting| gres_line.note(setting)));
        }
    }
}

fn is_device_key(setting: &Setting<'_>) -> bool {
    DEVICE_KEYS.iter().any(|key| setting.is(key))
}

fn other_key_note(setting: &Setting<'_>) -> ImportNote {
    if let Some(advice) = look_up(NOT_CARRIED, setting) {
        setting.left_out(advice)
    } else if setting.is("AutoDetect") {
        setting
            .note(ImportOutcome::NotNeeded, "each node finds its GPUs by itself, and offers those that its Gres names")
    } else {
        setting.note(ImportOutcome::Wrong, "gres.conf has no such parameter")
    }
}

/// Adds the notes for a line without `Name`. That is valid for a line such as `NodeName=n1 AutoDetect=nvml`.
fn note_nameless_line(settings: &[Setting<'_>], notes: &mut Vec<ImportNote>) {
    let (fate, text) = if settings.iter().all(|setting| setting.is("NodeName")) {
        (ImportOutcome::NotNeeded, "the line names no resource")
    } else {
        (ImportOutcome::Wrong, "the line has no Name")
    };
    notes.extend(settings.iter().map(|setting| setting.note(fate, text)));
}

fn count_mismatch_note(gres: &Setting<'_>, more_or_fewer: &str) -> ImportNote {
    let text = format!("gres.conf names {more_or_fewer} device files than it counts; the smaller number holds");
    gres.note(ImportOutcome::NotCarried, text)
}

/// Calls `expand` on the line's last setting of `key`, if it has one. An error becomes that setting's note.
fn expand_last(
    line: &Line,
    key: &str,
    expand: impl FnOnce(&Setting<'_>) -> Result<Vec<String>, String>,
) -> Result<Option<Vec<String>>, ImportNote> {
    let Some(setting) = setting::of(line).filter(|setting| setting.is(key)).last() else { return Ok(None) };
    expand(&setting).map(Some).map_err(|reason| setting.note(ImportOutcome::Wrong, reason))
}

/// Returns whether the resource is a share of a GPU. Its device files belong to the GPUs.
fn is_shared(name: &str) -> bool {
    [SHARD, "mps"].iter().any(|shared| shared.eq_ignore_ascii_case(name))
}

/// Expands `File=`, which has the syntax of a host list.
fn device_files(setting: &Setting<'_>, budget: &mut u64) -> Result<Vec<String>, String> {
    let files = setting.hosts(budget)?;
    if !files.iter().all(|file| is_below_dev(file)) {
        return Err("device files have to be below /dev".to_owned());
    }
    Ok(files)
}

fn is_below_dev(path: &str) -> bool {
    let Some(relative) = path.strip_prefix("/dev/") else { return false };
    !relative.contains(['[', ']']) && relative.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// Parses a value such as `gpu:a100:2(S:0,1),bandwidth:no_consume:4K`. Resources with a count of 0 are dropped.
fn parse_gres(gres: &Setting<'_>, notes: &mut Vec<ImportNote>) -> Vec<Resource> {
    // `jobid::split` keeps commas inside square brackets, so the parentheses are turned into those.
    let bracketed = gres.value.replace('(', "[").replace(')', "]");
    let mut resources = Vec::new();
    notes.push(gres.note(ImportOutcome::Carried, "node.gres"));
    for part in jobid::split(&bracketed).filter(|part| !part.eq_ignore_ascii_case("[null]")) {
        let part = part.split('[').next().unwrap_or_default().trim();
        let (no_consume, fields): (Vec<&str>, Vec<&str>) =
            part.split(':').partition(|field| field.eq_ignore_ascii_case("no_consume"));
        if !no_consume.is_empty() {
            let text = "no_consume is left out: a job takes what it asks for; use a feature instead";
            notes.push(gres.note(ImportOutcome::NotCarried, text));
        }
        match parse_resource(&fields) {
            Some(resource) if resource.count == 0 => {}
            Some(resource) => resources.push(resource),
            None => {
                let text = format!("`{part}` has to be NAME[:TYPE][:COUNT], with a count below 4G");
                notes.push(gres.note(ImportOutcome::Wrong, text));
            }
        }
    }
    resources
}

/// Parses the fields of `NAME[:TYPE][:COUNT]`.
fn parse_resource(fields: &[&str]) -> Option<Resource> {
    let (name, kind, count) = match *fields {
        [name] => (name, None, 1),
        [name, count_or_kind] => match parse_count(count_or_kind) {
            Some(count) => (name, None, count),
            None => (name, Some(count_or_kind), 1),
        },
        [name, kind, count] => (name, Some(kind), parse_count(count)?),
        _ => return None,
    };
    if !is_valid_name(name) || !kind.is_none_or(is_valid_name) {
        return None;
    }
    // gpunion recognises these two resources by their exact names, so their case is corrected.
    let built_in = [gpun_core::layout::GPU, SHARD].into_iter().find(|known| known.eq_ignore_ascii_case(name));
    Some(Resource {
        name: built_in.unwrap_or(name).to_owned(),
        kind: kind.map(str::to_owned),
        count: count.try_into().ok()?,
    })
}

/// Parses a count with an optional binary suffix, such as `4K`.
fn parse_count(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let power = ["", "K", "M", "G", "T", "P"].iter().position(|suffix| suffix.eq_ignore_ascii_case(unit))?;
    Some(digits.parse::<u64>().ok()?.saturating_mul(1 << (10 * power)))
}

fn is_valid_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}
