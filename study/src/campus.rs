//! Reads the description of a campus, and generates from it the machines' absences and the labs' jobs.
//!
//! Absences and submissions come at exponentially distributed intervals, and run times are log-normal. The machines,
//! each lab and the ways to save jobs draw from separate generators, which all derive from the seed. Times are
//! milliseconds in an `f64` unless a name says otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use gpun_compat::text::{hostlist, memory};
use gpun_core::{MemoryMib, layout::GPU, machine::is_name, node::Inventory};
use gpun_sim::{
    campus::{Absence, Campus, CampusJob, Depot, FileSaves, Machine, StateSizes},
    dice::Dice,
    message::Ms,
};
use serde::Deserialize;

use crate::{
    depot::{DepotDescription, LINK_GBIT_S_MAX, LINK_GBIT_S_MIN, link_rate},
    owners::DailyOwner,
    sessions::SessionModel,
    trace::JOBS_MAX,
};

/// The example campus that `gpun sim --example` prints.
pub const EXAMPLE: &str = include_str!("../../examples/campus.toml");

pub(crate) const HOUR: f64 = 3_600_000.0;
pub(crate) const DAY: f64 = 24.0 * HOUR;
const WEEK: f64 = 7.0 * DAY;
const DAYS_MAX: f64 = 3660.0;
const USUAL_GPU_GB: u32 = 24;
const USUAL_LINK_GBIT_S: f64 = 1.0;
const GPU_GB_MAX: u32 = 1024;
const MACHINES_MAX: usize = 10_000;

/// The contents of a campus file. [`EXAMPLE`] explains the keys.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CampusDescription {
    /// The length of the simulated period. `None` means the length of the trace, or 30 days without one.
    pub days: Option<f64>,
    /// The seed of all random draws.
    pub seed: u64,
    /// Whether sessions idle as the table `[sessions]` says. Otherwise they compute all the time.
    #[serde(skip)]
    pub has_idle_sessions: bool,
    processors: Vec<String>,
    load: LoadModel,
    sessions: SessionModel,
    checkpoint: CheckpointCosts,
    /// `None` means that all machines share their files.
    depot: Option<DepotDescription>,
    #[serde(rename = "lab")]
    labs: Vec<LabDescription>,
    #[serde(rename = "machine")]
    machines: Vec<MachineGroup>,
}

/// The `[load]` table: the distributions from which jobs are drawn.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "struct Load")]
struct LoadModel {
    median_hours: f64,
    sigma: f64,
    max_hours: f64,
    gpus: Vec<u32>,
    state_gb: Vec<f64>,
    unsavable_percent: u64,
    nccl_percent: u32,
    training_percent: u32,
    epoch_loop_percent: u32,
    map_percent: u32,
    self_saving_percent: u32,
    self_saving_minutes: u32,
    session_hours: f64,
    session_patience_minutes: u32,
}

impl LoadModel {
    fn check(&self) -> Result<(), String> {
        check_range("load.median_hours", self.median_hours, 0.001, 10_000.0)?;
        check_range("load.sigma", self.sigma, 0.0, 5.0)?;
        check_range("load.max_hours", self.max_hours, 0.001, 10_000.0)?;
        check_range("load.session_hours", self.session_hours, 0.001, 10_000.0)?;
        check_range("load.nccl_percent", self.nccl_percent.into(), 0.0, 100.0)?;
        check_range("load.training_percent", self.training_percent.into(), 0.0, 100.0)?;
        let attached =
            f64::from(self.training_percent) + f64::from(self.epoch_loop_percent) + f64::from(self.map_percent);
        check_range("load.training_percent with epoch_loop_percent and map_percent", attached, 0.0, 100.0)?;
        check_range("load.self_saving_percent", self.self_saving_percent.into(), 0.0, 100.0)?;
        check_range("load.self_saving_minutes", self.self_saving_minutes.into(), 1.0, 600_000.0)?;
        for gb in &self.state_gb {
            check_range("load.state_gb", *gb, 0.0, 10_000.0)?;
        }
        for gpus in &self.gpus {
            check_range("load.gpus", (*gpus).into(), 1.0, 256.0)?;
        }
        Ok(())
    }

