//! Has `gpun` do a task as a user of the dashboard or the REST interface, on this machine.
//!
//! Sealing a job and downloading its files need the user's folders, which the controller must not open with its own
//! rights. The process drops to the user's, and reaches the controller and the depot as her commands do.

use std::{io, process::Stdio, sync::LazyLock, time::Duration};

use gpun_core::{JobId, job::Owner};
use gpun_host::log::Discard as _;
use gpun_proto::{
    AS_USER_PROGRAM, encode,
    pb::{self, as_user::Task},
    step::frame,
};
use rustix::process::{Pid, setpriority_process};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::{Child, ChildStderr, ChildStdout, Command},
    task::JoinHandle,
    time::timeout,
};

use super::{
    Error,
    read::listing::{Listings, Slot},
    service::Service,
};

/// Most sealed submissions of one user that are in progress at a time.
pub(crate) const SENDING_MAX: usize = 4;

// These limit the processes. They are not part of the service, because a process may outlast a leader's term.
// Submissions can take hours, so they are counted apart and cannot keep a notebook from opening.
static SUBMISSIONS: LazyLock<Listings> = LazyLock::new(|| Listings::with_slots_per_user(SENDING_MAX));
static OTHER_TASKS: LazyLock<Listings> = LazyLock::new(Listings::default);

/// How long a submission may take. It may have to send a whole quota of data.
const SUBMISSION_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// How long a task may take that a page needs to show itself. A page that waits longer takes the controller to be down.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(12);

pub(super) const USERS_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

const OUTPUT_MAX_BYTES: u64 = 8 << 20;
const MESSAGES_MAX_BYTES: u64 = 16 << 10;

/// The nice value of the processes. They would otherwise inherit the controller's priority, and hash files with it.
const NICE_VALUE: i32 = 5;

/// Starts processes as one user.
pub(crate) struct UserRunner {
    cluster_dir: String,
    owner: Owner,
}

/// A task in progress. Dropping it kills the process.
pub(crate) struct UserProcess {
    child: Child,
    pub output: ChildStdout,
    messages: JoinHandle<Vec<String>>,
    _slot: Slot,
}

impl Service {
    pub(crate) fn user_runner(&self, owner: &Owner) -> UserRunner {
        UserRunner::new(self.about.cluster_dir.clone(), owner.clone())
    }

    /// Submits a sealed job as `sbatch` would for its owner, and adds the warnings to `messages`. The submission goes
    /// on if this future is dropped.
    pub(crate) async fn submit_sealed(
        &self,
        owner: &Owner,
        job: pb::SealedSubmission,
        messages: &mut Vec<String>,
    ) -> Result<JobId, Error> {
        let submission = tokio::spawn(self.user_runner(owner).submit(job));
        let (id, warnings) = submission.await.map_err(Error::internal)??;
        messages.extend(warnings);
        Ok(id)
    }
}

impl UserRunner {
    pub(crate) fn new(cluster_dir: String, owner: Owner) -> Self {
        Self { cluster_dir, owner }
    }

    /// Returns the job's id and the warnings of `sbatch`.
    pub(crate) async fn submit(self, job: pb::SealedSubmission) -> Result<(JobId, Vec<String>), Error> {
        let (output, warnings) = self.run(Task::Submit(job), SUBMISSION_TIMEOUT).await?;
        let id: u32 = String::from_utf8_lossy(&output).parse().map_err(Error::internal)?;
        Ok((JobId(id), warnings))
    }

    /// Does a task, and returns its standard output and its warnings. `limit` includes the wait for a free process.
    pub(crate) async fn run(&self, task: Task, limit: Duration) -> Result<(Vec<u8>, Vec<String>), Error> {
        let finished = timeout(limit, async move {
            let mut process = self.start(task).await?;
            let mut output = Vec::new();
            (&mut process.output).take(OUTPUT_MAX_BYTES).read_to_end(&mut output).await.map_err(Error::internal)?;
            Ok::<_, Error>((output, process.finish().await?))
        });
        finished
            .await
            .map_err(|_| Error::Internal(format!("the work on your files took over {} s", limit.as_secs())))?
    }

    pub(crate) async fn start(&self, task: Task) -> Result<UserProcess, Error> {
        let (limit, kind) = match task {
            Task::Submit(_) => (&SUBMISSIONS, "submissions"),
            _ => (&OTHER_TASKS, "downloads"),
        };
        let slot = limit.slot(self.owner.uid).await;
        let slot = slot.map_err(|_| Error::Full(format!("too many {kind} are in progress; try again later")))?;
        let started = self.spawn(task, slot).await;
        started.map_err(|error| Error::Internal(format!("cannot start {}/bin/gpun: {error}", self.cluster_dir)))
    }

    async fn spawn(&self, task: Task, slot: Slot) -> io::Result<UserProcess> {
        // The process begins with the controller's rights, so nothing that the user chooses is in its environment.
        let mut child = Command::new(format!("{}/bin/gpun", self.cluster_dir))
            .arg0(AS_USER_PROGRAM)
            .env_clear()
            .env("GPUN_DIR", &self.cluster_dir)
            .env("HOME", &self.owner.home)
            .env("USER", &self.owner.user)
            .env("PATH", USERS_PATH)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // This fails only if the priority is lower already.
            setpriority_process(Some(pid), NICE_VALUE).log_err();
        }
        let mut input = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let messages = tokio::spawn(read_messages(child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?));
        input.write_all(&frame(&pb::AsUser { owner: encode(&self.owner), task: Some(task) })).await?;
        Ok(UserProcess { child, output, messages, _slot: slot })
    }
}

impl UserProcess {
    /// Waits for the process to exit, and returns its warnings. If it has failed, the error has its reason.
    pub(crate) async fn finish(mut self) -> Result<Vec<String>, Error> {
        drop(self.output);
        let status = self.child.wait().await.map_err(Error::internal)?;
        let messages = self.messages.await.map_err(Error::internal)?;
        if status.success() {
            Ok(messages)
        } else if messages.is_empty() || status.code().is_none() {
            Err(Error::Internal(format!("the process that works on your files has failed ({status})")))
        } else {
            Err(Error::Invalid(messages.join("; ")))
        }
    }
}

/// Reads standard error to its end, and returns the first lines.
async fn read_messages(mut errors: ChildStderr) -> Vec<String> {
    let mut bytes = Vec::new();
    (&mut errors).take(MESSAGES_MAX_BYTES).read_to_end(&mut bytes).await.log_err();
    tokio::io::copy(&mut errors, &mut tokio::io::sink()).await.log_err();
    String::from_utf8_lossy(&bytes).lines().map(|line| without_prefixes(line).to_owned()).collect()
}

/// Removes the name of the command, which the user has not typed, from a message.
fn without_prefixes(mut line: &str) -> &str {
    for prefix in ["sbatch: ", "gpun session: ", "error: ", "warning: "] {
        line = line.strip_prefix(prefix).unwrap_or(line);
    }
    line
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_message_does_not_name_the_command() {
        let rows = [
            ("sbatch: error: the image a: denied", "the image a: denied"),
            ("sbatch: warning: .venv is not sent", ".venv is not sent"),
            ("gpun session: cannot start a session: no", "cannot start a session: no"),
            ("cannot read /a: error: x", "cannot read /a: error: x"),
        ];
        for (line, expected) in rows {
            assert_eq!(super::without_prefixes(line), expected);
        }
    }
}
