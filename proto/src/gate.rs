//! The client of this machine's web proxy, `gpun-gate`.

use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

use crate::{
    pb::{Publish, Published},
    step::{FrameReader, GATE_SOCKET, frame, with_short_path},
};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's refusal of a request for a proxy that it does not have.
pub const ABSENT: &str = "no web proxy is running there";

/// Returns the name under which a job's notebook is published. The dashboard finds the notebook by it.
pub fn notebook_name(job_id: u32) -> String {
    format!("lab{job_id}")
}

/// Returns whether a proxy listens in `folder`.
pub fn is_listening(folder: &Path) -> bool {
    with_short_path(&folder.join(GATE_SOCKET), UnixStream::connect).is_ok()
}

/// Sends a request to the proxy that listens in `folder`. Returns `None` if none does. A refusal is returned as an
/// error, and so is a revocation for a proxy that has stopped, because that still has the keys.
pub fn ask(folder: &Path, request: &Publish) -> io::Result<Option<Published>> {
    let socket = folder.join(GATE_SOCKET);
    let Ok(mut gate) = with_short_path(&socket, UnixStream::connect) else {
        if request.again.as_ref().is_some_and(|again| again.revokes_all) && socket.exists() {
            let socket = socket.display();
            return Err(io::Error::other(format!("the web proxy has stopped; start it, or else remove {socket}")));
        }
        return Ok(None);
    };
    gate.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let mut bytes = Vec::new();
    let asked = gate.write_all(&frame(request)).and_then(|()| gate.read_to_end(&mut bytes));
    asked.map_err(|error| io::Error::other(format!("the web proxy did not answer: {error}")))?;
    let mut frames = FrameReader::default();
    frames.push(&bytes);
    match frames.next_message::<Published>().map_err(io::Error::other)? {
        Some(answer) if answer.refusal.is_empty() => Ok(Some(answer)),
        Some(answer) => Err(io::Error::other(answer.refusal)),
        None => Err(io::Error::other("the web proxy gave no answer")),
    }
}
