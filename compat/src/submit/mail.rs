//! Mail as Slurm writes it: the types of `--mail-type`, subjects, and the variables of its mail program.

use gpun_core::{
    job::{ExitStatus, Job, JobState},
    mail::{Letter, Occasion, Wanted},
};
use thiserror::Error;

use crate::{names::job_state, text::time};

/// Slurm's words, in its order.
const TYPES: [(&str, Occasion); 10] = [
    ("INVALID_DEPEND", Occasion::InvalidDependency),
    ("BEGIN", Occasion::Begin),
    ("END", Occasion::End),
    ("FAIL", Occasion::Fail),
    ("REQUEUE", Occasion::Requeue),
    ("STAGE_OUT", Occasion::StageOut),
    ("TIME_LIMIT_50", Occasion::Time50),
    ("TIME_LIMIT_80", Occasion::Time80),
    ("TIME_LIMIT_90", Occasion::Time90),
    ("TIME_LIMIT", Occasion::Time),
];

/// What `ALL` stands for: all that do not tell of time.
const ALL: usize = 6;

const ARRAY_TASKS: &str = "ARRAY_TASKS";

/// No list of types.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("Invalid --mail-type specification")]
pub struct MailTypeError;

/// Reads a list of types. `NONE` among them means none at all.
///
/// # Errors
/// One is unknown.
pub fn parse(text: &str) -> Result<Wanted, MailTypeError> {
    let (mut wanted, mut is_none) = (Wanted::default(), false);
    for word in text.split(',').filter(|word| !word.is_empty()) {
        let is = |name: &str| name.eq_ignore_ascii_case(word);
        if is("NONE") {
            is_none = true;
        } else if is("ALL") {
            wanted.on.extend(TYPES.iter().take(ALL).map(|(_, occasion)| *occasion));
        } else if is(ARRAY_TASKS) {
            wanted.each_task = true;
        } else {
            let (_, occasion) = TYPES.iter().find(|(name, _)| is(name)).ok_or(MailTypeError)?;
            wanted.on.push(*occasion);
        }
    }
    wanted.on.sort_unstable();
    wanted.on.dedup();
    Ok(if is_none { Wanted::default() } else { wanted })
}

/// The types as `scontrol` shows them.
pub fn show(wanted: &Wanted) -> String {
    let array = wanted.each_task.then_some(ARRAY_TASKS);
    let on = TYPES.iter().filter(|(_, occasion)| wanted.on.contains(occasion)).map(|(name, _)| *name);
    array.into_iter().chain(on).collect::<Vec<_>>().join(",")
}

/// What happened, in a word or some.
fn happened(occasion: Occasion) -> &'static str {
    match occasion {
        Occasion::InvalidDependency => "Invalid dependency",
        Occasion::Begin => "Began",
        Occasion::End => "Ended",
        Occasion::Fail => "Failed",
        Occasion::Requeue => "Requeued",
        Occasion::StageOut => "StageOut/Teardown",
        Occasion::Time50 => "Reached 50% of time limit",
        Occasion::Time80 => "Reached 80% of time limit",
        Occasion::Time90 => "Reached 90% of time limit",
        Occasion::Time => "Reached time limit",
    }
}

/// The subject of a letter.
pub fn subject(job: &Job, letter: &Letter) -> String {
    let (id, name) = (job.id, &job.spec.name);
    let what = happened(letter.occasion);
    if let (Some(array), Some(tally)) = (job.array_id(), letter.array) {
        let state = tally.state.map_or("Mixed", |state| job_state::base(state).long);
        let how = match (letter.occasion, tally.signal) {
            (Occasion::Begin, _) => String::new(),
            (_, 0) => format!(", {state}, ExitCode [{}-{}]", tally.least, tally.greatest),
            (_, signal) => format!(", {state}, MaxSignal [{signal}]"),
        };
        return format!("Slurm Array Summary Job_id={array}_* ({array}) Name={name} {what}{how}");
    }
    let who = match (job.array_id(), job.array_task()) {
        (Some(array), Some(task)) => format!("Slurm Array Task Job_id={array}_{task} ({id})"),
        _ => format!("Slurm Job_id={id}"),
    };
    let took = time::long(letter.seconds);
    let how = match letter.occasion {
        Occasion::InvalidDependency | Occasion::StageOut => String::new(),
        Occasion::Begin => format!(", Queued time {took}"),
        Occasion::End | Occasion::Fail => format!(", Run time {took}, {}", ended(letter.state, letter.exit)),
        _ => format!(", Run time {took}"),
    };
    format!("{who} Name={name} {what}{how}")
}

