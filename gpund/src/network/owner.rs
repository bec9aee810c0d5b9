//! The machine's owner: takes it back, and lends it again.
//!
//! What he said is on disk before anything is done about it, and needs no controller. Who he is the kernel says: root, or a member of
//! the group that `gpund.toml` names.

use std::io;
use std::time::Duration;

use gpun_core::TimeMs;
use gpun_node::agent::Leave;
use gpun_proto::admission::Gate;
use gpun_proto::pb::{OwnerAnswer, OwnerAsk, OwnerDrain, OwnerLeave};
use gpun_proto::step::{Frames, frame};
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::event::{Event, OwnerRequest};
use crate::eviction::{EvictionOrder, read, write};

/// Longest question, in bytes.
const ASK_MAX_BYTES: usize = 8 << 10;

/// A connection on which nothing is asked for so long is closed.
const IDLE: Duration = Duration::from_secs(60);

/// Hears the owner, for as long as the daemon lives.
pub async fn serve(listener: UnixListener, gate: Gate, owners: Option<String>, news: UnboundedSender<Event>) {
    loop {
        let busy = |why: &str| frame(&OwnerAnswer { refused: why.to_owned(), ..OwnerAnswer::default() });
        let (stream, pass) = gate.accept(&listener, busy).await;
        let (owners, news) = (owners.clone(), news.clone());
        tokio::spawn(async move {
            if let Err(error) = talk(stream, owners.as_deref(), &news).await {
                tracing::debug!(%error, "somebody spoke to the owner's socket in words that are none");
            }
            drop(pass);
        });
    }
}

async fn talk(mut stream: UnixStream, owners: Option<&str>, news: &UnboundedSender<Event>) -> io::Result<()> {
    let uid = stream.peer_cred()?.uid();
    let mut frames = Frames::default();
    let mut buffer = vec![0; ASK_MAX_BYTES];
    loop {
        let Ok(got) = timeout(IDLE, stream.read(&mut buffer)).await else { return Ok(()) };
        let got = got?;
        if got == 0 || frames.waiting() + got > ASK_MAX_BYTES {
            return Ok(());
        }
        frames.push(buffer.get(..got).unwrap_or_default());
        while let Some(OwnerAsk { ask }) = frames.next_message().map_err(io::Error::other)? {
            let refused = |why: String| OwnerAnswer { refused: why, ..OwnerAnswer::default() };
            let answer = match ask {
                Some(ask) if may(uid, owners) => {
                    let (answer, answered) = oneshot::channel();
                    let _ = news.send(Event::Owner(OwnerRequest { uid, ask, answer }));
                    answered.await.map_err(io::Error::other)?
                }
                Some(_) => refused(match owners {
                    Some(group) => format!("only root and the group {group} may speak for this machine's owner"),
                    None => {
                        "only root may speak for this machine's owner; `owners` in gpund.toml names a group".to_owned()
                    }
                }),
                None => refused("this version of gpund does not know what was asked".to_owned()),
            };
            stream.write_all(&frame(&answer)).await?;
        }
    }
}

fn may(uid: u32, owners: Option<&str>) -> bool {
    uid == 0 || owners.is_some_and(|group| is_in(uid, group).unwrap_or(false))
}

fn is_in(uid: u32, group: &str) -> Option<bool> {
    let group: Gid = Group::from_name(group).ok()??.gid;
    let user = User::from_uid(Uid::from_raw(uid)).ok()??;
    let name = std::ffi::CString::new(user.name).ok()?;
    Some(getgrouplist(&name, user.gid).ok()?.contains(&group))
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
            (drain(OwnerLeave::Saved, 0, 60, ""), Some(Leave::Saved { within_s: 1 }), Some(61_000), ""),
            (
                drain(OwnerLeave::Saved, u64::MAX, u64::MAX, ""),
                Some(Leave::Saved { within_s: 3600 }),
                Some(u64::MAX),
                "",
            ),
            (drain(OwnerLeave::Killed, 5, 0, &long), Some(Leave::Killed), None, &long[..256]),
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
    fn he_may_want_some_gpus_and_then_more() {
        let word = |gpus: &[u32], for_s, before: Option<&EvictionOrder>| {
            let drain = OwnerDrain { gpus: gpus.to_vec(), for_s, ..OwnerDrain::default() };
            EvictionOrder::new(drain, before, 4, 0, TimeMs(0))
        };
        let some = word(&[0, 2], 60, None).unwrap();
        let more = word(&[1], 10, Some(&some)).unwrap();
        assert_eq!((more.gpus.clone(), more.until_ms), ([0, 1, 2].into(), Some(60_000)));
        assert_eq!(word(&[3], 0, Some(&more)).unwrap().until_ms, None, "none is lent again earlier than he said");
        let whole = word(&[], 0, Some(&more)).unwrap();
        assert!(whole.gpus.is_empty());
        assert!(word(&[1], 0, Some(&whole)).is_err() && word(&[4], 0, None).is_err());
    }

    #[test]
    fn root_speaks_for_the_owner_and_whoever_is_in_his_group() {
        let rows =
            [(0, None, true), (0, Some("none-such"), true), (65_534, None, false), (65_534, Some("nogroup"), true)];
        for (uid, owners, right) in rows {
            assert_eq!(may(uid, owners), right, "{uid} {owners:?}");
        }
    }
}
