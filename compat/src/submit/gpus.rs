//! Setters for the options that request GPUs or depend on their number, and the check for those that exclude each
//! other.

use gpun_core::{
    MemoryMib,
    layout::GPU,
    spec::{GresRequest, MemoryRequest},
};

use super::{
    size::INVALID_GRES,
    submission::{MemoryOption, Submission, parse_memory, positive_number},
};
use crate::{
    option::{GivenOption, SetResult, Source, ValueError},
    text::{count, gres},
};

/// A `--vram` below this that has no unit was most likely meant in GiB.
const SMALLEST_LIKELY_VRAM: MemoryMib = MemoryMib(1024);

fn to_requests(parsed: Result<Vec<gres::Gres>, gres::GresError>) -> Result<Vec<GresRequest>, ValueError> {
    let mut requests = Vec::new();
    for gres in parsed.map_err(|error| ValueError::Plain(error.to_string()))? {
        let count = u32::try_from(gres.count).map_err(|_| ValueError::Plain(INVALID_GRES.to_owned()))?;
        requests.push(GresRequest { name: gres.name, kind: gres.kind, count, bare: gres.bare });
    }
    Ok(requests)
}

fn parse_gpu_requests(given: &GivenOption<'_>) -> Result<Vec<GresRequest>, ValueError> {
    to_requests(gres::parse_of(GPU, given.value))
}

/// The two options that request generic resources on each node. Each replaces only its own earlier value.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeRequests {
    gres: Vec<GresRequest>,
    gpus_per_node: Vec<GresRequest>,
}

impl NodeRequests {
    /// Joins both lists. As in Slurm, `--gres` decides on the GPUs of a type that both request, in whichever order.
    fn joined(&self) -> Vec<GresRequest> {
        let is_in_gres = |gpus: &GresRequest| {
            self.gres.iter().any(|gres| gres.name == GPU && gres.kind == gpus.kind && gres.count > 0)
        };
        self.gres.iter().chain(self.gpus_per_node.iter().filter(|gpus| !is_in_gres(gpus))).cloned().collect()
    }
}

pub(crate) fn gres(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.node_requests.gres = to_requests(gres::parse(given.value))?;
    submission.spec.gres = submission.node_requests.joined();
    Ok(())
}

pub(crate) fn gpus_per_node(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.node_requests.gpus_per_node = parse_gpu_requests(given)?;
    submission.spec.gres = submission.node_requests.joined();
    submission.set_variable("SLURM_GPUS_PER_NODE", given.value);
    Ok(())
}

pub(crate) fn gpus(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.gres_total = parse_gpu_requests(given)?;
    submission.set_variable("SLURM_GPUS", given.value);
    Ok(())
}

pub(crate) fn gpus_min(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.gpus_min = Some(positive_number(given)?);
    Ok(())
}

pub(crate) fn gpus_per_socket(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.gres_per_socket = parse_gpu_requests(given)?;
    submission.set_variable("SLURM_GPUS_PER_SOCKET", given.value);
    Ok(())
}

pub(crate) fn gpus_per_task(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let requests = parse_gpu_requests(given)?;
    submission.spec.gres_per_task.retain(|request| request.name != GPU);
    submission.spec.gres_per_task.extend(requests);
    submission.rival_sources.gpus_per_task = Some(given.source);
    Ok(())
}

pub(crate) fn ntasks_per_gpu(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.ntasks_per_gpu = Some(positive_number(given)?);
    submission.set_variable("SLURM_NTASKS_PER_GPU", given.value);
    Ok(())
}

pub(crate) fn cpus_per_gpu(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.cpus_per_gpu = Some(positive_number(given)?);
    submission.rival_sources.cpus_per_gpu = Some(given.source);
    submission.set_variable("SLURM_CPUS_PER_GPU", given.value);
    Ok(())
}

pub(crate) fn mem_per_gpu(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.set_memory(MemoryOption::MemPerGpu, given.source, MemoryRequest::PerGpu(parse_memory(given)?));
    Ok(())
}

pub(crate) fn vram(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let Ok(size @ MemoryMib(1..)) = parse_memory(given) else {
        let text = "Invalid --vram specification: write a whole number above 0 and M or G, as in --vram=20G";
        return Err(ValueError::Text(text.to_owned()));
    };
    submission.spec.vram = Some(size);
    let value = given.value;
    submission.vram_warning = (count::is_digits(value) && size.0 < SMALLEST_LIKELY_VRAM.0)
        .then(|| format!("--vram={value} means {value} MiB, so any GPU will do: for GiB, write --vram={value}G"));
    Ok(())
}

