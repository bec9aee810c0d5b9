//! Does the work at home for a user's sealed jobs, as that user: writes their output, merges their files, and sends a
//! workspace that the depot needs. The depot knows what is left to do, so a sync agent may be killed at any moment.

mod lease;
mod output;

use std::{
    io,
    path::{Path, PathBuf},
};

use gpun_core::job::Job;
use gpun_proto::background::TrafficClass;
use gpun_proto::desk::DeskFolder;
use gpun_proto::pb::{
    DepotCopy, DepotDelivery, DepotDiversion, DepotDone, DepotJobStatus, DepotMerged, DepotNothing, DepotPull,
    DepotPullState, DepotTask, FileList, depot_ask::Ask, depot_task::What, file_entry::Kind, named_path,
};
use prost::Message;

use self::lease::SharedDepot;
use crate::{
    client::{Depot, name},
    data,
    error::DepotError,
    list, location,
    merge::{self, MergeOrder},
    outgoing, returned, send, size,
    walk::{self, ListingPurpose},
};

/// The most lines about one delivery that are passed on.
const NOTES_MAX: usize = 100;

/// The most bytes of diversions that the depot remembers for a job.
const DIVERSIONS_MAX_BYTES: usize = 1 << 20;

/// Below a user's home: gpunion's own files.
const STATE_FOLDER: &str = ".local/state/gpunion";

/// Which of a job's files a pull brings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PullScope {
    /// The files that come home by themselves.
    Results,
    All,
}

/// The outcome of a pull.
#[derive(Debug, Default)]
pub struct PullReport {
    /// How many files and links had new contents, and their size.
    pub files: u64,
    pub bytes: u64,
    pub notes: Vec<String>,
    /// Describes the files that are still not at home.
    pub status: Option<DepotJobStatus>,
}

/// A sync agent's connection to the depot.
pub struct SyncAgent {
    socket: PathBuf,
    depot: SharedDepot,
    has_leases: bool,
    /// Prepares a connection from which results are read.
    equip: fn(Depot) -> Depot,
    state_folder: Option<PathBuf>,
    /// A desk does not trust the depot to name paths.
    desk: Option<DeskFolder>,
    report: PullReport,
}

impl SyncAgent {
    /// Connects for the user whose home is given.
    pub fn connect(socket: &Path, home: Option<&Path>) -> Result<Self, DepotError> {
        let home = home.filter(|home| home.is_absolute() && home.is_dir());
        let state_folder = home.map(|home| home.join(STATE_FOLDER));
        Ok(Self {
            socket: socket.to_owned(),
            depot: SharedDepot::new(Depot::connect(socket)?),
            has_leases: false,
            equip: |depot| depot,
            state_folder,
            desk: socket.parent().and_then(DeskFolder::find),
            report: PullReport::default(),
        })
    }

    /// Lets this agent read large results [from the depot's store](crate::direct).
    #[must_use]
    pub fn with_store_access(self) -> Self {
        Self { equip: |depot| depot.with_store_access(TrafficClass::Normal), ..self }
    }

    /// Lets this agent take over other machines' jobs. Its process is then killed if it loses the depot during a task.
    pub fn with_leases(mut self) -> Result<Self, DepotError> {
        self.depot.ask(Ask::Lease(DepotNothing {}))?;
        self.has_leases = true;
        Ok(self)
    }

    /// Works for the jobs whose files that node delivers, until there has been nothing to do for a while.
    pub fn serve(&mut self, node: &str) -> Result<(), DepotError> {
        loop {
            let tasks = self.depot.ask(Ask::Claim(node.to_owned()))?.tasks;
            if tasks.is_empty() {
                return Ok(());
            }
            if self.has_leases {
                self.depot.clone().under_lease(|| self.carry_out_each(tasks))?;
            } else {
                self.carry_out_each(tasks)?;
            }
            self.report = PullReport::default();
        }
    }

