//! `gpun workspace` shows what `sbatch --workspace=sync` would send. It also lists, fetches and discards those files of
//! sealed jobs that have not come back to the folder from which the job was submitted, and pushes changes
//! in that folder into a running job. Finally, it shows and frees what users hold in the depot.

use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use gpun_compat::text::printable::printable;
use gpun_depot::{
    client::Depot,
    error::DepotError,
    file_count, list, merge,
    outgoing::Exemption,
    returned, size,
    sync_agent::{PullReport, PullScope, SyncAgent},
};
use gpun_proto::{
    core::job::Job,
    pb::{
        DepotJobStatus, DepotJobStatuses, DepotPushReport, DepotSize, DepotUsage, DepotUserUsage, DepotUsers,
        FileEntry, FileList, ListJobsRequest, depot_ask::Ask, file_entry::Kind,
    },
};

use crate::{
    catalog::examples,
    cluster, controller,
    job::{
        data::warnings_about_unsent_files,
        depot::{self, with_depot},
    },
    machine::depot_state,
    out::{Out, complain},
    people::{self, People},
};

/// A pull or a push says what it is waiting for after this long.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

/// Most jobs that the line of one user names.
const JOBS_PER_USER_MAX: usize = 3;

/// Show which files a job with --workspace=sync would get, fetch its results, or push changes into it.
///
/// A sealed job gets a copy of its folder, without what git ignores, what `.gpunignore` lists, .git, .ssh, .env files,
/// Python environments and slurm-*.out. Files that git tracks, or that earlier jobs have returned, do not count as
/// ignored by git. The job's new and changed files come home when it ends. If you have changed a file in
/// the meantime, yours is kept, and the job's version becomes NAME.job-JOB. Files that do not come home are listed at
/// the end of the job's output, and are kept for 14 days.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun workspace show", "show which files of this folder would be sent"),
    ("gpun workspace pull 17", "fetch the current results of job 17"),
    ("gpun workspace push 17", "bring your edits in its folder into the running job 17"),
    ("gpun workspace list", "list your jobs with files that have not come home"),
    ("gpun workspace pull --all 17", "also fetch the files that do not come home automatically"),
    ("gpun workspace usage", "show which jobs hold your quota in the depot"),
]))]
pub(crate) struct Options {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// List the files of a folder that would be sent; the others go to standard error, with the rule that excludes them
    Show {
        /// The folder (default: the current one)
        folder: Option<PathBuf>,
    },
    /// Fetch a job's files into its folder now
    ///
    /// The exit status is 1 if some are still on the job's node.
    Pull {
        /// Also fetch files that .gpunignore excludes, that the job wrote outside its workspace, or that lost attempts left
        #[arg(long)]
        all: bool,
        /// The job as squeue names it: 17, 17_2 for a task, or an array's number for all its tasks
        job: String,
    },
    /// Bring the changes in a running job's folder here into that job or session
    ///
    /// A file that the job has changed too, or has open for writing, stays as the job has it, and the exit status is 1.
    Push {
        /// The job as squeue names it: 17, 17_2 for a task, or an array's number for all its tasks
        job: String,
    },
    /// List your ended jobs with files that have not come home, or the files of one job
    List {
        /// The job as squeue names it
        job: Option<String>,
    },
    /// Delete the files of an ended job that have not come home, to free your quota in the depot
    Discard {
        /// The job as squeue names it
        job: String,
    },
    /// Show how much you hold in the depot, and which jobs hold the most
    Usage(Whose),
    /// Remove the depot's copies of the workspaces and data that no job needs; they are sent again when one does
    ///
    /// Results, output and checkpoints stay, and so does what was sent in the last five minutes for a job that may be
    /// about to be submitted. The depot does this by itself when it is short of room.
    Free(Whose),
}

/// The users whose files in the depot are meant.
#[derive(Args)]
struct Whose {
    /// Another user, by name or uid (for operators)
    #[arg(long, conflicts_with = "all")]
    user: Option<String>,
    /// All users, and the images from registries (for operators)
    #[arg(long)]
    all: bool,
}

impl Whose {
    /// Makes a request about these users, and returns the reply.
    fn ask<T>(&self, request: fn(&mut Depot, DepotUsers) -> Result<T, DepotError>) -> anyhow::Result<T> {
        let uid = match &self.user {
            Some(user) => {
                let uid = user.parse().ok().or_else(|| people::uid_of(user));
                Some(uid.with_context(|| format!("--user: there is no user {user:?}"))?)
            }
            None if self.all => None,
            None => Some(crate::desk::own_uid()),
        };
        match with_depot(|depot| Ok(request(depot, DepotUsers { uid })?)).map_err(DepotError::from) {
            Err(DepotError::Denied(_)) if self.all || self.user.is_some() => {
                bail!("only operators may use --user and --all, and not on a lent machine")
            }
            reply => Ok(reply?),
        }
    }
}

