//! What a supervisor does for a sealed job besides: it keeps its network and its courier, and gives its files back at its end.

use std::path::Path;
use std::time::Duration;

use gpun_node::phase::{ExitKind, ExitRecord, Leaving};

use super::Supervisor;
use crate::container::network::Network;
use crate::container::runtime_error::last_line;
use crate::launch::error::PrepareError;
use crate::launch::shim_mode::ShimMode;
use crate::shim::workspace;

/// Between two looks at the firewall's rules, which a reload of the lab's own removes.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// After so many looks, a child that has died is started again.
const START_AGAIN: u32 = 10;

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
        self.beside.pasta = network.connect().map_err(no_network)?;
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

    /// Sends the files and the rest of the output of a sealed job of which no process is left. One whose results are lost has failed.
    pub(super) fn give_back(&mut self, record: &mut ExitRecord) {
        for pid in [self.beside.pasta.take(), self.beside.courier.take()].into_iter().flatten() {
            let _ = self.sys.kill(pid, libc::SIGKILL);
        }
        if self.spec.sealed.is_none() || record.started_ms == 0 {
            return;
        }
        // A checkpoint has its own copy, and an error would be no reason to lose it.
        let is_saved = matches!(record.leaving, Some(Leaving::Saved { .. }));
        let words = record.oom.then_some("the job has run out of memory").or(record.reason.as_deref());
        if let Some(words) = words.filter(|_| record.leaving.is_none()) {
            workspace::add_line(&self.dir, &self.spec, words);
        }
        let arguments = [ShimMode::Return.word(), self.dir.path().to_string_lossy().into_owned()];
        let why = match self.sys.run(Path::new("/proc/self/exe"), &arguments) {
            Ok((true, _)) => return,
            _ if is_saved => return,
            Ok((false, said)) => last_line(&said).trim_start_matches("gpund-shim: ").to_owned(),
            Err(error) => error.to_string(),
        };
        (record.kind, record.reason) = (ExitKind::LaunchFailed, Some(format!("its results cannot be kept: {why}")));
    }
}
