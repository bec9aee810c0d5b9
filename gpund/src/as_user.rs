//! Turns a child of the daemon into a user, for work on her files outside of any job.

use std::path::PathBuf;
use std::{env, io};

use gpun_core::job::Owner;
use gpun_depot::sandbox::{SYSTEM_PATH, Sandbox};
use gpun_host::folders::{KEY_GROUP, KEY_SHELL};
use nix::errno::Errno;
use nix::unistd::{Gid, Group, User, setgid, setgroups, setuid};
use tokio::process::Command;

/// The home that the controller knows. It is no argument, because the shim may be of another version.
const HOME_VARIABLE: &str = "GPUN_OWNER_HOME";

/// Adds the arguments `NAME UID GID [GROUP...]`, which the child passes to [`become_user`], and sets its environment.
pub(crate) fn pass_user(command: &mut Command, owner: &Owner) {
    command.arg(&owner.user).args([owner.uid, owner.gid].iter().chain(&owner.groups).map(u32::to_string));
    command.env_clear().env("PATH", SYSTEM_PATH).env(HOME_VARIABLE, &owner.home).current_dir("/");
}

/// Changes this process's user for good, and confines one who has a key instead of a shell. `ids` holds the uid, the
/// gid and the other groups. Fails if the uid has another name on this machine.
pub(crate) fn become_user(name: &str, ids: &[u32], sandbox: impl FnOnce() -> io::Result<Sandbox>) -> io::Result<()> {
    let &[uid, gid, ..] = ids else { return Err(io::ErrorKind::InvalidInput.into()) };
    let groups: Vec<Gid> = ids[1..].iter().copied().map(Gid::from_raw).collect();
    let (uses_keys, home) = match if_known(User::from_uid(uid.into()))? {
        // An earlier release has accepted jobs from an id that only this machine could name.
        Some(account) if account.name == name || name == uid.to_string() => {
            (account.shell.ends_with(KEY_SHELL), account.dir)
        }
        Some(_) => return Err(io::Error::other(format!("user id {uid} belongs to somebody else on this machine"))),
        // A campus login creates an account only on the leader's machine, but the others have the group.
        None => {
            let is_member = if_known(Group::from_name(KEY_GROUP))?.is_some_and(|group| groups.contains(&group.gid));
            (is_member, PathBuf::from(env::var_os(HOME_VARIABLE).unwrap_or_default()))
        }
    };
    let sandbox = uses_keys.then(sandbox).transpose()?;
    // The uid changes last, because the other two calls need root's rights.
    setgroups(&groups)?;
    setgid(gid.into())?;
    match sandbox {
        Some(sandbox) => sandbox.enter(uid.into(), name, &home),
        None => Ok(setuid(uid.into())?),
    }
}

/// Some sources of users and groups report "not found" as an error.
fn if_known<T>(found: nix::Result<Option<T>>) -> nix::Result<Option<T>> {
    if matches!(found, Err(Errno::ENOENT | Errno::ESRCH)) { Ok(None) } else { found }
}