/// Runs the command, and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    match &args.verb {
        Verb::Show { folder } => show(folder.as_deref().unwrap_or(".".as_ref()), out)?,
        Verb::Pull { all, job } => return pull(job, if *all { PullScope::All } else { PullScope::Results }, out),
        Verb::Push { job } => return push(job, out),
        Verb::List { job: None } => list_jobs(out)?,
        Verb::List { job: Some(job) } => list_files(job, out)?,
        Verb::Discard { job } => discard(job, out)?,
        Verb::Usage(whose) => print_usage(whose, out)?,
        Verb::Free(whose) => free(whose, out)?,
    }
    Ok(0)
}

fn format_file(entry: &FileEntry) -> String {
    let size_column = if entry.kind() == Kind::Link { "link".to_owned() } else { size(entry.size) };
    printable(&format!("{size_column:>10}  {}", list::path(entry).display())).into()
}

fn show(folder: &Path, out: &mut Out) -> anyhow::Result<()> {
    let folder = std::path::absolute(folder)?;
    // Without a depot, the files are listed before the command fails.
    let returned = depot::returned_to(&folder);
    let scan = depot::scan(&folder, returned.as_ref().unwrap_or(&FileList::default()))?;
    for entry in scan.list.entries.iter().filter(|entry| entry.kind() != Kind::Folder) {
        out.line(&format_file(entry));
    }
    out.line(&format!("{} in {} files", size(list::bytes(&scan.list)), list::files(&scan.list).count()));
    out.flush();
    for (path, reason) in &scan.left_behind {
        complain(&printable(&format!("not sent: {} ({reason})", path.display())));
    }
    for path in &scan.sent_despite_git {
        complain(&printable(&format!("sent although git ignores it: {}", path.display())));
    }
    for (path, exemption) in &scan.exempted {
        let which = match exemption {
            Exemption::Tracked => "what git tracks",
            Exemption::Returned => "what earlier jobs have returned, as far as your quota has room",
        };
        complain(&printable(&format!("sent although a rule of git names it: {} ({which})", path.display())));
    }
    for line in warnings_about_unsent_files(&scan) {
        complain(&printable(&format!("warning: {line}")));
    }
    returned::check_size(&folder, &scan.list, &returned?, &with_depot(Depot::terms)?)?;
    Ok(())
}

/// Asks the depot about the jobs that `name` names. An empty name means all jobs that have files waiting.
fn fetch_statuses(name: &str) -> Result<Vec<DepotJobStatus>, DepotError> {
    let reply: DepotJobStatuses = with_depot(|depot| Ok(depot.call(Ask::Jobs(name.to_owned()))?))?;
    Ok(reply.jobs)
}

fn check_job_name(name: &str) -> anyhow::Result<()> {
    let parts: Vec<&str> = name.split('_').collect();
    let is_valid = parts.len() <= 2 && parts.iter().all(|part| part.parse::<u32>().is_ok());
    ensure!(is_valid, "`{name}` is not a job id, such as 17, or 17_2 for a task of an array");
    Ok(())
}

/// Fetches the files of the jobs that `name` names. The exit status is 1 if some are lost, or still on a node.
fn pull(name: &str, scope: PullScope, out: &mut Out) -> anyhow::Result<u8> {
    check_job_name(name)?;
    let statuses = fetch_statuses(name)?;
    statuses.iter().try_for_each(require_folder)?;
    let request = ListJobsRequest { mine: true, all_states: true, ..Default::default() };
    let own_jobs = controller::list_jobs(&mut controller::connect()?, &request)?.jobs;
    let mut exit_status = 0;
    for job_id in statuses.iter().map(|status| status.job_id) {
        let job = own_jobs.iter().map(|view| &*view.job).find(|job| job.id.0 == job_id);
        let report = pull_job(job_id, job, scope)?;
        out.line(&printable(&format_pull_summary(job_id, &report)));
        print_indented(&report.notes, out);
        if let Some(status) = &report.status {
            print_indented(&status.lines, out);
            if status.is_incomplete {
                exit_status = 1;
            }
        }
        out.flush();
    }
    Ok(exit_status)
}

fn require_folder(job: &DepotJobStatus) -> anyhow::Result<()> {
    let DepotJobStatus { label, folder, .. } = job;
    ensure!(
        !matches!(Path::new(folder).try_exists(), Ok(false)),
        "the folder {folder:?} of job {label} is missing on this machine: pull on a machine that has it, or first \
         create it or a link to its new place; ask an operator if you may not"
    );
    Ok(())
}

fn print_indented(lines: &[String], out: &mut Out) {
    for line in lines {
        out.line(&printable(&format!("  {line}")));
    }
}

