//! A folder comes out of the depot, on a node.

use std::{
    ffi::OsStr,
    fs::{self, File, Permissions},
    io::{self, BufWriter, Read},
    os::unix::{
        ffi::OsStrExt,
        fs::{PermissionsExt, fchown, lchown, symlink},
    },
    path::Path,
};

use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};

use crate::{
    client::{BUFFER, Source},
    list,
    walk::at,
};

/// Makes `into`, in a folder that nobody else can change meanwhile, and all of a sound list below it, as this user's and group's.
///
/// # Errors
/// It exists, a file is missing, or there is no room.
pub fn unpack(source: &mut dyn Source, list: &FileList, into: &Path, (uid, gid): (u32, u32)) -> io::Result<()> {
    fs::create_dir(into).and_then(|()| lchown(into, Some(uid), Some(gid))).map_err(at(into))?;
    for entry in list.entries.iter().filter(|entry| entry.kind() != Kind::File) {
        let path = into.join(list::path(entry));
        let made = match entry.kind() {
            Kind::Link => symlink(OsStr::from_bytes(&entry.content), &path),
            _ => fs::create_dir(&path)
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(entry.mode & 0o777))),
        };
        made.and_then(|()| lchown(&path, Some(uid), Some(gid))).map_err(at(list::path(entry)))?;
    }
    let files: Vec<&FileEntry> = list::files(list).collect();
    source.get(&list::contents(list).collect::<Vec<_>>(), &mut |number, _, contents| {
        let entry = files[number];
        let file = File::create_new(into.join(list::path(entry)));
        let made =
            file.and_then(|file| fchown(&file, Some(uid), Some(gid)).and_then(|()| fill(&file, entry, 0, contents)));
        made.map_err(at(list::path(entry)))
    })
}

/// Writes a new file, and gives it the entry's time, and its mode without the bits of `umask`.
pub(crate) fn fill(file: &File, entry: &FileEntry, umask: u32, contents: &mut dyn Read) -> io::Result<()> {
    let mut buffered = BufWriter::with_capacity(BUFFER, file);
    io::copy(contents, &mut buffered)?;
    buffered.into_inner()?;
    file.set_permissions(Permissions::from_mode(entry.mode & 0o777 & !umask))?;
    file.set_modified(list::modified(entry))
}
