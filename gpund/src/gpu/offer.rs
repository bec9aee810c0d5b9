//! Decides which of a machine's GPUs a node offers and under which types, and shares their state within the daemon.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use gpun_core::MemoryMib;
use gpun_core::gpu::{Gpu, GpuReading, SHARD, Vendor};
use gpun_core::layout::GPU;
use gpun_core::node::GresInventory;
use gpun_core::notice::IdleGpuReport;
use gpun_node::agent::Key;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::faults::GpuFaults;
use super::guests::GuestProcesses;
use super::monitor::GpuJobCache;
use super::others::OthersWork;
use super::proof::TrialResults;
use super::sample::GpuSample;
use super::{driver_command, features, nvidia, probe};
use crate::launch::folder::{JobDir, read_json, write_json};
use crate::launch::gpus::{GpuKind, GpuSet, GpuUnit, JobGpus};
use crate::sys::wait_until;

/// How long a child may take to query the driver. A machine with many GPUs and no persistence daemon is slow.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(45);

/// How long the search for GPUs may delay a daemon that has jobs to look after, and a list from an earlier start.
const BUSY_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

const LEFT_OUT: &str = "it is the processor's graphics unit; name the types of the GPUs to offer in `gres`";

/// The GPUs of a node. All parts of the daemon share this; the monitor keeps it up to date.
#[derive(Debug, Default)]
pub struct NodeGpus {
    /// The GPUs that the node offers. A GPU's *position* is its index in `found.units`.
    pub found: GpuSet,
    /// The description of each GPU for the controller, by position.
    pub described: watch::Sender<Vec<Gpu>>,
    pub(super) node_dir: PathBuf,
    pub(super) criu: Option<PathBuf>,
    pub(super) latest: Mutex<LatestSamples>,
}

/// The attempts that were ever warned about idle GPUs, each with its warning while that holds.
pub(crate) type IdleWarnings = BTreeMap<Key, Option<IdleGpuReport>>;

/// The newest measurements, by position. All are empty while the GPUs cannot be watched.
#[derive(Debug, Default)]
pub(super) struct LatestSamples {
    pub samples: Vec<GpuSample>,
    /// The part of the samples that is reported to the controller.
    pub readings: Vec<GpuReading>,
    /// The GPUs on which a program outside of the jobs works.
    pub work: BTreeMap<u32, OthersWork>,
    pub idle: IdleWarnings,
    /// See [`super::own_trial::OwnTrial::awaited`].
    pub awaiting_trial: Vec<String>,
}

/// The part of a GPU's description that only the monitor knows.
#[derive(Clone, Debug, Default)]
pub(super) struct GpuCondition {
    /// Why the GPU gets no new job for now.
    pub withheld: Option<String>,
    pub held_by_others: Option<MemoryMib>,
}

/// A GPU that the node offers.
struct OfferedGpu {
    /// The type by which jobs ask for it, as in `--gres=gpu:TYPE:1`.
    gres_type: Option<String>,
    unit: GpuUnit,
}

/// Returns the file in which a node lists the GPUs that it offers.
pub(super) fn list_file(node_dir: &Path) -> PathBuf {
    node_dir.join("gpus.json")
}

/// Returns the file with all GPUs that a node has found at its start.
pub(super) fn found_file(node_dir: &Path) -> PathBuf {
    node_dir.join("gpus-found.json")
}

impl NodeGpus {
    /// Finds the GPUs below `root`, or none without a `root`, and decides which are offered.
    ///
    /// `gres` holds the resources that the node's configuration states. If it states no GPUs, all that were found are
    /// offered, except integrated ones. If it states GPUs that were all found, they are offered and removed from
    /// `gres`. The offered GPUs are returned as resources in the second value.
    pub fn open(
        (shim, criu): (&Path, Option<PathBuf>),
        node_dir: &Path,
        root: Option<&Path>,
        gres: &mut Vec<GresInventory>,
    ) -> io::Result<(Self, Vec<GresInventory>)> {
        let mut found = find_machine_gpus(shim, node_dir, root);
        let stated: Vec<&GresInventory> = gres.iter().filter(|resource| resource.name == GPU).collect();
        let chosen = choose(&found.units, &stated);
        if chosen.is_none() && !found.units.is_empty() {
            let types: Vec<String> = found.units.iter().map(|unit| default_type(&unit.chip.name)).collect();
            found.problem = Some(format!("its `gres` does not match the GPUs that were found: {}", types.join(", ")));
        }
        let chosen = chosen.unwrap_or_default();
        if !chosen.is_empty() {
            gres.retain(|resource| resource.name != GPU);
        }
        let resources = to_resources(&chosen);
        found.units = chosen.into_iter().map(|gpu| gpu.unit).collect();
        found.has_shards = gres.iter().any(|resource| resource.name == SHARD);
        write_json(&list_file(node_dir), &found, false)?;
        let gpus = Self { found, node_dir: node_dir.to_owned(), criu, ..Self::default() };
        gpus.refresh_descriptions(&[]);
        Ok((gpus, resources))
    }

