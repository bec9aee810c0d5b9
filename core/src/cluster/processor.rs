//! Decides between which processors a checkpoint can move (ADR 0069).
//!
//! A program tests the processor when it starts, and not again after a restore. So the next processor must have each
//! capability that the program can have chosen.

use crate::node::Inventory;

/// The beginning of each name in [`Inventory::cpuid`].
pub const CPUID_PREFIX: &str = "cpuid_";

/// The beginning of the name that stands for the registers that XSAVE stores, and for their places. glibc and the
/// frames of signal handlers keep that layout in the job's memory, so more registers are as bad as fewer.
pub const REGISTER_LAYOUT_PREFIX: &str = "cpuid_xsave_";

/// The capabilities of x86 that no program chooses at run time. `sme` is AMD's memory encryption there, `cldemote` does
/// nothing where it is missing, and the register of `pku` is part of the layout. Nodes still report them, because
/// checkpoints of earlier versions name them.
const NEVER_CHOSEN: [&str; 4] = ["cldemote", "clzero", "pku", "sme"];

const NAMES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 80;

impl Inventory {
    /// Returns what another processor needs for a checkpoint for which this node has `reported` these capabilities.
    pub(crate) fn needs_of_checkpoint(&self, reported: &[String]) -> Vec<String> {
        if self.cpuid.is_empty() {
            return reported.to_vec();
        }
        let chosen = reported.iter().filter(|name| !NEVER_CHOSEN.contains(&name.as_str()));
        let mut needs: Vec<String> = chosen.chain(&self.cpuid).cloned().collect();
        needs.sort();
        needs
    }

    /// Returns the first of a checkpoint's `needs` that this node's processor lacks. What a node of an earlier version
    /// does not report is assumed to be there.
    pub(crate) fn first_lacking<'a>(&self, needs: &'a [String]) -> Option<&'a str> {
        needs.iter().map(String::as_str).find(|name| {
            let known = if name.starts_with(CPUID_PREFIX) { &self.cpuid } else { &self.processor };
            !known.is_empty() && known.binary_search_by(|own| own.as_str().cmp(name)).is_err()
        })
    }

    /// Returns what this node's processor lacks to restore a checkpoint from `source`, if anything.
    pub fn lacks_for_move_from(&self, source: &Self) -> Option<String> {
        self.first_lacking(&source.needs_of_checkpoint(&source.processor)).map(str::to_owned)
    }

    /// Brings what a node says about its processor within bounds.
    pub(crate) fn bound_processor(&mut self) {
        self.processor_name.truncate(self.processor_name.floor_char_boundary(NAME_BYTES_MAX));
        self.cpuid.retain(|name| name.starts_with(CPUID_PREFIX) && name.len() <= NAME_BYTES_MAX);
        self.cpuid.truncate(NAMES_MAX);
        self.cpuid.sort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(capabilities: &str) -> Inventory {
        let names = capabilities.split(' ').map(str::to_owned);
        let (cpuid, processor) = names.partition(|name| name.starts_with(CPUID_PREFIX));
        Inventory { processor, cpuid, ..Inventory::default() }
    }

    #[test]
    fn a_move_needs_what_a_program_can_have_chosen() {
        let rows = [
            // Only the firmware of these two EPYCs differs.
            ("avx2 clzero sme cpuid_xsave_207_2440", "avx2 clzero cpuid_xsave_207_2440", None),
            ("avx2 clzero cpuid_xsave_7_832", "avx2 cpuid_xsave_7_832", None),
            ("avx2 vaes cpuid_xsave_207_2440", "avx2 cpuid_xsave_207_2440", Some("vaes")),
            ("avx2 cpuid_xsave_207_2440", "avx2 vaes cpuid_xsave_207_2440", None),
            ("avx2 cpuid_xsave_207_2440", "avx2 avx512f cpuid_xsave_2e7_2440", Some("cpuid_xsave_207_2440")),
            ("avx512f cpuid_xsave_2e7_2440", "avx512f cpuid_xsave_2e7_2696", Some("cpuid_xsave_2e7_2440")),
            ("avx2 cpuid_avx_ifma cpuid_xsave_207_2696", "avx2 cpuid_xsave_207_2696", Some("cpuid_avx_ifma")),
            // Nodes of earlier versions, and Arm's, have no such names.
            ("avx2 cpuid_xsave_207_2440", "avx2", None),
            ("avx2 clzero", "avx2 clzero cpuid_xsave_207_2440", None),
            ("asimd sme", "asimd", Some("sme")),
        ];
        for (source, target, lacking) in rows {
            assert_eq!(node(target).lacks_for_move_from(&node(source)).as_deref(), lacking, "{source} to {target}");
        }
    }
}
