//! `gpun notebook` starts JupyterLab in a job, and prints a link that opens it in a browser.

use std::time::Duration;

use anyhow::bail;
use clap::Args;

use super::session::{self as session_command, StartOutcome};
use crate::{
    catalog::examples,
    job::{
        app::{self, AppStart, JobHome},
        session, web,
    },
    out::Out,
};

/// Open JupyterLab in one of your jobs.
///
/// If JupyterLab is not running yet, it is started from the job's PATH, so activate your environment before you start
/// the session. Kernels and running cells move with the job. Closing the browser does not stop them.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun notebook", "in your session; one is started if you have none"),
    ("gpun notebook 7", "in job 7"),
    ("gpun notebook --workspace=sync --env=.venv -- --gres=gpu:1", "in a new session, on any lab's machine"),
    ("gpun notebook --local=8899", "without the site's web proxy, for ssh -L 8899:localhost:8899"),
]))]
pub(crate) struct Options {
    /// The job's number (default: your only session)
    job: Option<String>,
    #[command(flatten)]
    publishing: web::PublishOptions,
    #[command(flatten)]
    new_session: NewSessionOptions,
}

/// Options of sbatch for the session that is started.
#[derive(Args)]
struct NewSessionOptions {
    /// For a new session; sync: work on a copy of this folder, so that any lab can run it
    #[arg(long, value_name = "sync|shared", conflicts_with = "job")]
    workspace: Option<String>,
    /// With --workspace=sync: use this conda, uv or venv environment, or the active one; it must have JupyterLab
    #[arg(long, value_name = "FOLDER", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    #[arg(conflicts_with = "job")]
    env: Option<String>,
    /// With --workspace=sync: bring this folder too, read-only and under its own path; may be repeated
    #[arg(long, value_name = "FOLDER[:scratch]", conflicts_with = "job")]
    data: Vec<String>,
    /// With --workspace=sync: bring saved notebooks and other files home at this interval, such as 2m
    #[arg(long, value_name = "TIME", conflicts_with = "job")]
    workspace_every: Option<String>,
    /// Other options of sbatch for a new session, such as --gres=gpu:1 or -t 8:00:00
    #[arg(last = true, conflicts_with = "job")]
    sbatch_options: Vec<String>,
}

impl NewSessionOptions {
    fn to_sbatch_options(&self) -> Vec<String> {
        let mut options = Vec::new();
        options.extend(self.workspace.iter().map(|value| format!("--workspace={value}")));
        options.extend(self.env.iter().map(|value| format!("--env={value}")));
        options.extend(self.data.iter().map(|value| format!("--data={value}")));
        options.extend(self.workspace_every.iter().map(|value| format!("--workspace-every={value}")));
        options.extend_from_slice(&self.sbatch_options);
        options
    }
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let options = args.new_session.to_sbatch_options();
    let job = match session_command::select_job(args.job.as_deref())? {
        Some(id) if !options.is_empty() => bail!(
            "these options are for a new session, but you have session {id}: `gpun notebook {id}` opens it, and \
             `gpun session start` starts another"
        ),
        Some(id) => session::wait_until_it_runs(id)?.job,
        None => match session_command::start(&options)? {
            StartOutcome::Running(view) => view.job,
            StartOutcome::NotSubmitted { status } => return Ok(status),
        },
    };
    let job_id = job.id.0;
    let home = if job.spec.is_sealed() { JobHome::Private } else { JobHome::Shared };
    match app::start(job_id, "jupyter", home, &[], Duration::MAX)? {
        AppStart::Listening(request) => args.publishing.publish(&request, out),
        AppStart::Missing => bail!(
            "job {job_id} has no jupyter-lab in its PATH. Install it with: gpun ssh {job_id} pip install --user \
             jupyterlab\nOr activate an environment that has it, and start a new session."
        ),
        AppStart::Failed => Ok(1),
    }
}
