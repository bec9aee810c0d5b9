//! The way to this node's steps for those who can't dial it: the node dials the controller, and both pass on what the other end of
//! the connection says.

use std::net::SocketAddr;
use std::time::Duration;

use gpun_proto::client::connect_link;
use gpun_proto::pb::{OpenRelay, Relayed};
use gpun_proto::step::{PIECE_BYTES, RELAYED_MAX};
use gpun_proto::trust::Tls;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc::channel;
use tokio::time::sleep;
use tokio_stream::wrappers::ReceiverStream;

type Problem = Box<dyn std::error::Error + Send + Sync>;

/// As long as srun looks for a way after one has broken. The step shall not take that for srun's end.
const HOLD: Duration = Duration::from_secs(60);

/// Opens the relay that the controller asked for, and stays until both ends have closed. It leads to the door of this node's steps,
/// where whoever comes has to prove that a step is theirs.
pub async fn carry(controller: String, tls: Tls, asked: OpenRelay, steps_at: SocketAddr) {
    let mut step = match TcpStream::connect(steps_at).await {
        Ok(step) => step,
        Err(error) => return tracing::warn!(%error, "the door of this node's steps can't be reached"),
    };
    if let Err(error) = pass_on(&controller, &tls, asked, &mut step).await {
        tracing::debug!(%error, "a relay broke");
        sleep(HOLD).await;
    }
}

async fn pass_on(controller: &str, tls: &Tls, asked: OpenRelay, step: &mut TcpStream) -> Result<(), Problem> {
    step.set_nodelay(true)?;
    let mut client = connect_link(controller, tls).await?;
    let (pieces, outbound) = channel(RELAYED_MAX);
    pieces.send(Relayed { number: asked.number, ..Relayed::default() }).await?;
    let mut inbound = client.relay(ReceiverStream::new(outbound)).await?.into_inner();
    let (mut from_step, mut to_step) = step.split();
    let out = async move {
        let mut buffer = vec![0; PIECE_BYTES];
        loop {
            // A step that closes in the middle of a word has ended too.
            let read = from_step.read(&mut buffer).await.unwrap_or(0);
            pieces.send(Relayed { bytes: buffer[..read].to_vec(), end: read == 0, ..Relayed::default() }).await?;
            if read == 0 {
                return Ok::<_, Problem>(());
            }
        }
    };
    let back = async move {
        while let Some(piece) = inbound.message().await? {
            // Nobody reads any more where the step has ended.
            let _ = to_step.write_all(&piece.bytes).await;
            if piece.end {
                let _ = to_step.shutdown().await;
                return Ok(true);
            }
        }
        Err::<bool, Problem>("the controller closed".into())
    };
    tokio::pin!(out, back);
    tokio::select! {
        // srun has left, and waits for nothing more.
        left = &mut back => left.map(|_| ()),
        ended = &mut out => {
            ended?;
            // What was said last is under way until srun has closed too.
            back.await.map(|_| ())
        }
    }
}