    /// Draws a batch job of at most `max_gpus` GPUs.
    fn draw_job(&self, max_gpus: u32, dice: &mut Dice) -> JobSize {
        let gpus = dice.choose(&self.gpus).unwrap_or(1).min(max_gpus);
        let hours = log_normal(dice, self.median_hours, self.sigma).min(self.max_hours);
        JobSize { gpus, hours }
    }

    /// Estimates the mean GPU hours of a batch job from a sample. It turns a lab's demand into a rate of submissions.
    fn mean_gpu_hours(&self, max_gpus: u32, dice: &mut Dice) -> f64 {
        const SAMPLE_SIZE: u32 = 10_000;
        let mut sum = 0.0;
        for _ in 0..SAMPLE_SIZE {
            let job = self.draw_job(max_gpus, dice);
            sum += f64::from(job.gpus) * job.hours;
        }
        sum / f64::from(SAMPLE_SIZE)
    }
}

impl Default for LoadModel {
    fn default() -> Self {
        Self {
            median_hours: 4.0,
            sigma: 1.1,
            max_hours: 48.0,
            gpus: vec![1],
            state_gb: vec![8.0],
            unsavable_percent: 10,
            nccl_percent: 0,
            training_percent: 0,
            epoch_loop_percent: 0,
            map_percent: 0,
            self_saving_percent: 0,
            self_saving_minutes: 30,
            session_hours: 1.5,
            session_patience_minutes: 5,
        }
    }
}

struct JobSize {
    gpus: u32,
    hours: f64,
}

/// The `[checkpoint]` table: how long it takes to save or restore a job.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "struct Costs")]
struct CheckpointCosts {
    fixed_s: u32,
    mb_per_s: u32,
    grace_s: u32,
    step_s: Vec<f64>,
    epoch_s: Vec<f64>,
    restart_s: u32,
}

impl CheckpointCosts {
    fn check(&self) -> Result<(), String> {
        check_range("checkpoint.mb_per_s", self.mb_per_s.into(), 1.0, 1e6)?;
        for step_s in &self.step_s {
            check_range("checkpoint.step_s", *step_s, 0.001, 1e6)?;
        }
        for epoch_s in &self.epoch_s {
            check_range("checkpoint.epoch_s", *epoch_s, 0.001, 1e6)?;
        }
        Ok(())
    }

    /// Returns how long it takes to write or to read `gb`.
    fn transfer_takes(&self, gb: f64) -> Ms {
        let takes_s = f64::from(self.fixed_s) + gb * 1000.0 / f64::from(self.mb_per_s);
        (takes_s * 1000.0) as Ms
    }
}

impl Default for CheckpointCosts {
    fn default() -> Self {
        Self { fixed_s: 5, mb_per_s: 500, grace_s: 60, step_s: vec![1.0], epoch_s: vec![600.0], restart_s: 60 }
    }
}

/// A `[[lab]]` table: the lab's users and its demand.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "struct Lab")]
struct LabDescription {
    name: String,
    users: u32,
    gpu_hours_per_day: Vec<f64>,
    sessions_per_day: f64,
    max_gpus: Option<u32>,
}

impl LabDescription {
    fn check(&self) -> Result<(), String> {
        for hours in &self.gpu_hours_per_day {
            check_range(&format!("gpu_hours_per_day of {}", self.name), *hours, 0.0, 1e6)?;
        }
        check_range(&format!("sessions_per_day of {}", self.name), self.sessions_per_day, 0.0, 1e6)
    }

    /// Returns the GPU hours that the lab asks for on each day of a week. The list of weeks repeats.
    fn daily_demand(&self, week: usize) -> f64 {
        match week.checked_rem(self.gpu_hours_per_day.len()) {
            Some(index) => self.gpu_hours_per_day[index],
            None => 0.0,
        }
    }
}

/// A `[[machine]]` table. Its name is a hostlist, so it may describe several equal machines.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "struct Machines")]
struct MachineGroup {
    name: String,
    lab: Option<String>,
    gpus: u32,
    gpu: String,
    gpu_gb: u32,
    driver: String,
    /// `None` lets each machine draw one of the campus's `processors`.
    processor: Option<String>,
    cpus: u32,
    memory: String,
    drains_per_week: f64,
    crashes_per_week: f64,
    away_hours: f64,
    owner: Option<DailyOwner>,
    link_gbit_s: Option<f64>,
    shutdown_percent: Option<u32>,
}

