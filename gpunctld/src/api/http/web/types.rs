//! The JSON that the dashboard's API below `/gpunion/v1/` answers with.
//!
//! A test generates `gpunctld/web/types.d.ts` from these types and their comments, so that `tsc` checks the JavaScript
//! against them. Times are seconds since 1970. A browser sends its cookie, and the proof of its login in the header
//! `X-Gpunion-Proof`.

use std::collections::BTreeSet;

use serde::Serialize;

/// The body of every answer with a status of 400 or more.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Failure {
    /// The message says what failed, why, and what to do.
    pub error: String,
}

/// The answer to `GET me`. `GET changes` sends one line whenever something has changed, and at least one every 10 s.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Me<'a> {
    pub cluster: &'a str,
    /// This is null for the owner of a lent machine, who has no jobs.
    pub user: Option<&'a str>,
    pub home: &'a str,
    /// The machines that the caller has proved to own.
    pub machines: Vec<&'a String>,
    /// The default partition is first.
    pub partitions: Vec<&'a String>,
    /// The values of KIND in `--gres=gpu:KIND:1`.
    pub gpu_kinds: BTreeSet<&'a String>,
    pub are_all_gpus_apart: bool,
    /// Whether the cluster has machines on which people can sign in.
    pub has_desks: bool,
    pub has_presets: bool,
    /// Whether the caller's account lets her type commands.
    pub has_shell: bool,
    /// Whether her account takes SSH keys from the dashboard.
    pub uses_ssh_keys: bool,
    pub is_operator: bool,
}

/// A job, as one row of a table shows it.
#[derive(Clone, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Job {
    pub id: u32,
    /// The id as `squeue` shows it, such as `17_3` or `17_[4-9]`.
    pub label: String,
    pub name: String,
    pub user: String,
    /// The state as `squeue` shows it, such as PENDING.
    pub state: &'static str,
    pub is_over: bool,
    /// Why the job waits, as `squeue` shows it.
    pub reason: String,
    /// A host list, such as `n[1-2]`.
    pub nodes: String,
    pub gpus: u64,
    pub cpus: u64,
    pub submitted: u64,
    /// For a job that waits, this is the expected start.
    pub start: Option<u64>,
    /// For a job that runs, this is when it reaches its time limit.
    pub end: Option<u64>,
}

/// A page of a list of jobs. `GET jobs` lists the caller's. It and `GET campus` take the filters `q`, `state`, `user`,
/// `partition` and `array`, and `sort` and `page`. Each task of an array counts as a job.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Jobs {
    pub now: i64,
    pub running: u64,
    pub waiting: u64,
    /// Like `running` and `waiting`, this ignores the filters.
    pub total: u64,
    /// The jobs that match the filters, on all pages.
    pub matching: u64,
    /// Pages are counted from 1.
    pub page: usize,
    pub pages: usize,
    pub jobs: Vec<Job>,
    /// This has an element for each row of `jobs` that represents several tasks.
    pub arrays: Vec<super::list::types::ArrayTasks>,
    /// This has a message for each invalid value in the query. Such a value is ignored.
    pub problems: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "snake_case")]
pub(super) enum GpuState {
    Free,
    /// A job is using the GPU.
    Lent,
    TakenBack,
    #[serde(rename = "ill")]
    Faulty,
    /// The GPU's node is down, drained or in maintenance.
    Away,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Gpu<'a> {
    pub index: u32,
    pub kind: &'a str,
    pub state: GpuState,
    /// The users whose jobs hold the GPU.
    pub users: BTreeSet<&'a str>,
    /// Whether one of those jobs is not of the lab that owns the machine.
    pub has_guest: bool,
    /// The utilisation, if the node reports it.
    pub percent: Option<u32>,
    pub memory_mib: Option<u64>,
    pub memory_used_mib: Option<u64>,
    /// When its jobs reach their time limits, or when its owner lends it again, if that is known.
    pub until: Option<u64>,
    /// Why the GPU is taken back, faulty or offline.
    pub note: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Node<'a> {
    pub name: &'a str,
    /// The state as `sinfo` shows it.
    pub state: String,
    /// Why the node is drained or down.
    pub note: String,
    pub lab: Option<&'a str>,
    pub cpus: u32,
    pub cpus_taken: u32,
    pub gpus: Vec<Gpu<'a>>,
}

/// The answer to `GET campus`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Campus<'a> {
    pub nodes: Vec<Node<'a>>,
    /// Everybody's unfinished jobs. By default, those that run come first, and then those that wait, by priority.
    pub queue: Jobs,
}

