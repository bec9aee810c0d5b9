//! Keeps a sync agent from writing once the depot may have given its jobs to another machine.
//!
//! The agent works only under a lease, and has the kernel kill it when that expires. This also ends an agent that is
//! stopped, or waits for a file server. The lease counts from before the request, so it expires here first.

use std::{
    io,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::Duration,
};

use gpun_proto::pb::{DepotAnswer, DepotNothing, depot_ask::Ask};
use nix::{
    sys::{
        signal::{SigEvent, SigevNotify, Signal},
        timer::{Expiration, Timer, TimerSetTimeFlags},
    },
    time::ClockId,
};

use crate::{client::Depot, error::DepotError};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The connection that holds an agent's claims. The thread that renews the lease uses it too.
#[derive(Clone)]
pub(super) struct SharedDepot(Arc<Mutex<Depot>>);

impl SharedDepot {
    pub(super) fn new(depot: Depot) -> Self {
        Self(Arc::new(Mutex::new(depot)))
    }

    pub(super) fn with<T>(&self, exchange: impl FnOnce(&mut Depot) -> T) -> T {
        exchange(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn ask(&self, ask: Ask) -> io::Result<DepotAnswer> {
        self.with(|depot| depot.ask(ask))
    }

    /// Runs `work` under a lease. The whole process is killed if the lease expires before `work` returns.
    pub(super) fn under_lease(&self, work: impl FnOnce() -> Result<(), DepotError> + Send) -> Result<(), DepotError> {
        let kill = SigEvent::new(SigevNotify::SigevSignal { signal: Signal::SIGKILL, si_value: 0 });
        let mut timer = Timer::new(ClockId::CLOCK_BOOTTIME, kill).map_err(io::Error::from)?;
        self.renew(&mut timer)?;
        let (sender, outcome) = mpsc::channel();
        // The scope waits for `work` also after a failed renewal, and the timer runs until then.
        thread::scope(|scope| {
            thread::Builder::new().spawn_scoped(scope, move || sender.send(work()))?;
            loop {
                match outcome.recv_timeout(RENEWAL_INTERVAL) {
                    Ok(result) => return result,
                    Err(RecvTimeoutError::Timeout) => self.renew(&mut timer)?,
                    Err(error) => return Err(io::Error::other(error).into()),
                }
            }
        })
    }

    fn renew(&self, timer: &mut Timer) -> io::Result<()> {
        let asked = ClockId::CLOCK_BOOTTIME.now()?;
        let lease = Duration::from_millis(self.ask(Ask::Lease(DepotNothing {}))?.lease_ms);
        Ok(timer.set(Expiration::OneShot(asked + lease.into()), TimerSetTimeFlags::TFD_TIMER_ABSTIME)?)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        env,
        io::Write,
        os::unix::{net::UnixListener, process::ExitStatusExt},
        process::{Command, Stdio},
    };

    use gpun_proto::pb::DepotAsk;

    use super::*;
    use crate::client::read_frame;

    /// A failure kills the test's process.
    #[test]
    fn work_outlasts_the_lease_under_which_it_began() {
        const FIRST_LEASE_MS: u64 = 6000;
        let temp = tempfile::tempdir().unwrap();
        let socket = temp.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let depot = SharedDepot::new(Depot::connect(&socket).unwrap());
        let (mut stream, _) = listener.accept().unwrap();
        thread::spawn(move || {
            let mut lease_ms = FIRST_LEASE_MS;
            while read_frame::<DepotAsk>(&mut stream).is_ok() {
                stream
                    .write_all(&gpun_proto::step::frame(&DepotAnswer { lease_ms, ..DepotAnswer::default() }))
                    .unwrap();
                lease_ms = 120_000;
            }
        });
        let work = || {
            thread::sleep(Duration::from_millis(FIRST_LEASE_MS + 500));
            Ok(())
        };
        depot.under_lease(work).unwrap();
    }

    #[test]
    fn an_agent_is_killed_when_its_lease_expires_even_if_it_is_stopped() {
        const SOCKET_VARIABLE: &str = "GPUN_TEST_LEASE_SOCKET";
        if let Some(socket) = env::var_os(SOCKET_VARIABLE) {
            let depot = SharedDepot::new(Depot::connect(socket.as_ref()).unwrap());
            return depot
                .under_lease(|| Ok(nix::sys::signal::raise(Signal::SIGSTOP).map_err(io::Error::from)?))
                .unwrap();
        }
        let temp = tempfile::tempdir().unwrap();
        let socket = temp.path().join("socket");
        let listener = UnixListener::bind(&socket).unwrap();
        let mut command = Command::new(env::current_exe().unwrap());
        let mut agent =
            command.arg("an_agent_is_killed_when").env(SOCKET_VARIABLE, &socket).stdout(Stdio::null()).spawn().unwrap();
        let (mut stream, _) = listener.accept().unwrap();
        stream.write_all(&gpun_proto::step::frame(&DepotAnswer { lease_ms: 300, ..DepotAnswer::default() })).unwrap();
        assert_eq!(agent.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
    }
}
