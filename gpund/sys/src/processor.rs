//! Finds the processor's features that programs test for when they start.
//!
//! A program that is restored from a checkpoint does not test again, so it may only be restored on a processor that has
//! all the same features. [`gpun_core::processor`] compares them.

use std::fs;
use std::sync::LazyLock;

use gpun_core::processor::{CPUID_PREFIX, REGISTER_LAYOUT_PREFIX};
use nix::unistd::{SysconfVar, sysconf};

/// The sets of instructions and registers, by Linux's names for x86-64 and Arm, sorted. Features that affect only speed
/// or safety are left out.
const RELEVANT_FEATURES: [&str; 75] = [
    "abm",
    "adx",
    "aes",
    "amx_bf16",
    "amx_fp16",
    "amx_int8",
    "amx_tile",
    "apx",
    "asimd",
    "asimddp",
    "asimdhp",
    "atomics",
    "avx",
    "avx10",
    "avx2",
    "avx512_bf16",
    "avx512_bitalg",
    "avx512_fp16",
    "avx512_vbmi2",
    "avx512_vnni",
    "avx512_vp2intersect",
    "avx512_vpopcntdq",
    "avx512bw",
    "avx512cd",
    "avx512dq",
    "avx512f",
    "avx512ifma",
    "avx512vbmi",
    "avx512vl",
    "avx_ifma",
    "avx_vnni",
    "avx_vnni_int8",
    "bf16",
    "bmi1",
    "bmi2",
    "cldemote",
    "clwb",
    "clzero",
    "crc32",
    "cx16",
    "f16c",
    "fma",
    "fma4",
    "fsgsbase",
    "gfni",
    "i8mm",
    "lrcpc",
    "movbe",
    "movdir64b",
    "movdiri",
    "paca",
    "pclmulqdq",
    "pku",
    "pmull",
    "popcnt",
    "rdpid",
    "rdrand",
    "rdseed",
    "rdtscp",
    "rtm",
    "sha2",
    "sha512",
    "sha_ni",
    "sme",
    "sse4_1",
    "sse4_2",
    "sse4a",
    "ssse3",
    "sve",
    "sve2",
    "vaes",
    "vpclmulqdq",
    "waitpkg",
    "xop",
    "xsavec",
];

/// The bit of XCR0 for the 16 further registers of APX.
const APX_REGISTERS: u32 = 19;

const EAX: usize = 0;
const EBX: usize = 1;
const EDX: usize = 3;

/// Further sets of instructions of x86-64, most of which Linux does not name. Each has its subleaf, register and bit in
/// leaf 7 of CPUID. They are not among [`RELEVANT_FEATURES`], because nodes of earlier versions would seem to lack them.
const CPUID_FEATURES: [(&str, usize, usize, u32); 11] = [
    ("amx_fp16", 1, EAX, 21),
    ("avx10", 1, EDX, 19),
    ("avx_ifma", 1, EAX, 23),
    ("avx_ne_convert", 1, EDX, 5),
    ("avx_vnni_int16", 1, EDX, 10),
    ("avx_vnni_int8", 1, EDX, 4),
    ("clflushopt", 0, EBX, 23),
    ("serialize", 0, EDX, 14),
    ("sha512", 1, EAX, 0),
    ("sm3", 1, EAX, 1),
    ("sm4", 1, EAX, 2),
];

static CPUINFO: LazyLock<String> = LazyLock::new(|| fs::read_to_string("/proc/cpuinfo").unwrap_or_default());

/// The answers of an x86-64 processor that has XSAVE.
struct Cpuid {
    /// The registers of the first two subleaves of leaf 7.
    features: [[u32; 4]; 2],
    /// The sets of registers that the kernel has enabled, which is XCR0.
    register_sets: u64,
    /// The size of those in XSAVE's standard format. It differs between AMD and Intel, as their places do.
    register_bytes: u32,
}

impl Cpuid {
    #[cfg(target_arch = "x86_64")]
    #[expect(unsafe_code, reason = "the standard library has no safe way to read XCR0")]
    fn read() -> Option<Self> {
        use std::arch::x86_64::{__cpuid_count, _xgetbv};
        if !is_x86_feature_detected!("xsave") {
            return None;
        }
        let features = [0, 1].map(|subleaf| __cpuid_count(7, subleaf)).map(|got| [got.eax, got.ebx, got.ecx, got.edx]);
        // SAFETY: the processor has XSAVE, and the kernel has enabled it.
        let register_sets = unsafe { _xgetbv(0) };
        Some(Self { features, register_sets, register_bytes: __cpuid_count(0xd, 0).ebx })
    }

