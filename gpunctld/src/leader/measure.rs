//! Questions to nodes: what does a job use there? The loop sends them, and hands the answers to who waits for them.

use std::collections::BTreeMap;

use gpun_core::NodeId;
use gpun_proto::pb;
use tokio::sync::mpsc;

/// Where the answers of some nodes go.
pub type Answers = mpsc::Sender<(NodeId, Vec<pb::StepUse>)>;

/// Those that no node has answered yet.
#[derive(Default)]
pub struct Questions {
    last: u64,
    open: BTreeMap<u64, (NodeId, Answers)>,
}

impl Questions {
    /// Notes a question to a node and gives its number.
    pub fn ask(&mut self, node: NodeId, answers: Answers) -> u64 {
        // Nobody waits for these any more.
        self.open.retain(|_, (_, answers)| !answers.is_closed());
        self.last += 1;
        self.open.insert(self.last, (node, answers));
        self.last
    }

    /// Hands an answer on; a node can answer only what it was asked.
    pub fn answer(&mut self, node: NodeId, measured: pb::Measured) {
        if self.open.get(&measured.number).is_some_and(|(asked, _)| *asked == node)
            && let Some((_, answers)) = self.open.remove(&measured.number)
        {
            // There is room for the answers of all nodes that were asked.
            let _ = answers.try_send((node, measured.steps));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_that_was_asked_answers_and_once() {
        let mut questions = Questions::default();
        let (answers, mut heard) = mpsc::channel(2);
        let number = questions.ask(NodeId(1), answers);
        let measured = || pb::Measured { number, steps: Vec::new() };
        questions.answer(NodeId(2), measured());
        assert!(heard.try_recv().is_err());
        questions.answer(NodeId(1), measured());
        questions.answer(NodeId(1), measured());
        assert_eq!(heard.try_recv().map(|(node, _)| node), Ok(NodeId(1)));
        assert!(heard.try_recv().is_err());
    }

    #[test]
    fn questions_of_those_who_left_are_forgotten() {
        let mut questions = Questions::default();
        for _ in 0..100 {
            let (answers, _) = mpsc::channel(1);
            questions.ask(NodeId(1), answers);
        }
        assert_eq!(questions.open.len(), 1);
    }
}
