//! `gpun logs` merges what the controllers and a job's nodes have logged about the job.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use clap::Args;
use gpun_compat::text::{jobid, printable::printable};
use gpun_proto::{
    core::Refusal,
    encode,
    pb::{self, show_job_log_request::Daemon},
    quick::{BlockingClient, CallError, Code},
};

use crate::{
    catalog::examples,
    controller,
    out::{Out, complain},
};

/// Show what the controllers and the nodes have logged about a job, in order of time.
///
/// Each line begins with the daemon that wrote it. Times are in UTC, by that machine's clock. Only operators can do this.
/// For a job's own output see its output file, and for a summary `gpun why`.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun logs 17", "follow job 17 from its submission through its nodes"),
    ("gpun logs 17_3 | grep WARN", "show what went wrong for one task of an array"),
]))]
pub(crate) struct Options {
    /// A number, or a task of an array such as 17_3
    job: String,
}

/// Runs the command. Its exit status is 1 if a daemon's lines are missing.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut client = controller::connect().inspect_err(controller::hint)?;
    let LoggedJob { job_id, nodes, since } = find_job(&mut client, &args.job)?;
    let members = client.show_members(&pb::ShowMembersRequest {})?.members;
    let controllers = members.iter().map(|member| (format!("controller {}", member.id), Daemon::Controller(member.id)));
    let nodes = nodes.into_iter().map(|name| (format!("node {name}"), Daemon::Node(name)));
    let mut lines = Vec::new();
    let mut status = 0;
    for (name, daemon) in controllers.chain(nodes) {
        match client.show_job_log(&pb::ShowJobLogRequest { job_id, daemon: Some(daemon) }) {
            Ok(log) => {
                if log.left_out > 0 {
                    complain(&format!("gpun logs: the files of {name} have {} earlier lines", log.left_out));
                }
                lines.extend(log.lines.into_iter().map(|line| (name.clone(), line)));
            }
            Err(CallError::Status { code, message }) if code == Code::NotFound as u32 => {
                complain(&format!("gpun logs: the lines of {name} are missing: {message}"));
                status = 1;
            }
            Err(CallError::Status { message, .. }) if message == Refusal::AccessDenied.to_string() => {
                bail!("only operators can read the logs; try `gpun why {}`", args.job)
            }
            Err(error) => return Err(error.into()),
        }
    }
    lines.retain(|(_, line)| from_timestamp(line) >= since.as_str());
    if lines.is_empty() && status == 0 {
        complain("gpun logs: no line is about this job; it may be older than the logs");
    }
    lines.sort_by(|(_, a), (_, b)| from_timestamp(a).cmp(from_timestamp(b)));
    let width = lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    for (name, line) in lines {
        out.line(&printable(&format!("{name:width$} {line}")));
    }
    Ok(status)
}

struct LoggedJob {
    job_id: u32,
    /// The nodes of all its attempts.
    nodes: BTreeSet<String>,
    /// The time of its submission if an earlier job had the same id. Else it is empty, because a node's clock may be slow.
    since: String,
}

/// Returns the one job that `name` means.
fn find_job(client: &mut BlockingClient, name: &str) -> anyhow::Result<LoggedJob> {
    let selector =
        jobid::parse(name).with_context(|| format!("`{name}` is not a job id: use a form such as 17 or 17_3"))?;
    let request =
        pb::ListRecordsRequest { jobs: vec![encode(&selector.reference())], duplicates: true, ..Default::default() };
    let mut nodes_by_job: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    controller::each_records(client, &request, |chunk| {
        for record in chunk.records {
            nodes_by_job
                .entry((record.view.job.submitted, record.view.job.id.0))
                .or_default()
                .extend(record.view.nodes);
        }
    })?;
    // An id that has been used again means its latest job.
    let ((submitted, job_id), nodes) =
        nodes_by_job.pop_last().with_context(|| format!("job {name} is not in the queue or the history"))?;
    let since = match nodes_by_job.pop_last() {
        None => String::new(),
        Some(((other, _), _)) if other == submitted => {
            bail!("{name} is several jobs: name one of those that `sacct -X -j {name}` lists")
        }
        Some(_) => jiff::Timestamp::from_millisecond(submitted.0.try_into()?)?.strftime("%FT%T").to_string(),
    };
    Ok(LoggedJob { job_id, nodes, since })
}

/// Both forms of a line begin with a time whose text sorts as the time does.
fn from_timestamp(line: &str) -> &str {
    line.trim_start_matches(r#"{"timestamp":""#)
}