    fn carry_out_each(&mut self, tasks: Vec<DepotTask>) -> Result<(), DepotError> {
        for mut task in tasks {
            let done = match self.carry_out(&mut task) {
                Ok(done) => done,
                Err(error @ DepotError::Unavailable(_)) => return Err(error),
                // A task that fails is reported to the depot, so that it does not hold up the user's other jobs.
                Err(error) => DepotDone { problem: error.to_string(), ..DepotDone::default() },
            };
            self.depot.ask(Ask::Done(DepotDone { task: Some(task), ..done }))?;
        }
        Ok(())
    }

    /// Tells the depot before a pull whether this machine, which has `local_nodes`, has the job's own folder. Without
    /// that, the depot assumes so unless the job's machine is away.
    pub fn check_folder(&mut self, job: &Job, local_nodes: &[String]) -> Result<(), DepotError> {
        let Some(location) = location::of_job(job) else { return Ok(()) };
        // The job's own machine needs no proof, and has none for a local folder after a reboot.
        let is_own_machine = local_nodes.iter().any(|node| job.delivering_node() == Some(node));
        let problem = match location::verify_storage(&location) {
            Err(error) if !is_own_machine => error.to_string(),
            _ => String::new(),
        };
        let task = Some(DepotTask { job_id: job.id.0, what: Some(What::Verify(location)), ..DepotTask::default() });
        self.depot.ask(Ask::Done(DepotDone { task, problem, ..DepotDone::default() }))?;
        Ok(())
    }

    /// Brings a job's files home now. `waits` is told, about once a second, what the pull is waiting for.
    pub fn pull(
        &mut self,
        job_id: u32,
        scope: PullScope,
        waits: &mut dyn FnMut(&str),
    ) -> Result<PullReport, DepotError> {
        let mut request = DepotPull { job_id, all: scope == PullScope::All, refresh: true };
        let mut files_on_node = None;
        let mut lacked = None;
        loop {
            let state: DepotPullState = self.depot.with(|depot| depot.call(Ask::Pull(request)))?;
            request.refresh = false;
            match self.carry_out_all(state.tasks.clone()) {
                // The depot leaves a file that it has lost out of the next delivery.
                Err(error) if error.io_kind() == io::ErrorKind::NotFound && lacked.as_ref() != Some(&state.tasks) => {
                    lacked = Some(state.tasks)
                }
                carried => carried?,
            }
            if !state.waits_for.is_empty() {
                waits(&state.waits_for);
            }
            let Some(status) = state.status else { continue };
            // Delivered files no longer count against the quota, so more of the node's may fit now.
            let may_bring_more = status.is_incomplete && files_on_node != Some(status.node_files);
            if !may_bring_more {
                return Ok(PullReport { status: Some(status), ..std::mem::take(&mut self.report) });
            }
            files_on_node = Some(status.node_files);
            request.refresh = true;
        }
    }

    fn carry_out_all(&mut self, tasks: Vec<DepotTask>) -> Result<(), DepotError> {
        for mut task in tasks {
            let done = self.carry_out(&mut task)?;
            self.depot.ask(Ask::Done(DepotDone { task: Some(task), ..done }))?;
        }
        Ok(())
    }

    /// Does one task. It takes the bytes of output out of the task, which is sent back with the result.
    fn carry_out(&mut self, task: &mut DepotTask) -> Result<DepotDone, DepotError> {
        let bytes = match &mut task.what {
            Some(What::Output(piece)) => std::mem::take(&mut piece.bytes),
            _ => Vec::new(),
        };
        if let Some(desk) = &self.desk {
            let (kind, path) = path_used_by(task);
            desk.require_named(nix::unistd::getuid().as_raw(), kind, path)?;
        }
        match &task.what {
            Some(What::Output(piece)) => {
                output::deliver(&self.depot, task, piece.clone(), &bytes, self.state_folder.as_deref())
            }
            Some(What::Verify(expected)) => Ok(location::verify(expected).map(|()| DepotDone::default())?),
            Some(What::Delivery(delivery)) => self.deliver(task, delivery),
            Some(What::Send(copy)) if !copy.data_folder.is_empty() => self.send_data_folder(&copy.data_folder),
            Some(What::Send(copy)) => self.send_copy(task, copy),
            None => Err(DepotError::Invalid("this version of gpunion does not support the depot's request".to_owned())),
        }
    }

