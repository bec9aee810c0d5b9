//! Which of a machine's GPUs a node offers, and under which types.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use gpun_core::MemoryMib;
use gpun_core::gpu::{Gpu, Reading, Vendor};
use gpun_core::layout::GPU;
use gpun_core::node::GresInventory;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::child;
use super::monitor::{Faults, guests};
use super::proof::Proofs;
use super::sample::Seen;
use crate::launch::folder::{read_json, write_json};
use crate::launch::gpus::{Found, Given, Sort, Unit};
use crate::sys::wait_until;

/// A machine with many GPUs and no persistence daemon takes its time.
const FIND_WITHIN: Duration = Duration::from_secs(45);

/// The GPUs of a node, as all its parts see them.
#[derive(Debug, Default)]
pub struct Gpus {
    /// What it offers.
    pub found: Found,
    /// What the controller is told of each.
    pub described: watch::Sender<Vec<Gpu>>,
    pub(super) node_dir: PathBuf,
    pub(super) criu: Option<PathBuf>,
    /// The last sample, and what the controller is told of it.
    pub(super) latest: Mutex<(Vec<Seen>, Vec<Reading>)>,
}

/// Where a node notes the GPUs that it offers.
pub(super) fn list_file(node_dir: &Path) -> PathBuf {
    node_dir.join("gpus.json")
}

/// True for a process that lives, and is neither a job's nor a helper of a node.
fn is_anothers(pid: i32) -> bool {
    let is_helper =
        |program: PathBuf| program.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"gpund"));
    std::fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|groups| !groups.contains("/gpun_"))
        && std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|program| !is_helper(program))
}

impl Gpus {
    /// Returns the names by which CUDA selects them, by position; empty for a GPU of another vendor.
    pub(crate) fn nvidia_uuids(&self) -> Vec<String> {
        let described = self.described.borrow();
        described
            .iter()
            .map(|gpu| if gpu.vendor == Vendor::Nvidia { gpu.uuid.clone() } else { String::new() })
            .collect()
    }

    /// Positions of those on which a program of the machine's own computes. A desktop does not count.
    pub fn used_by_others(&self) -> Vec<u32> {
        let Ok(latest) = self.latest.lock() else { return Vec::new() };
        let is_used = |seen: &Seen| seen.processes.iter().flatten().any(|(pid, one)| !one.draws && is_anothers(*pid));
        (0..).zip(&latest.0).filter(|(_, seen)| is_used(seen)).map(|(position, _)| position).collect()
    }

    /// Finds the GPUs below `root`. `gres` is what is stated of the node; where its GPUs are among those found, or it names none, they
    /// are taken out of it and come back as the second value.
    ///
    /// # Errors
    /// The node's folder cannot be written.
    pub fn open(
        (shim, criu): (&Path, Option<PathBuf>),
        node_dir: &Path,
        root: Option<&Path>,
        gres: &mut Vec<GresInventory>,
    ) -> io::Result<(Self, Vec<GresInventory>)> {
        let machine_file = node_dir.join("gpus-found.json");
        // Positions must not shift under jobs that have them, whatever has become of a GPU.
        let is_in_use = guests(node_dir, &mut BTreeMap::new()).any(|(dir, ..)| dir.shim_alive().unwrap_or(false));
        let mut found = match root {
            None => Found::default(),
            Some(_) if is_in_use => read_json(&machine_file).unwrap_or_default(),
            Some(root) => ask(child(shim, "find", root), &machine_file).unwrap_or_else(|error| Found {
                problem: Some(format!("GPUs cannot be looked for: {error}")),
                ..Found::default()
            }),
        };
        let stated: Vec<&GresInventory> = gres.iter().filter(|one| one.name == GPU).collect();
        let chosen = choose(&found.units, &stated).unwrap_or_else(|| {
            if !found.units.is_empty() {
                let kinds: Vec<String> = found.units.iter().map(|unit| kind(&unit.chip.name)).collect();
                found.problem = Some(format!("its `gres` names other GPUs than those found: {}", kinds.join(", ")));
            }
            Vec::new()
        });
        gres.retain(|one| one.name != GPU || chosen.is_empty());
        let offered = resources(&chosen);
        found.units = chosen.into_iter().map(|(_, unit)| unit).collect();
        write_json(&list_file(node_dir), &found, false)?;
        let gpus = Self { found, node_dir: node_dir.to_owned(), criu, ..Self::default() };
        gpus.describe(None);
        Ok((gpus, offered))
    }