    /// Returns the GPUs that a node offered when it last started.
    pub(crate) fn of_node(node_dir: &Path) -> GpuSet {
        read_json(&list_file(node_dir)).unwrap_or_default()
    }

    /// Takes one sample of each GPU that a node offers.
    pub(crate) fn sample_once(shim: &Path, node_dir: &Path) -> io::Result<Vec<GpuSample>> {
        let command = driver_command(shim, "sample", &list_file(node_dir));
        query_driver(command, &node_dir.join("gpus-seen.json"), QUERY_TIMEOUT)
    }

    /// Takes a sample of each of these GPUs. The query's files go into `scratch_dir`.
    pub(crate) fn sample_set(shim: &Path, scratch_dir: &Path, gpus: &GpuSet) -> io::Result<Vec<GpuSample>> {
        write_json(&list_file(scratch_dir), gpus, false)?;
        Self::sample_once(shim, scratch_dir)
    }

    /// Adds the features of the offered GPUs to those that the node's configuration states.
    pub fn add_features(&self, stated: &mut Vec<String>) {
        for feature in features::shared_features(&self.found) {
            if !stated.contains(&feature) {
                stated.push(feature);
            }
        }
    }

    /// Returns the positions of the GPUs on which a program from outside gpunion works. A desktop does not count.
    pub(crate) fn used_by_others(&self) -> Vec<u32> {
        self.work_of_others().into_keys().collect()
    }

    /// Describes the program that works on each GPU of [`NodeGpus::used_by_others`].
    pub(crate) fn work_of_others(&self) -> BTreeMap<u32, String> {
        let Ok(latest) = self.latest.lock() else { return BTreeMap::new() };
        latest
            .work
            .iter()
            .filter(|(_, work)| work.goes_on())
            .map(|(position, work)| (*position, work.to_string()))
            .collect()
    }

    pub(super) fn trial_results(&self) -> TrialResults {
        TrialResults::read(&self.node_dir, self.criu.as_deref())
    }

    /// Brings [`NodeGpus::described`] up to date. `conditions` is by position, and empty before the first sample.
    pub(super) fn refresh_descriptions(&self, conditions: &[GpuCondition]) {
        let faults = GpuFaults::read(&self.node_dir);
        let guests = GuestProcesses::read(&self.node_dir);
        let trials = self.trial_results();
        let is_driver_replaced = nvidia::is_driver_replaced(&self.found);
        let mut descriptions = Vec::new();
        for (position, unit) in self.found.units.iter().enumerate() {
            let is_amd = unit.sort == GpuKind::Amd;
            let condition = conditions.get(position).cloned().unwrap_or_default();
            let driver_fault = (is_driver_replaced && !is_amd).then_some(nvidia::DRIVER_UPDATED);
            let recorded_fault = faults.describe(unit);
            let lasting_fault = unit.is_left_out.then_some(LEFT_OUT).or(recorded_fault.as_deref()).or(driver_fault);
            let passing_fault = condition.withheld.or_else(|| guests.leftover(&unit.uuid));
            let passing_fault = passing_fault.or_else(|| probe::reason_to_withhold(&self.node_dir, unit));
            descriptions.push(Gpu {
                uuid: unit.uuid.clone(),
                pci: unit.pci.clone(),
                vendor: if is_amd { Vendor::Amd } else { Vendor::Nvidia },
                model: (&unit.chip).into(),
                memory: unit.memory_mib.map(MemoryMib),
                reserved: unit.reserved_mib.map(MemoryMib),
                is_unified: unit.is_unified,
                numa: unit.numa,
                link: unit.link,
                is_mig: unit.sort == GpuKind::Mig,
                is_named: unit.is_named,
                unsaved: trials.permit(unit).err(),
                fault: lasting_fault.map(str::to_owned).or(passing_fault).or_else(|| trials.fault(unit)),
                cuda: if is_amd { None } else { self.found.cuda_version() },
                held_by_others: condition.held_by_others,
                capability: unit.capability.map(|(major, minor)| major.saturating_mul(10).saturating_add(minor)),
            });
        }
        // This runs for every sample, and each notification makes the node register again.
        self.described.send_if_modified(|current| {
            let is_changed = *current != descriptions;
            *current = descriptions;
            is_changed
        });
    }

