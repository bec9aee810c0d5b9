//! How the tasks of a step are bound to CPUs and GPUs.

use crate::option::Bad;

/// `--cpu-bind`, understood.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CpuBind {
    /// Each task says on standard error what it is bound to.
    pub verbose: bool,
    /// Slurm's name of the kind; empty if none was said.
    pub kind: String,
    /// CPUs of one task after the other, where they are listed.
    pub cpus: Vec<Vec<u32>>,
    /// The list as it was written.
    pub list: String,
}

/// Most entries of a list, and the highest number in it.
const MANY: usize = 8192;

impl CpuBind {
    /// Reads the option's value.
    pub(super) fn parse(value: &str) -> Result<Self, Bad> {
        let mut bind = Self::default();
        let bad = || Bad::Text(format!("unrecognized --cpu-bind argument \"{value}\""));
        // What stands behind map_cpu: or mask_cpu: goes on over commas.
        let mut rest = value;
        while !rest.is_empty() {
            let (word, after) = rest.split_once(',').unwrap_or((rest, ""));
            let lower = word.to_ascii_lowercase();
            let kind = match lower.as_str() {
                "q" | "quiet" => {
                    bind.verbose = false;
                    rest = after;
                    continue;
                }
                "v" | "verbose" => {
                    bind.verbose = true;
                    rest = after;
                    continue;
                }
                "n" | "no" | "none" => "none",
                "rank" => "rank",
                "threads" | "thread" | "t" => "threads",
                "cores" | "core" | "c" => "cores",
                "sockets" | "socket" | "s" => "sockets",
                "ldoms" | "ldom" | "l" => "ldoms",
                _ => {
                    let (kind, _) = lower.split_once([':', '=']).ok_or_else(bad)?;
                    bind.kind = match kind {
                        "map" | "map_cpu" | "mapcpu" => "map_cpu",
                        "mask" | "mask_cpu" | "maskcpu" => "mask_cpu",
                        _ => return Err(bad()),
                    }
                    .to_owned();
                    bind.list = rest[kind.len() + 1..].to_owned();
                    bind.cpus = entries(&bind.list, bind.kind == "mask_cpu").ok_or_else(bad)?;
                    return Ok(bind);
                }
            };
            bind.kind = kind.to_owned();
            rest = after;
        }
        Ok(bind)
    }

    /// The variables in which tasks find it, if it was said.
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

/// `0,3*2` or `0xf,0x30`: numbers or masks, each of them perhaps several times.
fn entries(list: &str, are_masks: bool) -> Option<Vec<Vec<u32>>> {
    let mut all = Vec::new();
    for entry in list.split(',') {
        let (number, times) = entry.split_once('*').map_or(Some((entry, 1)), |(number, times)| {
            Some((number, times.parse().ok().filter(|times| *times > 0)?))
        })?;
        let cpus = if are_masks { of_mask(number)? } else { vec![of_number(number)?] };
        if times > MANY - all.len() {
            return None;
        }
        all.extend(std::iter::repeat_n(cpus, times));
    }
    Some(all)
}

fn of_number(text: &str) -> Option<u32> {
    let number = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(hex) => u32::from_str_radix(hex, 16).ok()?,
        None => text.parse().ok()?,
    };
    ((number as usize) < MANY).then_some(number)
}

/// The bits that are set in a hexadecimal number of any length.
fn of_mask(text: &str) -> Option<Vec<u32>> {
    let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")).unwrap_or(text);
    if digits.is_empty() || digits.len() > MANY / 4 {
        return None;
    }
    let mut cpus = Vec::new();
    for (place, digit) in (0..).zip(digits.chars().rev()) {
        let digit = digit.to_digit(16)?;
        cpus.extend((0..4).filter(|bit| digit >> bit & 1 == 1).map(|bit| place * 4 + bit));
    }
    (!cpus.is_empty()).then_some(cpus)
}

/// The GPUs, of those that a step has on a node, that its `local`th of `tasks` there sees. `bind` is what `--gpu-bind` or
/// `--tres-bind` said; `each` is the number of GPUs for a task, if one was asked for.
pub fn gpus_of_task(visible: &[u32], bind: Option<&str>, each: u32, local: usize) -> Vec<u32> {
    let all = || visible.to_vec();
    let said = bind.map(|bind| bind.strip_prefix("gres/gpu:").unwrap_or(bind)).map(|bind| {
        let bind = bind.strip_prefix("verbose,").or_else(|| bind.strip_prefix("v,")).unwrap_or(bind);
        bind.split_once(':').unwrap_or((bind, ""))
    });
    let share = |each: usize| {
        let own: Vec<u32> = visible.iter().copied().skip(local.saturating_mul(each)).take(each).collect();
        if own.is_empty() { all() } else { own }
    };
    match said {
        Some(("per_task", count)) => share(count.parse().unwrap_or(1)),
        Some(("single", tasks)) => {
            let group = local / tasks.parse::<usize>().unwrap_or(1).max(1);
            visible.get(group % visible.len().max(1)).map_or_else(all, |gpu| vec![*gpu])
        }
        Some(("map_gpu" | "map", list)) => match entries(list, false) {
            Some(list) => list[local % list.len()].iter().filter_map(|at| visible.get(*at as usize).copied()).collect(),
            None => all(),
        },
        Some(("mask_gpu" | "mask", list)) => match entries(list, true) {
            Some(list) => list[local % list.len()].iter().filter_map(|at| visible.get(*at as usize).copied()).collect(),
            None => all(),
        },
        None if each > 0 => share(each as usize),
        _ => all(),
    }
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
    }
}
