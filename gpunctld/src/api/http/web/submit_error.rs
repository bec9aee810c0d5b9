//! Rewords the errors of `sbatch` for the dashboard's forms: whether there is a job, why not, and what to do.

use gpun_compat::submit::lacking::lacking;
use gpun_core::{layout::GPU, node::Node, spec::JobSpec, view::NodeView};

use crate::api::Error;

/// `sbatch` puts this before the controller's reason.
const REFUSAL_PREFIX: &str = "Batch job submission failed: ";

/// Returns the text for a failure whose cause is the cluster and not the request. `what` is `job` or `notebook`.
pub(super) fn of_cluster(what: &str, error: &Error) -> Option<String> {
    let text = error.to_string();
    let advice = "If it is not in “My jobs” in a minute, try again.";
    if text.contains("The submission is not confirmed") {
        Some(format!("The {what} may have been submitted, but no controller has confirmed it. {advice}"))
    } else if matches!(error, Error::Internal(_) | Error::Uncertain(_)) {
        Some(format!("The {what} may have been submitted: {text}. {advice}"))
    } else if text.contains("cannot reach the controller") {
        Some(format!(
            "The {what} was not submitted, because a part of the cluster does not answer. Try again in a few minutes. \
             If it fails again, tell the cluster's operators: {text}."
        ))
    } else {
        None
    }
}

/// Returns the text for a sealed job that has failed. `excess` is the result of [`excess`].
pub(super) fn of_sealed_job(error: &Error, excess: Option<&str>) -> String {
    of_cluster("job", error).unwrap_or_else(|| {
        let text = error.to_string();
        not_submitted(&text, excess.filter(|_| text.contains(REFUSAL_PREFIX)))
    })
}

pub(super) fn not_submitted(reason: &str, excess: Option<&str>) -> String {
    let reason = reason.replace(REFUSAL_PREFIX, "");
    let clauses: Vec<String> = reason.trim_end_matches('.').split("; ").map(with_field_name).collect();
    let advice = excess.map(|excess| format!(" Change the request: {excess}.")).unwrap_or_default();
    format!("The job was not submitted: {}.{advice}", clauses.join("; "))
}

/// Names the form's field in place of the option with which a clause begins.
fn with_field_name(clause: &str) -> String {
    let clause =
        clause.split_once(" (os error ").filter(|(_, rest)| !rest.contains(' ')).map_or(clause, |(start, _)| start);
    for (option, field) in [("--env: ", "Environment"), ("--env ", "Environment"), ("--data ", "Data")] {
        if let Some(rest) = clause.strip_prefix(option) {
            let rest = rest.split_once(", and ~/.conda/").map_or(rest, |(start, _)| start);
            return format!("under “{field}”, {rest}");
        }
    }
    clause.to_owned()
}

/// Describes what a job asks for that no node of its partitions has.
pub(super) fn excess(spec: &JobSpec, views: &[NodeView]) -> Option<String> {
    let is_requested = |name| spec.partitions.is_empty() || spec.partitions.contains(name);
    let nodes: Vec<&Node> =
        views.iter().filter(|view| view.partitions.iter().any(is_requested)).map(|view| &view.node).collect();
    let most = nodes.iter().map(|node| node.gres_count(GPU, None)).max()?;
    match spec.gres_of_node(1).find(|(name, _, count)| *name == GPU && *count > most) {
        Some(_) if most == 0 => Some("no node of the partition has a GPU".to_owned()),
        Some((_, _, count)) => Some(format!("no node of the partition has {count} GPUs; the most is {most}")),
        None => lacking(spec, &nodes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_says_whether_there_is_a_job_in_the_words_of_the_form() {
        let rows = [
            ("cannot reach the controller that hosts the depot, at a:1: timed out", "not answer. Try again"),
            ("The submission is not confirmed: No controller answered in time", "may have been submitted"),
            (
                "--env: /v does not exist, and ~/.conda/environments.txt has no",
                "under “Environment”, /v does not exist.",
            ),
            ("--data /d cannot be read: No such file (os error 2)", "under “Data”, /d cannot be read: No such file."),
            ("Batch job submission failed: Too large", "not submitted: Too large. Change the request: less."),
        ];
        for (error, expected) in rows {
            let text = of_sealed_job(&Error::Invalid(error.to_owned()), Some("less"));
            assert!(text.contains(expected), "{text}");
        }
    }
}
