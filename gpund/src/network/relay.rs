//! Connects an srun to this node's steps when it cannot dial the node. The node dials the controller instead, and both
//! forward the bytes of their end of the connection. Another node reaches this one's checkpoints in the same way.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use gpun_host::log::Discard as _;
use gpun_proto::background::TrafficClass;
use gpun_proto::client::connect_link;
use gpun_proto::pb::{OpenRelay, Relayed};
use gpun_proto::relay;
use gpun_proto::step::RELAYED_MAX;
use gpun_proto::trust::Tls;
use nix::sys::socket::{setsockopt, sockopt::Linger};
use tokio::net::TcpStream;
use tokio::sync::mpsc::channel;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;

type RelayError = Box<dyn std::error::Error + Send + Sync>;

/// How long the connection to the step is kept after a relay has broken. srun tries to reconnect for that long, and the
/// step must not conclude meanwhile that srun has exited.
const RECONNECT_WAIT: Duration = Duration::from_secs(60);

/// Opens the relay that the controller asked for, and runs it until both ends have closed. The relay leads to this
/// node's socket for steps, where the caller still has to prove that a step is its own.
pub(crate) async fn carry(controller: String, tls: Tls, request: OpenRelay, steps_at: SocketAddr) {
    let mut step = match TcpStream::connect(steps_at).await {
        Ok(step) => step,
        Err(error) => return tracing::warn!(%error, "cannot connect to the socket of this node's steps"),
    };
    let class = if request.is_for_checkpoint { TrafficClass::Background } else { TrafficClass::Normal };
    if let Err(error) = relay_both_ways(&controller, &tls.with_class(class), request, &mut step).await {
        tracing::debug!(%error, "a relay connection failed");
        // A node that fetches a checkpoint begins anew on its next connection.
        if class == TrafficClass::Normal {
            sleep(RECONNECT_WAIT).await;
        }
    }
    // From here on, closing the connection is an orderly end.
    setsockopt(&step, Linger, &libc::linger { l_onoff: 0, l_linger: 0 }).log_err();
}

async fn relay_both_ways(
    controller: &str,
    tls: &Tls,
    request: OpenRelay,
    step: &mut TcpStream,
) -> Result<(), RelayError> {
    step.set_nodelay(true)?;
    // If this daemon dies, the connection must be reset. The step then waits for srun to return, whereas an orderly end
    // would mean that srun has exited.
    setsockopt(step, Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
    let mut client = connect_link(controller, tls).await?;
    let (pieces, outbound) = channel(RELAYED_MAX);
    pieces.send(Relayed { number: request.number, ..Relayed::default() }).await?;
    let mut inbound = client.relay(ReceiverStream::new(outbound)).await?.into_inner();
    let (from_step, to_step) = step.split();
    let mut from_srun = pin!(relay::receive(&mut inbound, to_step));
    tokio::select! {
        // srun has left, and waits for nothing more.
        left = &mut from_srun => left?,
        ended = relay::send(from_step, pieces, |piece| piece) => {
            ended?;
            // The step's last output is under way until srun has closed too.
            from_srun.await?;
        }
    }
    Ok(())
}
