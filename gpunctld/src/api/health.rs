//! The facts about the depot and the nodes that both the metrics and the operators' page show.

use std::{
    io::{self, Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use gpun_core::node::{Liveness, Node};
use gpun_depot::client::read_frame;
use gpun_proto::{
    pb::{DepotAnswer, DepotAsk, DepotCopyState, DepotNothing, depot_ask::Ask},
    step::{frame, with_short_path},
};
use prost::Message;
use tokio::task::spawn_blocking;

/// How long the depot may take to give its state. The other facts must not fail because its controller is down.
const STATE_WAIT: Duration = Duration::from_secs(2);

/// Returns whether a node is down or drained.
pub(super) fn is_out_of_service(node: &Node) -> bool {
    !node.is_gone() && (node.drain.is_some() || (node.liveness != Liveness::Up && !is_with_owner(node)))
}

/// Returns whether an owner has taken the whole machine back, and so may also switch it off.
pub(super) fn is_with_owner(node: &Node) -> bool {
    node.inventory.taken_back.as_ref().is_some_and(|notice| notice.gpus.is_empty())
}

pub(super) async fn depot_state(socket: PathBuf) -> Option<DepotCopyState> {
    ask_depot(socket, Ask::CopyState(DepotNothing {}), STATE_WAIT).await
}

/// Asks the depot as a client does, because another controller may keep it. Returns `None` if it does not answer.
pub(super) async fn ask_depot<M: Message + Default + 'static>(socket: PathBuf, ask: Ask, wait: Duration) -> Option<M> {
    let answered = spawn_blocking(move || call(&socket, ask, wait)).await.unwrap_or_else(|error| Err(error.into()));
    answered.inspect_err(|error| tracing::debug!(%error, "cannot ask the depot about itself")).ok()
}

fn call<M: Message + Default>(socket: &Path, ask: Ask, wait: Duration) -> io::Result<M> {
    let mut stream = with_short_path(socket, UnixStream::connect)?;
    stream.set_read_timeout(Some(wait))?;
    stream.write_all(&frame(&DepotAsk { ask: Some(ask) }))?;
    let answer: DepotAnswer = read_frame(&mut stream)?;
    if !answer.refusal.is_empty() {
        return Err(io::Error::other(answer.refusal));
    }
    let mut body = Vec::new();
    stream.take(answer.size).read_to_end(&mut body)?;
    Ok(M::decode(&*body)?)
}
