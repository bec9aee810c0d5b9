//! Finds the processor's features that programs test for when they start.
//!
//! A program that is restored from a checkpoint does not test again, so it may only be restored on a processor that has
//! all the same features.

use std::fs;
use std::sync::LazyLock;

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

/// Returns the features that all of this machine's processors have, sorted.
pub fn features() -> Vec<String> {
    static FOUND: LazyLock<Vec<String>> =
        LazyLock::new(|| common_features(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default()));
    FOUND.clone()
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
