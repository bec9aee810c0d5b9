//! Slurm's mail notifications: the types of `--mail-type`, the subject lines, and the variables for the mail program.

use gpun_core::{
    job::{ExitStatus, Job, JobState},
    mail::{Letter, MailEvent, MailOptions, is_address},
    notice::Notice,
};
use thiserror::Error;

use crate::{
    names::job_state,
    text::{printable::printable, time},
};

/// The names of the mail types, in the order in which Slurm prints them.
const TYPES: [(&str, MailEvent); 10] = [
    ("INVALID_DEPEND", MailEvent::InvalidDependency),
    ("BEGIN", MailEvent::Begin),
    ("END", MailEvent::End),
    ("FAIL", MailEvent::Fail),
    ("REQUEUE", MailEvent::Requeue),
    ("STAGE_OUT", MailEvent::StageOut),
    ("TIME_LIMIT_50", MailEvent::Time50),
    ("TIME_LIMIT_80", MailEvent::Time80),
    ("TIME_LIMIT_90", MailEvent::Time90),
    ("TIME_LIMIT", MailEvent::Time),
];

/// The number of types at the start of [`TYPES`] that `ALL` selects: all except those about the time limit.
const TYPES_IN_ALL: usize = 6;

/// The most characters of a job's name in a subject.
const NAME_MAX: usize = 200;

const ARRAY_TASKS: &str = "ARRAY_TASKS";

/// The list contains an unknown mail type.
#[derive(Debug, Error, PartialEq, Eq)]
#[error("Invalid --mail-type specification")]
pub struct MailTypeError;

/// Parses a comma-separated list of mail types, in any case. `NONE` anywhere in the list overrides the others.
pub fn parse(text: &str) -> Result<MailOptions, MailTypeError> {
    let mut wanted = MailOptions::default();
    let mut has_none = false;
    for word in text.split(',').filter(|word| !word.is_empty()) {
        match word.to_ascii_uppercase().as_str() {
            "NONE" => has_none = true,
            "ALL" => wanted.on.extend(TYPES.iter().take(TYPES_IN_ALL).map(|(_, occasion)| *occasion)),
            ARRAY_TASKS => wanted.each_task = true,
            word => {
                let (_, occasion) = TYPES.iter().find(|(name, _)| *name == word).ok_or(MailTypeError)?;
                wanted.on.push(*occasion);
            }
        }
    }
    wanted.on.sort_unstable();
    wanted.on.dedup();
    Ok(if has_none { MailOptions { is_off: true, ..MailOptions::default() } } else { wanted })
}

/// Reduces each recipient such as `Name <me@example.org>` to its address, and removes those that are not addresses.
/// Returns a warning for each that was removed.
pub(super) fn keep_usable_recipients(mail: &mut MailOptions) -> Vec<String> {
    let list = mail.to.take().unwrap_or_default();
    let recipients = list.split(',').map(bare_address).filter(|recipient| !recipient.is_empty());
    let (usable, unusable): (Vec<&str>, Vec<&str>) = recipients.partition(|recipient| is_address(recipient));
    let consequence = if usable.is_empty() { "mail goes to your user name instead" } else { "it gets no mail" };
    mail.to = (!usable.is_empty()).then(|| usable.join(","));
    unusable.iter().map(|text| format!("--mail-user: {text:?} is not a user name or address; {consequence}")).collect()
}

fn bare_address(recipient: &str) -> &str {
    let bracketed = recipient.split_once('<').and_then(|(_, rest)| rest.split_once('>'));
    bracketed.map_or(recipient, |(address, _)| address).trim()
}

/// Formats the mail types as `scontrol` shows them.
pub fn show(wanted: &MailOptions) -> String {
    let mut names = Vec::new();
    if wanted.each_task {
        names.push(ARRAY_TASKS);
    }
    for (name, occasion) in TYPES {
        if wanted.on.contains(&occasion) {
            names.push(name);
        }
    }
    names.join(",")
}

/// Returns the words that name a letter's event in its subject and in `SLURM_JOB_MAIL_TYPE`.
fn type_text(letter: &Letter) -> &'static str {
    match letter.notice {
        None => event_text(letter.occasion),
        Some(Notice::Moved) => "Moved",
        Some(Notice::RolledBack) => "Rolled back",
        Some(Notice::Held) => "Held",
        Some(Notice::Asleep) => "Asleep",
        Some(Notice::IdleGpus) => "Idle GPU",
        Some(Notice::IdleGpusEnd) => "Idle GPU will end it",
    }
}

