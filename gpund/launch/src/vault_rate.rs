//! Limits how fast a node sends to the vault and fetches from it.
//!
//! The processes of all its jobs share one file, which says until when the line is booked, in microseconds on the boot
//! clock. Each transfer books the next free period, and waits for it to begin.

use std::fs::OpenOptions;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use gpund_sys::clock::boot_ms;

use super::spec::VaultRateLimit;
use crate::attempts::boot_id;

/// The line is never booked further ahead than this. A file that says so is wrong.
const BOOKING_MAX_MS: u64 = 3_600_000;

impl VaultRateLimit {
    /// Books the line for `bytes`, and returns how long to wait before they are transferred.
    pub fn take(&self, bytes: u64) -> io::Result<Duration> {
        let mut file =
            OpenOptions::new().create(true).truncate(false).read(true).write(true).mode(0o600).open(&self.file)?;
        file.lock()?;
        let mut text = String::new();
        Read::take(&mut file, 64).read_to_string(&mut text)?;
        let now_us = boot_ms().saturating_mul(1000);
        // The clock begins anew at each boot.
        let boot = boot_id();
        let booked_us = text.strip_suffix(&boot).and_then(|number| number.trim().parse().ok());
        let (until_us, wait) = self.book(booked_us.unwrap_or(0), now_us, bytes);
        file.rewind()?;
        // The width is fixed, so that the new number overwrites all of the old one.
        write!(file, "{until_us:020} {boot}")?;
        Ok(wait)
    }

    /// Returns until when the line is booked after this transfer, and how long the transfer has to wait.
    fn book(&self, until_us: u64, now_us: u64, bytes: u64) -> (u64, Duration) {
        let is_plausible = until_us <= now_us.saturating_add(BOOKING_MAX_MS * 1000);
        let begin_us = if is_plausible { until_us.max(now_us) } else { now_us };
        let bytes_per_s = u64::from(self.mib_s.max(1)) << 20;
        let duration_us = u128::from(bytes) * 1_000_000 / u128::from(bytes_per_s);
        let end_us = begin_us.saturating_add(u64::try_from(duration_us).unwrap_or(u64::MAX));
        (end_us, Duration::from_micros(begin_us - now_us))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn who_comes_later_waits_for_those_before() {
        let pace = VaultRateLimit { mib_s: 2, file: PathBuf::new() };
        let ms = Duration::from_millis;
        let rows = [
            ("free since long", 5, 1_000_000, 1 << 20, (1_500_000, ms(0))),
            ("taken", 1_500_000, 1_000_000, 1 << 20, (2_000_000, ms(500))),
            ("a damaged file", u64::MAX, 1_000_000, 1 << 20, (1_500_000, ms(0))),
        ];
        for (what, until_us, now_us, bytes, expected) in rows {
            assert_eq!(pace.book(until_us, now_us, bytes), expected, "{what}");
        }
        let dir = tempfile::tempdir().unwrap();
        let pace = VaultRateLimit { mib_s: 1, file: dir.path().join("pace") };
        assert_eq!(pace.take(100 << 20).unwrap(), ms(0));
        assert!(pace.take(1).unwrap() > ms(90_000));
        let of_earlier_boot = std::fs::read_to_string(&pace.file).unwrap().replace('-', "0");
        std::fs::write(&pace.file, of_earlier_boot).unwrap();
        assert_eq!(pace.take(1).unwrap(), ms(0));
    }
}
