//! Writes a node's reports into the log in the order in which the node sent them.
//!
//! Entries that are proposed at the same time may overtake one another, and an older checkpoint would then replace a
//! newer one. So each node has one task, which waits for each proposal before it makes the next.

use std::time::Duration;

use gpun_core::{Command, NodeId, Outcome, command::JobReport};
use gpun_proto::pb::{self, to_node};
use gpun_raft_store::ProposeError;
use tokio::sync::mpsc;

/// Most reports in one command. An honest node sends no more than this in one message.
const REPORTS_PER_COMMAND_MAX: usize = 1000;
/// Most messages that share one acknowledgement.
const MESSAGES_PER_ROUND_MAX: usize = 1000;
const PROPOSE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The decoded reports of one message from a node.
pub(super) struct ReportBatch {
    /// The node's number for the message. An acknowledgement of that number also covers all earlier ones.
    pub number: u64,
    pub reports: Vec<JobReport>,
    /// The stream on which the message came, and on which it is acknowledged.
    pub to_node: mpsc::Sender<pb::ToNode>,
}

/// Records and acknowledges batches until their sender is dropped. Batches that arrive during one write share the next.
pub(super) async fn record<F>(
    node: NodeId,
    mut batches: mpsc::UnboundedReceiver<ReportBatch>,
    propose: impl Fn(Command) -> F,
) where
    F: Future<Output = Result<Outcome, ProposeError>>,
{
    let mut waiting = Vec::new();
    'next_round: while batches.recv_many(&mut waiting, MESSAGES_PER_ROUND_MAX).await > 0 {
        let Some(last) = waiting.last() else { continue };
        let number = last.number;
        let to_node = last.to_node.clone();
        let reports: Vec<JobReport> = waiting.drain(..).flat_map(|batch| batch.reports).collect();
        for chunk in reports.chunks(REPORTS_PER_COMMAND_MAX) {
            while let Err(error) = propose(Command::Report { node, reports: chunk.to_vec() }).await {
                tracing::warn!(node = node.0, %error, "cannot record a node's reports; retrying");
                tokio::time::sleep(PROPOSE_RETRY_INTERVAL).await;
                if to_node.is_closed() {
                    // The node sends them again on its next stream. No later number of this stream may reach it.
                    continue 'next_round;
                }
            }
        }
        // The send has its own task, so that a stream which the node does not read cannot delay its next stream.
        let acknowledgement = pb::ToNode { message: Some(to_node::Message::ReportsTaken(number)) };
        tokio::spawn(async move { to_node.send(acknowledgement).await });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use gpun_core::{Attempt, JobId, TimeMs, command::JobEvent};

    use super::*;

    #[tokio::test]
    async fn reports_reach_the_log_in_their_order_before_they_are_acknowledged() {
        let (to_node, mut acknowledged) = mpsc::channel(8);
        let (sender, messages) = mpsc::unbounded_channel();
        let send = move |job: u32| {
            let report =
                JobReport { job: JobId(job), attempt: Attempt(1), event: JobEvent::Launched { at: TimeMs(1) } };
            sender
                .send(ReportBatch { number: job.into(), reports: vec![report], to_node: to_node.clone() })
                .ok()
                .unwrap();
        };
        send(1);
        // Two more arrive while the first is being written.
        let send = Mutex::new(Some(send));
        let log = Mutex::new(Vec::new());
        let propose = async |command| {
            if let Some(send) = send.lock().unwrap().take() {
                send(2);
                send(3);
            }
            tokio::task::yield_now().await;
            let Command::Report { reports, .. } = command else { panic!("{command:?}") };
            log.lock().unwrap().push(reports.iter().map(|report| report.job.0).collect::<Vec<_>>());
            Ok(Outcome::Done { count: 1 })
        };
        record(NodeId(1), messages, &propose).await;
        assert_eq!(*log.lock().unwrap(), [vec![1], vec![2, 3]]);
        for number in [1, 3] {
            assert_eq!(acknowledged.recv().await.unwrap().message, Some(to_node::Message::ReportsTaken(number)));
        }
    }
}