    fn deliver(&mut self, task: &DepotTask, delivery: &DepotDelivery) -> Result<DepotDone, DepotError> {
        check_names(delivery)?;
        let workspace = list::as_path(&task.path);
        if !delivery.is_merged {
            let mut source = (self.equip)(Depot::for_job(&self.socket, task.job_id, 0)?);
            let sent = list::fetch(&mut source, name(&delivery.sent)?)?;
            let before = list::fetch(&mut source, name(&delivery.before)?)?;
            let after = list::fetch(&mut source, name(&delivery.after)?)?;
            let interim = fetch_if_named(&mut source, &delivery.interim)?;
            let restorable = fetch_if_named(&mut source, &delivery.restorable)?;
            let order = MergeOrder {
                workspace,
                state_folder: self.state_folder.as_deref(),
                job_id: task.job_id,
                label: &delivery.label,
                umask: task.umask,
                sent: &sent,
                before: &before,
                after: &after,
                interim: delivery.is_periodic.then_some(&interim),
                restorable: &restorable,
                copied_ms: Some(delivery.copied_ms),
                is_other_folder: delivery.is_other_folder,
                diversions: &delivery.diversions,
                may_append: true,
            };
            let report = merge::merge(&order, &mut source)?;
            for restored_size in report.restored_sizes {
                self.count_arrival(restored_size);
            }
            let mut diversions = report.diversions;
            let has_more_diversions = truncate_diversions(&mut diversions);
            let notes = self.count_arrivals(&before, &after, report.notes);
            let after = delivery.after.clone();
            self.depot.ask(Ask::Merged(DepotMerged {
                job_id: task.job_id,
                after,
                notes,
                diversions,
                has_more_diversions,
            }))?;
        }
        // The journal is removed only once the depot has recorded the merge. Otherwise a sync agent that is killed in
        // between would merge again, and append the same lines twice.
        merge::tidy(workspace, self.state_folder.as_deref(), task.job_id)?;
        Ok(DepotDone::default())
    }

    fn count_arrival(&mut self, bytes: u64) {
        self.report.files += 1;
        self.report.bytes = self.report.bytes.saturating_add(bytes);
    }

    /// Adds a delivery to the report of a pull, and returns the notes that are passed on to the depot.
    fn count_arrivals(&mut self, before: &FileList, after: &FileList, mut notes: Vec<String>) -> Vec<String> {
        for entry in list::with_new_contents(before, after).into_iter().filter(|entry| entry.kind() != Kind::Folder) {
            self.count_arrival(entry.size);
        }
        self.report.notes.extend(notes.iter().cloned());
        if notes.len() > NOTES_MAX {
            let more = notes.split_off(NOTES_MAX).len();
            notes.push(format!(
                "and similar notes for {more} more files; the names of the job's versions end in .job-…"
            ));
        }
        notes
    }

    /// Sends a data folder of which the depot has lost something. The depot checks whether it is still the same.
    fn send_data_folder(&self, path: &str) -> Result<DepotDone, DepotError> {
        let list = data::send_again(&mut Depot::connect(&self.socket)?, Path::new(path))?;
        Ok(DepotDone { list: list.0.to_vec(), ..DepotDone::default() })
    }

