//! Setters for the options that describe the inside of nodes: sockets, cores and threads, the distribution of tasks
//! over them, and binding.

use super::submission::{Submission, non_empty, positive_number, submission_failed};
use crate::{
    option::{GivenOption, SetResult, Source, ValueError, list},
    text::constraint::is_feature_char,
};

pub(crate) fn mincpus(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.mincpus = Some(positive_number(given)?);
    Ok(())
}

pub(crate) fn no_kill(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.no_kill = Some(match given.value.to_ascii_lowercase().as_str() {
        "" => true,
        "off" | "no" => false,
        _ => return Err(ValueError::Value),
    });
    Ok(())
}

/// Checks the number and ignores it with a message, as Slurm does unless `AllowSpecResourcesUsage` is set.
pub(super) fn core_spec(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    positive_number(given)?;
    let text = "Ignoring -S since it's not allowed by configuration (AllowSpecResourcesUsage = No)";
    submission.ignored = vec![text.to_owned()];
    Ok(())
}

pub(crate) fn spread_job(submission: &mut Submission, _: &GivenOption<'_>) -> SetResult {
    submission.spec.spread = true;
    Ok(())
}

pub(crate) fn extra(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.extra = non_empty(given);
    Ok(())
}

pub(crate) fn prefer(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.prefer =
        parse_features(given.value).ok_or_else(|| submission_failed("Invalid preferred feature specification"))?;
    Ok(())
}

pub(super) fn batch(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.batch_features = parse_features(given.value)
        .ok_or_else(|| submission_failed("Job --batch option is invalid or not a subset of --constraint"))?;
    Ok(())
}

/// Parses feature names joined by `&` or `,`. The other operators of `--constraint` are not supported here.
fn parse_features(value: &str) -> Option<Vec<String>> {
    let names = list(&value.replace('&', ","));
    names.iter().all(|name| name.chars().all(is_feature_char)).then_some(names)
}

pub(crate) fn hint(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let layout = &mut submission.spec.layout;
    let threads = match given.value {
        "nomultithread" | "compute_bound" => Some(1),
        "memory_bound" => {
            layout.cores_per_socket = Some(1);
            Some(1)
        }
        "multithread" => None,
        other => {
            return Err(ValueError::Plain(format!("unrecognized --hint argument \"{other}\", see --hint=help")));
        }
    };
    // As in Slurm, `--threads-per-core` holds in whichever order the two are given.
    if !submission.has_threads_option {
        layout.threads_per_core = threads;
    }
    submission.set_variable("SLURM_HINT", given.value);
    Ok(())
}

pub(crate) fn sockets_per_node(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.layout.sockets_per_node = Some(positive_number(given)?);
    Ok(())
}

pub(crate) fn cores_per_socket(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.layout.cores_per_socket = Some(positive_number(given)?);
    Ok(())
}

pub(crate) fn threads_per_core(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.layout.threads_per_core = Some(positive_number(given)?);
    submission.has_threads_option |= given.source != Source::Environment;
    Ok(())
}

/// Parses `-B sockets[:cores[:threads]]`, where each field is a positive number or `*` for any.
pub(crate) fn extra_node_info(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let mut fields = given.value.split(':');
    let sockets = parse_node_info_field(fields.next())?;
    let cores = parse_node_info_field(fields.next())?;
    let threads = parse_node_info_field(fields.next())?;
    if fields.next().is_some() {
        return Err(ValueError::Value);
    }
    let layout = &mut submission.spec.layout;
    layout.sockets_per_node = sockets;
    layout.cores_per_socket = cores;
    layout.threads_per_core = threads;
    submission.node_info_given = true;
    Ok(())
}

fn parse_node_info_field(field: Option<&str>) -> Result<Option<u32>, ValueError> {
    match field {
        None | Some("" | "*") => Ok(None),
        Some(digits) => match digits.parse() {
            Ok(count) if count > 0 => Ok(Some(count)),
            _ => Err(ValueError::Value),
        },
    }
}

pub(crate) fn ntasks_per_socket(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.layout.ntasks_per_socket = Some(positive_number(given)?);
    submission.set_variable("SLURM_NTASKS_PER_SOCKET", given.value);
    Ok(())
}

