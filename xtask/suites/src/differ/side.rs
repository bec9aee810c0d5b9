//! Puts a request to one cluster through Slurm's commands, and collects the answer. Both sides are asked alike.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

use super::answer::{Answer, OUTCOME, field, mask_numbers};
use super::request::{
    Entity, Fate, Kind, Request, SCRATCH_NAME, SCRATCH_USER, SENT_FILE, SUBMIT_FIRST, Submitter, Verb,
};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two readings of a job's record. Each costs a process and a call to the controller.
const QUERY_INTERVAL: Duration = Duration::from_millis(400);
/// The time after which the job of a command that has not named it is looked for in the queue.
const SILENCE: Duration = Duration::from_secs(2);
/// The time that a signal gets to arrive.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);
/// The time that a scheduler gets to notice that the job which another depends on has ended.
const DEPENDENCY_DELAY: Duration = Duration::from_secs(4);
/// The reasons of a job that may only be waiting for its turn.
const PASSING_REASONS: &[&str] = &["None", "Resources", "Priority", "Prolog", "JobArrayTaskLimit", "Nodes"];
const ACTIVE_STATES: &[&str] = &["PENDING", "RUNNING", "CONFIGURING", "COMPLETING"];

/// The location of a cluster's commands, and the user who runs them.
pub(super) struct Access {
    /// The folder that is `/` for the commands.
    pub root: PathBuf,
    pub bin: PathBuf,
    pub user: String,
    /// The variable that leads the commands to their cluster.
    pub locator: Option<(&'static str, PathBuf)>,
}

/// A cluster that takes requests.
pub(super) struct Side {
    pub access: Access,
    /// `UID:GID` of the user.
    identity: String,
    /// Holds a working folder for each request.
    scratch: TempDir,
    /// The id of the held job that dependencies name.
    first_job: String,
    /// How long a job may wait without a reason. It may run for half as long.
    patience: Duration,
    /// Held during a `sacctmgr` request, because all of them use the same names.
    accounts: Mutex<()>,
}

/// How the wait for a job ended.
enum Ending {
    /// The job has ended, with this record.
    Ended(String),
    Waits(String),
    /// The job has waited for too long, with a reason that usually passes.
    TimedOut(String),
    Hangs,
}

/// A submitting command that was started in a folder of its own.
struct Submission {
    folder: TempDir,
    child: Child,
    deadline: Instant,
    job: Option<String>,
    /// The id of the job that the command knows as `$FIRST`.
    first_job: String,
}

impl Access {
    fn shell(&self, identity: &str, line: &str) -> Command {
        let mut command = Command::new("/usr/sbin/chroot");
        command.arg(format!("--userspec={identity}")).arg(&self.root).args(["/bin/sh", "-c", line]);
        command.env_clear().env("PATH", format!("{}:/usr/bin:/bin", self.bin.display())).envs(self.locator.clone());
        command.stdin(Stdio::null());
        command
    }

    fn try_as_root(&self, line: &str) -> Result<Output> {
        self.shell("0:0", line).output().context("cannot start chroot")
    }

    /// Runs a shell line that must succeed as root, and returns its output.
    pub(super) fn as_root(&self, line: &str) -> Result<String> {
        let output = self.try_as_root(line)?;
        ensure!(output.status.success(), "`{line}` failed: {}{}", text(&output.stdout), text(&output.stderr));
        Ok(text(&output.stdout))
    }
}

impl Side {
    pub(super) fn open(access: Access, patience: Duration) -> Result<Self> {
        let identity = access.as_root(&format!("echo $(id -u {0}):$(id -g {0})", access.user))?.trim().to_owned();
        ensure!(identity != ":", "there is no user {} in {}", access.user, access.root.display());
        let scratch = user_folder(&access.root.join("var/tmp"), &identity)?;
        let mut side = Self { access, identity, scratch, first_job: String::new(), patience, accounts: Mutex::new(()) };
        side.first_job = side.submit_first(SUBMIT_FIRST)?;
        Ok(side)
    }

    /// Submits a job that others depend on, and returns its id.
    fn submit_first(&self, line: &str) -> Result<String> {
        let output = self.as_user(line, "")?;
        ensure!(output.status.success(), "{} cannot submit a job: {}", self.access.user, text(&output.stderr));
        Ok(text(&output.stdout).trim().to_owned())
    }

