//! The owner's order to clear the machine or some of its GPUs. It is on disk before it is carried out, and needs no controller.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use gpun_core::TimeMs;
use gpun_core::checkpoint::EvictionNotice;
use gpun_node::agent::Eviction;
use gpun_proto::pb::{OwnerDrain, OwnerLeave};
use serde::{Deserialize, Serialize};

use crate::launch::folder::write_json;

/// Longest reason that is kept, in bytes.
pub(crate) const REASON_MAX_BYTES: usize = 256;

/// The owner's latest order; kept as `owner.json` in the node's folder until the machine is lent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionOrder {
    /// Since when, in Unix milliseconds.
    pub since_ms: u64,
    /// Until when; none: until it is lent again.
    pub until_ms: Option<u64>,
    /// Who.
    pub uid: u32,
    /// Why.
    pub reason: String,
    /// Positions of the GPUs that are taken; empty: the whole machine.
    #[serde(default)]
    pub gpus: BTreeSet<u32>,
    /// What becomes of the jobs; none: they end in their own time.
    pub leave: Option<Eviction>,
}

impl EvictionOrder {
    /// From an authorised request, on a machine with `gpus` GPUs. Those of the order `before` stay taken, on the new terms.
    ///
    /// # Errors
    /// A GPU does not exist, or the whole machine is taken already.
    pub fn new(drain: OwnerDrain, before: Option<&Self>, gpus: u32, uid: u32, now: TimeMs) -> Result<Self, String> {
        let leave = match drain.leave() {
            OwnerLeave::Stay => None,
            OwnerLeave::Saved => Some(Eviction::Saved { within_s: drain.within_s.clamp(1, 3600) }),
            OwnerLeave::Killed => Some(Eviction::Killed),
        };
        let printable = drain.reason.chars().filter(|sign| !sign.is_control());
        let reason = printable.scan(0, |bytes, sign| {
            *bytes += sign.len_utf8();
            (*bytes <= REASON_MAX_BYTES).then_some(sign)
        });
        let until_ms = (drain.for_s > 0).then(|| now.0.saturating_add(drain.for_s.saturating_mul(1000)));
        let mut word = Self {
            since_ms: now.0,
            until_ms,
            uid,
            reason: reason.collect(),
            gpus: drain.gpus.into_iter().collect(),
            leave,
        };
        match (word.gpus.last(), before) {
            (None, _) => {}
            (Some(last), _) if *last >= gpus => {
                return Err(match gpus {
                    0 => "this node has no GPUs".to_owned(),
                    1 => "this node has one GPU, number 0".to_owned(),
                    many => format!("this node has {many} GPUs, numbers 0 to {}", many - 1),
                });
            }
            (_, Some(before)) if before.gpus.is_empty() => {
                return Err("the whole machine is yours already; `gpun resume` lends it again".to_owned());
            }
            (_, Some(before)) => {
                word.gpus.extend(&before.gpus);
                word.until_ms = word.until_ms.zip(before.until_ms).map(|(one, other)| one.max(other));
            }
            (_, None) => {}
        }
        Ok(word)
    }

    /// True once the time allowed for saving is over.
    pub(crate) fn is_grace_over(&self, now: TimeMs) -> bool {
        matches!(self.leave, Some(Eviction::Saved { within_s }) if now >= TimeMs(self.since_ms).plus_s(within_s))
    }

    /// As the controller hears it.
    pub fn taken_back(&self) -> EvictionNotice {
        EvictionNotice {
            since: TimeMs(self.since_ms),
            until: self.until_ms.map(TimeMs),
            uid: self.uid,
            reason: self.reason.clone(),
            gpus: self.gpus.iter().copied().collect(),
        }
    }
}

pub(crate) fn file(node_dir: &Path) -> PathBuf {
    node_dir.join("owner.json")
}

/// Reads the order that is on disk.
///
/// # Errors
/// The file is there and cannot be read.
pub fn read(node_dir: &Path) -> io::Result<Option<EvictionOrder>> {
    match fs::read(file(node_dir)) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Stores an order, or removes it. It is on disk when this returns.
///
/// # Errors
/// The folder cannot be written.
pub fn write(node_dir: &Path, word: Option<&EvictionOrder>) -> io::Result<()> {
    match word {
        Some(word) => write_json(&file(node_dir), word, true),
        None => crate::sys::gone_is_fine(fs::remove_file(file(node_dir))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_owner_says_is_bounded_and_kept() {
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
        let dir = tempfile::tempdir().unwrap();
        for (said, leave, until_ms, reason) in rows {
            let word = EvictionOrder::new(said, None, 0, 1000, TimeMs(1000)).unwrap();
            assert_eq!((word.leave, word.until_ms, word.reason.as_str()), (leave, until_ms, reason));
            write(dir.path(), Some(&word)).unwrap();
            assert_eq!(read(dir.path()).unwrap(), Some(word));
        }
        write(dir.path(), None).unwrap();
        write(dir.path(), None).unwrap();
        assert_eq!(read(dir.path()).unwrap(), None);
    }

    #[test]
    fn the_owner_may_take_some_gpus_and_then_more() {
        let word = |gpus: &[u32], for_s, before: Option<&EvictionOrder>| {
            let drain = OwnerDrain { gpus: gpus.to_vec(), for_s, ..OwnerDrain::default() };
            EvictionOrder::new(drain, before, 4, 0, TimeMs(0))
        };
        let some = word(&[0, 2], 60, None).unwrap();
        let more = word(&[1], 10, Some(&some)).unwrap();
        assert_eq!((more.gpus.clone(), more.until_ms), ([0, 1, 2].into(), Some(60_000)));
        assert_eq!(word(&[3], 0, Some(&more)).unwrap().until_ms, None, "none is lent again earlier than was ordered");
        let whole = word(&[], 0, Some(&more)).unwrap();
        assert!(whole.gpus.is_empty());
        assert!(word(&[1], 0, Some(&whole)).is_err() && word(&[4], 0, None).is_err());
    }
}
