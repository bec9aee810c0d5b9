//! Reads and writes lists of CPUs, such as `0-3,8`.

use gpun_core::IndexSet;
use gpun_core::cpus::{CPUS_MAX, to_kernel};

/// Parses a list as the controller or the kernel writes it. The controller writes evenly spaced numbers as `0-62:2`.
pub fn parse(list: &str) -> Option<IndexSet> {
    let mut cpus = IndexSet::new();
    for part in list.split(',') {
        let (range, step) = part.split_once(':').unwrap_or((part, "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first: u32 = first.parse().ok()?;
        let last: u32 = last.parse().ok()?;
        let step: usize = step.parse().ok()?;
        if first > last || last >= CPUS_MAX || step == 0 {
            return None;
        }
        for cpu in (first..=last).step_by(step) {
            cpus.insert(cpu);
        }
    }
    Some(cpus)
}

/// Formats the controller's `cpus` for a cpuset. `renumbered` is as in [`to_kernel`].
pub fn for_kernel(cpus: &IndexSet, renumbered: &[(u32, u32)]) -> String {
    let mut numbers: Vec<u32> = cpus.iter().map(|cpu| to_kernel(renumbered, cpu)).collect();
    numbers.sort_unstable();
    let mut parts = Vec::new();
    for run in numbers.chunk_by(|a, b| a + 1 == *b) {
        parts.push(match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
    }
    parts.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_rewritten_for_the_kernel() {
        let rows = [
            ("0", Some("0")),
            ("0-3,8", Some("0-3,8")),
            ("0-6:2", Some("0,2,4,6")),
            ("8-11", Some("8,10,32-33")),
            ("", None),
            ("3-1", None),
            ("0-4:0", None),
            ("0-4294967295", None),
        ];
        for (list, expected) in rows {
            let written = parse(list).map(|cpus| for_kernel(&cpus, &[(9, 32), (11, 33)]));
            assert_eq!(written.as_deref(), expected, "{list}");
        }
    }
}