    pub(super) fn ask(&self, request: &Request) -> Result<Answer> {
        if let Kind::Sacctmgr(_, entity) = request.kind {
            return self.ask_sacctmgr(request, entity);
        }
        let mut submission = self.submit(request)?;
        let answer = self.observe(request, &mut submission);
        let has_ended = answer.as_ref().is_ok_and(|answer| answer.facts.contains_key("JobState"));
        if !has_ended && let Some(job) = &submission.job {
            self.as_user("scancel $JOB", job)?;
        }
        if submission.first_job != self.first_job {
            self.as_user("scancel $JOB", &submission.first_job)?;
        }
        submission.end()?;
        answer
    }

    fn user_shell(&self, folder: &Path, line: &str) -> Command {
        let folder = Path::new("/").join(folder.strip_prefix(&self.access.root).unwrap_or(folder));
        let mut command = self.access.shell(&self.identity, &format!("cd \"$HOME\" || exit; {line}"));
        command.env("HOME", folder).env("USER", &self.access.user).env("FIRST", &self.first_job);
        command
    }

    fn as_user(&self, line: &str, job: &str) -> Result<Output> {
        self.user_shell(self.scratch.path(), line).env("JOB", job).output().context("cannot start chroot")
    }

    fn records(&self, job: &str) -> Result<String> {
        Ok(text(&self.as_user("scontrol -o show job $JOB", job)?.stdout))
    }

    fn submit(&self, request: &Request) -> Result<Submission> {
        let folder = user_folder(self.scratch.path(), &self.identity)?;
        let first_job = match request.kind {
            Kind::Depend(fate) => self.submit_first(fate.submit_line())?,
            _ => self.first_job.clone(),
        };
        let mut command = self.user_shell(folder.path(), &request.main_line());
        command.env("FIRST", &first_job);
        command.stdout(File::create(folder.path().join(".stdout"))?);
        command.stderr(File::create(folder.path().join(".stderr"))?);
        let child = command.process_group(0).spawn().context("cannot start chroot")?;
        Ok(Submission { folder, child, deadline: Instant::now() + self.patience, job: None, first_job })
    }

    fn observe(&self, request: &Request, submission: &mut Submission) -> Result<Answer> {
        let mut answer = Answer::default();
        submission.job = self.await_job_id(submission)?;
        let Some(job) = submission.job.clone() else {
            answer.timed_out = !submission.has_exited()?;
            let has_failed = submission.child.try_wait()?.is_some_and(|status| !status.success());
            answer.set(OUTCOME, if has_failed { "refused" } else { "no job" });
            answer.remark = submission.error_message();
            return Ok(answer);
        };
        match request.kind {
            Kind::Hold | Kind::Update => {
                self.follow_up(request, &job, "update", &mut answer)?;
                answer.set(OUTCOME, "accepted");
                answer.read_held_record(self.records(&job)?.lines().next().unwrap_or_default());
                return Ok(answer);
            }
            Kind::Signal => {
                submission.poll(self.patience, |submission| Ok(submission.output().contains("READY=")))?;
                self.follow_up(request, &job, "scancel", &mut answer)?;
                std::thread::sleep(SIGNAL_DELAY);
                File::create(submission.folder.path().join(SENT_FILE))?;
            }
            Kind::Depend(fate) => self.end_first_job(fate, submission, &job, &mut answer)?,
            _ => {}
        }
        match self.await_end(request, submission, &job)? {
            Ending::Ended(record) => submission.read_results(request, &record, &mut answer)?,
            Ending::Waits(reason) => {
                answer.set(OUTCOME, "waits");
                answer.set("dependency is lost", reason == "DependencyNeverSatisfied");
                answer.remark = reason;
            }
            Ending::TimedOut(reason) => {
                answer.set(OUTCOME, "waits");
                answer.set("dependency is lost", false);
                answer.remark = reason;
                answer.timed_out = true;
            }
            Ending::Hangs => {
                answer.set(OUTCOME, "hangs");
                answer.remark = submission.error_message();
            }
        }
        Ok(answer)
    }

    /// Lets the job that `job` depends on end, and waits until the scheduler has judged the dependency again.
    fn end_first_job(&self, fate: Fate, submission: &mut Submission, job: &str, answer: &mut Answer) -> Result<()> {
        let first_job = submission.first_job.clone();
        let mut command = self.user_shell(self.scratch.path(), fate.end_line());
        command.env("FIRST", &first_job).output().context("cannot start chroot")?;
        answer.timed_out = !self.await_records(&first_job, self.patience, |record| !is_active(record))?;
        self.await_records(job, DEPENDENCY_DELAY, |record| reason(record) != "Dependency")?;
        submission.deadline = Instant::now() + self.patience;
        Ok(())
    }

