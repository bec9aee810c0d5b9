//! A node's `Gres` in slurm.conf, with the device files that gres.conf names for it.

use std::collections::{BTreeMap, BTreeSet};

use gpun_core::gpu::SHARD;

use super::{
    Fate, Note,
    lines::Line,
    nodes::NODES_MAX,
    setting::{self, REPLACED, Setting, row},
};
use crate::text::{hostlist, jobid};

/// Names of nodes and files in all the lines of gres.conf together.
const NAMES_MAX: u64 = 16 * NODES_MAX;

/// Device files of one resource on one node: as many as Slurm takes.
const FILES_MAX: usize = 1024;

/// Keys of gres.conf that are not carried, and what differs.
const NOT_CARRIED: &[(&str, &str)] = &[
    ("Cores", "devices are not tied to cores"),
    ("CPUs", "devices are not tied to cores"),
    ("Flags", "there are no flags; a job gets the variables of its GPUs' maker"),
    ("Links", "the node asks the driver which GPUs are linked"),
    ("MultipleFiles", "a resource has one device file; the node finds MIG instances by itself"),
];

/// The keys that say which files a node has.
const READ: [&str; 5] = ["NodeName", "Name", "Type", "File", "Count"];

/// One part of `Gres=`.
struct Resource {
    name: String,
    kind: Option<String>,
    count: u32,
}

/// One line of gres.conf.
struct Entry<'a> {
    line: &'a Line,
    /// In lower case.
    name: String,
    kind: Option<&'a str>,
    files: Vec<String>,
    /// How many nodes it names; `None`: it is for all.
    nodes: Option<usize>,
    /// How many nodes have its resource.
    uses: usize,
}

/// What gres.conf says.
#[derive(Default)]
pub(super) struct Devices<'a> {
    entries: Vec<Entry<'a>>,
    /// Their places, by node and name; no node for those of all nodes.
    places: BTreeMap<(Option<String>, String), Vec<usize>>,
}

impl<'a> Devices<'a> {
    pub fn read(lines: &'a [Line], notes: &mut Vec<Note>) -> Self {
        let (mut devices, mut left) = (Self::default(), NAMES_MAX);
        for line in lines {
            let (read, others): (Vec<_>, Vec<_>) =
                setting::of(line).partition(|one| READ.iter().any(|key| one.is(key)));
            notes.extend(others.iter().map(|other| match row(NOT_CARRIED, other) {
                Some(advice) => other.left_out(advice),
                None if other.is("AutoDetect") => {
                    other.note(
                        Fate::NotNeeded,
                        "each node finds its GPUs by itself, and offers those that its Gres names",
                    )
                }
                None => other.note(Fate::Wrong, "gres.conf has no such parameter"),
            }));
            let Some(name) = line.get("Name").map(str::to_lowercase) else {
                let only_detects = read.iter().all(|one| one.is("NodeName"));
                let (fate, text) = if only_detects {
                    (Fate::NotNeeded, "the line names no resource")
                } else {
                    (Fate::Wrong, "the line has no Name")
                };
                notes.extend(read.iter().map(|one| one.note(fate, text)));
                continue;
            };
            let get = |key: &str| read.iter().rev().find(|one| one.is(key));
            let hosts = get("NodeName").map(|one| one.hosts(&mut left).map_err(|why| one.note(Fate::Wrong, why)));
            let files = get("File").map(|one| files(one, &mut left).map_err(|why| one.note(Fate::Wrong, why)));
            match hosts.transpose().and_then(|hosts| Ok((hosts, files.transpose()?.unwrap_or_default()))) {
                Ok((hosts, files)) => {
                    let hosts: Option<BTreeSet<String>> = hosts.map(BTreeSet::from_iter);
                    let nodes = hosts.as_ref().map(BTreeSet::len);
                    for host in hosts.map_or(vec![None], |hosts| hosts.into_iter().map(Some).collect()) {
                        devices.places.entry((host, name.clone())).or_default().push(devices.entries.len());
                    }
                    devices.entries.push(Entry { line, name, kind: line.get("Type"), files, nodes, uses: 0 });
                }
                Err(note) => {
                    notes.push(note);
                    notes.extend(read.iter().map(|one| one.note(Fate::NotCarried, "its line is left out")));
                }
            }
        }
        devices
    }

