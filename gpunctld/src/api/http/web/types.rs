//! The JSON that the dashboard's API answers with.
//!
//! `gpunctld/web/types.d.ts` describes the same types, under the same names where they have any, for the JavaScript,
//! and explains the fields. Change both together. Times are seconds since 1970.

use std::collections::BTreeSet;

use serde::Serialize;

#[derive(Serialize)]
pub struct Failure {
    pub error: String,
}

#[derive(Serialize)]
pub struct Me<'a> {
    pub cluster: &'a str,
    /// `None` for the owner of a lent machine, who has no jobs.
    pub user: Option<&'a str>,
    pub home: &'a str,
    pub machines: Vec<&'a String>,
    pub partitions: Vec<&'a String>,
    pub gpu_kinds: BTreeSet<&'a String>,
}

/// One row of a table of jobs.
#[derive(Clone, Serialize)]
pub struct Job {
    pub id: u32,
    pub label: String,
    pub name: String,
    pub user: String,
    pub state: &'static str,
    pub is_over: bool,
    pub reason: String,
    pub nodes: String,
    pub gpus: u64,
    pub cpus: u64,
    pub submitted: u64,
    pub start: Option<u64>,
    pub end: Option<u64>,
}

/// A table of jobs.
#[derive(Serialize)]
pub struct Jobs {
    pub now: i64,
    pub running: usize,
    pub waiting: usize,
    /// The count includes jobs that do not fit into `jobs`.
    pub total: usize,
    pub jobs: Vec<Job>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuState {
    Free,
    /// A job is using the GPU.
    Lent,
    TakenBack,
    #[serde(rename = "ill")]
    Faulty,
    /// The GPU's node is down or drained.
    Away,
}

#[derive(Serialize)]
pub struct Gpu<'a> {
    pub index: u32,
    pub kind: &'a str,
    pub state: GpuState,
    pub users: BTreeSet<&'a str>,
    pub percent: Option<u32>,
    pub note: String,
}

#[derive(Serialize)]
pub struct Node<'a> {
    pub name: &'a str,
    pub state: String,
    pub note: String,
    pub lab: Option<&'a str>,
    pub cpus: u32,
    pub cpus_taken: u32,
    pub gpus: Vec<Gpu<'a>>,
}

#[derive(Serialize)]
pub struct Campus<'a> {
    pub nodes: Vec<Node<'a>>,
    pub queue: Jobs,
}

/// The mean number of GPUs and CPUs that jobs held in each step of the last day.
#[derive(Clone, Serialize)]
pub struct Usage {
    pub start: u64,
    pub step: u64,
    pub gpus: Vec<f64>,
    pub cpus: Vec<f64>,
    pub gpus_total: u64,
    pub cpus_total: u64,
}

/// The nodes and the time of one attempt of a job.
#[derive(Serialize)]
pub struct Stay {
    pub nodes: String,
    pub start: u64,
    pub end: Option<u64>,
}

/// A GPU that a job holds.
#[derive(Serialize)]
pub struct JobGpu {
    pub node: String,
    pub index: u32,
    pub percent: Option<u32>,
    pub memory_mib: Option<u64>,
}

#[derive(Serialize)]
pub struct JobDetail<'a> {
    pub now: i64,
    pub job: Job,
    pub comment: &'a str,
    pub why: Vec<&'a str>,
    pub stays: Vec<Stay>,
    pub gpus: Vec<JobGpu>,
    pub is_yours: bool,
    pub has_notebook: bool,
}

/// A part of a job's output. `from` and `next` are offsets in bytes.
#[derive(Serialize)]
pub struct Output {
    pub path: String,
    pub from: u64,
    pub next: u64,
    pub text: String,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestStage {
    Running,
    /// The job is being saved.
    Leaving,
    /// The job's processes have ended, and its checkpoint is being sent.
    Left,
}

/// A job on an owner's machine.
#[derive(Serialize)]
pub struct Guest<'a> {
    pub job: u32,
    pub user: &'a str,
    pub since: Option<u64>,
    pub cpus: u32,
    pub gpus: usize,
    pub stage: GuestStage,
}

/// The GPU time that a lab has lent, and the priority that this adds to its jobs.
#[derive(Serialize)]
pub struct Earned<'a> {
    pub lab: &'a str,
    pub gpu_hours: f64,
    pub priority: f64,
}

#[derive(Serialize)]
pub struct Machine<'a> {
    pub now: u64,
    pub name: &'a str,
    pub guests: Vec<Guest<'a>>,
    pub taken: Option<u64>,
    pub until: Option<u64>,
    pub taken_gpus: &'a [u32],
    pub withheld: &'a str,
    pub hours: Vec<String>,
    pub hours_change: Option<u64>,
    pub earned: Option<Earned<'a>>,
}
