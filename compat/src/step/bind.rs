//! Binds the tasks of a step to CPUs (`--cpu-bind`) and GPUs (`--gpu-bind`).

use gpun_core::step::CpuBinding;

use crate::option::ValueError;

/// The parsed value of `--cpu-bind`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuBind {
    /// Each task prints its binding on standard error.
    pub verbose: bool,
    /// Slurm's name for the type of binding. Empty if none was given.
    pub kind: String,
    /// For `map_cpu` and `mask_cpu`, the CPUs of each task in turn.
    pub cpus: Vec<Vec<u32>>,
    /// For `map_cpu` and `mask_cpu`, the list as it was written.
    pub list: String,
}

/// The most entries that a list may have. The numbers in it must be lower, too. This bounds memory, since `ENTRY*N`
/// is expanded.
const LIST_MAX: usize = 8192;

impl CpuBind {
    pub(super) fn parse(value: &str) -> Result<Self, ValueError> {
        Self::parse_words(value)
            .ok_or_else(|| ValueError::Plain(format!("unrecognized --cpu-bind argument \"{value}\"")))
    }

    fn parse_words(value: &str) -> Option<Self> {
        let mut bind = Self::default();
        let mut rest = value;
        while !rest.is_empty() {
            let (word, after) = rest.split_once(',').unwrap_or((rest, ""));
            match word.to_ascii_lowercase().as_str() {
                "q" | "quiet" => bind.verbose = false,
                "v" | "verbose" => bind.verbose = true,
                "n" | "no" | "none" => bind.kind = "none".to_owned(),
                "rank" => bind.kind = "rank".to_owned(),
                "threads" | "thread" | "t" => bind.kind = "threads".to_owned(),
                "cores" | "core" | "c" => bind.kind = "cores".to_owned(),
                "sockets" | "socket" | "s" => bind.kind = "sockets".to_owned(),
                "ldoms" | "ldom" | "l" => bind.kind = "ldoms".to_owned(),
                // A list contains commas itself, so it takes the whole rest of the value.
                _ => return bind.with_list(rest),
            }
            rest = after;
        }
        Some(bind)
    }

    /// Completes the binding from `map_cpu:LIST` or `mask_cpu:LIST`.
    fn with_list(self, text: &str) -> Option<Self> {
        let (kind, list) = text.split_once([':', '='])?;
        let (kind, format) = match kind.to_ascii_lowercase().as_str() {
            "map" | "map_cpu" | "mapcpu" => ("map_cpu", ListFormat::Indexes),
            "mask" | "mask_cpu" | "maskcpu" => ("mask_cpu", ListFormat::Masks),
            _ => return None,
        };
        Some(Self { kind: kind.to_owned(), cpus: parse_list(list, format)?, list: list.to_owned(), ..self })
    }

    /// Returns the binding that the nodes apply if each task asks for `each` CPUs, or for no number if that is 0.
    pub fn binding(&self, each: u32) -> CpuBinding<'_> {
        CpuBinding { kind: &self.kind, each, listed: self.cpus.iter().map(Vec::as_slice).collect() }
    }

    /// Returns the `SLURM_CPU_BIND*` variables for the tasks, or nothing if no binding was requested.
    pub fn variables(&self) -> Vec<(&'static str, String)> {
        if *self == Self::default() {
            return Vec::new();
        }
        let verbose = if self.verbose { "verbose" } else { "quiet" };
        let kind = if self.list.is_empty() { self.kind.clone() } else { format!("{}:", self.kind) };
        vec![
            ("SLURM_CPU_BIND", format!("{verbose},{kind}{}", self.list)),
            ("SLURM_CPU_BIND_LIST", self.list.clone()),
            ("SLURM_CPU_BIND_TYPE", kind),
            ("SLURM_CPU_BIND_VERBOSE", verbose.to_owned()),
        ]
    }
}

/// How the entries of a binding list name their CPUs or GPUs.
#[derive(Clone, Copy)]
enum ListFormat {
    /// Each entry is one number, as in `0,3`.
    Indexes,
    /// Each entry is a hexadecimal mask, as in `0xf,0x30`.
    Masks,
}

/// Returns the numbers that each entry names. `ENTRY*N` repeats an entry. The result is never empty.
fn parse_list(list: &str, format: ListFormat) -> Option<Vec<Vec<u32>>> {
    let mut entries = Vec::new();
    for entry in list.split(',') {
        let (value, repeats) = entry.split_once('*').unwrap_or((entry, "1"));
        let repeats: usize = repeats.parse().ok()?;
        if repeats == 0 || repeats > LIST_MAX - entries.len() {
            return None;
        }
        let numbers = match format {
            ListFormat::Indexes => vec![parse_index(value)?],
            ListFormat::Masks => parse_mask(value)?,
        };
        entries.extend(std::iter::repeat_n(numbers, repeats));
    }
    Some(entries)
}

fn parse_index(text: &str) -> Option<u32> {
    let number = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(hex) => u32::from_str_radix(hex, 16).ok()?,
        None => text.parse().ok()?,
    };
    ((number as usize) < LIST_MAX).then_some(number)
}

/// Returns the positions of the bits that are set in a hexadecimal mask, or `None` if there are none.
fn parse_mask(text: &str) -> Option<Vec<u32>> {
    let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text);
    if digits.is_empty() || digits.len() > LIST_MAX / 4 {
        return None;
    }
    let mut cpus = Vec::new();
    for (position, digit) in (0..).zip(digits.chars().rev()) {
        let digit = digit.to_digit(16)?;
        cpus.extend((0..4).filter(|bit| digit >> bit & 1 == 1).map(|bit| position * 4 + bit));
    }
    (!cpus.is_empty()).then_some(cpus)
}

