//! Lists of resource limits, as `--propagate` and `PropagateResourceLimits` take them.

/// The limits that a job can inherit from its submitter, in the order of Linux's numbers.
pub(crate) const NAMES: [&str; 10] =
    ["CPU", "FSIZE", "DATA", "STACK", "CORE", "RSS", "NPROC", "NOFILE", "MEMLOCK", "AS"];

/// The set of all [`NAMES`].
pub(crate) const ALL: u16 = (1 << NAMES.len()) - 1;

/// Parses `ALL`, `NONE`, or names separated by commas, into a set with one bit for each limit's number. The error is
/// the word that names no limit.
pub(crate) fn parse(text: &str) -> Result<u16, &str> {
    if text.is_empty() || text.eq_ignore_ascii_case("ALL") {
        return Ok(ALL);
    }
    if text.eq_ignore_ascii_case("NONE") {
        return Ok(0);
    }
    let mut set = 0;
    for word in text.split(',').map(str::trim).filter(|word| !word.is_empty()) {
        let name = word.strip_prefix("RLIMIT_").unwrap_or(word);
        set |= 1 << NAMES.iter().position(|known| *known == name).ok_or(word)?;
    }
    Ok(set)
}

/// Returns the names of the limits in a set.
pub(crate) fn names(set: u16) -> Vec<String> {
    let chosen = NAMES.iter().enumerate().filter(|(number, _)| set & (1 << number) != 0);
    chosen.map(|(_, name)| (*name).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_limits_are_read_as_slurm_reads_them() {
        let rows = [
            ("", Ok(ALL)),
            ("all", Ok(ALL)),
            ("NONE", Ok(0)),
            ("STACK", Ok(1 << 3)),
            ("RLIMIT_CPU,MEMLOCK", Ok(0b1_0000_0001)),
            ("nofile,STACK", Err("nofile")),
            ("ALL,CPU", Err("ALL")),
        ];
        for (text, expected) in rows {
            assert_eq!(parse(text), expected, "{text}");
        }
        assert_eq!(names(0b10_0000_1000), ["STACK", "AS"]);
    }
}
