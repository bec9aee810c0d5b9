//! Job ids as users write them: `17`, `17_3`, `17_[1-4,9]`, `17_*`, `17+1`, `17.0`, `17.batch`.

use gpun_core::{
    IndexSet, JobId,
    command::JobRef,
    job::{ArrayRole, Job},
};

use super::{array, count::is_digits};

/// A job, an array, some of its tasks, or a step of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selector {
    /// The id of the job, the array or the heterogeneous job.
    pub job: u32,
    /// Only these tasks of the array.
    pub tasks: Option<IndexSet>,
    /// Only this component of a heterogeneous job.
    pub component: Option<u32>,
    /// Only this step: a number, `batch`, `extern` or `interactive`.
    pub step: Option<String>,
}

impl Selector {
    /// Returns the reference that the controller takes, which omits the step.
    pub fn reference(&self) -> JobRef {
        JobRef { job: JobId(self.job), tasks: self.tasks.clone(), component: self.component }
    }

    /// Returns the reference if it names array tasks or a later component, whose own ids only the controller knows.
    pub fn part(&self) -> Option<JobRef> {
        (self.tasks.is_some() || self.component.is_some_and(|offset| offset > 0)).then(|| self.reference())
    }
}

/// Prints the job and its tasks, without the component and the step.
impl std::fmt::Display for Selector {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.tasks {
            None => write!(out, "{}", self.job),
            Some(tasks) if tasks.len() == 1 => write!(out, "{}_{}", self.job, array::show(tasks)),
            Some(tasks) => write!(out, "{}_[{}]", self.job, array::show(tasks)),
        }
    }
}

/// Formats a job's id as users write it: `17`, `17_3`, `17_[4-9]`.
pub fn shown_id(job: &Job) -> String {
    match &job.array {
        None => job.id.to_string(),
        Some(ArrayRole::Task { array, task }) => format!("{array}_{task}"),
        Some(ArrayRole::Waiting { tasks }) => {
            format!("{}_[{}]", job.id, array::show_short(tasks, array::DEFAULT_SHOWN_LEN))
        }
    }
}

/// Parses one id. Returns `None` if it is malformed, 0 or too large.
pub fn parse(text: &str) -> Option<Selector> {
    parse_numeric(text).flatten()
}

/// Like [`parse`], but refuses a list of several array tasks.
pub fn parse_one(text: &str) -> Option<Selector> {
    parse(text).filter(|selector| selector.tasks.as_ref().is_none_or(|tasks| tasks.len() == 1))
}

/// Parses one id. Returns `None` if it is malformed or 0, and `Some(None)` if its number is too large for a job id.
///
/// `scancel` needs the difference: the first is a syntax error, the second only an unknown job.
pub(crate) fn parse_numeric(text: &str) -> Option<Option<Selector>> {
    let (id, step) = match text.split_once('.') {
        Some((id, step)) if is_digits(step) || matches!(step, "batch" | "extern" | "interactive") => (id, Some(step)),
        Some(_) => return None,
        None => (text, None),
    };
    let (id, component) = match id.split_once('+') {
        Some((id, component)) if is_digits(component) => (id, Some(component.parse().ok()?)),
        Some(_) => return None,
        None => (id, None),
    };
    let (job, tasks) = match id.split_once('_') {
        Some((job, "*")) => (job, None),
        Some((job, task)) if is_digits(task) => (job, Some(array::parse(task).ok()?.tasks)),
        Some((job, list)) => (job, Some(array::parse_bracketed_tasks(list)?)),
        None => (id, None),
    };
    if !is_digits(job) || job.bytes().all(|byte| byte == b'0') {
        return None;
    }
    let Ok(job) = job.parse() else { return Some(None) };
    Some(Some(Selector { job, tasks, component, step: step.map(str::to_owned) }))
}

/// Splits a list of ids at commas outside brackets, and drops empty items.
pub fn split(text: &str) -> impl Iterator<Item = &str> {
    split_outside_brackets(text, &[',']).filter(|id| !id.is_empty())
}

/// Splits `text` at those `separators` that are not inside a task list such as `[1,3]`.
pub(super) fn split_outside_brackets<'a>(text: &'a str, separators: &'static [char]) -> impl Iterator<Item = &'a str> {
    let mut in_brackets = false;
    text.split(move |c: char| {
        match c {
            '[' => in_brackets = true,
            ']' => in_brackets = false,
            _ => {}
        }
        !in_brackets && separators.contains(&c)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read() {
        for (text, want) in [
            ("17", Some((17, None, None))),
            ("17_3", Some((17, Some("3"), None))),
            ("17_[1-3,9]", Some((17, Some("1-3,9"), None))),
            ("17_*", Some((17, None, None))),
            ("17.0", Some((17, None, Some("0")))),
            ("17_3.batch", Some((17, Some("3"), Some("batch")))),
            ("0", None),
            ("junk", None),
            ("1x", None),
            ("1_x", None),
            ("1.x", None),
            ("1_[1-", None),
            ("1_[1-3%2]", None),
            ("1+", None),
            ("1+x", None),
            ("-1", None),
            ("", None),
            ("99999999999", None),
        ] {
            let got = parse(text).map(|s| (s.job, s.tasks.map(|t| array::show(&t)), s.step));
            let want = want
                .map(|(j, t, s): (u32, Option<&str>, Option<&str>)| (j, t.map(str::to_owned), s.map(str::to_owned)));
            assert_eq!(got, want, "{text}");
        }
        let component = parse("17+2").map(|s| (s.job, s.component, s.reference().component));
        assert_eq!(component, Some((17, Some(2), Some(2))));
        assert_eq!(split("1,2_[3,4],,5").collect::<Vec<_>>(), ["1", "2_[3,4]", "5"]);
        assert_eq!(parse_numeric("99999999999"), Some(None));
    }
}
