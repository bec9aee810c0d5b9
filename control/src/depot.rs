//! Decides which controller's folder has the depot, unless that is in a store.

use gpun_core::depot::DepotPrimary;

/// Returns the member with the lowest number, unless a released version has recorded another when it took over.
pub fn primary_among(members: &[u64], recorded: Option<DepotPrimary>) -> Option<u64> {
    match recorded {
        Some(recorded) if members.contains(&recorded.controller) => Some(recorded.controller),
        _ => members.iter().copied().min(),
    }
}
