//! Writes a node's reports into the log in the order in which the node sent them. Entries that are proposed at the same time may
//! overtake one another, and an older checkpoint would then replace a newer one.

use std::time::Duration;

use gpun_core::{Command, NodeId, Outcome, command::JobReport};
use gpun_proto::pb::{self, to_node};
use gpun_raft_store::ProposeError;
use tokio::sync::mpsc;

/// Reports in one command at most: as many as an honest node sends together.
const REPORTS_TOGETHER: usize = 1000;
/// Messages that are taken together at most.
const MESSAGES_TOGETHER: usize = 1000;
/// Between tries while the log takes nothing.
const RETRY: Duration = Duration::from_secs(1);

/// One message of a node.
pub struct Message {
    /// The node's number for it. An acknowledgement of that number also covers all earlier ones.
    pub number: u64,
    /// What it says.
    pub reports: Vec<JobReport>,
    /// The stream on which it came.
    pub to_node: mpsc::Sender<pb::ToNode>,
}

/// Records and acknowledges messages until their sender is dropped. Those that arrive during one write share the next.
pub async fn record<F>(node: NodeId, mut messages: mpsc::UnboundedReceiver<Message>, propose: impl Fn(Command) -> F)
where
    F: Future<Output = Result<Outcome, ProposeError>>,
{
    let mut waiting = Vec::new();
    'next: while messages.recv_many(&mut waiting, MESSAGES_TOGETHER).await > 0 {
        let Some(Message { number, to_node, .. }) = waiting.last() else { continue };
        let (number, to_node) = (*number, to_node.clone());
        let reports: Vec<JobReport> = waiting.drain(..).flat_map(|message| message.reports).collect();
        for reports in reports.chunks(REPORTS_TOGETHER) {
            while let Err(error) = propose(Command::Report { node, reports: reports.to_vec() }).await {
                tracing::warn!(node = node.0, %error, "a node's reports are not recorded yet");
                tokio::time::sleep(RETRY).await;
                if to_node.is_closed() {
                    // The node sends them again on its next stream. No later number of this stream may reach it.
                    continue 'next;
                }
            }
        }
        // A node that does not read must not delay what it says on its next stream.
        let taken = pb::ToNode { message: Some(to_node::Message::ReportsTaken(number)) };
        tokio::spawn(async move { to_node.send(taken).await });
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
            sender.send(Message { number: job.into(), reports: vec![report], to_node: to_node.clone() }).ok().unwrap();
        };
        send(1);
        // Two more arrive while the first is being written.
        let (send, log) = (Mutex::new(Some(send)), Mutex::new(Vec::new()));
        let propose = async |command| {
            if let Some(send) = send.lock().unwrap().take() {
                [2, 3].into_iter().for_each(send);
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
