//! The terms on which the owner takes back the machine or some of its GPUs. Each claim has such an order.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use gpun_core::TimeMs;
use gpun_core::checkpoint::EvictionNotice;
use gpun_core::lending::GRACE_MAX_S;
use gpun_node::agent::Eviction;
use gpun_proto::pb::{OwnerDrain, OwnerLeave};
use serde::{Deserialize, Serialize};

/// The length to which the owner's reason is cut.
pub(crate) const REASON_MAX_BYTES: usize = 256;

/// An order of the owner. That of `gpun drain` is stored as `owner.json` in the node's folder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EvictionOrder {
    /// The time of the order, in Unix milliseconds.
    pub since_ms: u64,
    /// The time at which the order expires. `None` means that it lasts until the owner resumes lending.
    pub until_ms: Option<u64>,
    /// The user who gave the order.
    pub uid: u32,
    pub reason: String,
    /// The positions of the GPUs that are taken back. Empty means the whole machine.
    #[serde(default)]
    pub gpus: BTreeSet<u32>,
    /// How running jobs are removed. `None` lets them finish.
    pub leave: Option<Eviction>,
    /// The order comes from `scontrol`, as a health check calls it, and gives way to any other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fault: bool,
}

impl EvictionOrder {
    /// Builds the order for an authorised request, on a machine with `gpu_count` GPUs. GPUs that the `previous` order
    /// took stay taken, on the new terms.
    ///
    /// A request for single GPUs is refused if one does not exist, or if the whole machine is taken already.
    pub(crate) fn new(
        drain: OwnerDrain,
        previous: Option<&Self>,
        gpu_count: u32,
        uid: u32,
        now: TimeMs,
    ) -> Result<Self, String> {
        let leave = match drain.leave() {
            OwnerLeave::Stay => None,
            OwnerLeave::Saved => Some(Eviction::Saved { within_s: drain.within_s.clamp(1, GRACE_MAX_S) }),
            OwnerLeave::Killed => Some(Eviction::Killed),
        };
        let mut order = Self {
            since_ms: now.0,
            until_ms: (drain.for_s > 0).then(|| now.0.saturating_add(drain.for_s.saturating_mul(1000))),
            uid,
            reason: sanitize_reason(&drain.reason),
            gpus: drain.gpus.into_iter().collect(),
            leave,
            is_fault: false,
        };
        let Some(&highest_gpu) = order.gpus.last() else { return Ok(order) };
        if highest_gpu >= gpu_count {
            return Err(match gpu_count {
                0 => "this node has no GPUs".to_owned(),
                1 => "this node has one GPU, number 0".to_owned(),
                many => format!("this node has {many} GPUs, numbered 0 to {}", many - 1),
            });
        }
        if let Some(previous) = previous.filter(|previous| !previous.is_fault) {
            if previous.gpus.is_empty() {
                return Err("the whole machine is already yours; run `gpun resume` to lend it again".to_owned());
            }
            order.gpus.extend(&previous.gpus);
            // No GPU is lent again earlier than either order says.
            order.until_ms = order.until_ms.zip(previous.until_ms).map(|(new, old)| new.max(old));
        }
        Ok(order)
    }

    /// Returns the order that follows `previous` when a fault is reported, or is over if there is no `reason`.
    ///
    /// The request is refused while the owner has taken anything back, which a health check must not undo.
    pub(crate) fn for_fault(
        reason: Option<String>,
        previous: Option<&Self>,
        uid: u32,
        now: TimeMs,
    ) -> Result<Option<Self>, String> {
        if previous.is_some_and(|previous| !previous.is_fault) {
            return Err("its owner has taken it back; run `gpun resume` to lend it again".to_owned());
        }
        match reason {
            Some(reason) => {
                let order = Self::new(OwnerDrain { reason, ..OwnerDrain::default() }, None, 0, uid, now)?;
                Ok(Some(Self { is_fault: true, ..order }))
            }
            None if previous.is_some() => Ok(None),
            None => Err("it was not drained on this machine; ask an operator to resume it".to_owned()),
        }
    }

    /// Returns the order that stands for a stored one which cannot be read.
    pub(crate) fn unreadable(error: &io::Error) -> Self {
        let reason = sanitize_reason(&format!("a claim cannot be read: {error}"));
        Self { since_ms: 1, until_ms: None, uid: 0, reason, gpus: BTreeSet::new(), leave: None, is_fault: false }
    }