    /// Returns whether all records of a job pass `test` within `limit`.
    fn await_records(&self, job: &str, limit: Duration, test: impl Fn(&str) -> bool) -> Result<bool> {
        let end = Instant::now() + limit;
        while !self.records(job)?.lines().all(&test) {
            if Instant::now() >= end {
                return Ok(false);
            }
            std::thread::sleep(QUERY_INTERVAL);
        }
        Ok(true)
    }

    fn follow_up(&self, request: &Request, job: &str, fact: &str, answer: &mut Answer) -> Result<()> {
        if let Some(line) = request.follow_up() {
            let output = self.as_user(&line, job)?;
            answer.set(fact, acceptance(&output));
            answer.remark = first_line(&text(&output.stderr));
        }
        Ok(())
    }

    /// Returns the id of the submitted job, or `None` if the command ends or times out without one.
    fn await_job_id(&self, submission: &mut Submission) -> Result<Option<String>> {
        loop {
            submission.poll(SILENCE, |submission| Ok(submission.has_exited()? || submission.job_id().is_some()))?;
            let has_exited = submission.has_exited()?;
            let printed = submission.job_id();
            if printed.is_some() || has_exited {
                return Ok(printed);
            }
            // `srun` prints nothing while its step waits, so its job is found by its working folder.
            let queue = text(&self.as_user("squeue -h --me -o '%A %Z'", "")?.stdout);
            let name = submission.folder.path().file_name().unwrap_or_default();
            let mut jobs = queue.lines().filter_map(|line| line.split_once(' '));
            let listed = jobs.find(|(_, folder)| Path::new(folder).ends_with(name)).map(|(id, _)| id.to_owned());
            if listed.is_some() || Instant::now() >= submission.deadline {
                return Ok(listed);
            }
        }
    }

    fn await_end(&self, request: &Request, submission: &mut Submission, job: &str) -> Result<Ending> {
        let is_batch = request.kind.submitter() == Submitter::Sbatch;
        let mut has_started = false;
        loop {
            let ends_with_job = !is_batch && !submission.has_exited()?;
            let has_ended = !is_batch && !ends_with_job;
            let pause = if has_ended { QUERY_INTERVAL / 4 } else { QUERY_INTERVAL };
            submission.poll(pause, |submission| Ok(ends_with_job && submission.has_exited()?))?;
            let records = self.records(job)?;
            let active = records.lines().find(|record| is_active(record));
            let record = active.or(records.lines().next()).unwrap_or_default().to_owned();
            if active.is_none() && !record.is_empty() && submission.has_exited()? {
                return Ok(Ending::Ended(record));
            }
            // A limit on running jobs holds back a part of an array only until the other parts have ended.
            let is_stuck = |line: &str| field(line, "JobState") == Some("PENDING") && !is_passing(line);
            if active.is_some() && records.lines().all(is_stuck) {
                return Ok(Ending::Waits(reason(&record).to_owned()));
            }
            let is_pending = field(&record, "JobState") == Some("PENDING");
            if !is_pending && !has_started && !request.has("array") {
                has_started = true;
                submission.deadline = Instant::now() + self.patience / 2;
            }
            if Instant::now() >= submission.deadline {
                return Ok(if is_pending { Ending::TimedOut(reason(&record).to_owned()) } else { Ending::Hangs });
            }
        }
    }