    /// The GPUs that a node offered when it last started.
    pub(crate) fn of_node(node_dir: &Path) -> Found {
        read_json(&list_file(node_dir)).unwrap_or_default()
    }

    /// How those are used now.
    pub(crate) fn sample_once(shim: &Path, node_dir: &Path) -> io::Result<Vec<Seen>> {
        ask(child(shim, "sample", &list_file(node_dir)), &node_dir.join("gpus-seen.json"))
    }

    /// Brings [`Gpus::described`] up to date. `trouble` holds for all of them.
    pub(super) fn describe(&self, trouble: Option<&str>) {
        let (faults, proofs) = (Faults::read(&self.node_dir), Proofs::read(&self.node_dir, self.criu.as_deref()));
        let one = |unit: &Unit| Gpu {
            uuid: unit.uuid.clone(),
            pci: unit.pci.clone(),
            vendor: if unit.sort == Sort::Amd { Vendor::Amd } else { Vendor::Nvidia },
            model: (&unit.chip).into(),
            memory: unit.memory_mib.map(MemoryMib),
            numa: unit.numa,
            link: unit.link,
            is_mig: unit.sort == Sort::Mig,
            is_named: unit.is_named,
            unsaved: proofs.permit(unit).err(),
            fault: faults.of(unit).or(trouble).map(str::to_owned).or_else(|| proofs.fault(unit)),
        };
        let now: Vec<Gpu> = self.found.units.iter().map(one).collect();
        self.described.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
    }

    /// What a job gets that has these positions; `None` if they were not found.
    pub(crate) fn give(&self, positions: impl Iterator<Item = u32>, is_unsavable: bool) -> Option<Given> {
        let mut positions: Vec<u32> = positions.collect();
        positions.sort_unstable();
        positions.dedup();
        let units: Vec<Unit> = positions.iter().filter_map(|at| self.found.units.get(*at as usize).cloned()).collect();
        let permit = match units.first()? {
            _ if is_unsavable => Err("an attempt to save its GPU program has ended it before".to_owned()),
            first if units.iter().any(|unit| unit.chip != first.chip) => {
                Err("its GPUs are of different models".to_owned())
            }
            first => Proofs::read(&self.node_dir, self.criu.as_deref()).permit(first),
        };
        Some(Given {
            found: Found { units, ..self.found.clone() },
            permit,
            node_dir: self.node_dir.clone(),
            is_equipped: true,
        })
    }

    /// How each is used.
    pub(crate) fn readings(&self) -> Vec<Reading> {
        self.latest.lock().map(|latest| latest.1.clone()).unwrap_or_default()
    }

    /// The bytes and the utilisation of a process over all GPUs.
    pub(crate) fn used_by(&self, pid: i32) -> (u64, u64) {
        let Ok(latest) = self.latest.lock() else { return (0, 0) };
        let all = latest.0.iter().filter_map(|seen| seen.processes.as_ref()?.get(&pid));
        all.fold((0, 0), |sum, one| (sum.0 + one.bytes.unwrap_or(0), sum.1 + u64::from(one.percent.unwrap_or(0))))
    }
}

/// The answer of a child, which stays in that file.
fn ask<T: DeserializeOwned>(mut command: Command, file: &Path) -> io::Result<T> {
    let mut finder = command.stdout(File::create(file)?).spawn()?;
    match wait_until(&mut finder, Instant::now() + FIND_WITHIN)? {
        Some(status) if status.success() => read_json(file),
        Some(status) => Err(io::Error::other(format!("the process that asks the driver ended with {status}"))),
        None => Err(io::Error::other("the driver does not answer")),
    }
}

/// The type by which users ask for a GPU of that name: `a100`, `rtx_4090`, or a MIG profile such as `1g.5gb`.
fn kind(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    if let Some((_, profile)) = name.split_once(" mig ") {
        return profile.replace(|sign: char| !sign.is_ascii_alphanumeric() && sign != '.', "_");
    }
    let words = name.split(|sign: char| !sign.is_ascii_alphanumeric());
    let words: Vec<&str> = words.filter(|word| !["", "nvidia", "geforce", "tesla"].contains(word)).collect();
    let number = words.iter().position(|word| word.contains(|sign: char| sign.is_ascii_digit())).unwrap_or(words.len());
    let kept = words.iter().enumerate().filter(|(at, word)| *at <= number || ["ti", "super", "ada"].contains(word));
    Some(kept.map(|(_, word)| *word).collect::<Vec<_>>().join("_"))
        .filter(|kind| !kind.is_empty())
        .unwrap_or_else(|| GPU.to_owned())
}

