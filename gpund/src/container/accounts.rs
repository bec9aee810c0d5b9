//! Checks that the job's uid belongs to the same person on this machine, and names the user in the container.
//!
//! A container cannot ask the machine's directory (LDAP, Active Directory), because it lacks the sockets of sssd, nslcd
//! and winbind. So it gets copies of `/etc/passwd` and `/etc/group` with the lines for the job's user added. In an
//! image they are ordinary files of the job's writable layer, so that it can add users of its own.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use gpun_host::log::Discard as _;
use gpun_node::phase::ExitKind;
use gpun_proto::known::local_name;

use super::home::account_home;
use super::hostroot::Bind;
use super::image_files::{self, ImageFiles};
use crate::launch::error::{PrepareError, on_node};
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::identity::Identity;
use crate::sys::{FileKind, Sys};

const PASSWD: &str = "/etc/passwd";
const GROUP: &str = "/etc/group";

/// The files that grant users further ids for their containers.
const SUBORDINATE_IDS: [&str; 2] = ["/etc/subuid", "/etc/subgid"];

/// Checks that the job's uid belongs to nobody else on this machine, whose rights the job would otherwise get. Fails
/// too if the directory cannot answer. May block while it waits for a directory server.
pub(crate) fn check(spec: &LaunchSpec) -> Result<(), PrepareError> {
    let Identity { uid, user_name, .. } = &spec.identity;
    let node = &spec.node_name;
    match local_name(*uid) {
        Ok(Some(name)) if spec.sealed.is_some() => {
            Err(PrepareError::node(format!("user id {uid} is reserved for guests on {node}, but belongs to {name}")))
        }
        Ok(Some(name)) if name != *user_name => Err(PrepareError {
            kind: ExitKind::OtherUser,
            reason: format!("user id {uid} of {user_name} belongs to somebody else on {node}"),
        }),
        Ok(_) => Ok(()),
        Err(error) => Err(PrepareError::node(format!("cannot look up user id {uid} on {node}: {error}"))),
    }
}

