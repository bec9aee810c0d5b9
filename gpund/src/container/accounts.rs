//! The job's user on this machine: whether the number is the same person's here, and the names that the container has for it.
//!
//! A container cannot ask the machine's directory (LDAP, Active Directory): the sockets of sssd, nslcd and winbind are not in it.
//! So its `/etc/passwd` and `/etc/group` get the lines of the job's user.

use std::collections::BTreeSet;
use std::path::Path;

use gpun_node::phase::ExitKind;
use gpun_proto::known::local_name;

use super::hostroot::Bind;
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::identity::Identity;
use crate::sys::{Kind, Sys};

const PASSWD: &str = "/etc/passwd";
const GROUP: &str = "/etc/group";

/// Checks that the user's number is nobody else's on this machine. It may wait for a directory server.
///
/// # Errors
/// The job would have another person's rights here, or the directory cannot tell.
pub fn check(spec: &LaunchSpec) -> Result<(), PrepareError> {
    let (Identity { uid, user_name, .. }, node) = (&spec.identity, &spec.node_name);
    match local_name(*uid) {
        Ok(Some(name)) if spec.sealed.is_some() => {
            Err(PrepareError::node(format!("user number {uid}, of those that guests get on {node}, belongs to {name}")))
        }
        Ok(Some(name)) if name != *user_name => Err(PrepareError {
            kind: ExitKind::OtherUser,
            reason: format!("user number {uid} of {user_name} belongs to somebody else on {node}"),
        }),
        Ok(_) => Ok(()),
        Err(error) => Err(PrepareError::node(format!("cannot look up user number {uid} on {node}: {error}"))),
    }
}