/// The answer to `GET usage`: the mean number of GPUs and CPUs that jobs held in each step of the last day. It changes
/// once a minute.
#[derive(Clone, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Usage {
    pub start: u64,
    pub step: u64,
    pub gpus: Vec<f64>,
    pub cpus: Vec<f64>,
    /// The most GPUs that jobs held at one time in each step.
    pub gpu_peaks: Vec<u64>,
    pub cpu_peaks: Vec<u64>,
    pub gpus_total: u64,
    pub cpus_total: u64,
}

/// The nodes and the time of one attempt of a job.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Stay {
    pub nodes: String,
    pub start: u64,
    pub end: Option<u64>,
    /// Why the job left these nodes, and how much work that cost. It may be empty.
    pub note: String,
}

/// A GPU that a job holds.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct JobGpu {
    pub node: String,
    pub index: u32,
    pub percent: Option<u32>,
    pub memory_mib: Option<u64>,
}

/// The answer to `GET jobs/ID`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct JobDetail<'a> {
    pub now: i64,
    pub job: Job,
    pub comment: &'a str,
    /// The lines of `gpun why`.
    pub why: Vec<&'a str>,
    pub setup: super::job::JobSetup<'a>,
    /// The oldest is first.
    pub stays: Vec<Stay>,
    pub checkpoints: Vec<super::job::KeptCheckpoint<'a>>,
    pub last_save: Option<String>,
    pub has_had_gpus: bool,
    pub gpus: Vec<JobGpu>,
    /// The caller may extend the job, read its script, and cancel it with `POST jobs/ID/cancel`.
    pub is_yours: bool,
    /// An operator may not, unless it is her own job.
    pub may_read_output: bool,
    pub has_notebook: bool,
}

/// The answer to `GET jobs/ID/output`: the last 64 KiB of the output. With `?from=`, it is up to 64 KiB from that byte
/// on, or the last 64 KiB if the file is shorter. `from` and `next` are offsets in bytes.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Output {
    pub path: String,
    pub from: u64,
    pub next: u64,
    pub text: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "snake_case")]
pub(super) enum GuestStage {
    Running,
    /// The job is being saved.
    Leaving,
    /// The job's processes have ended, and its checkpoint is being sent.
    Left,
}

/// A job on an owner's machine.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Guest<'a> {
    pub job: u32,
    pub user: &'a str,
    pub since: Option<u64>,
    pub cpus: u32,
    pub gpus: usize,
    pub stage: GuestStage,
    /// The seconds that saving the job would take, if that is more than the owner's button allows.
    pub slow_save_s: Option<u64>,
}

/// The GPU time that a lab has lent, and the priority that this adds to its jobs.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Earned<'a> {
    pub lab: &'a str,
    /// Without an account of its name, the lab earns nothing.
    pub has_account: bool,
    /// The hours count half after `half_life_s`, unless that is 0.
    pub gpu_hours: f64,
    pub half_life_s: u64,
    pub priority: f64,
    /// The priority that the lab gets which has lent the most.
    pub priority_max: u32,
    /// The most priority that a job gets by waiting, for comparison.
    pub waiting_priority_max: u32,
}

/// How long it would take until a machine is free, if its owner took it back now.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct DrainForecast {
    pub seconds: u64,
    /// The time is the longest that it can take.
    pub is_limit: bool,
    /// The size of the jobs' files that would be stored afterwards, unless it is small.
    pub files: Option<String>,
}

/// The answer to `GET machines/NAME`, and to a `POST` to `take-back`, `lend` or `hours` (with `{hours}`) below it.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Machine<'a> {
    pub now: u64,
    pub name: &'a str,
    pub guests: Vec<Guest<'a>>,
    /// When the owner took the machine back, unless it is lent.
    pub taken: Option<u64>,
    /// When the machine is lent again by itself.
    pub until: Option<u64>,
    /// The GPUs that were taken back. An empty list means the whole machine.
    pub taken_gpus: &'a [u32],
    /// This says what the policy withholds now, and why. It is empty if everything is lent.
    pub withheld: &'a str,
    /// The lending hours, such as `["Mon-Fri 19:00-08:00", "Sat-Sun"]`. An empty list means always.
    pub hours: Vec<String>,
    /// When the hours next begin or end.
    pub hours_change: Option<u64>,
    /// This is missing if the policy names no lab.
    pub earned: Option<Earned<'a>>,
    /// This is missing if no job would delay a drain, and while one is saving jobs.
    pub drain: Option<DrainForecast>,
    /// This is empty unless the vault is full or nearly so.
    pub vault_warning: &'a str,
}

