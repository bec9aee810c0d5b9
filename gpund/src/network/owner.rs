//! The machine's owner: takes it back, and lends it again.
//!
//! The kernel says who calls. The owner is root, or a member of
//! the group that `gpund.toml` names.

use std::io;
use std::time::Duration;

use gpun_proto::admission::Gate;
use gpun_proto::pb::{OwnerAnswer, OwnerAsk};
use gpun_proto::step::{Frames, frame};
use nix::unistd::{Gid, Group, Uid, User, getgrouplist};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::timeout;

use crate::event::{Event, OwnerRequest};

/// Longest question, in bytes.
const ASK_MAX_BYTES: usize = 32 << 10;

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
                tracing::debug!(%error, "cannot read a request on the owner's socket");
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
                    OwnerAnswer { ticket: super::dashboard::ticket(uid), ..OwnerRequest::send(news, uid, ask).await? }
                }
                Some(_) => refused(match owners {
                    Some(group) => format!("only root and the group {group} can drain this machine or set its terms"),
                    None => {
                        "only root can drain this machine or set its terms: use sudo, or name a group as `owners` in gpund.toml".to_owned()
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
    fn root_speaks_for_the_owner_and_whoever_is_in_his_group() {
        let rows = [
            (0, None, true),
            (0, Some("none-such"), true),
            (65_534, None, false),
            (65_534, Some("nogroup"), true),
            (65_534, Some("root"), false),
            (65_534, Some("none-such"), false),
        ];
        for (uid, owners, right) in rows {
            assert_eq!(may(uid, owners), right, "{uid} {owners:?}");
        }
    }
}