/// Returns Slurm's words for an occasion.
fn event_text(occasion: MailEvent) -> &'static str {
    match occasion {
        MailEvent::InvalidDependency => "Invalid dependency",
        MailEvent::Begin => "Began",
        MailEvent::End => "Ended",
        MailEvent::Fail => "Failed",
        MailEvent::Requeue => "Requeued",
        MailEvent::StageOut => "StageOut/Teardown",
        MailEvent::Time50 => "Reached 50% of time limit",
        MailEvent::Time80 => "Reached 80% of time limit",
        MailEvent::Time90 => "Reached 90% of time limit",
        MailEvent::Time => "Reached time limit",
    }
}

/// Returns the subject line of a notification.
pub fn subject(job: &Job, letter: &Letter) -> String {
    let id = job.id;
    let name: String = printable(&job.spec.name).chars().take(NAME_MAX).collect();
    let event = type_text(letter);
    if let (Some(array), Some(tally)) = (job.array_id(), letter.array) {
        let state = tally.state.map_or("Mixed", |state| job_state::base(state).long);
        let details = match (letter.occasion, tally.signal) {
            (MailEvent::Begin, _) => String::new(),
            (_, 0) => format!(", {state}, ExitCode [{}-{}]", tally.least, tally.greatest),
            (_, signal) => format!(", {state}, MaxSignal [{signal}]"),
        };
        return format!("Slurm Array Summary Job_id={array}_* ({array}) Name={name} {event}{details}");
    }
    let job_label = match (job.array_id(), job.array_task()) {
        (Some(array), Some(task)) => format!("Slurm Array Task Job_id={array}_{task} ({id})"),
        _ => format!("Slurm Job_id={id}"),
    };
    let duration = time::long(letter.seconds);
    let details = match letter.occasion {
        MailEvent::InvalidDependency | MailEvent::StageOut => String::new(),
        MailEvent::Begin => format!(", Queued time {duration}"),
        MailEvent::End | MailEvent::Fail => {
            format!(", Run time {duration}, {}", outcome_text(letter.state, letter.exit))
        }
        _ => format!(", Run time {duration}"),
    };
    format!("{job_label} Name={name} {event}{details}")
}

fn outcome_text(state: JobState, exit: ExitStatus) -> String {
    let state = job_state::base(state).long;
    if exit.signal == 0 { format!("{state}, ExitCode {}", exit.code) } else { state.to_owned() }
}

/// Returns the environment of the program that sends a notification, as Slurm sets it for its `MailProg`.
pub fn variables(job: &Job, letter: &Letter, cluster: &str, nodes: &str) -> Vec<(&'static str, String)> {
    let duration = time::long(letter.seconds);
    let is_end = matches!(letter.occasion, MailEvent::End | MailEvent::Fail);
    let mut variables = vec![
        ("SLURM_CLUSTER_NAME", cluster.to_owned()),
        ("SLURM_JOBID", job.id.to_string()),
        ("SLURM_JOB_ID", job.id.to_string()),
        ("SLURM_JOB_GID", job.owner.gid.to_string()),
        ("SLURM_JOB_GROUP", job.owner.group.clone()),
        ("SLURM_JOB_MAIL_TYPE", type_text(letter).to_owned()),
        ("SLURM_JOB_NAME", job.spec.name.clone()),
        ("SLURM_JOB_NODELIST", nodes.to_owned()),
        ("SLURM_JOB_RESTART_COUNT", job.restarts.to_string()),
        ("SLURM_JOB_STATE", job_state::base(letter.state).long.to_owned()),
        ("SLURM_JOB_UID", job.owner.uid.to_string()),
        ("SLURM_JOB_USER", job.owner.user.clone()),
        ("SLURM_JOB_WORK_DIR", job.spec.work_dir.clone()),
    ];
    if let Some(account) = &job.spec.account {
        variables.push(("SLURM_JOB_ACCOUNT", account.clone()));
    }
    if let Some(run) = &job.run {
        variables.push(("SLURM_JOB_PARTITION", run.partition.clone()));
    }
    if let Some(array) = job.array_id() {
        variables.push(("SLURM_ARRAY_JOB_ID", array.to_string()));
        if let Some(task) = job.array_task() {
            variables.push(("SLURM_ARRAY_TASK_ID", task.to_string()));
        }
    }
    let duration_name =
        if letter.occasion == MailEvent::Begin { "SLURM_JOB_QUEUED_TIME" } else { "SLURM_JOB_RUN_TIME" };
    variables.push((duration_name, duration));
    if is_end {
        let ExitStatus { code, signal } = letter.exit;
        // The exit status is encoded as wait(2) returns it.
        variables.push(("SLURM_JOB_EXIT_CODE", (u32::from(code) << 8 | u32::from(signal)).to_string()));
        variables.push(("SLURM_JOB_EXIT_CODE2", format!("{code}:{signal}")));
    }
    variables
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
