//! Keeps an SSH connection while its session gives way to a waiting job, and wakes the session at the next input.
//!
//! Input is any piece that the job has not taken, other than a keep-alive. So a key that was pressed during the save
//! counts too.

use std::{
    thread,
    time::{Duration, Instant},
};

use gpun_compat::text::printable::printable;
use gpun_proto::step::{AWAY_LINE, BACK_LINE, INPUT_WINDOW, PIECE_BYTES};

use super::{Session, state::SessionState};
use crate::{job::session::wake, out::complain, step::follow::YieldStage};

/// The size of OpenSSH's keep-alive under both of [`crate::job::ssh::CIPHERS`]. A key takes 36 bytes. The stream is
/// encrypted, so nothing else tells them apart.
const KEEP_ALIVE_BYTES: usize = 52;

/// A short pasted text has that size too. So a client is believed to send keep-alives only after this many in a row.
const KEEP_ALIVES_MIN: usize = 2;

/// A client that disconnects sends a last packet, and ends within this time.
const WAKE_DELAY: Duration = Duration::from_millis(300);

/// The time after which a session that still sleeps is woken again.
const WAKE_RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct SleepWatch {
    reported: Option<YieldStage>,
    wake_at: Option<Instant>,
    keep_alives: Vec<u8>,
    /// How many of the latest pieces had the size of a keep-alive.
    streak: usize,
}

impl SleepWatch {
    pub(super) fn held_bytes(&self) -> usize {
        self.keep_alives.len()
    }

    /// Returns the bytes to send for a piece of input. While the session is away, keep-alives wait for another piece.
    pub(super) fn hold_keep_alives(&mut self, piece: Vec<u8>, is_away: bool) -> Option<Vec<u8>> {
        self.streak = if piece.len() == KEEP_ALIVE_BYTES { self.streak.saturating_add(1) } else { 0 };
        let waits = is_away && self.streak > KEEP_ALIVES_MIN && self.held_bytes() < PIECE_BYTES / 2;
        if !waits && self.keep_alives.is_empty() {
            return Some(piece);
        }
        self.keep_alives.extend(piece);
        if waits { None } else { Some(std::mem::take(&mut self.keep_alives)) }
    }

    /// Returns true if there is input among the latest `untaken` pieces that were sent.
    ///
    /// A job stops reading before this process learns why, so keep-alives can be among them. A full window counts as
    /// input, since no key is read after it.
    fn has_input(&self, untaken: u32) -> bool {
        let keep_alives = if self.streak > KEEP_ALIVES_MIN { self.streak } else { 0 };
        untaken == INPUT_WINDOW || untaken as usize + self.held_bytes() / KEEP_ALIVE_BYTES > keep_alives
    }
}

impl Session {
    /// Reports what becomes of a session that gives way, and wakes it if input waits for it.
    pub(super) fn watch_sleep(&self, index: usize, state: &mut SessionState) {
        let stage = self.links[index].yield_stage;
        let (job, _) = self.links[index].step_id();
        if std::mem::replace(&mut state.sleep.reported, stage) != stage {
            self.report_stage(job, stage);
        }
        if stage != Some(YieldStage::Asleep) {
            state.sleep.wake_at = None;
            return;
        }
        if state.inputs.is_empty() {
            // The client has exited, so nobody waits for the session any more.
            state.is_forced = true;
            return;
        }
        let untaken = state.input_credit.values().map(|credit| INPUT_WINDOW.saturating_sub(*credit)).sum();
        if self.options.is_passive || !state.sleep.has_input(untaken) {
            return;
        }
        let now = Instant::now();
        if *state.sleep.wake_at.get_or_insert(now + WAKE_DELAY) <= now {
            state.sleep.wake_at = Some(now + WAKE_RETRY_DELAY);
            thread::spawn(move || {
                if let Err(error) = wake(job) {
                    eprint!("gpun: cannot wake session {job}: {}\r\n", printable(&error.to_string()));
                }
            });
        }
    }

    fn report_stage(&self, job: u32, stage: Option<YieldStage>) {
        if self.options.is_passive {
            return complain(if stage.is_some() { AWAY_LINE } else { BACK_LINE });
        }
        match stage {
            Some(YieldStage::Asleep) => eprint!(
                "\r\ngpun: session {job} was idle while another job waited, so it was saved and sleeps. Press a key to \
                 wake it.\r\n"
            ),
            Some(YieldStage::Woken) => {
                eprint!(
                    "gpun: session {job} is waking up, and continues when a node has room; see `gpun why {job}`\r\n"
                );
            }
            Some(YieldStage::Saving) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_client_with_keep_alives_has_them_held_and_no_byte_is_lost() {
        // Each row has the sizes of the pieces before and during the sleep, and of those that are sent during it.
        let rows = [([52, 52], [52, 52, 36], vec![140]), ([36, 52], [52, 36, 52], vec![52, 36, 52])];
        for (before, during, expected) in rows {
            let mut watch = SleepWatch::default();
            assert!(before.iter().all(|size| watch.hold_keep_alives(vec![0; *size], false).is_some()));
            let sent = during.iter().filter_map(|size| watch.hold_keep_alives(vec![0; *size], true));
            assert_eq!(sent.map(|piece| piece.len()).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn only_input_wakes_a_session_whenever_it_was_sent() {
        // The columns are the sizes of the pieces that the job took, of those before the save was known, and after it.
        let rows = [
            (vec![36], vec![], vec![], false),
            (vec![52, 52], vec![52], vec![52, 52], false),
            (vec![36, 52], vec![52, 52], vec![], false),
            (vec![52, 52], vec![36, 52], vec![52, 52, 52], true),
            (vec![52, 52], vec![52], vec![52, 36], true),
            (vec![36], vec![], vec![52], true),
            (vec![52, 52], vec![52; INPUT_WINDOW as usize], vec![], true),
        ];
        for (row, (taken, early, late, expected)) in rows.into_iter().enumerate() {
            let mut watch = SleepWatch::default();
            let mut send = |sizes: Vec<usize>, is_away| {
                sizes.into_iter().filter_map(|size| watch.hold_keep_alives(vec![0; size], is_away)).count() as u32
            };
            send(taken, false);
            let untaken = send(early, false) + send(late, true);
            assert_eq!(watch.has_input(untaken), expected, "row {row}");
        }
    }
}