/// Sets the CPUs and generic resources of each task from a list such as `cpu=2,gres/gpu=1`.
pub(crate) fn tres_per_task(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let mut per_task = Vec::new();
    for part in given.value.split(',').filter(|part| !part.is_empty()) {
        if part.starts_with("gres/") {
            per_task.extend(to_requests(gres::parse(part))?);
            continue;
        }
        match part.split_once(['=', ':']) {
            Some(("cpu", number)) => {
                let cpus = number.parse().ok().filter(|cpus| *cpus > 0).ok_or_else(invalid_tres)?;
                submission.spec.cpus_per_task = Some(cpus);
                submission.rival_sources.tres_cpus = Some(given.source);
            }
            Some(("mem" | "license" | "bb", _)) => {
                let text = format!("--tres-per-task={part} is not supported: name cpu and gres/NAME only");
                return Err(ValueError::Plain(text));
            }
            _ => return Err(invalid_tres()),
        }
    }
    let names_gpus = per_task.iter().any(|request| request.name == GPU);
    submission.rival_sources.tres_gpus = names_gpus.then_some(given.source);
    if !names_gpus && submission.rival_sources.gpus_per_task.is_some() {
        per_task.extend(submission.spec.gres_per_task.iter().filter(|request| request.name == GPU).cloned());
    }
    submission.spec.gres_per_task = per_task;
    Ok(())
}

fn invalid_tres() -> ValueError {
    ValueError::Plain("Invalid Trackable RESource (TRES) specification".to_owned())
}

/// The sources of the options that exclude each other.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RivalSources {
    pub cpus_per_task: Option<Source>,
    cpus_per_gpu: Option<Source>,
    gpus_per_task: Option<Source>,
    /// The source of `cpu` in `--tres-per-task`.
    tres_cpus: Option<Source>,
    /// The source of `gres/gpu` in `--tres-per-task`.
    tres_gpus: Option<Source>,
}

/// Returns whether two options were both given, and neither overrides the other. The script and the command line count
/// as one level, and the environment as another.
fn conflict(first: Option<Source>, second: Option<Source>) -> bool {
    first.zip(second).is_some_and(|(first, second)| (first == Source::Environment) == (second == Source::Environment))
}

/// Refuses options that exclude each other, and drops the one of two ways to count CPUs that the other overrides.
pub(super) fn settle_rivals(submission: &mut Submission) -> Result<(), ValueError> {
    let sources = submission.rival_sources;
    let pairs = [
        ("cpu", "--cpus-per-task", conflict(sources.tres_cpus, sources.cpus_per_task)),
        ("gres/gpu", "--gpus-per-task", conflict(sources.tres_gpus, sources.gpus_per_task)),
    ];
    if let Some((resource, option, _)) = pairs.into_iter().find(|(_, _, is_conflict)| *is_conflict) {
        let text = format!("You can not have --tres-per-task={resource}= and {option} please use one or the other");
        return Err(ValueError::Fatal(text));
    }

    let cpus_per_task = sources.cpus_per_task.max(sources.tres_cpus);
    if conflict(cpus_per_task, sources.cpus_per_gpu) {
        let text = "--cpus-per-task, --tres-per-task=cpu:#, and --cpus-per-gpu are mutually exclusive";
        return Err(ValueError::Fatal(text.to_owned()));
    }
    if cpus_per_task > sources.cpus_per_gpu {
        submission.spec.cpus_per_gpu = None;
        submission.told.retain(|(name, _)| *name != "SLURM_CPUS_PER_GPU");
    } else if sources.cpus_per_gpu.is_some() {
        submission.spec.cpus_per_task = None;
    }

    let spec = &submission.spec;
    let rivals_of_tasks_per_gpu = [
        ("--gpus-per-task", sources.gpus_per_task.is_some()),
        ("--tres-per-task", sources.tres_gpus.is_some()),
        ("--gpus-per-socket", !spec.gres_per_socket.is_empty()),
        ("--ntasks-per-node", spec.ntasks_per_node.is_some()),
    ];
    if spec.ntasks_per_gpu.is_some()
        && let Some((option, _)) = rivals_of_tasks_per_gpu.into_iter().find(|(_, is_given)| *is_given)
    {
        let text = format!("{option} is mutually exclusive with --ntasks-per-gpu and SLURM_NTASKS_PER_GPU");
        return Err(ValueError::Fatal(text));
    }
    Ok(())
}
