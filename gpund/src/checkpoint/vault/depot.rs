//! A sealed job's vault in the depot: labs have firewalls, and switch their machines off.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use blake3::Hash;
use gpun_depot::client::{Depot, patiently};
use gpun_proto::pb::depot_object::Act;
use gpun_proto::pb::{DepotAnswer, DepotObject, depot_ask::Ask};

/// How long a request is sent again to a depot that is away: an owner waits for it.
const AGAIN: Duration = Duration::from_secs(15);

/// The way there, with the connections that are free.
#[derive(Clone, Debug)]
pub struct JobShelf {
    socket: PathBuf,
    job: (u32, u32),
    free: Arc<Mutex<Vec<Depot>>>,
}

impl JobShelf {
    /// For a job and its attempt. Nothing is asked yet.
    pub fn new(socket: PathBuf, job: (u32, u32)) -> Self {
        Self { socket, job, free: Arc::default() }
    }

    /// Sends one request with `bytes`, and gives the answer with at most `longest` bytes.
    pub fn ask(
        &self,
        act: Act,
        (kind, name): (&str, Option<&Hash>),
        bytes: &[u8],
        longest: u64,
    ) -> io::Result<(DepotAnswer, Vec<u8>)> {
        let name = name.map(|name| name.as_bytes().to_vec()).unwrap_or_default();
        let object = DepotObject { act: act.into(), kind: kind.to_owned(), name, size: bytes.len() as u64 };
        let free = || self.free.lock().unwrap_or_else(PoisonError::into_inner);
        patiently(AGAIN, || {
            let known = free().pop();
            let mut depot = known.map_or_else(|| Depot::for_job(&self.socket, self.job.0, self.job.1), Ok)?;
            let answer = depot.ask_with(Ask::Object(object.clone()), bytes);
            let answer = answer
                .and_then(|answer| Ok((depot.body(&answer, longest)?, answer)))
                .map(|(body, answer)| (answer, body));
            if answer.as_ref().err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound) {
                free().push(depot);
            }
            answer
        })
    }

    /// The same, beside other work.
    pub async fn call(
        &self,
        act: Act,
        kind: &str,
        name: Option<&Hash>,
        bytes: Vec<u8>,
        longest: u64,
    ) -> io::Result<(DepotAnswer, Vec<u8>)> {
        let (shelf, kind, name) = (self.clone(), kind.to_owned(), name.copied());
        super::blocking(move || shelf.ask(act, (&kind, name.as_ref()), &bytes, longest)).await
    }
}