/// The binds that give the user and the groups their names in a job without an image.
///
/// # Errors
/// A file cannot be written.
pub fn for_host(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Vec<Bind>, PrepareError> {
    let who = &spec.identity;
    let has_name = who.user_name != who.uid.to_string();
    let user = |uid| sys.passwd_line(uid).or_else(|| has_name.then(|| passwd_line(who)));
    let group = |gid| {
        let name = sys.group_name(gid).or_else(|| (has_name && gid == who.gid).then(|| who.user_name.clone()));
        name.map(|name| group_line(&name, gid))
    };
    let gids = who.groups.iter().copied().chain([who.gid]).collect();
    let rows: [(&str, BTreeSet<u32>, &dyn Fn(u32) -> Option<String>); 2] =
        [(PASSWD, [who.uid].into(), &user), (GROUP, gids, &group)];
    let mut binds = Vec::new();
    for (file, ids, line) in rows.into_iter().filter(|(file, ..)| matches!(sys.kind(Path::new(file)), Ok(Kind::File))) {
        let text = sys.read(Path::new(file)).map_err(on_node("cannot read", Path::new(file)))?;
        let lines: Vec<String> = ids.into_iter().filter(|id| !has(&text, *id)).filter_map(line).collect();
        // A restore needs every mount that the job had on its last node, and passes over those that it had not.
        if !lines.is_empty() || spec.resume.is_some() {
            binds.push(extended(sys, dir, file, text, &lines)?);
        }
    }
    Ok(binds)
}

/// The same in an image, as programs such as `ssh` and `whoami` demand.
///
/// # Errors
/// A file cannot be written.
pub fn for_image(sys: &dyn Sys, dir: &JobDir, who: &Identity, rootfs: &Path) -> Result<Vec<Bind>, PrepareError> {
    let rows = [(PASSWD, who.uid, passwd_line(who)), (GROUP, who.gid, group_line(&who.user_name, who.gid))];
    let missing = rows.into_iter().filter_map(|(file, id, line)| {
        let text = sys.read_in_root(rootfs, Path::new(file)).unwrap_or_default();
        (!has(&text, id)).then(|| extended(sys, dir, file, text, &[line]))
    });
    missing.collect()
}

/// The same in a sealed job, whose user keeps the name also where the image has another for that number.
///
/// # Errors
/// A file cannot be written.
pub fn for_sealed(sys: &dyn Sys, dir: &JobDir, who: &Identity, rootfs: &Path) -> Result<Vec<Bind>, PrepareError> {
    let rows = [(PASSWD, who.uid, passwd_line(who)), (GROUP, who.gid, group_line(&who.user_name, who.gid))];
    let named = rows.into_iter().filter_map(|(file, id, line)| {
        let text = sys.read_in_root(rootfs, Path::new(file)).unwrap_or_default();
        // Root's job may add users, for which the files have to be its own.
        (id != 0 || who.uid != 0).then(|| extended(sys, dir, file, [line.as_bytes(), b"\n", &text].concat(), &[]))
    });
    named.collect()
}

fn passwd_line(who: &Identity) -> String {
    format!("{}:x:{}:{}::{}:/bin/sh", field(&who.user_name), who.uid, who.gid, field(&who.home.lossy()))
}

fn group_line(name: &str, gid: u32) -> String {
    format!("{}:x:{gid}:", field(name))
}

fn field(text: &str) -> String {
    text.replace(|sign: char| sign.is_control() || sign == ':', "")
}

/// True if a line of the file is about that number.
fn has(text: &[u8], id: u32) -> bool {
    let id = id.to_string();
    String::from_utf8_lossy(text).lines().any(|line| line.split(':').nth(2) == Some(&id))
}

/// Writes a copy of the file with more lines, and returns its bind.
fn extended(
    sys: &dyn Sys,
    dir: &JobDir,
    file: &str,
    mut text: Vec<u8>,
    lines: &[String],
) -> Result<Bind, PrepareError> {
    if !text.is_empty() && !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    for line in lines {
        text.extend(line.replace(char::is_control, "").bytes().chain([b'\n']));
    }
    let own = dir.bundle().join(file.trim_start_matches("/etc/"));
    sys.create(&own, &text, 0o644, None).map_err(on_node("cannot write", &own))?;
    Ok(Bind::plain(&own, Path::new(file), true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::sys::record::Record;

    #[test]
    fn a_number_with_another_name_is_refused() {
        for (uid, name, right) in [
            (0, "root", None),
            (0, "alice", Some(ExitKind::OtherUser)),
            (0, "0", Some(ExitKind::OtherUser)),
            (3_999_999_999, "alice", None),
        ] {
            let mut spec = spec();
            (spec.identity.uid, spec.identity.user_name) = (uid, name.to_owned());
            assert_eq!(check(&spec).err().map(|error| error.kind), right, "{uid} {name}");
        }
    }

    #[test]
    fn the_user_has_a_name_wherever_it_comes_from() {
        const LOCAL: &str = "alice:x:7001:\nlab:x:7100:";
        // The host's files, its directory, the name in the cluster, whether the job is restored → the container's files.
        let rows: [(&str, &[(u32, &str)], &str, bool, &[&str]); 5] = [
            (LOCAL, &[], "alice", false, &[]),
            (LOCAL, &[], "alice", true, &["alice:x:7001:\nlab:x:7100:\n"; 2]),
            (
                "",
                &[(7001, "alice"), (7100, "l:a\nb")],
                "alice",
                false,
                &["alice:x:7001:7001::/home/alice:/bin/zsh\n", "alice:x:7001:\nlab:x:7100:\n"],
            ),
            (
                "r:x:0:",
                &[],
                "alice",
                false,
                &["r:x:0:\nalice:x:7001:7001::/home/alice:/bin/sh\n", "r:x:0:\nalice:x:7001:\n"],
            ),
            ("", &[], "7001", false, &[]),
        ];
        for (files, directory, name, is_restored, right) in rows {
            let sys = Record::with(&[(PASSWD, files), (GROUP, files)]);
            sys.directory.replace(directory.iter().map(|(id, name)| (*id, (*name).to_owned())).collect());
            let mut spec = LaunchSpec { resume: is_restored.then(String::new), ..spec() };
            spec.identity.user_name = name.to_owned();
            let binds = for_host(&sys, &JobDir::new("/job"), &spec).unwrap();
            let texts = binds.iter().map(|bind| String::from_utf8(sys.read(&bind.source).unwrap()).unwrap());
            assert_eq!(texts.collect::<Vec<_>>(), right);
        }
    }
}
