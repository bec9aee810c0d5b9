//! The way to this node's steps for those who can't dial it: the node dials the controller, and both pass on what the other end of
//! the connection says.

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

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

type Problem = Box<dyn std::error::Error + Send + Sync>;

/// As long as srun looks for a way after one has broken. The step shall not take that for srun's end.
const HOLD: Duration = Duration::from_secs(60);

/// Opens the relay that the controller asked for, and stays until both ends have closed. It leads to the socket of this node's steps,
/// where the caller has to prove that a step is its own.
pub async fn carry(controller: String, tls: Tls, asked: OpenRelay, steps_at: SocketAddr) {
    let mut step = match TcpStream::connect(steps_at).await {
        Ok(step) => step,
        Err(error) => return tracing::warn!(%error, "cannot connect to the socket of this node's steps"),
    };
    if let Err(error) = pass_on(&controller, &tls, asked, &mut step).await {
        tracing::debug!(%error, "a relay broke");
        sleep(HOLD).await;
    }
    let _ = setsockopt(&step, Linger, &libc::linger { l_onoff: 0, l_linger: 0 });
}

async fn pass_on(controller: &str, tls: &Tls, asked: OpenRelay, step: &mut TcpStream) -> Result<(), Problem> {
    step.set_nodelay(true)?;
    // If this daemon dies, the step has to see a broken connection, after which srun may return, and not srun's end.
    setsockopt(step, Linger, &libc::linger { l_onoff: 1, l_linger: 0 })?;
    let mut client = connect_link(controller, tls).await?;
    let (pieces, outbound) = channel(RELAYED_MAX);
    pieces.send(Relayed { number: asked.number, ..Relayed::default() }).await?;
    let mut inbound = client.relay(ReceiverStream::new(outbound)).await?.into_inner();
    let (from_step, to_step) = step.split();
    let mut back = pin!(relay::receive(&mut inbound, to_step));
    tokio::select! {
        // srun has left, and waits for nothing more.
        left = &mut back => left?,
        ended = relay::send(from_step, pieces, |piece| piece) => {
            ended?;
            // The step's last output is under way until srun has closed too.
            back.await?;
        }
    }
    Ok(())
}
