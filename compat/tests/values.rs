//! Tests which options of `sbatch`, `salloc` and `srun` take the next word as their value. The expected lists are those
//! of Slurm 24.11.

use gpun_compat::{
    option::{Flag, Takes},
    step::srun,
    submit::{salloc, sbatch},
};

/// Returns the options whose value may be left out, and so has to be attached.
fn with_optional_value(flags: &[&Flag]) -> String {
    let optional = flags.iter().filter(|flag| matches!(flag.takes, Takes::Optional(_) | Takes::Perhaps(_)));
    optional.map(|flag| flag.long).collect::<Vec<_>>().join(" ")
}

/// `--env` is gpunion's own option.
#[test]
fn a_value_is_optional_only_where_it_is_in_slurm() {
    assert_eq!(
        with_optional_value(&sbatch::COMMAND.flags()),
        "env exclusive get-user-env nice no-kill oom-kill-step propagate resv-ports"
    );
    assert_eq!(
        with_optional_value(&salloc::COMMAND.flags()),
        "env exclusive immediate kill-command nice no-kill oom-kill-step resv-ports x11"
    );
    assert_eq!(
        with_optional_value(&srun::COMMAND.flags()),
        "bcast compress env exclusive immediate kill-on-bad-exit nice no-kill oom-kill-step overlap propagate pty \
         resv-ports send-libs x11"
    );
}

/// Open OnDemand writes the option in this way.
#[test]
fn export_takes_the_next_word() {
    let args = ["--export", "NONE", "job.sh"].map(str::to_owned);
    let parsed = sbatch::COMMAND.split(&args).unwrap();
    assert_eq!(parsed.options[0].value.as_deref(), Some("NONE"));
    assert_eq!(parsed.operands, ["job.sh"]);
    let error = sbatch::COMMAND.split(&args[..1]).unwrap_err();
    assert!(error.text.contains("requires an argument"), "{error}");
}
