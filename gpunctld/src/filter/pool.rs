//! Starts the processes that run the script, hands calls to them, and kills those that take too long.
//!
//! A lasting process takes the calls in turn. A call that it keeps waiting gets a process of its own.
//! A user has one call in progress at a time, so a user whose jobs make the script hang occupies only one process.

use std::{
    collections::HashMap,
    io,
    os::fd::OwnedFd,
    process::Stdio,
    sync::{Arc, Weak},
    time::Duration,
};

use gpun_host::log::Discard as _;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, BufReader},
    net::UnixStream,
    process::{Child, Command},
    sync::{Mutex, Semaphore, SemaphorePermit},
};

use super::{
    TIME_LIMIT, child,
    wire::{self, Call, Datum, Reply, Verdict},
};

/// How long a call waits for the lasting process.
const PATIENCE: Duration = Duration::from_millis(200);
/// The most processes beside the lasting one.
const SPARES_MAX: usize = 7;

/// Answers the script's questions, which have a topic and a key.
pub(crate) type Answerer<'a> = &'a (dyn Fn(&str, &str) -> Datum + Sync);

/// The processes of one leader. None is started before the first call.
pub(crate) struct FilterPool {
    cluster_dir: String,
    lasting: Mutex<Option<FilterProcess>>,
    spares: Semaphore,
    /// The lock of each uid that has calls in progress.
    turns: parking_lot::Mutex<HashMap<u32, Weak<Mutex<()>>>>,
}

impl FilterPool {
    pub(crate) fn new(cluster_dir: String) -> Self {
        Self {
            cluster_dir,
            lasting: Mutex::new(None),
            spares: Semaphore::new(SPARES_MAX),
            turns: parking_lot::Mutex::default(),
        }
    }

    /// Runs the script. If the returned future is dropped meanwhile, the script is killed.
    pub(crate) async fn call(&self, call: &Call, answer: Answerer<'_>) -> Verdict {
        let turn = self.turn_of(call.uid);
        let _turn = turn.lock().await;
        tokio::select! {
            biased;
            mut lasting = self.lasting.lock() => self.call_in(&mut lasting, call, answer).await,
            _permit = self.wait_for_spare() => self.call_in(&mut None, call, answer).await,
        }
    }

    fn turn_of(&self, uid: u32) -> Arc<Mutex<()>> {
        let mut turns = self.turns.lock();
        if let Some(turn) = turns.get(&uid).and_then(Weak::upgrade) {
            return turn;
        }
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = Arc::new(Mutex::new(()));
        turns.insert(uid, Arc::downgrade(&turn));
        turn
    }

    async fn wait_for_spare(&self) -> Option<SemaphorePermit<'_>> {
        tokio::time::sleep(PATIENCE).await;
        self.spares.acquire().await.ok()
    }

    /// Makes the call in the process of `slot`, or in a new one. The process is put back only after a whole exchange.
    async fn call_in(&self, slot: &mut Option<FilterProcess>, call: &Call, answer: Answerer<'_>) -> Verdict {
        if slot.as_mut().is_some_and(FilterProcess::has_exited) {
            *slot = None;
        }
        let mut process = match slot.take().map_or_else(|| FilterProcess::start(&self.cluster_dir), Ok) {
            Ok(process) => process,
            Err(error) => return Verdict::failed(format!("cannot start its process: {error}")),
        };
        let exchanged = tokio::time::timeout(TIME_LIMIT, process.exchange(call, answer)).await;
        match exchanged {
            Ok(Ok(verdict)) => {
                *slot = Some(process);
                verdict
            }
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => Verdict::failed(error),
            Ok(Err(_)) => Verdict::failed("its process ended without an answer"),
            Err(_) => Verdict::failed(format!("it took more than {} seconds", TIME_LIMIT.as_secs())),
        }
    }
}

/// A process that runs the script. Dropping it kills the process and the programs that the script has started.
struct FilterProcess {
    child: Child,
    socket: BufReader<UnixStream>,
}

impl FilterProcess {
    fn start(cluster_dir: &str) -> io::Result<Self> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let socket = BufReader::new(UnixStream::from_std(ours)?);
        let search_path = std::env::var("PATH").unwrap_or_else(|_| "/usr/local/bin:/usr/bin:/bin".to_owned());
        // This is the running version, even if an upgrade has replaced the file.
        let child = Command::new("/proc/self/exe")
            .arg0(child::NAME)
            // Scripts run commands such as `sacctmgr`, which must find this cluster.
            .env("GPUN_DIR", cluster_dir)
            .env("PATH", format!("{cluster_dir}/bin:{search_path}"))
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::from(io::stderr()))
            .process_group(0)
            .spawn()?;
        Ok(Self { child, socket })
    }

    fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    async fn exchange(&mut self, call: &Call, answer: Answerer<'_>) -> io::Result<Verdict> {
        let mut message = wire::frame(call);
        loop {
            self.socket.write_all(&message).await?;
            let mut prefix = [0; 4];
            self.socket.read_exact(&mut prefix).await?;
            let mut body = wire::buffer_for(prefix)?;
            self.socket.read_exact(&mut body).await?;
            match wire::parse::<Reply>(&body)? {
                Reply::Question { topic, key } => message = wire::frame(&answer(&topic, &key)),
                Reply::Done(verdict) => return Ok(verdict),
            }
        }
    }
}

impl Drop for FilterProcess {
    fn drop(&mut self) {
        // A process that has been waited for has no id, so no other process that got the same id is hit.
        if let Some(id) = self.child.id() {
            killpg(Pid::from_raw(id as i32), Signal::SIGKILL).log_err();
        }
    }
}