    /// Returns the GPUs at these positions for a job's launch, or `None` if the node has found none of them.
    /// `is_unsavable` says that saving the job's GPU program has ended an earlier attempt.
    pub(crate) fn for_launch(&self, positions: impl Iterator<Item = u32>, is_unsavable: bool) -> Option<JobGpus> {
        let mut positions: Vec<u32> = positions.collect();
        positions.sort_unstable();
        positions.dedup();
        let units: Vec<GpuUnit> =
            positions.iter().filter_map(|position| self.found.units.get(*position as usize).cloned()).collect();
        let first = units.first()?;
        let permit = if is_unsavable {
            Err("an earlier attempt to save its GPU program killed it".to_owned())
        } else if units.iter().any(|unit| unit.chip != first.chip) {
            Err("its GPUs are of different models".to_owned())
        } else {
            self.trial_results().permit(first)
        };
        Some(JobGpus {
            found: GpuSet { units, ..self.found.clone() },
            permit,
            node_dir: self.node_dir.clone(),
            is_equipped: true,
        })
    }

    /// Returns the newest reading of each GPU.
    pub(crate) fn readings(&self) -> Vec<GpuReading> {
        self.latest.lock().map(|latest| latest.readings.clone()).unwrap_or_default()
    }

    pub(crate) fn idle_warnings(&self) -> IdleWarnings {
        self.latest.lock().map(|latest| latest.idle.clone()).unwrap_or_default()
    }

    /// Returns the GPU memory of a process in bytes, and its utilisation in percent, each summed over all GPUs.
    pub(crate) fn used_by(&self, pid: i32) -> (u64, u64) {
        let Ok(latest) = self.latest.lock() else { return (0, 0) };
        let mut bytes = 0;
        let mut percent = 0;
        for process in latest.samples.iter().filter_map(|sample| sample.processes.as_ref()?.get(&pid)) {
            bytes += process.bytes.unwrap_or(0);
            percent += u64::from(process.percent.unwrap_or(0));
        }
        (bytes, percent)
    }
}

/// Returns all GPUs of the machine. While jobs have GPUs, the previous result is reused: positions must not shift under
/// those jobs, whatever has become of a GPU. It is also reused if other jobs run and the driver does not answer soon,
/// because the owner's orders and the jobs' lease wait for the daemon.
fn find_machine_gpus(shim: &Path, node_dir: &Path, root: Option<&Path>) -> GpuSet {
    let result_file = found_file(node_dir);
    let Some(root) = root else { return GpuSet::default() };
    let previous: GpuSet = read_json(&result_file).unwrap_or_default();
    if has_gpu_jobs(node_dir) {
        return previous;
    }
    let must_hurry = !previous.units.is_empty() && has_running_jobs(node_dir);
    let timeout = if must_hurry { BUSY_QUERY_TIMEOUT } else { QUERY_TIMEOUT };
    match query_driver(driver_command(shim, "find", root), &result_file, timeout) {
        Ok(found) => found,
        // The query has emptied the file, from which a later start must get the same positions.
        Err(_) if must_hurry && write_json(&result_file, &previous, false).is_ok() => previous,
        Err(error) => GpuSet { problem: Some(format!("cannot detect GPUs: {error}")), ..GpuSet::default() },
    }
}

pub(super) fn has_gpu_jobs(node_dir: &Path) -> bool {
    GpuJobCache::default().current(node_dir).any(|job| job.dir.shim_alive().unwrap_or(false))
}

/// Returns whether the supervisor of any job is alive, with or without GPUs.
pub(super) fn has_running_jobs(node_dir: &Path) -> bool {
    let Ok(entries) = std::fs::read_dir(node_dir.join("jobs")) else { return false };
    entries.flatten().any(|entry| JobDir::new(entry.path()).shim_alive().unwrap_or(false))
}

