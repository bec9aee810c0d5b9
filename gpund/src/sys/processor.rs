//! What the processor can do that programs look for when they start. A program that goes on from a checkpoint does not look again, so
//! it may only go on where the processor can do as much.

use std::fs;
use std::sync::LazyLock;

/// Instructions and registers, as Linux names them for x86-64 and for Arm. What changes only speed or safety is left out.
const USED: [&str; 75] = [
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

/// What this machine's can.
pub fn found() -> Vec<String> {
    static FOUND: LazyLock<Vec<String>> =
        LazyLock::new(|| of(&fs::read_to_string("/proc/cpuinfo").unwrap_or_default()));
    FOUND.clone()
}

/// What `/proc/cpuinfo` says that all processors can, sorted.
fn of(cpuinfo: &str) -> Vec<String> {
    let lists = cpuinfo.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| {
        let name = name.trim();
        name == "flags" || name == "Features"
    });
    let lists: Vec<Vec<&str>> = lists.map(|(_, flags)| flags.split_whitespace().collect()).collect();
    let all_can = |name: &&&str| !lists.is_empty() && lists.iter().all(|flags| flags.contains(*name));
    USED.iter().filter(all_can).map(|name| (*name).to_owned()).collect()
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
            assert_eq!(of(cpuinfo).join(" "), right, "{cpuinfo:?}");
        }
        assert!(USED.is_sorted(), "the controller searches in it");
    }
}
