//! Decides which of the caller's variables `srun` reads as options.
//!
//! The command line overrides the variable of the same option by itself. The rules here are for options that say the
//! same thing in different ways, such as `--gpus` and a job's `SLURM_GPUS_PER_NODE`.
//!
//! Inside a job, `SLURM_MEM_PER_*` counts only if it differs from the job's memory on every node. `SLURM_DEBUG_FLAGS`,
//! `SLURM_PMI_KVS_NO_DUP_KEYS`, `PMI_FANOUT`, `PMI_FANOUT_OFF_HOST` and `PMI_TIME` tune parts of Slurm that do not
//! exist here, and are ignored.

use gpun_core::{layout::GPU, spec::JobSpec};

use crate::{
    option::{Flag, VariableLookup, getopt::FoundOption},
    submit::size::count_gpus,
};

/// Returns whether a value of `--gres` requests GPUs, or states that there are none.
fn decides_gpus(list: &str) -> bool {
    list.contains(GPU) || list.eq_ignore_ascii_case("none")
}

/// The options on a command line, by their long names and with their values.
pub(super) struct GivenOptions<'a>(Vec<(&'static str, &'a str)>);

impl<'a> GivenOptions<'a> {
    pub(super) fn new(found: &'a [FoundOption], flag_at: impl Fn(usize) -> Option<&'static Flag>) -> Self {
        let mut given = Vec::new();
        for option in found {
            if let Some(flag) = flag_at(option.index) {
                given.push((flag.long, option.value.as_deref().unwrap_or_default()));
            }
        }
        Self(given)
    }

    pub(super) fn has(&self, long: &str) -> bool {
        self.value(long).is_some()
    }

    fn value(&self, long: &str) -> Option<&'a str> {
        self.0.iter().rev().find(|(name, _)| *name == long).map(|(_, value)| *value)
    }

    /// Returns whether the command line requests generic resources, or states that there are none.
    pub(super) fn has_gres(&self) -> bool {
        self.has("gres") || self.has_gpus() || self.value("tres-per-task").is_some_and(|list| list.contains("gres/"))
    }

    fn has_gpus(&self) -> bool {
        self.has("gpus") || self.has_gpus_per_node() || self.has_gpus_per_task()
    }

    fn has_gpus_per_node(&self) -> bool {
        self.has("gpus-per-node") || self.value("gres").is_some_and(decides_gpus)
    }

    pub(super) fn has_gpus_per_task(&self) -> bool {
        self.has("gpus-per-task") || self.value("tres-per-task").is_some_and(|list| list.contains("gres/gpu"))
    }

    fn has_no_gres(&self) -> bool {
        self.value("gres").is_some_and(|list| list.eq_ignore_ascii_case("none"))
    }

    pub(super) fn has_cpus_per_task(&self) -> bool {
        self.has("cpus-per-task") || self.value("tres-per-task").is_some_and(|list| list.contains("cpu"))
    }
}

/// The caller's environment, as the table of options sees it.
pub(super) struct Variables<'a> {
    pub lookup: VariableLookup<'a>,
    pub given: &'a GivenOptions<'a>,
}