    /// Sends a workspace or an image after `sbatch` has exited: the job's dependency is met, or the depot has lost its
    /// copy.
    fn send_copy(&mut self, task: &DepotTask, copy: &DepotCopy) -> Result<DepotDone, DepotError> {
        let root = list::as_path(&task.path);
        let mut depot = Depot::connect(&self.socket)?;
        let (found, notes) = if copy.is_image {
            (walk::walk(root, ListingPurpose::Whole)?, Vec::new())
        } else {
            scan_workspace(&mut depot, task, copy)?
        };
        let sent = send::send_for_user(&mut depot, root, &found, name(&copy.expected).ok(), &mut |_, _| {});
        let list = match sent {
            Err(DepotError::NoRoom(why)) => {
                let amount = size(list::bytes(&found));
                return Err(DepotError::NoRoom(format!("{root:?} has {amount} to send, which do not fit: {why}")));
            }
            sent => sent?,
        };
        Ok(DepotDone { list: list.0.to_vec(), bytes: list::bytes(&found), notes, ..DepotDone::default() })
    }
}

/// Refuses a delivery whose names would lead out of the workspace.
fn check_names(delivery: &DepotDelivery) -> Result<(), DepotError> {
    let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/');
    if delivery.label.contains('/') || !delivery.diversions.iter().all(|diversion| is_name(&diversion.name)) {
        return Err(DepotError::Invalid("the depot has sent a path in place of a file's name".to_owned()));
    }
    Ok(())
}

/// Returns the path that a task reads or writes, and as what a desk's user must have named it.
fn path_used_by(task: &DepotTask) -> (named_path::Kind, &Path) {
    let path = list::as_path(&task.path);
    match &task.what {
        Some(What::Output(_)) => (named_path::Kind::Output, path),
        Some(What::Send(copy)) if !copy.data_folder.is_empty() => {
            (named_path::Kind::Input, Path::new(&copy.data_folder))
        }
        Some(What::Send(copy)) if copy.is_image => (named_path::Kind::Input, path),
        // No desk is asked whether it has another machine's folder, and nobody names an empty path.
        Some(What::Verify(_)) | None => (named_path::Kind::Workspace, Path::new("")),
        Some(What::Delivery(_) | What::Send(_)) => (named_path::Kind::Workspace, path),
    }
}

/// Fetches a list. An empty name means an empty list.
fn fetch_if_named(source: &mut Depot, list_name: &[u8]) -> Result<FileList, DepotError> {
    if list_name.is_empty() {
        return Ok(FileList::default());
    }
    Ok(list::fetch(source, name(list_name)?)?)
}

/// Lists a workspace. Also returns lines on the files that the list should have and lacks.
fn scan_workspace(
    depot: &mut Depot,
    task: &DepotTask,
    copy: &DepotCopy,
) -> Result<(FileList, Vec<String>), DepotError> {
    let returned = returned::of_job(depot, task.job_id)?;
    let root = list::as_path(&task.path);
    let data_folders: Vec<PathBuf> = copy.job_folders.iter().map(PathBuf::from).collect();
    let mut found = outgoing::scan_with_data(root, &returned, &data_folders)?;
    returned::check_size(root, &found.list, &returned, &depot.terms()?)?;
    let mut notes = Vec::from_iter(returned::fit_into_quota(depot, root, &mut found)?);
    notes.extend(found.git_problems);
    Ok((found.list, notes))
}

/// Cuts the diversions to what the depot remembers. Returns true if some were cut.
fn truncate_diversions(diversions: &mut Vec<DepotDiversion>) -> bool {
    let mut bytes = 0;
    let first_beyond = diversions.iter().position(|diversion| {
        bytes += diversion.encoded_len();
        bytes > DIVERSIONS_MAX_BYTES
    });
    if let Some(count) = first_beyond {
        diversions.truncate(count);
    }
    first_beyond.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_in_a_delivery_leads_out_of_the_workspace() {
        let rows =
            [("7_1", "out.job-7_1", true), ("7/../../x", "a", false), ("7", "..", false), ("7", "../.bashrc", false)];
        for (label, name, is_valid) in rows {
            let diversions = vec![DepotDiversion { path: "out".into(), name: name.into() }];
            let delivery = DepotDelivery { label: label.to_owned(), diversions, ..DepotDelivery::default() };
            assert_eq!(check_names(&delivery).is_ok(), is_valid, "{label} {name}");
        }
    }
}
