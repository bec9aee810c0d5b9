//! The `[depot]` table of a campus, which makes its jobs sealed.

use gpun_sim::campus::Depot;
use serde::Deserialize;

use crate::campus::check_range;

/// The part of an Ethernet link's rate that is left beside the headers of TCP and IP, in frames of 1,500 bytes.
const PAYLOAD_FRACTION: f64 = 0.94;
pub(crate) const LINK_GBIT_S_MIN: f64 = 0.001;
pub(crate) const LINK_GBIT_S_MAX: f64 = 10_000.0;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default, expecting = "the table [depot]")]
pub(crate) struct DepotDescription {
    link_gbit_s: f64,
    disk_mb_per_s: f64,
    user_gib: f64,
}

impl Default for DepotDescription {
    fn default() -> Self {
        Self { link_gbit_s: 10.0, disk_mb_per_s: 2000.0, user_gib: 100.0 }
    }
}

impl DepotDescription {
    pub(crate) fn check(&self) -> Result<(), String> {
        check_range("depot.link_gbit_s", self.link_gbit_s, LINK_GBIT_S_MIN, LINK_GBIT_S_MAX)?;
        check_range("depot.disk_mb_per_s", self.disk_mb_per_s, 1.0, 1e6)?;
        check_range("depot.user_gib", self.user_gib, 0.001, 1e9)
    }

    /// Returns a depot that has no machines and no jobs yet.
    pub(crate) fn depot(&self) -> Depot {
        Depot {
            link_rate: link_rate(self.link_gbit_s),
            disk_rate: (self.disk_mb_per_s * 1e6) as u64,
            user_bytes: (self.user_gib * f64::from(1 << 30)) as u64,
            ..Depot::default()
        }
    }
}

/// Returns the bytes of states that a link carries in a second.
pub(crate) fn link_rate(gbit_s: f64) -> u64 {
    (gbit_s * 1e9 / 8.0 * PAYLOAD_FRACTION) as u64
}