impl MachineGroup {
    fn from_node(name: &str, inventory: &Inventory) -> Self {
        let gpus: u32 = inventory.gres.iter().filter(|gres| gres.name == GPU).map(|gres| gres.count).sum();
        let gpu_memory = inventory.gpus.first().and_then(|gpu| gpu.memory);
        Self {
            name: name.to_owned(),
            lab: inventory.lab.clone(),
            gpus: gpus.min(256),
            gpu: inventory.gpus.first().map(|gpu| gpu.model.name.clone()).unwrap_or_default(),
            driver: inventory.gpus.first().map(|gpu| gpu.model.driver.clone()).unwrap_or_default(),
            gpu_gb: gpu_memory.map_or(USUAL_GPU_GB, |memory| memory.0.div_ceil(1024).min(GPU_GB_MAX.into()) as u32),
            processor: Some(inventory.processor_name.clone()),
            cpus: inventory.cpus,
            memory: format!("{}M", inventory.memory.0),
            ..Self::default()
        }
    }

    fn check(&self, has_depot: bool) -> Result<(), String> {
        let depot_keys = [
            ("link_gbit_s", self.link_gbit_s, LINK_GBIT_S_MIN, LINK_GBIT_S_MAX),
            ("shutdown_percent", self.shutdown_percent.map(f64::from), 0.0, 100.0),
        ];
        for (key, value, min, max) in depot_keys {
            let Some(value) = value else { continue };
            if !has_depot {
                return Err(self.error(format!("{key} has no effect without a depot: add the line [depot]")));
            }
            self.check_key(key, value, min, max)?;
        }
        if let Some(owner) = &self.owner {
            owner.check(&self.name)?;
        }
        self.check_key("cpus", self.cpus.into(), 1.0, 65_536.0)?;
        self.check_key("gpus", self.gpus.into(), 0.0, 256.0)?;
        self.check_key("gpu_gb", self.gpu_gb.into(), 1.0, GPU_GB_MAX.into())?;
        self.check_key("drains_per_week", self.drains_per_week, 0.0, 200.0)?;
        self.check_key("crashes_per_week", self.crashes_per_week, 0.0, 200.0)?;
        self.check_key("away_hours", self.away_hours, 0.0, 10_000.0)
    }

    fn check_key(&self, key: &str, value: f64, min: f64, max: f64) -> Result<(), String> {
        check_range(&format!("{key} of the machine {:?}", self.name), value, min, max)
    }

    /// Returns an error message that names this group.
    fn error(&self, problem: impl Display) -> String {
        format!("the machine {:?}: {problem}", self.name)
    }

    /// Draws the absences of one machine that begin within `length`.
    ///
    /// A machine stays for at least a second, and is away for at least a minute.
    fn draw_absences(&self, length: f64, dice: &mut Dice) -> Vec<Absence> {
        let rate = self.drains_per_week + self.crashes_per_week;
        let mut absences = Vec::new();
        let mut until = 0.0;
        loop {
            // With a rate of 0 the wait is infinite, so the machine never leaves.
            let from = until + 1000.0 + exponential(dice, WEEK / rate);
            if from >= length {
                return absences;
            }
            until = from + 60_000.0 + exponential(dice, self.away_hours * HOUR);
            let with_notice = uniform(dice) * rate < self.drains_per_week;
            absences.push(Absence { from: from as Ms, until: until as Ms, with_notice });
        }
    }
}

impl Default for MachineGroup {
    fn default() -> Self {
        Self {
            name: String::new(),
            lab: None,
            gpus: 0,
            gpu: String::new(),
            gpu_gb: USUAL_GPU_GB,
            driver: String::new(),
            processor: None,
            cpus: 16,
            memory: "64G".to_owned(),
            drains_per_week: 0.0,
            crashes_per_week: 0.0,
            away_hours: 3.0,
            owner: None,
            link_gbit_s: None,
            shutdown_percent: None,
        }
    }
}

