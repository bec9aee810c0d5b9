//! A campus as a file describes it, and the departures and jobs that follow from that and a seed.

use std::collections::{BTreeMap, BTreeSet};

use gpun_compat::text::{hostlist, memory};
use gpun_core::{MemoryMib, layout::GPU, machine::is_name, node::Inventory};
use gpun_sim::{
    campus::{Absence, Campus, Machine, Work},
    dice::Dice,
    message::Ms,
};
use serde::Deserialize;

use crate::trace::JOBS_MAX;

/// The campus of the documentation.
pub const EXAMPLE: &str = include_str!("../../examples/campus.toml");

const HOUR: f64 = 3_600_000.0;
const DAY: f64 = 24.0 * HOUR;
const WEEK: f64 = 7.0 * DAY;
const DAYS_MAX: f64 = 3660.0;
const MACHINES_MAX: usize = 10_000;

/// The file. Keys are explained in [`EXAMPLE`].
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Description {
    /// For so long it is run. Without it: as long as a trace, else a month.
    pub days: Option<f64>,
    /// Where all chance comes from.
    pub seed: u64,
    load: Load,
    checkpoint: Costs,
    #[serde(rename = "lab")]
    labs: Vec<Lab>,
    #[serde(rename = "machine")]
    machines: Vec<Machines>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Load {
    median_hours: f64,
    sigma: f64,
    max_hours: f64,
    gpus: Vec<u32>,
    state_gb: Vec<f64>,
    unsavable_percent: u64,
    session_hours: f64,
    session_patience_minutes: u32,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            median_hours: 4.0,
            sigma: 1.1,
            max_hours: 48.0,
            gpus: vec![1],
            state_gb: vec![8.0],
            unsavable_percent: 10,
            session_hours: 1.5,
            session_patience_minutes: 5,
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Costs {
    fixed_s: u32,
    mb_per_s: u32,
    grace_s: u32,
}

impl Default for Costs {
    fn default() -> Self {
        Self { fixed_s: 5, mb_per_s: 500, grace_s: 60 }
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Lab {
    name: String,
    users: u32,
    gpu_hours_per_day: Vec<f64>,
    sessions_per_day: f64,
    max_gpus: Option<u32>,
}

/// One machine, or several that are alike.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Machines {
    name: String,
    lab: Option<String>,
    gpus: u32,
    gpu: String,
    cpus: u32,
    memory: String,
    drains_per_week: f64,
    crashes_per_week: f64,
    away_hours: f64,
}

impl Default for Machines {
    fn default() -> Self {
        let (name, gpu, memory) = (String::new(), String::new(), "64G".to_owned());
        Self {
            name,
            lab: None,
            gpus: 0,
            gpu,
            cpus: 16,
            memory,
            drains_per_week: 0.0,
            crashes_per_week: 0.0,
            away_hours: 3.0,
        }
    }
}

/// Evenly between 0 and 1, and neither.
fn uniform(dice: &mut Dice) -> f64 {
    ((dice.number() >> 12) as f64 + 0.5) / (1_u64 << 52) as f64
}

/// The time to the next of events that come at random, `mean` apart.
fn gap(dice: &mut Dice, mean: f64) -> f64 {
    -mean * uniform(dice).ln()
}

fn within(what: &str, value: f64, least: f64, most: f64) -> Result<(), String> {
    if (least..=most).contains(&value) {
        Ok(())
    } else {
        Err(format!("{what} is {value}: it has to be from {least} to {most}"))
    }
}

impl Description {
    /// Reads a file's text.
    ///
    /// # Errors
    /// What is wrong, with its line or its key.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut all: Self = toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
        let load = &all.load;
        within("load.median_hours", load.median_hours, 0.001, 10_000.0)?;
        within("load.sigma", load.sigma, 0.0, 5.0)?;
        within("load.max_hours", load.max_hours, 0.001, 10_000.0)?;
        within("load.session_hours", load.session_hours, 0.001, 10_000.0)?;
        load.state_gb.iter().try_for_each(|gb| within("load.state_gb", *gb, 0.0, 10_000.0))?;
        load.gpus.iter().try_for_each(|gpus| within("load.gpus", (*gpus).into(), 1.0, 256.0))?;
        within("checkpoint.mb_per_s", all.checkpoint.mb_per_s.into(), 1.0, 1e6)?;
        for name in
            all.labs.iter_mut().map(|lab| &mut lab.name).chain(all.machines.iter_mut().flat_map(|one| &mut one.lab))
        {
            *name = name.to_lowercase();
            is_name(name)
                .then_some(())
                .ok_or_else(|| format!("a lab is called {name:?}: use letters, digits, - and _"))?;
        }
        for lab in &all.labs {
            let rates = lab.gpu_hours_per_day.iter().map(|hours| ("gpu_hours_per_day", *hours));
            rates
                .chain([("sessions_per_day", lab.sessions_per_day)])
                .try_for_each(|(key, rate)| within(&format!("{key} of {}", lab.name), rate, 0.0, 1e6))?;
        }
        for one in &all.machines {
            let of = |key: &str| format!("{key} of the machine {:?}", one.name);
            within(&of("cpus"), one.cpus.into(), 1.0, 65_536.0)?;
            within(&of("gpus"), one.gpus.into(), 0.0, 256.0)?;
            within(&of("drains_per_week"), one.drains_per_week, 0.0, 200.0)?;
            within(&of("crashes_per_week"), one.crashes_per_week, 0.0, 200.0)?;
            within(&of("away_hours"), one.away_hours, 0.0, 10_000.0)?;
        }
        if all.machines.is_empty() {
            return Err("it has no [[machine]]: `gpun sim --example` prints a file to begin with".to_owned());
        }
        Ok(all)
    }

    /// The machines of a real cluster, which never leave.
    pub fn of_nodes(nodes: &[(String, Inventory)]) -> Self {
        let machine = |(name, has): &(String, Inventory)| Machines {
            name: name.clone(),
            lab: has.lab.clone(),
            gpus: has.gres.iter().filter(|gres| gres.name == GPU).map(|gres| gres.count).sum::<u32>().min(256),
            gpu: has.gpus.first().map(|gpu| gpu.model.name.clone()).unwrap_or_default(),
            cpus: has.cpus,
            memory: format!("{}M", has.memory.0),
            ..Machines::default()
        };
        Self { machines: nodes.iter().map(machine).collect(), ..Self::default() }
    }

    /// The campus with a trace, or else with the load of its labs.
    ///
    /// # Errors
    /// It cannot be read, has no jobs, or is beyond a limit.
    pub fn campus(&self, trace: Option<Vec<Work>>) -> Result<Campus, String> {
        let of_trace = trace.iter().flatten().map(|work| work.submitted.saturating_add(work.runs)).max();
        let days = self.days.or(of_trace.map(|ms| (ms + 1000) as f64 / DAY)).unwrap_or(30.0);
        within("the number of days", days, 1e-5, DAYS_MAX)?;
        let machines = self.machines(days * DAY)?;
        let mut work = match trace {
            Some(trace) => self.in_labs(trace, &machines),
            None => self.load(&machines, days * DAY)?,
        };
        if work.is_empty() {
            return Err("there are no jobs: give a trace, or gpu_hours_per_day in a [[lab]] of the campus".to_owned());
        }
        work.sort_by_key(|work| work.submitted);
        let mut dice = Dice::new(self.seed ^ 0x5a7e);
        for one in &mut work {
            let gb = dice.choose(&self.load.state_gb).unwrap_or(0.0) * f64::from(one.gpus.max(1));
            let takes_s = f64::from(self.checkpoint.fixed_s) + gb * 1000.0 / f64::from(self.checkpoint.mb_per_s);
            one.save_takes = (!dice.percent(self.load.unsavable_percent)).then_some((takes_s * 1000.0) as Ms);
            one.patience = one.patience.map(|_| Ms::from(self.load.session_patience_minutes.max(1)) * 60_000);
        }
        Ok(Campus {
            machines,
            work,
            max_gpus: self.labs.iter().filter_map(|lab| Some((lab.name.clone(), lab.max_gpus?))).collect(),
            length: (days * DAY) as Ms,
            grace_s: self.checkpoint.grace_s.into(),
            forgets_promises: false,
        })
    }

    fn machines(&self, length: f64) -> Result<Vec<Machine>, String> {
        let (mut all, mut names, mut dice) = (Vec::new(), BTreeSet::new(), Dice::new(self.seed));
        let mut departures = 0;
        for one in &self.machines {
            let wrong = |what: String| format!("the machine {:?}: {what}", one.name);
            let memory = MemoryMib(memory::parse_mib(&one.memory).map_err(|error| wrong(error.to_string()))?);
            let hosts = hostlist::expand(&one.name).map_err(|error| wrong(error.to_string()))?;
            if hosts.is_empty() || all.len() + hosts.len() > MACHINES_MAX {
                return Err(wrong(format!("each needs a name, and there may be {MACHINES_MAX}")));
            }
            for name in hosts {
                names.insert(name.clone()).then_some(()).ok_or_else(|| wrong(format!("{name} is named twice")))?;
                let (rate, mut at, mut absences) = (one.drains_per_week + one.crashes_per_week, 0.0, Vec::new());
                loop {
                    let from = at + 1000.0 + gap(&mut dice, WEEK / rate);
                    if from >= length {
                        break;
                    }
                    at = from + 60_000.0 + gap(&mut dice, one.away_hours * HOUR);
                    let with_notice = uniform(&mut dice) * rate < one.drains_per_week;
                    absences.push(Absence { from: from as Ms, until: at as Ms, with_notice });
                }
                departures += absences.len();
                within("the number of departures", departures as f64, 0.0, JOBS_MAX as f64)?;
                all.push(Machine {
                    name,
                    lab: one.lab.clone(),
                    cpus: one.cpus,
                    memory,
                    gpus: one.gpus,
                    gpu: one.gpu.clone(),
                    absences,
                });
            }
        }
        Ok(all)
    }

    /// Groups of a trace that are not labs of this campus are dealt out to its labs, in the order in which they appear.
    fn in_labs(&self, mut trace: Vec<Work>, machines: &[Machine]) -> Vec<Work> {
        let of_machines = machines.iter().filter_map(|machine| machine.lab.as_ref());
        let labs: Vec<&String> =
            self.labs.iter().map(|lab| &lab.name).chain(of_machines).collect::<BTreeSet<_>>().into_iter().collect();
        let mut dealt: BTreeMap<String, usize> = BTreeMap::new();
        for work in &mut trace {
            let name = work.lab.to_lowercase();
            let is_number = name.is_empty() || name.parse::<i64>().is_ok();
            work.lab = if labs.contains(&&name) || (is_name(&name) && (labs.is_empty() || !is_number)) {
                name
            } else {
                let next = dealt.len();
                let at = *dealt.entry(if name.is_empty() { work.user.clone() } else { name }).or_insert(next);
                at.checked_rem(labs.len()).map_or_else(|| "campus".to_owned(), |at| labs[at].clone())
            };
        }
        trace
    }

    fn load(&self, machines: &[Machine], length: f64) -> Result<Vec<Work>, String> {
        let (load, mut all) = (&self.load, Vec::new());
        let runs = |dice: &mut Dice| {
            let normal = (-2.0 * uniform(dice).ln()).sqrt() * (std::f64::consts::TAU * uniform(dice)).cos();
            (load.median_hours * (load.sigma * normal).exp()).min(load.max_hours)
        };
        for (at, lab) in (1..).zip(&self.labs) {
            let own = machines.iter().filter(|machine| machine.lab.as_ref() == Some(&lab.name));
            let most = own.map(|machine| machine.gpus).max().unwrap_or(1).max(1);
            let job = |dice: &mut Dice| (dice.choose(&load.gpus).unwrap_or(1).min(most), runs(dice));
            let mut dice = Dice::new(self.seed.wrapping_mul(1000).wrapping_add(at));
            let mean = (0..10_000).map(|_| job(&mut dice)).map(|(gpus, hours)| f64::from(gpus) * hours).sum::<f64>()
                / 10_000.0;
            for week in 0..(length / WEEK).ceil() as usize {
                let demand = week.checked_rem(lab.gpu_hours_per_day.len()).map_or(0.0, |at| lab.gpu_hours_per_day[at]);
                let (rate, mut now) = (demand / mean + lab.sessions_per_day, week as f64 * WEEK);
                loop {
                    now += gap(&mut dice, DAY / rate);
                    if now >= length.min((week + 1) as f64 * WEEK) {
                        break;
                    }
                    let is_session = uniform(&mut dice) * rate < lab.sessions_per_day;
                    let (gpus, hours) = if is_session { (1, load.session_hours) } else { job(&mut dice) };
                    all.push(Work {
                        submitted: now as Ms,
                        user: format!("{}{}", lab.name, dice.range(1, lab.users.max(1).into())),
                        lab: lab.name.clone(),
                        cpus: gpus,
                        gpus,
                        runs: (hours * HOUR) as Ms,
                        limit_s: Some((hours * 7200.0) as u64 + 60),
                        patience: is_session.then_some(0),
                        ..Work::default()
                    });
                    if all.len() > JOBS_MAX {
                        return Err(format!("its labs ask for more than {JOBS_MAX} jobs"));
                    }
                }
            }
        }
        Ok(all)
    }
}
