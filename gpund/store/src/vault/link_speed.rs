//! Decides whether the link is what limits a fetch.

use std::time::Duration;

/// The highest rate of a slow link. It is a little above 1 Gbit/s.
const SLOW_LINK_BYTES_S: u128 = 150_000_000;

/// A rate is measured over this many bytes, so that those which waited in buffers hardly count.
const WINDOW_BYTES: u64 = 128 << 20;

/// Measures a fetch's link.
///
/// A link that was fast once stays fast. The fetch also slows down while the disk or the processors are busy, and must
/// not answer that with more work for them.
#[derive(Debug, Default)]
pub(super) struct LinkSpeed {
    bytes: u64,
    elapsed: Duration,
    bytes_before_window: u64,
    elapsed_before_window: Duration,
    has_been_fast: bool,
}

impl LinkSpeed {
    /// Records how much has been received in all, and in what time.
    pub(super) fn note(&mut self, bytes: u64, elapsed: Duration) {
        self.bytes = bytes;
        self.elapsed = elapsed;
        let window_bytes = bytes.saturating_sub(self.bytes_before_window);
        if window_bytes >= WINDOW_BYTES {
            self.has_been_fast |= !is_slow_rate(window_bytes, elapsed.saturating_sub(self.elapsed_before_window));
            self.bytes_before_window = bytes;
            self.elapsed_before_window = elapsed;
        }
    }

    pub(super) fn is_slow(&self) -> bool {
        !self.has_been_fast && self.bytes > 0 && is_slow_rate(self.bytes, self.elapsed)
    }
}

fn is_slow_rate(bytes: u64, elapsed: Duration) -> bool {
    u128::from(bytes) * 1000 <= SLOW_LINK_BYTES_S * elapsed.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_slow_only_if_it_has_never_been_fast() {
        // Columns: the megabytes of each second, whether the link is slow, and whether it is fast.
        let rows: [(&[u64], bool, bool); 7] = [
            (&[], false, false),
            (&[12], true, false),
            (&[117, 117, 117, 117], true, false),
            (&[290], false, true),
            (&[1170], false, true),
            (&[400, 0, 0, 20, 0, 20], false, true),
            (&[70, 70, 200, 70, 70], false, true),
        ];
        for (seconds, is_slow, is_fast) in rows {
            let mut speed = LinkSpeed::default();
            let mut bytes = 0;
            for (second, megabytes) in (1..).zip(seconds) {
                bytes += megabytes * 1_000_000;
                speed.note(bytes, Duration::from_secs(second));
            }
            assert_eq!((speed.is_slow(), speed.has_been_fast), (is_slow, is_fast), "{seconds:?}");
        }
    }
}
