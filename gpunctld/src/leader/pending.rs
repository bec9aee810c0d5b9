//! Numbered requests to nodes that wait for an answer.

use std::collections::BTreeMap;

/// The open requests of one kind. Each is answered once, and only by the peer that was asked.
///
/// A `Waiter` is the channel that receives the answer.
pub(super) struct PendingRequests<Peer, Waiter> {
    last_number: u64,
    open: BTreeMap<u64, (Peer, Waiter)>,
    has_left: fn(&Waiter) -> bool,
}

impl<Peer: PartialEq, Waiter> PendingRequests<Peer, Waiter> {
    /// Creates an empty table. Each new request removes the old ones whose waiter `has_left`.
    pub(super) fn new(has_left: fn(&Waiter) -> bool) -> Self {
        Self { last_number: 0, open: BTreeMap::new(), has_left }
    }

    /// Opens a request and returns its number.
    pub(super) fn ask(&mut self, peer: Peer, waiter: Waiter) -> u64 {
        self.open.retain(|_, (_, waiter)| !(self.has_left)(waiter));
        self.last_number += 1;
        self.open.insert(self.last_number, (peer, waiter));
        self.last_number
    }

    /// Closes a request and returns its waiter, or `None` if this peer has no open request with that number.
    pub(super) fn answer(&mut self, peer: &Peer, number: u64) -> Option<Waiter> {
        let (asked_peer, _) = self.open.get(&number)?;
        // Numbers are easy to guess, and a lent node must not answer in the place of another.
        if asked_peer != peer {
            return None;
        }
        self.open.remove(&number).map(|(_, waiter)| waiter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_peer_that_was_asked_answers_and_once() {
        let mut pending = PendingRequests::new(|_| false);
        let number = pending.ask("n1", 'a');
        for (peer, number, waiter) in
            [("n2", number, None), ("n1", 9, None), ("n1", number, Some('a')), ("n1", number, None)]
        {
            assert_eq!(pending.answer(&peer, number), waiter, "{peer} {number}");
        }
    }

    #[test]
    fn requests_of_those_who_left_are_forgotten() {
        let mut pending = PendingRequests::new(|has_left: &bool| *has_left);
        for nth in 0..100 {
            pending.ask("n1", nth > 0);
        }
        assert_eq!(pending.open.keys().collect::<Vec<_>>(), [&1, &100]);
    }
}