/// Returns a function that says what a transfer is waiting for, once that has taken a while.
fn waiting_printer() -> impl FnMut(&str) {
    let started = Instant::now();
    let mut last_reported = String::new();
    move |awaited| {
        if started.elapsed() >= PROGRESS_DELAY && last_reported != awaited {
            complain(&printable(&format!("gpun workspace: waiting for {awaited}")));
            awaited.clone_into(&mut last_reported);
        }
    }
}

/// Pushes into the jobs that `name` names. The exit status is 1 unless each has got all changes.
fn push(name: &str, out: &mut Out) -> anyhow::Result<u8> {
    check_job_name(name)?;
    let mut exit_status = 0;
    for job in fetch_statuses(name)? {
        let mut waits = waiting_printer();
        let pushed = with_depot(|_| Ok(merge::push(&depot::socket(), job.job_id, &mut waits)?));
        match pushed {
            Ok(report) => {
                print_push_report(&job, &report, out);
                if report.refused_files > 0 {
                    exit_status = 1;
                }
            }
            Err(error) => {
                complain(&printable(&format!("gpun workspace: cannot push into job {}: {error}", job.label)));
                exit_status = 1;
            }
        }
        out.flush();
    }
    Ok(exit_status)
}

fn print_push_report(job: &DepotJobStatus, report: &DepotPushReport, out: &mut Out) {
    let DepotJobStatus { label, folder, .. } = job;
    let summary = match (report.written, report.deleted, report.refused_files) {
        (0, 0, 0) => format!("Job {label}: nothing to push from {folder}."),
        (written, 0, _) => format!("Job {label}: pushed {} from {folder}.", file_count(written)),
        (written, deleted, _) => {
            format!("Job {label}: pushed {} from {folder}, and deleted {}.", file_count(written), file_count(deleted))
        }
    };
    out.line(&printable(&summary));
    let mut lines = Vec::new();
    for file in &report.refused {
        lines.push(format!("{:?} was not pushed: {}", list::as_path(&file.path), file.problem));
    }
    if report.refused_files > lines.len() as u64 {
        lines.push(format!("in total, {} were not pushed", file_count(report.refused_files)));
    }
    if report.refused_files > 0 {
        lines.push(format!(
            "to replace a file of the job, push yours under another name, and run `srun --jobid={} --overlap mv NAME \
             FILE`",
            job.job_id
        ));
    } else if report.written == 0 && report.deleted == 0 {
        lines.push("data folders are not pushed, nor are the files that `gpun workspace show` leaves out".to_owned());
    }
    print_indented(&lines, out);
}

/// `job` is `None` once the controller has forgotten it.
fn pull_job(job_id: u32, job: Option<&Job>, scope: PullScope) -> std::io::Result<PullReport> {
    let mut waits = waiting_printer();
    // The sync agent opens a connection of its own. `with_depot` only supplies the retries while the depot is starting.
    with_depot(|_| {
        let mut sync_agent = SyncAgent::connect(&depot::socket(), std::env::home_dir().as_deref())?;
        if let Some(job) = job {
            sync_agent.check_folder(job, &cluster::local_nodes(&cluster::dir()).unwrap_or_default())?;
        }
        Ok(sync_agent.pull(job_id, scope, &mut waits)?)
    })
}

fn format_pull_summary(job_id: u32, report: &PullReport) -> String {
    let arrived = format!("{} ({}) came home", file_count(report.files), size(report.bytes));
    let Some(status) = &report.status else { return format!("Job {job_id}: {arrived}.") };
    let DepotJobStatus { label, folder, .. } = status;
    let has_new_files = report.files > 0;
    match format_results_time(status) {
        Some(time) if has_new_files => {
            format!("Job {label}: {arrived} to {folder}. The results there are as of {time}.")
        }
        // The node's own sync agent may have brought the files for this pull.
        Some(time) => format!("Job {label}: the results in {folder} are as of {time}."),
        None if has_new_files => format!("Job {label}: {arrived} to {folder}."),
        None => format!("Job {label}: no files arrived, and the depot has none of its results."),
    }
}

/// Formats the time at which the depot's copy of a job's results was taken. Returns `None` if there is no copy.
fn format_results_time(status: &DepotJobStatus) -> Option<String> {
    if status.taken_ms == 0 {
        return None;
    }
    let time = jiff::Timestamp::from_millisecond(status.taken_ms as i64).ok()?;
    Some(time.to_zoned_datetime(crate::zone::local()).strftime("%Y-%m-%d %H:%M:%S").to_string())
}

fn format_amount(files: u64, bytes: u64) -> String {
    if files == 0 { "-".to_owned() } else { format!("{}, {}", file_count(files), size(bytes)) }
}