    /// What `[[node]]` says of each of these nodes, which have this `Gres`.
    pub fn resources(&mut self, gres: &Setting<'_>, hosts: &[String], notes: &mut Vec<Note>) -> Vec<Vec<String>> {
        let stated = stated(gres, notes);
        hosts.iter().map(|host| self.of_host(host, &stated, gres, notes)).collect()
    }

    /// `NAME[:TYPE]:COUNT[:FILES]` for each resource of a node.
    fn of_host(&mut self, host: &str, stated: &[Resource], gres: &Setting<'_>, notes: &mut Vec<Note>) -> Vec<String> {
        let (mut all, mut used) = (Vec::new(), BTreeSet::new());
        let (mut named, mut given) = (BTreeSet::new(), BTreeSet::new());
        let mut differs = |how: &str| {
            notes.push(gres.note(
                Fate::NotCarried,
                format!("gres.conf names {how} device files than it counts; the smaller number holds"),
            ));
        };
        for one @ Resource { name, kind, count } in stated {
            let entries = self.entries_of(host, one);
            used.extend(entries.iter().map(|(at, _)| *at));
            let files =
                entries.into_iter().flat_map(|(_, entry)| &entry.files).take(FILES_MAX).filter(|_| !is_shared(name));
            let files: Vec<&String> = files.collect();
            named.extend(files.iter().copied());
            let own: Vec<&String> =
                files.iter().copied().filter(|file| given.insert(*file)).take(*count as usize).collect();
            if !files.is_empty() && own.len() < *count as usize {
                differs("fewer");
            }
            all.extend(match (kind.as_deref(), files.is_empty()) {
                (None, true) => Some(format!("{name}:{count}")),
                (Some(kind), true) => Some(format!("{name}:{kind}:{count}")),
                _ if own.is_empty() => None,
                // One without a type has a place for it, so that the files are not taken for one.
                (kind, false) => {
                    Some(format!("{name}:{}:{}:{}", kind.unwrap_or_default(), own.len(), hostlist::compress(own)))
                }
            });
        }
        if named.len() > given.len() {
            differs("more");
        }
        used.into_iter().for_each(|at| self.entries.get_mut(at).into_iter().for_each(|entry| entry.uses += 1));
        all
    }

    /// The lines for a node's resource, with their places: those of its type, or else those where one of the two has no type.
    fn entries_of(&self, host: &str, one: &Resource) -> Vec<(usize, &Entry<'a>)> {
        let of = |host: Option<&str>| self.places.get(&(host.map(str::to_owned), one.name.to_lowercase()));
        let lists = of(Some(host)).into_iter().chain(of(None));
        let places: BTreeSet<usize> = lists.flat_map(|places| places.iter().take(FILES_MAX)).copied().collect();
        let entries = places.into_iter().filter_map(|at| Some((at, self.entries.get(at)?)));
        let kind = one.kind.as_deref().map(str::to_lowercase);
        let (same, others): (Vec<_>, Vec<_>) =
            entries.partition(|(_, entry)| entry.kind.map(str::to_lowercase) == kind);
        if same.is_empty() {
            others.into_iter().filter(|(_, entry)| kind.is_none() || entry.kind.is_none()).collect()
        } else {
            same
        }
    }

