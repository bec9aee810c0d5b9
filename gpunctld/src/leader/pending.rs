//! Numbered requests to nodes that wait for an answer.

use std::collections::BTreeMap;

/// Each request is answered once, and only by the peer that was asked. `Waiter` is where the answer goes.
pub struct Pending<Peer, Waiter> {
    last: u64,
    open: BTreeMap<u64, (Peer, Waiter)>,
    has_left: fn(&Waiter) -> bool,
}

impl<Peer: PartialEq, Waiter> Pending<Peer, Waiter> {
    /// Requests whose waiter has left are forgotten.
    pub fn new(has_left: fn(&Waiter) -> bool) -> Self {
        Self { last: 0, open: BTreeMap::new(), has_left }
    }

    /// Notes a request and returns its number.
    pub fn ask(&mut self, peer: Peer, waiter: Waiter) -> u64 {
        self.open.retain(|_, (_, waiter)| !(self.has_left)(waiter));
        self.last += 1;
        self.open.insert(self.last, (peer, waiter));
        self.last
    }

    /// Ends a request and returns its waiter; `None` if this peer has no open request of that number.
    pub fn answer(&mut self, peer: &Peer, number: u64) -> Option<Waiter> {
        self.open.get(&number).filter(|(asked, _)| asked == peer)?;
        self.open.remove(&number).map(|(_, waiter)| waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_peer_that_was_asked_answers_and_once() {
        let mut pending = Pending::new(|_| false);
        let number = pending.ask("n1", 'a');
        for (peer, number, waiter) in
            [("n2", number, None), ("n1", 9, None), ("n1", number, Some('a')), ("n1", number, None)]
        {
            assert_eq!(pending.answer(&peer, number), waiter, "{peer} {number}");
        }
    }

    #[test]
    fn requests_of_those_who_left_are_forgotten() {
        let mut pending = Pending::new(|has_left: &bool| *has_left);
        for nth in 0..100 {
            pending.ask("n1", nth > 0);
        }
        assert_eq!(pending.open.keys().collect::<Vec<_>>(), [&1, &100]);
    }
}