    /// Returns when the time allowed for saving ends, or `None` if the order saves no jobs.
    pub(crate) fn grace_end(&self) -> Option<TimeMs> {
        let Some(Eviction::Saved { within_s }) = self.leave else { return None };
        Some(TimeMs(self.since_ms).plus_s(within_s))
    }

    /// Returns true once the time allowed for saving is over.
    pub(crate) fn is_grace_over(&self, now: TimeMs) -> bool {
        self.grace_end().is_some_and(|end| now >= end)
    }

    /// Returns the order in the form that the controller receives.
    pub(crate) fn taken_back(&self) -> EvictionNotice {
        EvictionNotice {
            since: TimeMs(self.since_ms),
            until: self.until_ms.map(TimeMs),
            uid: self.uid,
            reason: self.reason.clone(),
            gpus: self.gpus.iter().copied().collect(),
        }
    }
}

/// Removes control characters from the owner's reason, and cuts it to [`REASON_MAX_BYTES`].
fn sanitize_reason(text: &str) -> String {
    let mut reason = String::new();
    for character in text.chars().filter(|character| !character.is_control()) {
        if reason.len() + character.len_utf8() > REASON_MAX_BYTES {
            break;
        }
        reason.push(character);
    }
    reason
}

/// Returns the path of the stored order.
pub(crate) fn file(node_dir: &Path) -> PathBuf {
    node_dir.join("owner.json")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_owner_says_is_bounded() {
        let drain = |leave: OwnerLeave, within_s, for_s, reason: &str| OwnerDrain {
            leave: leave.into(),
            within_s,
            for_s,
            reason: reason.to_owned(),
            gpus: Vec::new(),
        };
        let long = "é".repeat(200);
        let rows = [
            (drain(OwnerLeave::Stay, 0, 0, "deadline\x1b[2J"), None, None, "deadline[2J"),
            (drain(OwnerLeave::Saved, 0, 60, ""), Some(Eviction::Saved { within_s: 1 }), Some(61_000), ""),
            (
                drain(OwnerLeave::Saved, u64::MAX, u64::MAX, ""),
                Some(Eviction::Saved { within_s: 3600 }),
                Some(u64::MAX),
                "",
            ),
            (drain(OwnerLeave::Killed, 5, 0, &long), Some(Eviction::Killed), None, &long[..256]),
        ];
        for (drain, leave, until_ms, reason) in rows {
            let order = EvictionOrder::new(drain, None, 0, 1000, TimeMs(1000)).unwrap();
            assert_eq!((order.leave, order.until_ms, order.reason.as_str()), (leave, until_ms, reason));
        }
    }

    #[test]
    fn a_health_check_ends_only_its_own_drain_and_gives_way_to_the_owner() {
        let report = |reason: Option<&str>, previous: Option<&EvictionOrder>| {
            EvictionOrder::for_fault(reason.map(str::to_owned), previous, 0, TimeMs(0))
        };
        let fault = report(Some("NHC: fan"), None).unwrap().unwrap();
        assert_eq!((fault.reason.as_str(), fault.leave), ("NHC: fan", None));
        assert_eq!(report(None, Some(&fault)), Ok(None));
        assert!(report(None, None).is_err());

        let drain = OwnerDrain { gpus: vec![1], ..OwnerDrain::default() };
        let owners = EvictionOrder::new(drain, Some(&fault), 2, 0, TimeMs(0)).unwrap();
        assert!(report(Some("NHC: fan"), Some(&owners)).is_err() && report(None, Some(&owners)).is_err());
    }

    #[test]
    fn the_owner_may_take_some_gpus_and_then_more() {
        let order = |gpus: &[u32], for_s, before: Option<&EvictionOrder>| {
            let drain = OwnerDrain { gpus: gpus.to_vec(), for_s, ..OwnerDrain::default() };
            EvictionOrder::new(drain, before, 4, 0, TimeMs(0))
        };
        let some = order(&[0, 2], 60, None).unwrap();
        let more = order(&[1], 10, Some(&some)).unwrap();
        assert_eq!((more.gpus.clone(), more.until_ms), ([0, 1, 2].into(), Some(60_000)));
        assert_eq!(order(&[3], 0, Some(&more)).unwrap().until_ms, None, "none is lent again earlier than was ordered");
        let whole = order(&[], 0, Some(&more)).unwrap();
        assert!(whole.gpus.is_empty());
        assert!(order(&[1], 0, Some(&whole)).is_err() && order(&[4], 0, None).is_err());
    }
}