impl Variables<'_> {
    /// Returns the value of a variable, or `None` if it is unset or something else takes precedence.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        let value = (self.lookup)(name)?;
        if name == "SLURM_TRES_PER_TASK" {
            let kept: Vec<&str> = value.split(',').filter(|item| self.keeps_tres(item)).collect();
            return (!kept.is_empty()).then(|| kept.join(","));
        }
        (!self.is_overridden(name, &value)).then_some(value)
    }

    /// Returns whether a variable that no job sets requests generic resources, or states that there are none.
    pub(super) fn has_gres(&self) -> bool {
        self.is_set("SLURM_STEP_GRES") || self.is_set("SLURM_GRES")
    }

    /// Returns whether `spec`, which was read from these variables, requests fewer GPUs than the job has on this node.
    pub(super) fn reduces_gpus(&self, spec: &JobSpec) -> bool {
        // The variables may then describe another job or component than the step's.
        if self.given.has("jobid") || self.is_set("SLURM_HET_SIZE") {
            return false;
        }
        let on_node: u32 = (self.lookup)("SLURM_GPUS_ON_NODE").and_then(|text| text.parse().ok()).unwrap_or(0);
        let requested = count_gpus(&spec.gres).max(count_gpus(&spec.gres_total));
        (1..on_node).contains(&requested)
    }

    /// Returns the type of `--cpu-bind` that follows from the options about threads and cores. It is empty if there are
    /// none. `spec` was read from these variables and the command line.
    pub(super) fn implied_cpu_binding(&self, spec: &JobSpec) -> &'static str {
        let given = self.given;
        let has_threads =
            given.has("threads-per-core") || (self.is_set("SLURM_THREADS_PER_CORE") && !given.has("hint"));
        if has_threads {
            return "threads";
        }
        let hint = given.value("hint").map(str::to_owned).or_else(|| self.get("SLURM_HINT"));
        match hint.as_deref() {
            Some("compute_bound" | "memory_bound") => "cores",
            Some("multithread" | "nomultithread") => "threads",
            _ if spec.layout.ntasks_per_core == Some(1) => "cores",
            _ => "",
        }
    }

    fn replaces_gpus(&self) -> bool {
        self.is_set("SLURM_STEP_GRES") || (self.lookup)("SLURM_GRES").is_some_and(|list| decides_gpus(&list))
    }

    fn is_set(&self, name: &str) -> bool {
        (self.lookup)(name).is_some()
    }

    fn is_in_job(&self) -> bool {
        self.given.has("jobid") || self.is_set("SLURM_JOB_ID") || self.is_set("SLURM_JOBID")
    }

    /// A job exports its own request, so a step that asks for the same thing by another option would state two requests
    /// that add up or conflict. The step's choice must win, as it does in Slurm.
    fn is_overridden(&self, name: &str, value: &str) -> bool {
        let given = self.given;
        match name {
            // In a job these are the job's GPUs. Outside of one, the user has set them, and they count.
            "SLURM_GPUS" | "SLURM_GPUS_PER_NODE" => self.is_in_job() && (given.has_gpus() || self.replaces_gpus()),
            "SLURM_GRES" => self.is_in_job() && given.has_gpus() && decides_gpus(value),
            // This is only about steps, and must not shape the allocation that srun makes for itself.
            "SLURM_STEP_GRES" => !self.is_in_job(),
            "SLURM_GPUS_PER_TASK" => self.overrides_gpus_per_task(),
            // In these three pairs, the two options cannot be given together.
            "SLURM_NTASKS_PER_GPU" => given.has_gpus_per_task(),
            "SLURM_CPUS_PER_GPU" => given.has_cpus_per_task(),
            "SLURM_CPUS_PER_TASK" | "SRUN_CPUS_PER_TASK" => given.has("cpus-per-gpu"),
            "SLURM_TRES_BIND" => {
                // A job has such a binding because of its own `--gpus-per-task` or `--ntasks-per-gpu`.
                let is_derived = value.starts_with("gres/gpu:per_task:") || value.starts_with("gres/gpu:single:");
                let derives_another = given.has_gpus_per_task() || given.has("ntasks-per-gpu");
                self.is_set("SLURM_GPU_BIND") || (self.is_in_job() && is_derived && derives_another)
            }
            // Each `-v` raises the level, so the two would add up.
            "SLURM_DEBUG" => given.has("verbose"),
            // The value 0 states the default, and is no request.
            "SLURM_OOMKILLSTEP" => value == "0",
            _ => false,
        }
    }

    /// As in Slurm, a step's `--gpus` is not among the options that replace the job's GPUs for each task.
    fn overrides_gpus_per_task(&self) -> bool {
        let given = self.given;
        given.has_no_gres() || given.has("ntasks-per-gpu") || (self.is_in_job() && given.has_gpus_per_node())
    }

    /// Returns whether an item of `SLURM_TRES_PER_TASK` counts. The variable of the single option takes precedence.
    fn keeps_tres(&self, item: &str) -> bool {
        if item.starts_with("cpu") {
            !self.is_set("SLURM_CPUS_PER_TASK") && !self.is_set("SRUN_CPUS_PER_TASK") && !self.given.has("cpus-per-gpu")
        } else {
            !self.is_set("SLURM_GPUS_PER_TASK") && !self.overrides_gpus_per_task()
        }
    }
}