/// Returns the GPUs that one task may see, out of the `visible` ones that its step has on the node.
///
/// `bind` is the value of `--gpu-bind` or `--tres-bind`. `each` is the number of GPUs requested per task, or 0. `local`
/// is the task's index on its node. A task sees all GPUs if the binding is unknown or cannot be applied.
pub fn gpus_of_task(visible: &[u32], bind: Option<&str>, each: u32, local: usize) -> Vec<u32> {
    let bound = match bind.map(split_gpu_bind) {
        Some(("per_task", count)) => consecutive_gpus(visible, count.parse().unwrap_or(1), local),
        Some(("single", tasks_per_gpu)) => {
            let group = local / tasks_per_gpu.parse::<usize>().unwrap_or(1).max(1);
            visible.get(group % visible.len().max(1)).map(|gpu| vec![*gpu])
        }
        Some(("map_gpu" | "map", list)) => listed_gpus(visible, list, ListFormat::Indexes, local),
        Some(("mask_gpu" | "mask", list)) => listed_gpus(visible, list, ListFormat::Masks, local),
        None if each > 0 => consecutive_gpus(visible, each as usize, local),
        _ => None,
    };
    bound.unwrap_or_else(|| visible.to_vec())
}

/// Returns true if the value of `--gpu-bind` or `--tres-bind` asks for the GPUs that are closest to each task.
pub fn is_closest(bind: Option<&str>) -> bool {
    bind.is_some_and(|bind| split_gpu_bind(bind).0 == "closest")
}

/// Splits `[gres/gpu:][verbose,]TYPE[:ARGUMENT]` into its type and its argument.
fn split_gpu_bind(bind: &str) -> (&str, &str) {
    let bind = bind.strip_prefix("gres/gpu:").unwrap_or(bind);
    let bind = bind.strip_prefix("verbose,").or_else(|| bind.strip_prefix("v,")).unwrap_or(bind);
    bind.split_once(':').unwrap_or((bind, ""))
}

/// Returns the share of task `local` if each task takes the next `count` GPUs, or `None` if none are left for it.
fn consecutive_gpus(visible: &[u32], count: usize, local: usize) -> Option<Vec<u32>> {
    let share: Vec<u32> = visible.iter().copied().skip(local.saturating_mul(count)).take(count).collect();
    (!share.is_empty()).then_some(share)
}

/// Returns the GPUs that a list assigns to task `local`. The list wraps around if there are more tasks than entries.
fn listed_gpus(visible: &[u32], list: &str, format: ListFormat, local: usize) -> Option<Vec<u32>> {
    let entries = parse_list(list, format)?;
    let indexes = &entries[local % entries.len()];
    Some(indexes.iter().filter_map(|index| visible.get(*index as usize).copied()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_bindings_are_read_as_slurm_reads_them() {
        let right = |verbose, kind: &str, cpus: &[&[u32]], list: &str| {
            let cpus = cpus.iter().map(|cpus| cpus.to_vec()).collect();
            Some(CpuBind { verbose, kind: kind.to_owned(), cpus, list: list.to_owned() })
        };
        for (text, want) in [
            ("", right(false, "", &[], "")),
            ("verbose", right(true, "", &[], "")),
            ("v,cores", right(true, "cores", &[], "")),
            ("quiet,None", right(false, "none", &[], "")),
            ("map_cpu:0,2*2", right(false, "map_cpu", &[&[0], &[2], &[2]], "0,2*2")),
            ("verbose,mask_cpu:0x11,F0", right(true, "mask_cpu", &[&[0, 4], &[4, 5, 6, 7]], "0x11,F0")),
            ("map_cpu:", None),
            ("mask_cpu:0x0", None),
            ("map_cpu:9999999", None),
            ("map_cpu:1*99999999", None),
            ("map_cpu:1,1*18446744073709551615", None),
            ("boards", None),
            ("x:1", None),
        ] {
            assert_eq!(CpuBind::parse(text).ok(), want, "{text}");
        }
        let variables = CpuBind::parse("map_cpu:1,0").map(|bind| bind.variables()).unwrap_or_default();
        assert_eq!(variables[0], ("SLURM_CPU_BIND", "quiet,map_cpu:1,0".to_owned()));
        assert_eq!(CpuBind::default().variables(), []);
    }

    #[test]
    fn tasks_see_the_gpus_that_they_are_bound_to() {
        for (bind, each, right) in [
            (None, 0, [&[0, 1, 2, 3][..]; 3]),
            (None, 1, [&[0], &[1], &[2]]),
            (Some("gres/gpu:per_task:2"), 0, [&[0, 1], &[2, 3], &[0, 1, 2, 3]]),
            (Some("single:2"), 1, [&[0], &[0], &[1]]),
            (Some("map_gpu:3,1"), 1, [&[3], &[1], &[3]]),
            (Some("verbose,mask_gpu:0x3,0xc"), 1, [&[0, 1], &[2, 3], &[0, 1]]),
            (Some("per_task:18446744073709551615"), 0, [&[0, 1, 2, 3]; 3]),
            (Some("none"), 1, [&[0, 1, 2, 3]; 3]),
            (Some("closest"), 1, [&[0, 1, 2, 3]; 3]),
        ] {
            let seen: Vec<_> = (0..3).map(|local| gpus_of_task(&[0, 1, 2, 3], bind, each, local)).collect();
            assert_eq!(seen, right, "{bind:?} {each}");
        }
        assert!(gpus_of_task(&[], Some("single:1"), 1, 0).is_empty());
        let binds = [Some("closest"), Some("gres/gpu:verbose,closest"), Some("single:1"), None];
        assert_eq!(binds.map(is_closest), [true, true, false, false]);
    }
}