pub(crate) fn ntasks_per_core(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.layout.ntasks_per_core = Some(positive_number(given)?);
    submission.set_variable("SLURM_NTASKS_PER_CORE", given.value);
    Ok(())
}

/// Parses `block|cyclic|arbitrary|plane=N[:block|cyclic|fcyclic[:…]][,Pack|NoPack]`, and passes it to the job's
/// steps through the environment. As in Slurm, only `arbitrary` changes a batch job's allocation.
pub(crate) fn distribution(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let lower = given.value.to_ascii_lowercase();
    let mut words = lower.split(',');
    let levels: Vec<&str> = words.next().unwrap_or_default().split(':').collect();
    let is_packing_valid = words.all(|word| matches!(word, "pack" | "nopack"));
    let are_inner_levels_valid =
        levels.iter().skip(1).all(|level| matches!(*level, "*" | "block" | "cyclic" | "fcyclic"));
    if !is_packing_valid || !are_inner_levels_valid || levels.len() > 3 {
        return Err(ValueError::Value);
    }
    let first = levels.first().copied().unwrap_or_default();
    submission.hosts.is_arbitrary = first == "arbitrary";
    submission.plane_size = None;
    match (first, first.split_once('=')) {
        ("*" | "block" | "cyclic", _) => submission.set_variable("SLURM_DISTRIBUTION", &lower),
        // The variables are set once the list of nodes is known.
        ("arbitrary", _) => {}
        (_, Some(("plane", size))) => {
            let size = size.parse::<u32>().ok().filter(|size| *size > 0).ok_or(ValueError::Value)?;
            submission.plane_size = Some(size);
            submission.set_variable("SLURM_DIST_PLANESIZE", &size.to_string());
            submission.set_variable("SLURM_DISTRIBUTION", "plane");
        }
        _ => return Err(ValueError::Value),
    }
    Ok(())
}

/// Parses `[quiet|verbose,]none|rank|local|map_mem:…|mask_mem:…[,sort|nosort|prefer]`, and passes it to the job's steps
/// through the environment.
pub(super) fn mem_bind(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let mut verbose = false;
    let mut binding = None;
    // The list after `map_mem:` or `mask_mem:` contains commas itself. Its further items are collected here, after a
    // space that marks the list as open.
    let mut further_items = String::new();
    for word in given.value.split(',') {
        let lower = word.to_ascii_lowercase();
        let is_number = !word.is_empty() && word.trim_start_matches("0x").bytes().all(|byte| byte.is_ascii_hexdigit());
        match lower.as_str() {
            "q" | "quiet" => verbose = false,
            "v" | "verbose" => verbose = true,
            "sort" | "nosort" | "p" | "prefer" => {}
            "none" | "no" | "rank" | "local" => binding = Some(lower),
            _ if lower.starts_with("map_mem:") || lower.starts_with("mask_mem:") => {
                binding = Some(lower);
                further_items.push(' ');
            }
            _ if is_number && !further_items.is_empty() => further_items.push_str(&format!(",{lower}")),
            _ => return Err(ValueError::Text(format!("unrecognized --mem-bind argument \"{}\"", given.value))),
        }
    }
    submission.set_variable("SLURM_MEM_BIND_VERBOSE", if verbose { "verbose" } else { "quiet" });
    if let Some(binding) = binding {
        let prefix = if verbose { "verbose," } else { "" };
        submission.set_variable("SLURM_MEM_BIND", &format!("{prefix}{binding}{}", further_items.trim_start()));
    }
    Ok(())
}

pub(crate) fn gres_flags(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    for word in given.value.split(',') {
        match word.to_ascii_lowercase().as_str() {
            "enforce-binding" => submission.spec.gres_binding = Some(true),
            "disable-binding" => submission.spec.gres_binding = Some(false),
            "allow-task-sharing" | "multiple-tasks-per-sharing" | "one-task-per-sharing" => {}
            _ => return Err(ValueError::Text(format!("Invalid --gres-flags specification: {}", given.value))),
        }
    }
    Ok(())
}

pub(crate) fn gpu_bind(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.tres_bind = non_empty(given).map(|bind| format!("gres/gpu:{bind}"));
    Ok(())
}

pub(crate) fn tres_bind(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.spec.tres_bind = non_empty(given);
    Ok(())
}