/// Runs a child that prints JSON, and parses its output. The output stays in `output_file`.
fn query_driver<T: DeserializeOwned>(mut command: Command, output_file: &Path, timeout: Duration) -> io::Result<T> {
    let mut child = command.stdout(File::create(output_file)?).spawn()?;
    match wait_until(&mut child, Instant::now() + timeout)? {
        Some(status) if status.success() => read_json(output_file),
        Some(status) => Err(io::Error::other(format!("the process that queries the driver ended with {status}"))),
        None => Err(io::Error::other("the driver is not responding")),
    }
}

/// Returns the type by which users ask for a GPU of that name: `a100`, `rtx_4090`, or a MIG profile such as `1g.5gb`.
fn default_type(name: &str) -> String {
    const BRANDS: [&str; 3] = ["nvidia", "geforce", "tesla"];
    const VARIANTS: [&str; 3] = ["ti", "super", "ada"];
    let name = name.to_ascii_lowercase();
    if let Some((_, profile)) = name.split_once(" mig ") {
        return profile.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "_");
    }
    // After the model's number, only the words that name a variant are kept.
    let mut kept = Vec::new();
    let mut is_past_number = false;
    for word in name.split(|c: char| !c.is_ascii_alphanumeric()) {
        if word.is_empty() || BRANDS.contains(&word) {
            continue;
        }
        if !is_past_number || VARIANTS.contains(&word) {
            kept.push(word);
        }
        is_past_number |= word.contains(|c: char| c.is_ascii_digit());
    }
    if kept.is_empty() { GPU.to_owned() } else { kept.join("_") }
}

/// The order in which stated GPUs get their positions.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum OfferOrder {
    /// GPUs that are named by their files come first, in the order of naming: an owner may refer to them as `--gpu 0`.
    Named(usize),
    /// The others keep the order in which they were found.
    Found(usize),
}

/// Returns the GPUs to offer: those that are stated, or else all. Returns `None` if a stated one was not found.
///
/// Owners' policies and running jobs know GPUs by position. So an integrated GPU that nobody has named is dropped only
/// from the end of the list. Elsewhere it keeps its position, and is marked with [`GpuUnit::is_left_out`].
fn choose(found: &[GpuUnit], stated: &[&GresInventory]) -> Option<Vec<OfferedGpu>> {
    if stated.is_empty() {
        let count = found.iter().rposition(|unit| !unit.is_integrated).map_or(0, |last| last + 1);
        let mut all = Vec::new();
        for unit in &found[..count] {
            let unit = GpuUnit { is_left_out: unit.is_integrated, ..unit.clone() };
            all.push(OfferedGpu { gres_type: Some(default_type(&unit.chip.name)), unit });
        }
        return Some(all);
    }
    let mut unclaimed: Vec<Option<&GpuUnit>> = found.iter().map(Some).collect();
    let mut chosen = BTreeMap::new();
    for resource in stated {
        let is_named = !resource.files.is_empty();
        for nth in 0..resource.count as usize {
            let index =
                unclaimed.iter().position(|unit| unit.is_some_and(|unit| matches_stated(unit, resource, nth)))?;
            let unit = unclaimed[index].take()?;
            let is_left_out = unit.is_integrated && !is_named && normalize(&unit.chip.name) != stated_type(resource);
            let unit = GpuUnit { is_left_out, is_named, ..unit.clone() };
            let order = if is_named { OfferOrder::Named(chosen.len()) } else { OfferOrder::Found(index) };
            chosen.insert(order, OfferedGpu { gres_type: resource.kind.clone(), unit });
        }
    }
    Some(chosen.into_values().collect())
}

/// Returns whether a GPU can be the `nth` of a stated resource. As in Slurm, a stated type may be a part of its name.
fn matches_stated(unit: &GpuUnit, resource: &GresInventory, nth: usize) -> bool {
    match resource.files.get(nth) {
        Some(file) => unit.sort != GpuKind::Mig && unit.devices.first().is_some_and(|own| own.path == Path::new(file)),
        None => normalize(&unit.chip.name).contains(&stated_type(resource)),
    }
}

fn stated_type(resource: &GresInventory) -> String {
    normalize(resource.kind.as_deref().unwrap_or_default())
}