fn ended(state: JobState, exit: ExitStatus) -> String {
    let state = job_state::base(state).long;
    if exit.signal == 0 { format!("{state}, ExitCode {}", exit.code) } else { state.to_owned() }
}

/// Variables for a program that sends the letter, as Slurm gives them to its own.
pub fn variables(job: &Job, letter: &Letter, cluster: &str, nodes: &str) -> Vec<(&'static str, String)> {
    let took = time::long(letter.seconds);
    let is_end = matches!(letter.occasion, Occasion::End | Occasion::Fail);
    let mut all = vec![
        ("SLURM_CLUSTER_NAME", cluster.to_owned()),
        ("SLURM_JOBID", job.id.to_string()),
        ("SLURM_JOB_ID", job.id.to_string()),
        ("SLURM_JOB_GID", job.owner.gid.to_string()),
        ("SLURM_JOB_GROUP", job.owner.group.clone()),
        ("SLURM_JOB_MAIL_TYPE", happened(letter.occasion).to_owned()),
        ("SLURM_JOB_NAME", job.spec.name.clone()),
        ("SLURM_JOB_NODELIST", nodes.to_owned()),
        ("SLURM_JOB_RESTART_COUNT", job.restarts.to_string()),
        ("SLURM_JOB_STATE", job_state::base(letter.state).long.to_owned()),
        ("SLURM_JOB_UID", job.owner.uid.to_string()),
        ("SLURM_JOB_USER", job.owner.user.clone()),
        ("SLURM_JOB_WORK_DIR", job.spec.work_dir.clone()),
    ];
    all.extend(job.spec.account.clone().map(|account| ("SLURM_JOB_ACCOUNT", account)));
    all.extend(job.run.as_ref().map(|run| ("SLURM_JOB_PARTITION", run.partition.clone())));
    if let Some(array) = job.array_id() {
        all.push(("SLURM_ARRAY_JOB_ID", array.to_string()));
        all.extend(job.array_task().map(|task| ("SLURM_ARRAY_TASK_ID", task.to_string())));
    }
    all.push((if letter.occasion == Occasion::Begin { "SLURM_JOB_QUEUED_TIME" } else { "SLURM_JOB_RUN_TIME" }, took));
    if is_end {
        let ExitStatus { code, signal } = letter.exit;
        // As wait(2) gives it.
        all.push(("SLURM_JOB_EXIT_CODE", (u32::from(code) << 8 | u32::from(signal)).to_string()));
        all.push(("SLURM_JOB_EXIT_CODE2", format!("{code}:{signal}")));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_read_and_shown_as_slurm_does() {
        let rows = [
            ("ALL", "INVALID_DEPEND,BEGIN,END,FAIL,REQUEUE,STAGE_OUT"),
            ("begin,,end", "BEGIN,END"),
            ("END,END,BEGIN", "BEGIN,END"),
            ("ALL,ARRAY_TASKS", "ARRAY_TASKS,INVALID_DEPEND,BEGIN,END,FAIL,REQUEUE,STAGE_OUT"),
            ("TIME_LIMIT,TIME_LIMIT_50,Time_Limit_80", "TIME_LIMIT_50,TIME_LIMIT_80,TIME_LIMIT"),
            ("none,all", ""),
            ("", ""),
        ];
        for (text, right) in rows {
            assert_eq!(show(&parse(text).unwrap()), right, "{text}");
        }
        assert_eq!(parse("foo").unwrap_err().to_string(), "Invalid --mail-type specification");
    }
}