/// Returns a uniformly distributed number that is strictly between 0 and 1, so that its logarithm is finite.
fn uniform(dice: &mut Dice) -> f64 {
    ((dice.number() >> 12) as f64 + 0.5) / (1_u64 << 52) as f64
}

pub(crate) fn log_normal(dice: &mut Dice, median: f64, sigma: f64) -> f64 {
    // The Box-Muller transform makes a normally distributed number from two uniform ones.
    let normal = (-2.0 * uniform(dice).ln()).sqrt() * (std::f64::consts::TAU * uniform(dice)).cos();
    median * (sigma * normal).exp()
}

/// Returns the time limit of a job that runs for `hours`: twice that, and a minute.
pub(crate) fn time_limit_s(hours: f64) -> u64 {
    (hours * 7200.0) as u64 + 60
}

/// Returns the time to the next event of a Poisson process whose events are `mean` apart on average.
fn exponential(dice: &mut Dice, mean: f64) -> f64 {
    -mean * uniform(dice).ln()
}

pub(crate) fn check_range(what: &str, value: f64, min: f64, max: f64) -> Result<(), String> {
    if (min..=max).contains(&value) {
        Ok(())
    } else {
        Err(format!("{what} is {value}: it must be from {min} to {max}"))
    }
}

/// Converts a lab's name to lower case, and checks that it is valid.
fn normalize_lab_name(name: &mut String) -> Result<(), String> {
    *name = name.to_lowercase();
    if !is_name(name) {
        return Err(format!("a lab is called {name:?}: use letters, digits, - and _"));
    }
    Ok(())
}