    #[cfg(not(target_arch = "x86_64"))]
    fn read() -> Option<Self> {
        None
    }

    fn has_apx(&self) -> bool {
        self.register_sets >> APX_REGISTERS & 1 == 1
    }

    fn names(&self) -> Vec<String> {
        let found = CPUID_FEATURES.iter().filter(|(_, subleaf, at, bit)| self.features[*subleaf][*at] >> bit & 1 == 1);
        let layout = format!("{REGISTER_LAYOUT_PREFIX}{:x}_{}", self.register_sets, self.register_bytes);
        found.map(|(name, ..)| format!("{CPUID_PREFIX}{name}")).chain([layout]).collect()
    }
}

/// Returns the features that all of this machine's processors have, sorted.
pub fn features() -> Vec<String> {
    let mut features = common_features(&CPUINFO);
    // Arm's kernels differ in their page size, and CRIU restores only with that of the checkpoint.
    if cfg!(target_arch = "aarch64")
        && let Ok(Some(bytes)) = sysconf(SysconfVar::PAGE_SIZE)
    {
        features.push(format!("pages_{}k", bytes >> 10));
        features.sort();
    }
    features
}

/// Returns the names for [`gpun_core::node::Inventory::cpuid`], sorted.
pub(crate) fn cpuid_features() -> Vec<String> {
    Cpuid::read().map(|cpuid| cpuid.names()).unwrap_or_default()
}

/// Returns the reason if programs may use registers that CRIU does not save. They need no permission for those of APX,
/// SVE or Arm's SME.
pub fn why_unsavable() -> Option<&'static str> {
    if cfg!(target_arch = "aarch64") && features().iter().any(|name| name == "sve" || name == "sme") {
        return Some(
            "CRIU does not save the SVE or SME registers of this node's processor; an owner can boot with arm64.nosve \
             and arm64.nosme",
        );
    }
    let why = "CRIU does not save the APX registers of this node's processor; an owner can boot with clearcpuid=apx";
    Cpuid::read().is_some_and(|cpuid| cpuid.has_apx()).then_some(why)
}

/// Returns the processor's model. It is empty on Arm.
pub(crate) fn name() -> String {
    let mut fields = CPUINFO.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(key, _)| key.trim() == "model name").map(|(_, name)| name.trim().to_owned()).unwrap_or_default()
}

/// Returns those of [`RELEVANT_FEATURES`] that the text of `/proc/cpuinfo` lists for every processor.
fn common_features(cpuinfo: &str) -> Vec<String> {
    let mut processors: Vec<Vec<&str>> = Vec::new();
    for line in cpuinfo.lines() {
        if let Some((key, features)) = line.split_once(':')
            && matches!(key.trim(), "flags" | "Features")
        {
            processors.push(features.split_whitespace().collect());
        }
    }
    if processors.is_empty() {
        return Vec::new();
    }
    let common = RELEVANT_FEATURES.into_iter().filter(|name| processors.iter().all(|features| features.contains(name)));
    common.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpuid_gives_further_features_and_the_layout_of_the_registers() {
        let features = [[0, 1 << 23, 0, 1 << 14], [1 << 23, 0, 0, 0]];
        let names = Cpuid { features, register_sets: 0x207, register_bytes: 2696 }.names();
        assert_eq!(names.join(" "), "cpuid_avx_ifma cpuid_clflushopt cpuid_serialize cpuid_xsave_207_2696");
        for (register_sets, expected) in [(0x602e7, false), (0xe02e7, true)] {
            assert_eq!(Cpuid { features, register_sets, register_bytes: 11008 }.has_apx(), expected);
        }
    }

    #[test]
    fn what_all_processors_can_counts() {
        let rows = [
            ("processor\t: 0\nflags\t\t: fpu sse4_2 avx ibrs\nbugs\t\t: avx2\n", "avx sse4_2"),
            ("flags : avx avx2 fma\n\nflags : avx fma\n", "avx fma"),
            ("Features\t: fp asimd atomics sve\n", "asimd atomics sve"),
            ("model name : none\n", ""),
            ("", ""),
        ];
        for (cpuinfo, right) in rows {
            assert_eq!(common_features(cpuinfo).join(" "), right, "{cpuinfo:?}");
        }
        assert!(RELEVANT_FEATURES.is_sorted(), "the controller searches in it");
    }
}