    fn ask_sacctmgr(&self, request: &Request, entity: Entity) -> Result<Answer> {
        let _only_one = self.accounts.lock().unwrap_or_else(PoisonError::into_inner);
        let (listing, columns, removal) = match entity {
            Entity::Qos => (
                format!("qos {SCRATCH_NAME}"),
                "Name,Priority,MaxWall,MaxTRESPU,MaxJobsPU,MaxSubmitPU,GrpTRES,UsageFactor,Flags",
                format!("sacctmgr -i delete qos {SCRATCH_NAME}"),
            ),
            Entity::Account | Entity::User => (
                format!("assoc account={SCRATCH_NAME}"),
                "Account,User,Share,MaxJobs,MaxSubmit,MaxWall,GrpTRES,GrpTRESMins,MaxTRES,QOS,Priority",
                format!("sacctmgr -i delete user {SCRATCH_USER}; sacctmgr -i delete account {SCRATCH_NAME}"),
            ),
        };
        if let Some(line) = request.preparation() {
            self.access.try_as_root(&line)?;
        }
        let output = self.access.try_as_root(&request.main_line())?;
        let stored = self.access.try_as_root(&format!("sacctmgr -nP show {listing} format={columns}"))?;
        self.access.try_as_root(&removal)?;

        let mut answer = Answer::default();
        answer.set(OUTCOME, acceptance(&output));
        answer.set("stored", text(&stored.stdout).replace('\n', " "));
        if matches!(request.kind, Kind::Sacctmgr(Verb::Show, _)) {
            answer.set("listing", text(&output.stdout).replace('\n', "\\n"));
        }
        let message = if output.status.success() { Vec::new() } else { output.stdout };
        answer.remark = first_line(&text(&[output.stderr, message].concat()));
        Ok(answer)
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        if !self.first_job.is_empty() {
            let _ = self.as_user("scancel $JOB", &self.first_job);
        }
    }
}

impl Submission {
    /// Waits until the condition holds, for at most `limit`.
    fn poll(&mut self, limit: Duration, condition: impl Fn(&mut Self) -> Result<bool>) -> Result<()> {
        let end = Instant::now() + limit;
        while !condition(self)? && Instant::now() < end {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn has_exited(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    /// Returns the names of the files in the folder, except the script.
    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(self.folder.path()).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.retain(|name| name != "job.sh");
        names.sort();
        names
    }

    /// Returns all that the command and its job have written.
    fn output(&self) -> String {
        self.files().iter().map(|name| text(&fs::read(self.folder.path().join(name)).unwrap_or_default())).collect()
    }

    fn job_id(&self) -> Option<String> {
        find_job_id(&self.output())
    }

    fn error_message(&self) -> String {
        let output = self.output();
        let errors = output.lines().filter(|line| line.contains("error: ") || line.contains("fatal: "));
        errors.take(2).collect::<Vec<_>>().join(" / ")
    }

    fn read_results(&mut self, request: &Request, record: &str, answer: &mut Answer) -> Result<()> {
        let has_run = field(record, "NodeList").is_some_and(|nodes| !nodes.is_empty() && nodes != "(null)");
        let output = self.output();
        let has_step = matches!(request.kind, Kind::Step(_) | Kind::Run(Submitter::Srun));
        let outcome = if !has_run {
            "ended without running"
        } else if has_step && !output.contains("SLURM_PROCID=") {
            "step refused"
        } else {
            "ran"
        };
        answer.set(OUTCOME, outcome);
        answer.set("status", self.child.wait()?.code().unwrap_or(-1));
        answer.read_ended_record(record, request);
        answer.read_output(&output);
        let files = self.files().into_iter().filter(|name| !name.starts_with('.'));
        answer.set("files", files.map(|name| mask_numbers(&name)).collect::<Vec<_>>().join(" "));
        answer.remark = self.error_message();
        Ok(())
    }

    /// Kills the command and its children, if it still runs.
    fn end(&mut self) -> Result<()> {
        if !self.has_exited()? {
            let line = format!("kill -KILL -{}", self.child.id());
            Command::new("/bin/sh").args(["-c", &line]).output().context("cannot start sh")?;
            self.child.wait()?;
        }
        Ok(())
    }
}

/// Makes a temporary folder that belongs to `identity`, which is `UID:GID`.
fn user_folder(parent: &Path, identity: &str) -> Result<TempDir> {
    let folder = tempfile::Builder::new().prefix("differ").tempdir_in(parent)?;
    let (uid, gid) = identity.split_once(':').context("the user has no group")?;
    std::os::unix::fs::chown(folder.path(), Some(uid.parse()?), Some(gid.parse()?))?;
    Ok(folder)
}

/// Finds the job's id in the messages of `sbatch`, `salloc` or `srun`, or in a task's environment.
fn find_job_id(output: &str) -> Option<String> {
    let leads = ["batch job ", "job allocation ", "srun: job ", "SLURM_JOB_ID=", "for job ", "StepId="];
    leads.iter().find_map(|lead| {
        let rest = output.split_once(lead)?.1;
        // A number at the very end may not have been written whole.
        let id = &rest[..rest.find(|c: char| !c.is_ascii_digit())?];
        (!id.is_empty()).then(|| id.to_owned())
    })
}

fn reason(record: &str) -> &str {
    field(record, "Reason").unwrap_or_default()
}

fn is_active(record: &str) -> bool {
    field(record, "JobState").is_some_and(|state| ACTIVE_STATES.contains(&state))
}

fn is_passing(record: &str) -> bool {
    PASSING_REASONS.contains(&reason(record).split('_').next().unwrap_or_default())
}

fn acceptance(output: &Output) -> &'static str {
    if output.status.success() { "accepted" } else { "refused" }
}

fn first_line(message: &str) -> String {
    message.lines().next().unwrap_or_default().trim().to_owned()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