impl CampusDescription {
    /// Parses and checks the text of a campus file. An error names the line or the key.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut description: Self = toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
        description.load.check()?;
        description.sessions.check()?;
        description.checkpoint.check()?;
        if let Some(depot) = &description.depot {
            depot.check()?;
        }
        for lab in &mut description.labs {
            normalize_lab_name(&mut lab.name)?;
        }
        for group in &mut description.machines {
            if let Some(lab) = &mut group.lab {
                normalize_lab_name(lab)?;
            }
        }
        for lab in &description.labs {
            lab.check()?;
        }
        for group in &description.machines {
            group.check(description.depot.is_some())?;
        }
        let own_processors = description.machines.iter().filter_map(|group| group.processor.as_ref());
        for name in description.processors.iter().chain(own_processors) {
            check_range(&format!("the length of the processor's name {name:?}"), name.len() as f64, 1.0, 64.0)?;
        }
        if description.machines.is_empty() {
            return Err("it has no [[machine]]: `gpun sim --example` prints a file to begin with".to_owned());
        }
        Ok(description)
    }

    /// Describes the machines of a real cluster, which never leave.
    pub fn of_nodes(nodes: &[(String, Inventory)]) -> Self {
        let machines = nodes.iter().map(|(name, inventory)| MachineGroup::from_node(name, inventory)).collect();
        Self { machines, ..Self::default() }
    }

    /// Builds the campus to simulate, with the jobs of `trace` or else with jobs generated for the labs.
    ///
    /// Fails if a machine's name or memory is invalid, if there are no jobs, or if a limit is exceeded.
    pub fn campus(&self, trace: Option<Vec<CampusJob>>) -> Result<Campus, String> {
        self.campus_with_depot(trace).map(|(campus, _)| campus)
    }

    /// Returns what [`Self::campus`] returns, and the depot if the description has one.
    pub fn campus_with_depot(&self, trace: Option<Vec<CampusJob>>) -> Result<(Campus, Option<Depot>), String> {
        let trace_length = trace.iter().flatten().map(|work| work.submitted.saturating_add(work.runs)).max();
        let days = self.days.or(trace_length.map(|ms| (ms + 1000) as f64 / DAY)).unwrap_or(30.0);
        check_range("the number of days", days, 1e-5, DAYS_MAX)?;
        let (machines, groups): (Vec<_>, Vec<_>) = self.generate_machines(days * DAY)?.into_iter().unzip();
        let mut work = match trace {
            Some(trace) => self.assign_labs(trace, &machines),
            None => self.generate_jobs(&machines, days * DAY)?,
        };
        if work.is_empty() {
            return Err("there are no jobs: give a trace, or gpu_hours_per_day in a [[lab]] of the campus".to_owned());
        }
        work.sort_by_key(|work| work.submitted);
        let state_sizes = self.set_save_times_and_patience(&mut work);
        if self.has_idle_sessions {
            self.sessions.divide(&mut work, &mut Dice::new(self.seed ^ 0xce11_0000_0000))?;
        }
        let mut depot = self.depot.as_ref().map(DepotDescription::depot);
        if let Some(depot) = &mut depot {
            depot.state_sizes = state_sizes;
            self.connect_machines(depot, &machines, &groups);
        }
        let campus = Campus {
            machines,
            work,
            max_gpus: self.labs.iter().filter_map(|lab| Some((lab.name.clone(), lab.max_gpus?))).collect(),
            length: (days * DAY) as Ms,
            grace_s: self.checkpoint.grace_s.into(),
            forgets_promises: false,
        };
        Ok((campus, depot))
    }

    /// Adds the machines' links to a depot, and draws the drains that are shutdowns. `groups` has each machine's table.
    fn connect_machines(&self, depot: &mut Depot, machines: &[Machine], groups: &[&MachineGroup]) {
        let mut dice = Dice::new(self.seed ^ 0x0ff_0000_0000);
        for (index, (machine, group)) in machines.iter().zip(groups).enumerate() {
            depot.node_link_rates.push(link_rate(group.link_gbit_s.unwrap_or(USUAL_LINK_GBIT_S)));
            for absence in machine.absences.iter().filter(|absence| absence.with_notice) {
                if dice.percent(group.shutdown_percent.unwrap_or(0).into()) {
                    depot.shutdowns.insert((index, absence.from));
                }
            }
        }
    }

    /// Returns a warning for the labs that have only machines, and one for those that have only jobs.
    ///
    /// A misspelt lab is a new one. Its machines are idle in the arm `alone`, so sharing would seem to gain too much.
    pub fn lab_warnings(&self, campus: &Campus) -> Vec<String> {
        let described: BTreeSet<&str> = self.labs.iter().map(|lab| lab.name.as_str()).collect();
        let with_jobs: BTreeSet<&str> = campus.work.iter().map(|job| job.lab.as_str()).collect();
        let with_machines: BTreeSet<&str> =
            campus.machines.iter().filter_map(|machine| machine.lab.as_deref()).collect();
        let mut warnings = Vec::new();
        for lab in with_machines.difference(&described) {
            // A trace's numbered groups are dealt out to a misspelt lab too, so its jobs prove nothing.
            if !described.is_empty() {
                warnings.push(format!("warning: a [[machine]] belongs to {lab}, but no [[lab]] has that name"));
            } else if !with_jobs.contains(lab) {
                warnings.push(format!("warning: the lab {lab} has machines but no jobs; is its name right?"));
            }
        }
        let guests: Vec<&str> = with_jobs.difference(&with_machines).copied().collect();
        if !guests.is_empty() && campus.machines.iter().all(|machine| machine.lab.is_some()) {
            let names = guests.join(", ");
            warnings
                .push(format!("warning: these labs have no machine, so they run nothing in the arm alone: {names}"));
        }
        warnings
    }

    /// Draws how each job can be saved and how long that takes, and sets the patience of the interactive sessions.
    /// Returns the sizes of each job's states.
    fn set_save_times_and_patience(&self, jobs: &mut [CampusJob]) -> Vec<StateSizes> {
        let mut sizes = Vec::new();
        let mut dice = Dice::new(self.seed ^ 0x5a7e);
        // The kind of program has a generator of its own, so that its shares leave all other draws as they are.
        let mut program_dice = Dice::new(self.seed ^ 0x7a1_0000_0000);
        for job in jobs {
            let gb_per_gpu = dice.choose(&self.load.state_gb).unwrap_or(0.0);
            let dump_gb = gb_per_gpu * f64::from(job.gpus.max(1));
            sizes.push(StateSizes::new((dump_gb * 1e9) as u64, (gb_per_gpu * 1e9) as u64));
            let is_unsavable = dice.percent(self.load.unsavable_percent);
            let would_use_nccl = program_dice.percent(self.load.nccl_percent.into());
            job.save_takes = if is_unsavable || (would_use_nccl && job.gpus > 1) {
                None
            } else {
                Some(self.checkpoint.transfer_takes(dump_gb))
            };
            if job.gpus > 0 && job.patience.is_none() {
                job.files = self.draw_file_saves(gb_per_gpu, &mut program_dice);
            }
            // Traces and generated jobs use `Some(0)` only to mark a job as interactive.
            if job.patience.is_some() {
                job.patience = Some(Ms::from(self.load.session_patience_minutes.max(1)) * 60_000);
                job.vram = Some(MemoryMib(((gb_per_gpu * 1024.0) as u64).max(1)));
            }
        }
        sizes
    }

    /// Draws whether a batch job is a training, a loop over epochs or a map, and whether it saves itself.
    fn draw_file_saves(&self, gb: f64, dice: &mut Dice) -> FileSaves {
        // One number decides all. The jobs that save themselves are first the trainings, then the loops, and last the maps.
        let percentile = dice.range(0, 99);
        let is_training = percentile < u64::from(self.load.training_percent);
        let is_epoch_loop =
            !is_training && percentile < u64::from(self.load.training_percent + self.load.epoch_loop_percent);
        let is_map = percentile + u64::from(self.load.map_percent) >= 100;
        let saves_itself = percentile < u64::from(self.load.self_saving_percent);
        let lengths_s = if is_epoch_loop { &self.checkpoint.epoch_s } else { &self.checkpoint.step_s };
        let step_s = dice.choose(lengths_s).unwrap_or(1.0);
        let state_takes = self.checkpoint.transfer_takes(gb);
        FileSaves {
            // A map writes only results, but loads its model again.
            write_takes: if is_map { self.checkpoint.transfer_takes(0.0) } else { state_takes },
            resume_takes: Ms::from(self.checkpoint.restart_s) * 1000 + state_takes,
            own_interval: saves_itself.then_some(Ms::from(self.load.self_saving_minutes) * 60_000),
            training_step: (is_training || is_epoch_loop || is_map).then_some((step_s * 1000.0) as Ms),
        }
    }

    /// Expands the groups into single machines, each with its absences within `length`, and with its group.
    fn generate_machines(&self, length: f64) -> Result<Vec<(Machine, &MachineGroup)>, String> {
        let mut machines = Vec::new();
        let mut names = BTreeSet::new();
        let mut dice = Dice::new(self.seed);
        let mut processor_dice = Dice::new(self.seed ^ 0xc9_0000_0000);
        let mut owner_dice = Dice::new(self.seed ^ 0x8a_0000_0000);
        let mut departures = 0;
        for group in &self.machines {
            let memory = MemoryMib(memory::parse_mib(&group.memory).map_err(|error| group.error(error))?);
            let hosts = hostlist::expand(&group.name).map_err(|error| group.error(error))?;
            if hosts.is_empty() || machines.len() + hosts.len() > MACHINES_MAX {
                return Err(group.error(format!("each needs a name, and there may be at most {MACHINES_MAX} machines")));
            }
            for name in hosts {
                if !names.insert(name.clone()) {
                    return Err(group.error(format!("{name} is named twice")));
                }
                let mut absences = group.draw_absences(length, &mut dice);
                if let Some(owner) = &group.owner {
                    absences = owner.add_stays(absences, length, &mut owner_dice);
                }
                departures += absences.len();
                check_range("the number of departures", departures as f64, 0.0, JOBS_MAX as f64)?;
                let drawn = processor_dice.choose(&Vec::from_iter(&self.processors));
                let machine = Machine {
                    processor: group.processor.as_ref().or(drawn).cloned().unwrap_or_default(),
                    name,
                    lab: group.lab.clone(),
                    cpus: group.cpus,
                    memory,
                    gpus: group.gpus,
                    gpu: group.gpu.clone(),
                    driver: group.driver.clone(),
                    gpu_memory: Some(MemoryMib(u64::from(group.gpu_gb) << 10)),
                    absences,
                };
                machines.push((machine, group));
            }
        }
        Ok(machines)
    }

    /// Assigns each job of a trace to a lab.
    ///
    /// A job keeps its group if that is a lab of this campus or a usable name. Other groups, such as the numbers of an
    /// SWF trace, are dealt out to the labs in turn, in the order in which they appear. A job without a group is dealt
    /// out by its user.
    fn assign_labs(&self, mut trace: Vec<CampusJob>, machines: &[Machine]) -> Vec<CampusJob> {
        let machine_labs = machines.iter().filter_map(|machine| machine.lab.as_ref());
        let labs: Vec<&String> =
            self.labs.iter().map(|lab| &lab.name).chain(machine_labs).collect::<BTreeSet<_>>().into_iter().collect();
        let mut dealt: BTreeMap<String, usize> = BTreeMap::new();
        for work in &mut trace {
            let name = work.lab.to_lowercase();
            let is_number = name.is_empty() || name.parse::<i64>().is_ok();
            if labs.contains(&&name) || (is_name(&name) && (labs.is_empty() || !is_number)) {
                work.lab = name;
                continue;
            }
            let group = if name.is_empty() { work.user.clone() } else { name };
            let next_turn = dealt.len();
            let turn = *dealt.entry(group).or_insert(next_turn);
            work.lab = match turn.checked_rem(labs.len()) {
                Some(index) => labs[index].clone(),
                None => "campus".to_owned(),
            };
        }
        trace
    }

    /// Generates the jobs that all labs submit within `length`.
    fn generate_jobs(&self, machines: &[Machine], length: f64) -> Result<Vec<CampusJob>, String> {
        let mut jobs = Vec::new();
        for (number, lab) in (1..).zip(&self.labs) {
            // No job is larger than its lab's largest machine, so that it also fits when the lab is alone.
            let own = machines.iter().filter(|machine| machine.lab.as_ref() == Some(&lab.name));
            let max_gpus = own.map(|machine| machine.gpus).max().unwrap_or(1).max(1);
            // With a generator for each lab, a change to one lab's demand leaves the jobs of the others as they are.
            let dice = Dice::new(self.seed.wrapping_mul(1000).wrapping_add(number));
            self.generate_lab_jobs(lab, max_gpus, length, dice, &mut jobs)?;
        }
        Ok(jobs)
    }

    /// Appends the batch jobs and interactive sessions of one lab to `jobs`, week by week.
    fn generate_lab_jobs(
        &self,
        lab: &LabDescription,
        max_gpus: u32,
        length: f64,
        mut dice: Dice,
        jobs: &mut Vec<CampusJob>,
    ) -> Result<(), String> {
        let mean_gpu_hours = self.load.mean_gpu_hours(max_gpus, &mut dice);
        let session_hours = if self.has_idle_sessions { self.sessions.open_hours } else { self.load.session_hours };
        for week in 0..(length / WEEK).ceil() as usize {
            let jobs_per_day = lab.daily_demand(week) / mean_gpu_hours + lab.sessions_per_day;
            let end = length.min((week + 1) as f64 * WEEK);
            let mut now = week as f64 * WEEK;
            loop {
                now += exponential(&mut dice, DAY / jobs_per_day);
                if now >= end {
                    break;
                }
                let is_session = uniform(&mut dice) * jobs_per_day < lab.sessions_per_day;
                let JobSize { gpus, hours } = if is_session {
                    JobSize { gpus: 1, hours: session_hours }
                } else {
                    self.load.draw_job(max_gpus, &mut dice)
                };
                jobs.push(CampusJob {
                    submitted: now as Ms,
                    user: format!("{}{}", lab.name, dice.range(1, lab.users.max(1).into())),
                    lab: lab.name.clone(),
                    cpus: gpus,
                    gpus,
                    runs: (hours * HOUR) as Ms,
                    limit_s: Some(time_limit_s(hours)),
                    patience: is_session.then_some(0),
                    ..CampusJob::default()
                });
                if jobs.len() > JOBS_MAX {
                    return Err(format!("its labs ask for more than {JOBS_MAX} jobs"));
                }
            }
        }
        Ok(())
    }
}