/// The answer to `POST login` with `{link}`, which is the part of `gpun web`'s link after `#login=`. `POST logout` ends
/// the login.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Login<'a> {
    pub proof: &'a str,
}

/// The answer to `POST jobs` with `{script, directory}`, which submits as `sbatch` does.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Submitted {
    /// This is null for a sealed job, whose files are sent first.
    pub id: Option<u32>,
    /// For a sealed job, this is its number in `GET submissions`.
    pub submission: Option<u32>,
}

/// The answer to `POST jobs/ID/extend` with `{seconds}`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Extended<'a> {
    pub message: &'a str,
}

/// The answer to `POST jobs/ID/notebook`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Notebook<'a> {
    /// The link works once. It is null while the app is starting, and the page then repeats its request.
    pub link: Option<&'a str>,
}

#[cfg(test)]
mod tests {
    use ts_rs::{Config, TS};

    use super::*;

    fn declaration<T: TS>() -> String {
        let config = Config::new().with_large_int("number");
        let text = format!("\n{}export {}\n", T::docs().unwrap_or_default(), T::decl(&config));
        text.lines().map(|line| format!("{}\n", line.trim_end())).collect()
    }

    #[test]
    fn the_dashboards_types_are_the_servers() {
        let declarations = [
            declaration::<Failure>(),
            declaration::<Me>(),
            declaration::<Job>(),
            declaration::<Jobs>(),
            declaration::<super::super::list::types::ArrayTasks>(),
            declaration::<GpuState>(),
            declaration::<Gpu>(),
            declaration::<Node>(),
            declaration::<Campus>(),
            declaration::<super::super::desks::SignedIn>(),
            declaration::<super::super::ssh_keys::SshKeys>(),
            declaration::<super::super::ssh_keys::ListedKey>(),
            declaration::<super::super::notices::Notices>(),
            declaration::<super::super::notices::Reservation>(),
            declaration::<super::super::health::Health>(),
            declaration::<super::super::health::ControllerHealth>(),
            declaration::<super::super::health::DepotHealth>(),
            declaration::<super::super::health::Disk>(),
            declaration::<super::super::health::Fault>(),
            declaration::<super::super::audit::Trail>(),
            declaration::<super::super::audit::TrailEntry>(),
            declaration::<super::super::audit::Person>(),
            declaration::<Usage>(),
            declaration::<Stay>(),
            declaration::<JobGpu>(),
            declaration::<JobDetail>(),
            declaration::<super::super::job::JobSetup>(),
            declaration::<super::super::job::KeptCheckpoint>(),
            declaration::<super::super::job::JobScript>(),
            declaration::<super::super::job::GpuTimeline>(),
            declaration::<Output>(),
            declaration::<GuestStage>(),
            declaration::<Guest>(),
            declaration::<Earned>(),
            declaration::<DrainForecast>(),
            declaration::<Machine>(),
            declaration::<super::super::gpu_use::MeasuredUse>(),
            declaration::<super::super::gpu_use::ComparedUse>(),
            declaration::<super::super::gpu_use::GpuUseReport>(),
            declaration::<super::super::report::LabUsage>(),
            declaration::<super::super::report::UserUsage>(),
            declaration::<super::super::report::PeriodUsage>(),
            declaration::<super::super::report::Budget>(),
            declaration::<super::super::report::Report>(),
            declaration::<Login>(),
            declaration::<super::super::login::LoginStatus>(),
            declaration::<Submitted>(),
            declaration::<super::super::submit::Submission>(),
            declaration::<super::super::files::JobFile>(),
            declaration::<super::super::files::JobFiles>(),
            declaration::<super::super::files::Download>(),
            declaration::<Extended>(),
            declaration::<Notebook>(),
            declaration::<super::super::notebook::OfferedPreset>(),
            declaration::<super::super::notebook::Presets>(),
            declaration::<super::super::notebook::NotebookStage>(),
            declaration::<super::super::notebook::ImageDownload>(),
            declaration::<super::super::notebook::NotebookSession>(),
        ];
        let generated = format!("// Generated from gpunctld/src/api/http/web/types.rs.\n{}", declarations.concat());
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/web/types.d.ts");
        if std::env::var_os("GPUN_WRITE_GOLDEN").is_some() {
            std::fs::write(path, &generated).unwrap();
        }
        let is_current = std::fs::read_to_string(path).unwrap() == generated;
        assert!(is_current, "{path} is outdated: run this test with GPUN_WRITE_GOLDEN=1");
    }
}