/// Returns the binds that name the user and the groups in a job without an image.
pub(crate) fn for_host(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> Result<Vec<Bind>, PrepareError> {
    let user = &spec.identity;
    let gids = user.groups.iter().copied().chain([user.gid]).collect();
    let passwd = extend_host_file(sys, dir, spec, PASSWD, [user.uid].into(), |_| host_passwd_line(sys, user))?;
    let group = extend_host_file(sys, dir, spec, GROUP, gids, |gid| host_group_line(sys, user, gid))?;
    let mut binds: Vec<Bind> = passwd.into_iter().chain(group).collect();
    // Only set-user-ID programs can map such ids, and they have no effect in a job. Podman and Apptainer fail if the
    // user has a range, and work with the user's own id if not.
    for file in SUBORDINATE_IDS {
        if sys.read(Path::new(file)).is_ok_and(|text| has_range_for(&text, user)) {
            binds.push(bind_copy(sys, dir, file, &[])?);
        }
    }
    Ok(binds)
}

/// Returns true if one of [`SUBORDINATE_IDS`] has a line for the user, by name or by number.
fn has_range_for(text: &[u8], user: &Identity) -> bool {
    let uid = user.uid.to_string();
    let text = String::from_utf8_lossy(text);
    text.lines().filter_map(|line| line.split_once(':')).any(|(owner, _)| owner == user.user_name || owner == uid)
}

/// Copies the host's `file` with a line for each of `ids` that it lacks. Returns `None` if no copy is needed.
fn extend_host_file(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    file: &str,
    ids: BTreeSet<u32>,
    line_for: impl Fn(u32) -> Option<String>,
) -> Result<Option<Bind>, PrepareError> {
    let path = Path::new(file);
    if !matches!(sys.kind(path), Ok(FileKind::File)) {
        return Ok(None);
    }
    let text = sys.read(path).map_err(on_node("cannot read", path))?;
    let lines: Vec<String> = ids.into_iter().filter(|id| !has_line_for(&text, *id)).filter_map(line_for).collect();
    // A restore needs every mount that the job had on its last node, and ignores additional ones.
    if lines.is_empty() && spec.resume.is_none() {
        return Ok(None);
    }
    bind_copy(sys, dir, file, &with_lines(text, &lines)).map(Some)
}

/// Returns false if the cluster knows the user only by number.
fn has_name(user: &Identity) -> bool {
    user.user_name != user.uid.to_string()
}

/// Returns the user's line from the machine's directory, or else one with the name in the cluster.
fn host_passwd_line(sys: &dyn Sys, user: &Identity) -> Option<String> {
    match sys.passwd_line(user.uid) {
        Some(line) => Some(line),
        None if has_name(user) => Some(passwd_line(user, user.home.as_path())),
        None => None,
    }
}

/// Returns a line with the group's name in the machine's directory. An unknown primary group is named after the user.
fn host_group_line(sys: &dyn Sys, user: &Identity, gid: u32) -> Option<String> {
    match sys.group_name(gid) {
        Some(name) => Some(group_line(&name, gid)),
        None if has_name(user) && gid == user.gid => Some(group_line(&user.user_name, gid)),
        None => None,
    }
}

/// A line that names the user or the primary group, with the file in which it belongs.
struct AccountLine {
    file: &'static str,
    id: u32,
    line: String,
}

fn account_lines(user: &Identity) -> [AccountLine; 2] {
    [
        AccountLine { file: PASSWD, id: user.uid, line: passwd_line(user, account_home(user)) },
        AccountLine { file: GROUP, id: user.gid, line: group_line(&user.user_name, user.gid) },
    ]
}

/// Names the user and the primary group in an image, as `ssh` and `whoami` demand, and returns the binds that this
/// needs. If the image has a name for the number, a plain job keeps that. In a sealed job the user's line comes first.
pub(crate) fn for_image(
    sys: &dyn Sys,
    dir: &JobDir,
    spec: &LaunchSpec,
    rootfs: &Path,
) -> Result<Vec<Bind>, PrepareError> {
    let (uid, gid) = spec.user();
    let user = Identity { uid, gid, ..spec.identity.clone() };
    let mut binds = Vec::new();
    for AccountLine { file, id, line } in account_lines(&user) {
        let text = sys.read_in_root(rootfs, Path::new(file)).unwrap_or_default();
        let text = match spec.sealed {
            Some(_) if id == 0 && uid == 0 => continue,
            Some(_) => with_lines([line.as_bytes(), b"\n", &text].concat(), &[]),
            None if has_line_for(&text, id) => continue,
            None => with_lines(text, &[line]),
        };
        if spec.resume.is_some() {
            // A job that an earlier version has started needs this mount. For any other, the restore ignores it.
            binds.push(bind_copy(sys, dir, file, &text)?);
        } else {
            image_files::add_file(spec, rootfs, file, &text)?;
        }
    }
    if uid != 0 && spec.resume.is_none() {
        hand_over_shadow_files(spec, rootfs).log_err();
    }
    Ok(binds)
}

/// Lets `useradd` work. It gives each file that it rewrites the group of the old one, which must be one of the user's.
fn hand_over_shadow_files(spec: &LaunchSpec, rootfs: &Path) -> io::Result<()> {
    let files = ImageFiles::open(rootfs, (spec.identity.uid, spec.identity.gid))?;
    ["/etc/shadow", "/etc/gshadow"].into_iter().try_for_each(|file| files.hand_over(Path::new(file)))
}

/// Returns the uid and gid that an image's `USER` means. It has the form `USER[:GROUP]`, each by name or number. `read`
/// returns a file of the image. An empty or unknown name means root.
pub(super) fn image_user_ids(setting: &str, read: impl Fn(&Path) -> Vec<u8>) -> (u32, u32) {
    if setting.is_empty() {
        return (0, 0);
    }
    let (user, group) = setting.split_once(':').unwrap_or((setting, ""));
    let users = read(Path::new(PASSWD));
    let uid = parse_id(user).or_else(|| look_up_id(&users, user, 2));
    let gid = if group.is_empty() {
        look_up_id(&users, user, 3)
    } else {
        parse_id(group).or_else(|| look_up_id(&read(Path::new(GROUP)), group, 2))
    };
    (uid.unwrap_or(0), gid.unwrap_or(0))
}

/// Returns the id in field `index` of the line that has this name or number in a passwd or group file.
fn look_up_id(text: &[u8], key: &str, index: usize) -> Option<u32> {
    for line in String::from_utf8_lossy(text).lines() {
        let fields: Vec<&str> = line.splitn(5, ':').collect();
        if fields.first() == Some(&key) || fields.get(2) == Some(&key) {
            return parse_id(fields.get(index)?);
        }
    }
    None
}

fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

fn passwd_line(user: &Identity, home: &Path) -> String {
    let name = to_field(&user.user_name);
    let home = to_field(&home.to_string_lossy());
    format!("{name}:x:{}:{}::{home}:/bin/sh", user.uid, user.gid)
}

fn group_line(name: &str, gid: u32) -> String {
    format!("{}:x:{gid}:", to_field(name))
}

/// Removes the characters that could end a field or a line.
fn to_field(text: &str) -> String {
    text.replace(|character: char| character.is_control() || character == ':', "")
}

/// Returns true if a passwd or group file has a line for `id`.
fn has_line_for(text: &[u8], id: u32) -> bool {
    let id = id.to_string();
    String::from_utf8_lossy(text).lines().any(|line| line.split(':').nth(2) == Some(&id))
}

fn with_lines(mut text: Vec<u8>, lines: &[String]) -> Vec<u8> {
    if !text.is_empty() && !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    for line in lines {
        text.extend(line.replace(char::is_control, "").bytes());
        text.push(b'\n');
    }
    text
}

/// Writes `text` into the bundle, and returns a read-only bind of that copy at `file`.
fn bind_copy(sys: &dyn Sys, dir: &JobDir, file: &str, text: &[u8]) -> Result<Bind, PrepareError> {
    let copy = dir.bundle().join(file.trim_start_matches("/etc/"));
    sys.create(&copy, text, 0o644, None).map_err(on_node("cannot write", &copy))?;
    Ok(Bind::plain(&copy, Path::new(file), true))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::tests::spec;
    use crate::sys::record::RecordingSys;

    #[test]
    fn a_number_with_another_name_is_refused() {
        for (uid, name, right) in [
            (0, "root", None),
            (0, "alice", Some(ExitKind::OtherUser)),
            (0, "0", Some(ExitKind::OtherUser)),
            (3_999_999_999, "alice", None),
        ] {
            let mut spec = spec();
            spec.identity.uid = uid;
            spec.identity.user_name = name.to_owned();
            assert_eq!(check(&spec).err().map(|error| error.kind), right, "{uid} {name}");
        }
    }

    #[test]
    fn subordinate_ids_are_hidden_from_a_user_who_has_some() {
        for (ranges, is_hidden) in
            [("bob:1:9\nalice:100000:65536", true), ("7001:100000:65536\n", true), ("alice2:7001:9\n", false)]
        {
            let sys = RecordingSys::with(&[("/etc/subuid", ranges)]);
            let binds = for_host(&sys, &JobDir::new("/job"), &spec()).unwrap();
            assert_eq!(binds.len(), usize::from(is_hidden), "{ranges}");
            for bind in binds {
                assert_eq!(bind.target, Path::new("/etc/subuid"));
                assert!(sys.read(&bind.source).unwrap().is_empty());
            }
        }
    }

    #[test]
    fn an_images_user_is_found_by_name_or_number() {
        fn read(file: &Path) -> Vec<u8> {
            if file == Path::new(PASSWD) { b"bad\njovyan:x:1000:100::/h:/s\n".into() } else { b"staff:x:50:\n".into() }
        }
        for (setting, ids) in [
            ("", (0, 0)),
            ("jovyan", (1000, 100)),
            ("1000", (1000, 100)),
            ("1001", (1001, 0)),
            ("jovyan:staff", (1000, 50)),
            ("7:8", (7, 8)),
            ("unknown", (0, 0)),
            ("bad", (0, 0)),
            ("4294967295:-1", (0, 0)),
        ] {
            assert_eq!(image_user_ids(setting, read), ids, "{setting}");
        }
    }

    #[test]
    fn the_user_has_a_name_wherever_it_comes_from() {
        const LOCAL: &str = "alice:x:7001:\nlab:x:7100:";
        // The host's files, its directory, the name in the cluster, whether the job is restored → the container's
        // files.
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
            let sys = RecordingSys::with(&[(PASSWD, files), (GROUP, files)]);
            sys.directory.replace(directory.iter().map(|(id, name)| (*id, (*name).to_owned())).collect());
            let mut spec = LaunchSpec { resume: is_restored.then(String::new), ..spec() };
            spec.identity.user_name = name.to_owned();
            let binds = for_host(&sys, &JobDir::new("/job"), &spec).unwrap();
            let texts = binds.iter().map(|bind| String::from_utf8(sys.read(&bind.source).unwrap()).unwrap());
            assert_eq!(texts.collect::<Vec<_>>(), right);
        }
    }
}