    /// Notes what became of each line, once all nodes are known.
    pub fn note_unused(&self, notes: &mut Vec<Note>) {
        for entry in &self.entries {
            let note = |one: Setting<'_>| match () {
                () if entry.line.get(one.key).is_some_and(|last| !std::ptr::eq(last, one.value)) => {
                    one.note(Fate::NotNeeded, REPLACED)
                }
                () if entry.uses == 0 || (one.is("NodeName") && entry.nodes > Some(entry.uses)) => one.note(
                    Fate::NotCarried,
                    "a node that it is for has no Gres of this name and type in slurm.conf, and does not offer it",
                ),
                () if one.is("Count") => one.note(Fate::NotNeeded, "the number in slurm.conf counts"),
                () if one.is("Type") => one.note(Fate::NotNeeded, "jobs can ask for the type that slurm.conf names"),
                () if is_shared(&entry.name) => {
                    one.note(Fate::NotCarried, "shards are spread evenly over a node's GPUs, and mps is only counted")
                }
                () if entry.files.is_empty() => one.note(Fate::NotNeeded, "the line names no device file"),
                () => one.note(Fate::Carried, "node.gres"),
            };
            notes.extend(setting::of(entry.line).filter(|one| READ.iter().any(|key| one.is(key))).map(note));
        }
    }
}

/// True for resources that are parts of GPUs. Their files are the GPUs'.
fn is_shared(name: &str) -> bool {
    [SHARD, "mps"].iter().any(|shared| shared.eq_ignore_ascii_case(name))
}

fn files(file: &Setting<'_>, left: &mut u64) -> Result<Vec<String>, String> {
    let files = file.hosts(left)?;
    let is_device = |file: &String| {
        let below = file.strip_prefix("/dev/").filter(|below| !below.contains(['[', ']']));
        below.is_some_and(|below| below.split('/').all(|part| !matches!(part, "" | "." | "..")))
    };
    if files.iter().all(is_device) { Ok(files) } else { Err("device files have to be below /dev".to_owned()) }
}

/// The parts of `gpu:a100:2(S:0,1),bandwidth:no_consume:4K`.
fn stated(gres: &Setting<'_>, notes: &mut Vec<Note>) -> Vec<Resource> {
    let bracketed = gres.value.replace('(', "[").replace(')', "]");
    let parts = jobid::split(&bracketed).filter(|part| !part.eq_ignore_ascii_case("[null]"));
    let parts = parts.map(|part| part.split('[').next().unwrap_or_default().trim());
    let mut all = Vec::new();
    notes.push(gres.note(Fate::Carried, "node.gres"));
    for part in parts {
        let (kept, words): (Vec<&str>, Vec<&str>) =
            part.split(':').partition(|word| word.eq_ignore_ascii_case("no_consume"));
        if !kept.is_empty() {
            notes.push(
                gres.note(
                    Fate::NotCarried,
                    "no_consume is left out: a job takes what it asks for; use a feature instead",
                ),
            );
        }
        match resource(&words) {
            Some(one) => all.extend((one.count > 0).then_some(one)),
            None => notes
                .push(gres.note(Fate::Wrong, format!("`{part}` has to be NAME[:TYPE][:COUNT], with a count below 4G"))),
        }
    }
    all
}

fn resource(words: &[&str]) -> Option<Resource> {
    let count = |text: &str| {
        let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
        let power = ["", "K", "M", "G", "T", "P"].iter().position(|one| one.eq_ignore_ascii_case(unit))?;
        Some(digits.parse::<u64>().ok()?.saturating_mul(1 << (10 * power)))
    };
    let (name, kind, count) = match *words {
        [name] => (name, None, 1),
        [name, last] => count(last).map_or((name, Some(last), 1), |count| (name, None, count)),
        [name, kind, last] => (name, Some(kind), count(last)?),
        _ => return None,
    };
    let is_word =
        |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b));
    let known = [gpun_core::layout::GPU, SHARD].into_iter().find(|known| known.eq_ignore_ascii_case(name));
    let one = Resource {
        name: known.unwrap_or(name).to_owned(),
        kind: kind.map(str::to_owned),
        count: count.try_into().ok()?,
    };
    (is_word(name) && kind.is_none_or(is_word)).then_some(one)
}