/// Returns only the letters and digits of a name, in lower case.
fn normalize(name: &str) -> String {
    name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "")
}

/// Returns one resource for each run of neighbouring GPUs that have the same type.
fn to_resources(chosen: &[OfferedGpu]) -> Vec<GresInventory> {
    let mut resources = Vec::new();
    for run in chosen.chunk_by(|left, right| left.gres_type == right.gres_type) {
        let own_devices = run.iter().filter_map(|gpu| gpu.unit.devices.first());
        resources.push(GresInventory {
            name: GPU.to_owned(),
            kind: run[0].gres_type.clone(),
            count: run.len() as u32,
            files: own_devices.map(|device| device.path.display().to_string()).collect(),
        });
    }
    resources
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::character_device;
    use gpun_node::phase::Chip;

    #[test]
    fn types_are_what_people_call_the_cards() {
        for (name, expected) in [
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
            assert_eq!(default_type(name), expected);
        }
    }

    #[test]
    fn what_is_stated_chooses_among_what_is_found() {
        let names = [("gfx1036", 9), ("Tesla T4", 2), ("NVIDIA A100-PCIE", 0), ("NVIDIA A100-PCIE", 1)];
        let found = names.map(|(name, minor)| GpuUnit {
            is_integrated: name == "gfx1036",
            chip: Chip { name: name.to_owned(), ..Chip::default() },
            devices: vec![character_device(format!("/dev/nvidia{minor}"), 195, minor)],
            ..GpuUnit::default()
        });
        let rows: [(&[&str], Option<&str>); 9] = [
            (&[], Some("gfx1036=9 t4=2 a100=0,1")),
            (&["gpu:A100:1", "gpu:tesla_t4:1"], Some("tesla_t4=2 A100=0")),
            (&["gpu:2"], Some("=9,2")),
            (&["gpu:big:2:/dev/nvidia[1-2]"], Some("big=1,2")),
            (&["gpu:gfx1036:1", "gpu:t4:1"], Some("gfx1036=9 t4=2")),
            (&["gpu:small:1:/dev/nvidia9"], Some("small=9")),
            (&["gpu:5"], None),
            (&["gpu:a100:3"], None),
            (&["gpu:t:1:/dev/fuse"], None),
        ];
        for (stated, expected) in rows {
            let stated: Vec<GresInventory> = stated.iter().map(|text| crate::sys::probe::gres(text).unwrap()).collect();
            let offered = choose(&found, &stated.iter().collect::<Vec<_>>()).map(|chosen| {
                let each = to_resources(&chosen)
                    .into_iter()
                    .map(|one| format!("{}={}", one.kind.unwrap_or_default(), one.files.join(",")));
                each.collect::<Vec<_>>().join(" ").replace("/dev/nvidia", "")
            });
            assert_eq!(offered.as_deref(), expected, "{stated:?}");
        }
    }

    #[test]
    fn leaving_out_an_integrated_gpu_shifts_no_position() {
        // Each row has the GPUs found, the `gres` stated, and the GPU at each position. `-` is one that gets no job.
        let rows = [
            ("t4 gfx1036", "", "t4"),
            ("gfx1036", "", ""),
            ("gfx1036 t4 l4", "", "- t4 l4"),
            ("gfx1036 t4 l4", "gpu:2", "- t4"),
            ("t4 gfx1036", "gpu:2", "t4 -"),
            ("gfx1036 t4", "gpu:t4:1", "t4"),
            ("gfx1036 t4", "gpu:gfx1036:1 gpu:t4:1", "gfx1036 t4"),
        ];
        for (names, gres, expected) in rows {
            let mut found = Vec::new();
            for name in names.split(' ') {
                let chip = Chip { name: name.to_owned(), ..Chip::default() };
                found.push(GpuUnit { is_integrated: name == "gfx1036", chip, ..GpuUnit::default() });
            }
            let stated: Vec<GresInventory> =
                gres.split_whitespace().map(|text| crate::sys::probe::gres(text).unwrap()).collect();
            let chosen = choose(&found, &stated.iter().collect::<Vec<_>>()).unwrap();
            let offered: Vec<&str> =
                chosen.iter().map(|gpu| if gpu.unit.is_left_out { "-" } else { gpu.unit.chip.name.as_str() }).collect();
            assert_eq!(offered.join(" "), expected, "{names} with {gres}");
        }
    }
}