fn list_jobs(out: &mut Out) -> anyhow::Result<()> {
    let jobs = fetch_statuses("")?;
    if jobs.is_empty() {
        out.line("None of your ended jobs has files left to fetch.");
        return Ok(());
    }
    out.line(&format!("{:<10} {:<24} {:<24} FOLDER", "JOB", "IN THE DEPOT", "ON A NODE"));
    for job in jobs {
        let in_depot = format_amount(job.depot_files, job.depot_bytes);
        let on_node = if job.node_files == 0 && job.is_incomplete {
            "not known".to_owned()
        } else {
            format_amount(job.node_files, job.node_bytes)
        };
        out.line(&printable(&format!("{:<10} {in_depot:<24} {on_node:<24} {}", job.label, job.folder)));
        if job.lost_files > 0 {
            out.line(&format!("{:<10} and {} lost", "", file_count(job.lost_files)));
        }
    }
    out.flush();
    crate::out::hint(
        "`gpun workspace list JOB` lists the files, `pull --all JOB` fetches them, and `discard JOB` deletes them",
    );
    Ok(())
}

fn list_files(name: &str, out: &mut Out) -> anyhow::Result<()> {
    check_job_name(name)?;
    for job in fetch_statuses(name)? {
        let waiting = format!("{} ({})", file_count(job.depot_files), size(job.depot_bytes));
        out.line(&printable(&format!("Job {}: the depot has {waiting} not yet in {}.", job.label, job.folder)));
        print_indented(&job.notes, out);
        print_indented(&job.lines, out);
        for entry in &job.files {
            out.line(&format_file(entry));
        }
    }
    Ok(())
}

fn discard(name: &str, out: &mut Out) -> anyhow::Result<()> {
    check_job_name(name)?;
    for job in fetch_statuses(name)? {
        if let Err(error) = with_depot(|depot| depot.ask(Ask::Discard(job.job_id))) {
            bail!("cannot discard the files of job {}: {error}", job.label);
        }
        let files = file_count(job.depot_files + job.node_files);
        let bytes = size(job.depot_bytes.saturating_add(job.node_bytes));
        let lost = if job.lost_files > 0 {
            format!(", and {} that the depot had lost", job.lost_files)
        } else {
            String::new()
        };
        out.line(&format!("Job {}: discarded {files} ({bytes}){lost}.", job.label));
    }
    Ok(())
}

fn free(whose: &Whose, out: &mut Out) -> anyhow::Result<()> {
    let freed: DepotSize = whose.ask(|depot, users| depot.call(Ask::Free(users)))?;
    out.line(&format!("Freed {} in the depot.", size(freed.size)));
    Ok(())
}

fn print_usage(whose: &Whose, out: &mut Out) -> anyhow::Result<()> {
    let usage: DepotUsage = whose.ask(|depot, users| depot.call(Ask::Usage(users)))?;
    if whose.all {
        print_users(&usage, out);
    } else {
        for user in &usage.users {
            print_jobs_of(user, usage.quota, out);
        }
    }
    if let Some(disk) = usage.disk {
        out.line(&depot_state::disk_line(disk));
    }
    Ok(())
}

fn print_users(usage: &DepotUsage, out: &mut Out) {
    let mut people = People::default();
    out.line(&format!("{:<16} {:>10}  LARGEST JOBS", "USER", "HOLDS"));
    for user in usage.users.iter().filter(|user| user.bytes > 0) {
        let largest = user.jobs.iter().take(JOBS_PER_USER_MAX);
        let jobs: Vec<String> = largest.map(|job| format!("{} ({})", job.job_id, size(job.bytes))).collect();
        let line = format!("{:<16} {:>10}  {}", people.name(user.uid), size(user.bytes), jobs.join(", "));
        out.line(&printable(line.trim_end()));
    }
    out.line(&format!("Each user may hold {}. Images take {}.", size(usage.quota), size(usage.image_bytes)));
}

fn print_jobs_of(user: &DepotUserUsage, quota: u64, out: &mut Out) {
    let name = crate::desk::user_name(user.uid);
    out.line(&printable(&format!("User {name} holds {} of a quota of {}.", size(user.bytes), size(quota))));
    if user.jobs.is_empty() {
        return;
    }
    out.line(&format!("{:<10} {:<6} {:>18} {:>24}", "JOB", "ENDED", "WORKSPACE AND DATA", "RESULTS AND CHECKPOINTS"));
    for job in &user.jobs {
        let has_ended = if job.has_ended { "yes" } else { "no" };
        let own = size(job.bytes.saturating_sub(job.sent_bytes));
        out.line(&format!("{:<10} {has_ended:<6} {:>18} {own:>24}", job.job_id, size(job.sent_bytes)));
    }
}
