//! Memory sizes: `16G`, `1024k`, `0`, and the ways Slurm prints mebibytes.

/// The largest size that may be asked for, in mebibytes (1 EiB).
pub const MAX_MIB: u64 = 1 << 40;

/// The text is not a valid memory size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a memory size: write a number with K, M, G or T behind it (M is meant without)")]
pub struct MemoryError(pub String);

/// Parses a size into mebibytes, rounding up. Refuses more than [`MAX_MIB`].
///
/// The unit is K, M, G or T in any case, optionally followed by `B`, and defaults to M. Zero is returned as zero; the
/// caller decides whether that means all memory of a node.
pub fn parse_mib(text: &str) -> Result<u64, MemoryError> {
    match to_mib(text) {
        Some(mib) if mib <= MAX_MIB => Ok(mib),
        _ => Err(MemoryError(text.to_owned())),
    }
}

fn to_mib(text: &str) -> Option<u64> {
    // Slurm reads `-0` as 0.
    if text == "-0" {
        return Some(0);
    }
    let (digits, unit) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    if digits.len() > 18 {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    match unit.to_ascii_uppercase().as_str() {
        "K" | "KB" => Some(number.div_ceil(1024)),
        "" | "M" | "MB" => Some(number),
        "G" | "GB" => number.checked_mul(1024),
        "T" | "TB" => number.checked_mul(1024 * 1024),
        _ => None,
    }
}

/// Formats a size as Slurm's listings of jobs do. It is [`exact`], except that half a unit is a fraction: `1.50G`.
pub(crate) fn listed(mib: u64) -> String {
    for (unit, unit_mib) in [('G', 1_u64 << 10), ('T', 1 << 20), ('P', 1 << 30)] {
        if mib > unit_mib && mib % unit_mib == unit_mib / 2 {
            return format!("{}.50{unit}", mib / unit_mib);
        }
    }
    exact(mib)
}

/// Formats a size with the largest unit that divides it: `16G`, `16000M`, `1T`, `0`.
pub fn exact(mib: u64) -> String {
    if mib == 0 {
        return "0".to_owned();
    }
    let mut number = mib;
    let mut unit = 'M';
    for larger_unit in ['G', 'T', 'P', 'E'] {
        if !number.is_multiple_of(1024) {
            break;
        }
        number /= 1024;
        unit = larger_unit;
    }
    format!("{number}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read() {
        for (text, want) in [
            ("100", Some(100)),
            ("2048K", Some(2)),
            ("1024k", Some(1)),
            ("1K", Some(1)),
            ("512K", Some(1)),
            ("1025K", Some(2)),
            ("2G", Some(2_048)),
            ("2gb", Some(2_048)),
            ("1T", Some(1_048_576)),
            ("100MB", Some(100)),
            ("0", Some(0)),
            ("-0", Some(0)),
            ("-5", None),
            ("", None),
            ("G", None),
            ("1.5G", None),
            ("1GiB", None),
            ("1 G", None),
            ("99999999999999999999", None),
            ("9999999999999T", None),
        ] {
            assert_eq!(parse_mib(text).ok(), want, "{text}");
        }
    }

    #[test]
    fn sizes_are_printed() {
        for (mib, want) in [
            (0, "0"),
            (200, "200M"),
            (16_000, "16000M"),
            (16_384, "16G"),
            (1_048_576, "1T"),
            (1_536, "1536M"),
            (204_800, "200G"),
        ] {
            assert_eq!(exact(mib), want);
        }
    }

    #[test]
    fn half_units_are_listed_as_fractions() {
        for (mib, want) in [
            (512, "512M"),
            (1_280, "1280M"),
            (1_536, "1.50G"),
            (2_048, "2G"),
            (64_000, "62.50G"),
            (1_310_720, "1280G"),
            (1_572_864, "1.50T"),
        ] {
            assert_eq!(listed(mib), want);
        }
    }

    proptest::proptest! {
        #[test]
        fn printed_sizes_read_back(mib in 0u64..MAX_MIB) {
            // Above T the printed unit is not one that may be asked for.
            if let Ok(back) = parse_mib(&exact(mib)) {
                proptest::prop_assert_eq!(back, mib);
            }
        }

        #[test]
        fn any_text_is_answered(text in ".*") {
            let _ = parse_mib(&text);
        }
    }
}
