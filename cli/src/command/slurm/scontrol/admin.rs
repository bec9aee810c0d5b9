//! Refuses those commands for Slurm's daemons that gpunion does not carry out, in Slurm's words where there are any.

/// A command that gpunion does not carry out, with the error messages for it.
struct UnsupportedVerb {
    keyword: &'static str,
    /// Slurm's message for a caller who lacks the right.
    for_users: &'static str,
    /// The message for root. Where gpunion has another way to do the same, it names that way.
    for_root: &'static str,
}

const fn verb(keyword: &'static str, for_users: &'static str, for_root: &'static str) -> UnsupportedVerb {
    UnsupportedVerb { keyword, for_users, for_root }
}

const UNSUPPORTED_VERBS: &[UnsupportedVerb] = &[
    verb(
        "fsdampeningfactor",
        "slurm_set_fs_dampeningfactor error: Permission denied",
        "slurm_set_fs_dampeningfactor error: gpunion does not support a dampening factor",
    ),
    verb(
        "power",
        "scontrol_power_nodes error: Invalid user id",
        "scontrol_power_nodes error: gpunion does not power nodes up or down",
    ),
    verb(
        "schedloglevel",
        "slurm_set_schedlog_level error: Permission denied",
        "slurm_set_schedlog_level error: the scheduler has no log of its own; gpun why JOB \
         shows why a job is waiting",
    ),
    verb(
        "setdebugflags",
        "slurm_set_debug_flags error: Permission denied",
        "slurm_set_debug_flags error: gpunion has no debug flags; scontrol setdebug changes the level of its log",
    ),
    verb(
        "shutdown",
        "slurm_shutdown error: Invalid user id",
        "slurm_shutdown error: use gpun down, or stop the daemons with the service manager that started them",
    ),
    verb(
        "takeover",
        "slurm_takeover error: there is no backup controller",
        "slurm_takeover error: there is no backup controller",
    ),
];

/// Returns the error message for an unsupported command, or `None` if `keyword` is not one of them.
pub(super) fn answer(keyword: &str, words: &[String], is_root: bool) -> Option<String> {
    let verb = UNSUPPORTED_VERBS.iter().find(|verb| verb.keyword == keyword)?;
    let needs_argument = matches!(keyword, "setdebugflags" | "schedloglevel" | "fsdampeningfactor" | "power");
    if needs_argument && words.is_empty() {
        return Some(format!("too few arguments for keyword:{keyword}"));
    }
    Some(if is_root { verb.for_root } else { verb.for_users }.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbs_are_answered() {
        let rows: [(&str, &[&str], bool, Option<&str>); 6] = [
            ("show", &[], true, None),
            ("power", &[], false, Some("too few arguments for keyword:power")),
            ("setdebugflags", &["+backfill"], false, Some("slurm_set_debug_flags error: Permission denied")),
            ("shutdown", &[], false, Some("slurm_shutdown error: Invalid user id")),
            ("power", &["up", "n1"], false, Some("scontrol_power_nodes error: Invalid user id")),
            ("takeover", &[], true, Some("slurm_takeover error: there is no backup controller")),
        ];
        for (keyword, words, is_root, expected) in rows {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            assert_eq!(answer(keyword, &words, is_root).as_deref(), expected, "{keyword} {words:?}");
        }
    }
}