/// The GPUs that are offered, each with its type: all, or those that are stated. `None` if one that is stated was not found. As in
/// Slurm, a stated type may be a part of the GPU's name.
fn choose(found: &[Unit], stated: &[&GresInventory]) -> Option<Vec<(Option<String>, Unit)>> {
    if stated.is_empty() {
        return Some(found.iter().map(|unit| (Some(kind(&unit.chip.name)), unit.clone())).collect());
    }
    let plain = |text: &str| text.to_ascii_lowercase().replace(|sign: char| !sign.is_ascii_alphanumeric(), "");
    let mut left: Vec<Option<&Unit>> = found.iter().map(Some).collect();
    let mut chosen = BTreeMap::new();
    for one in stated {
        for nth in 0..one.count as usize {
            let is_meant = |unit: &Unit| match one.files.get(nth) {
                Some(file) => {
                    unit.sort != Sort::Mig && unit.devices.first().is_some_and(|own| own.path == Path::new(file))
                }
                None => plain(&unit.chip.name).contains(&plain(one.kind.as_deref().unwrap_or_default())),
            };
            let at = left.iter().position(|unit| unit.is_some_and(is_meant))?;
            let unit = Unit { is_named: !one.files.is_empty(), ..left[at].take()?.clone() };
            // Files keep the order in which they are named; an owner may have said `--gpu 0` of them.
            chosen.insert(if unit.is_named { (0, chosen.len()) } else { (1, at) }, (one.kind.clone(), unit));
        }
    }
    Some(chosen.into_values().collect())
}

fn resources(chosen: &[(Option<String>, Unit)]) -> Vec<GresInventory> {
    let runs = chosen.chunk_by(|one, other| one.0 == other.0).map(|run| GresInventory {
        name: GPU.to_owned(),
        kind: run[0].0.clone(),
        count: run.len() as u32,
        files: run.iter().filter_map(|(_, unit)| Some(unit.devices.first()?.path.display().to_string())).collect(),
    });
    runs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::character_device;
    use gpun_node::phase::Chip;

    #[test]
    fn types_are_what_people_call_the_cards() {
        for (name, right) in [
            ("NVIDIA A100-SXM4-80GB", "a100"),
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("NVIDIA GeForce RTX 4070 Ti SUPER", "rtx_4070_ti_super"),
            ("NVIDIA RTX 4000 SFF Ada Generation", "rtx_4000_ada"),
            ("Tesla T4", "t4"),
            ("NVIDIA TITAN V", "titan_v"),
            ("NVIDIA A100-SXM4-40GB MIG 1g.5gb+me", "1g.5gb_me"),
            ("gfx90a", "gfx90a"),
            ("NVIDIA", "gpu"),
        ] {
            assert_eq!(kind(name), right);
        }
    }

    #[test]
    fn what_is_stated_chooses_among_what_is_found() {
        let found = [("Tesla T4", 2), ("NVIDIA A100-PCIE", 0), ("NVIDIA A100-PCIE", 1)].map(|(name, minor)| Unit {
            chip: Chip { name: name.to_owned(), ..Chip::default() },
            devices: vec![character_device(format!("/dev/nvidia{minor}"), 195, minor)],
            ..Unit::default()
        });
        let rows: [(&[&str], Option<&str>); 6] = [
            (&[], Some("t4=2 a100=0,1")),
            (&["gpu:A100:1", "gpu:tesla_t4:1"], Some("tesla_t4=2 A100=0")),
            (&["gpu:2"], Some("=2,0")),
            (&["gpu:big:2:/dev/nvidia[1-2]"], Some("big=1,2")),
            (&["gpu:a100:3"], None),
            (&["gpu:t:1:/dev/fuse"], None),
        ];
        for (stated, right) in rows {
            let stated: Vec<GresInventory> = stated.iter().map(|text| crate::sys::probe::gres(text).unwrap()).collect();
            let offered = choose(&found, &stated.iter().collect::<Vec<_>>()).map(|chosen| {
                let each = resources(&chosen)
                    .into_iter()
                    .map(|one| format!("{}={}", one.kind.unwrap_or_default(), one.files.join(",")));
                each.collect::<Vec<_>>().join(" ").replace("/dev/nvidia", "")
            });
            assert_eq!(offered.as_deref(), right, "{stated:?}");
        }
    }
}
