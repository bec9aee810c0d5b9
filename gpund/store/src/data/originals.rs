//! Fills the cache of a desk from the folders that were sent from there, so that their files need not come back.
//!
//! The desk's own record leads from a list to its folder, and the files are read as that account. Their digests are
//! checked like any other, so a file that has changed since the submission still comes from the depot.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use gpun_core::Digest;
use gpun_depot::client::{self, Each, Source};
use gpun_depot::list;
use gpun_proto::desk::DeskFolder;
use gpun_proto::pb::{FileEntry, FileList};
use gpund_sys::identity::Identity;
use gpund_sys::{Linux, Sys};

use super::Cache;
use super::contents::Content;
use super::user_folder::CachePin;

/// A folder on this machine of which a list was made.
struct Originals<'a> {
    folder: PathBuf,
    account: Identity,
    /// A file for each content.
    files: HashMap<Digest, &'a FileEntry>,
}

impl Originals<'_> {
    fn find(desk: &DeskFolder, list: Digest) -> io::Result<Option<Self>> {
        for uid in desk.accounts()? {
            let named = desk.named_paths(uid)?;
            if let Some(path) = named.paths.iter().find(|path| path.list == list.0) {
                let folder = list::as_path(&path.path).to_owned();
                let (gid, groups, user_name) = (named.gid, named.groups, named.account);
                let account = Identity { uid, gid, groups, user_name, home: "/".into() };
                return Ok(Some(Self { folder, account, files: HashMap::new() }));
            }
        }
        Ok(None)
    }

    fn open(&self, entry: &FileEntry) -> io::Result<File> {
        Linux.open_as(&self.folder.join(list::path(entry)), &self.account)
    }

    fn is_unchanged(&self, entry: &FileEntry) -> bool {
        let found = self.open(entry).and_then(|file| file.metadata());
        found.is_ok_and(|found| found.len() == entry.size && found.modified().ok() == Some(list::modified(entry)))
    }
}

impl Source for Originals<'_> {
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        for (index, name) in names.iter().enumerate() {
            let entry = self.files.get(name).ok_or(io::ErrorKind::NotFound)?;
            each(index, entry.size, &mut self.open(entry)?)?;
        }
        Ok(())
    }
}

impl Cache {
    /// Copies those files of the list `name` into the cache that this machine still has where they were sent from. They
    /// stay there until the result is dropped.
    pub fn copy_originals(&self, name: Digest, files: &FileList) -> impl Sized + use<> {
        let copied = self.try_copy_originals(name, files);
        copied.inspect_err(|error| tracing::debug!(%error, "cannot copy a folder's files; the depot sends them"))
    }

    fn try_copy_originals(&self, name: Digest, files: &FileList) -> io::Result<Option<CachePin>> {
        let Some(desk) = &self.desk else { return Ok(None) };
        let Some(mut originals) = Originals::find(desk, name)? else { return Ok(None) };
        let mut contents = Vec::new();
        for entry in list::files(files) {
            let name = client::name(&entry.content)?;
            if !self.user().file(name).exists() && originals.is_unchanged(entry) {
                originals.files.insert(name, entry);
                contents.push(Content { name, size: entry.size });
            }
        }
        self.fetch_for_tree_from(&contents, &mut originals).map(Some)
    }
}
