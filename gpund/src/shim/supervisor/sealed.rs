//! What a supervisor does for a sealed job besides: it keeps its network and its courier, and gives its files back at its end.

use std::path::Path;
use std::time::Duration;

use gpun_node::agent::Cause;
use gpun_node::phase::{ExitKind, ExitRecord, Leaving};
use gpun_proto::pb::DepotOccasion;

use super::Supervisor;
use crate::container::helpers::HelperGroup;
use crate::container::network::Network;
use crate::container::runtime_error::last_line;
use crate::launch::attempts::{end_cause, is_preempted};
use crate::launch::error::PrepareError;
use crate::launch::parcel::{Parcel, running_attempt};
use crate::launch::shim_mode::ShimMode;
use crate::launch::spec::SEALING_PROOF;
use crate::shim::workspace;

/// Between two looks at the firewall's rules, which a reload of the lab's own removes.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// After so many looks, a child that has died is started again.
const START_AGAIN: u32 = 10;

/// How long the files of a job that has to leave wait for the depot before its end is reported.
const EVICTED_WAIT: Duration = Duration::from_secs(15);

/// How long the files of any job wait for a depot of version 20, which takes none after the end is reported.
const OLD_DEPOT_WAIT: Duration = Duration::from_secs(3600);

/// What lives beside a sealed job.
#[derive(Default)]
pub(super) struct Beside {
    network: Option<Network>,
    pasta: Option<i32>,
    courier: Option<i32>,
    looks: u32,
}

impl Beside {
    /// True if that child was one of them.
    pub(super) fn ended(&mut self, pid: i32) -> bool {
        [&mut self.pasta, &mut self.courier].into_iter().any(|child| child.take_if(|have| *have == pid).is_some())
    }
}

fn no_network(error: std::io::Error) -> PrepareError {
    PrepareError::node(format!("cannot give the job a network: {error}"))
}

impl Supervisor<'_> {
    /// Makes a sealed job's network, once its container is prepared.
    pub(super) fn open_network(&mut self) -> Result<(), PrepareError> {
        let Some(sealed) = &self.spec.sealed else { return Ok(()) };
        let network = Network::new(&self.spec, sealed).map_err(no_network)?;
        let connected = network.connect();
        if connected.is_err() {
            let _ = self.sys.remove_file(&sealed.stage.with_file_name(SEALING_PROOF));
        }
        self.beside.pasta = connected.map_err(no_network)?;
        self.beside.network = Some(network);
        Ok(())
    }

    /// Starts a child that makes, saves or restores the job's processes, in the job's network.
    pub(super) fn in_network(&self, start: impl FnOnce() -> Result<i32, PrepareError>) -> Result<i32, PrepareError> {
        match &self.beside.network {
            Some(network) => network.inside(start).map_err(|error| PrepareError::node(error.to_string()))?,
            None => start(),
        }
    }

    /// Keeps the firewall's rules, pasta and the courier. Gives when that is to be done again.
    pub(in crate::shim) fn look_beside(&mut self) -> Duration {
        let Some(network) = &self.beside.network else { return Duration::MAX };
        // Without the rules the job has no way out.
        if let (Some(pasta), Err(error)) = (self.beside.pasta, self.beside.pasta.map_or(Ok(()), |_| network.guard())) {
            super::log(&format!("the job's network is cut: {error}"));
            let _ = self.sys.kill(pasta, libc::SIGKILL);
        }
        self.beside.looks += 1;
        if self.beside.looks.is_multiple_of(START_AGAIN) && self.beside.pasta.is_none() {
            if let Some(message) = network.last_message() {
                super::log(&format!("pasta has ended; it last said: {message}"));
            }
            match network.connect() {
                Ok(pasta) => self.beside.pasta = pasta,
                Err(error) => super::log(&no_network(error).reason),
            }
        }
        if !self.spec.has_depot() {
            return LOOK_EVERY;
        }
        // A short job needs none: its end sends all.
        if self.beside.looks % START_AGAIN == 4 && self.beside.courier.is_none() && self.child.is_none() {
            self.beside.courier = self.start_own(ShimMode::Courier, &[]).ok();
        }
        LOOK_EVERY
    }

    /// Moves the files of a sealed job, of which no process is left, into the node's outbox. The daemon sends them from there.
    pub(super) fn give_back(&mut self, record: &mut ExitRecord) {
        for pid in [self.beside.pasta.take(), self.beside.courier.take()].into_iter().flatten() {
            let _ = self.sys.kill(pid, libc::SIGKILL);
        }
        let is_announced = running_attempt(&self.dir, &self.spec, self.dir.path()).files.ticket().is_some();
        let occasion = self.occasion(record);
        if self.spec.sealed.is_none() || (occasion == DepotOccasion::NotStarted && !is_announced) {
            return;
        }
        let words = if record.oom { Some("the job has run out of memory") } else { record.reason.as_deref() };
        if let (Some(words), None) = (words, &record.leaving) {
            workspace::add_line(&self.dir, &self.spec, words);
        }
        let problem = match Parcel::pack(&self.dir, occasion) {
            Err(error) => Some(error.to_string()),
            Ok(parcel) if !is_announced => self.send_now(&parcel, OLD_DEPOT_WAIT).err(),
            Ok(parcel) => {
                // The owner may switch the machine off as soon as the drain returns. What is not sent now is sent later.
                // After a preemption the machine stays, and another job waits for these CPUs and GPUs.
                if matches!(occasion, DepotOccasion::Saved | DepotOccasion::Evicted) && !is_preempted(&self.dir) {
                    let _ = self.send_now(&parcel, EVICTED_WAIT);
                }
                None
            }
        };
        // A job whose results are missing must not count as completed. A checkpoint has its own copy of them.
        if let (Some(problem), true) = (problem, occasion != DepotOccasion::Saved) {
            record.kind = ExitKind::NodeFailed;
            record.reason = Some(format!("{} cannot pass on its results: {problem}", self.spec.node_name));
        }
    }

    fn occasion(&self, record: &ExitRecord) -> DepotOccasion {
        match record.leaving {
            _ if record.started_ms == 0 => DepotOccasion::NotStarted,
            Some(Leaving::Saved { .. }) => DepotOccasion::Saved,
            Some(_) => DepotOccasion::Evicted,
            None if end_cause(&self.dir) == Some(Cause::Released) => DepotOccasion::Evicted,
            None => DepotOccasion::Ended,
        }
    }

    /// Sends a parcel before the attempt's end is reported. The error says why some of it is left.
    fn send_now(&self, parcel: &Parcel, patience: Duration) -> Result<(), String> {
        let shim = Path::new("/proc/self/exe");
        let command = workspace::send_command(shim, parcel, patience, &self.spec.cgroup_parent, HelperGroup::Large);
        let ran = command.and_then(|mut command| command.output()).map_err(|error| error.to_string())?;
        if ran.status.success() {
            return Ok(());
        }
        if ran.stderr.is_empty() {
            return Err("the depot has no room for all of them".to_owned());
        }
        Err(last_line(&String::from_utf8_lossy(&ran.stderr)).trim_start_matches("gpund-shim: ").to_owned())
    }
}
