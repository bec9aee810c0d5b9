//! Formats the field `ConsumedEnergy`.

/// Formats joules in steps of 1,000, such as `999`, `2K` or `1.25M`, or as a plain number with `is_raw`.
pub(crate) fn show(joules: u64, is_raw: bool) -> String {
    let steps = if is_raw { 0 } else { joules.checked_ilog(1000).unwrap_or(0).min(5) };
    let unit = ["", "K", "M", "G", "T", "P"][steps as usize];
    let size = 1000_u64.pow(steps);
    if joules.is_multiple_of(size) {
        format!("{}{unit}", joules / size)
    } else {
        format!("{:.2}{unit}", joules as f64 / size as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joules_get_a_decimal_unit_unless_they_are_raw() {
        for (joules, text) in [(0, "0"), (999, "999"), (2000, "2K"), (1_254_000, "1.25M"), (u64::MAX, "18446.74P")] {
            assert_eq!([show(joules, false), show(joules, true)], [text.to_owned(), joules.to_string()]);
        }
    }
}
