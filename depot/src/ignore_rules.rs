//! Ignore files: `.gpunignore`, and those that git reads. The crate `ignore` does the matching; this module finds the files, decodes
//! them as editors save them, and remembers which line decided.

use std::{
    fs::{self, File},
    io::{self, ErrorKind, Read},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    rc::Rc,
};

use gpun_host::log::Discard as _;
use ignore::gitignore::{Gitignore, GitignoreBuilder, gitconfig_excludes_path};

use crate::error::with_path;

const IGNORE_FILE_MAX_BYTES: u64 = 256 << 10;

/// The ignore files that apply in one folder. A file that was added later takes precedence.
#[derive(Clone, Default)]
pub(crate) struct IgnoreRules(Option<Rc<IgnoreLayer>>);

struct IgnoreLayer {
    patterns: Gitignore,
    below: IgnoreRules,
}

/// The line of an ignore file that decides about a path.
pub(crate) struct IgnoreMatch<'a> {
    /// False for a line with `!`.
    pub(crate) is_ignored: bool,
    pub(crate) line: &'a str,
    pub(crate) file: &'a Path,
}

impl IgnoreRules {
    /// Returns the rules that git applies to `folder` from outside of it: the user's global file, the repository's `info/exclude`,
    /// and each `.gitignore` from the repository's top down to the folder's parent. Outside of a repository there are none.
    pub(crate) fn of_git_above(folder: &Path) -> io::Result<Self> {
        let mut rules = Self::default();
        let Some(top) = repository_top(folder) else { return Ok(rules) };
        // Git passes over a global file that it cannot read, as in another user's home after `su`.
        if let Some(global) = gitconfig_excludes_path().filter(|global| global.is_file()) {
            rules = rules.with_file(top, &global)?;
        }
        let parents: Vec<&Path> = folder.ancestors().skip(1).take_while(|above| above.starts_with(top)).collect();
        for parent in parents.into_iter().rev() {
            rules = rules.with_git_files_of(parent)?;
        }
        Ok(rules)
    }

    /// Adds a folder's `.gitignore`, and its `info/exclude` if it is the top of a repository.
    pub(crate) fn with_git_files_of(&self, folder: &Path) -> io::Result<Self> {
        self.with_file(folder, &common_git_folder(folder).join("info/exclude"))?
            .with_file(folder, &folder.join(".gitignore"))
    }

    /// Adds an ignore file, if it exists. Its patterns are relative to `folder`.
    pub(crate) fn with_file(&self, folder: &Path, file: &Path) -> io::Result<Self> {
        // Without `O_NONBLOCK`, opening a pipe of this name would wait for a writer.
        match File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(file) {
            Ok(opened) => self.with_contents(folder, file, opened).map_err(with_path(file)),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(self.clone()),
            Err(error) => Err(with_path(file)(error)),
        }
    }

    /// Like [`IgnoreRules::with_file`], for a file that is already open.
    pub(crate) fn with_contents(&self, folder: &Path, file: &Path, opened: File) -> io::Result<Self> {
        if !opened.metadata()?.is_file() {
            return Ok(self.clone());
        }
        let mut bytes = Vec::new();
        if opened.take(IGNORE_FILE_MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > IGNORE_FILE_MAX_BYTES {
            let most = crate::size(IGNORE_FILE_MAX_BYTES);
            return Err(io::Error::new(ErrorKind::FileTooLarge, format!("an ignore file may have at most {most}")));
        }
        let mut builder = GitignoreBuilder::new(folder);
        for line in decode_text(&bytes).split(['\r', '\n']) {
            // As in git, a malformed pattern matches nothing.
            builder.add_line(Some(file.to_owned()), line).log_err();
        }
        let patterns = builder.build().map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        Ok(Self(Some(Rc::new(IgnoreLayer { patterns, below: self.clone() }))))
    }

    /// Returns the line that decides about an absolute path, if any does.
    pub(crate) fn find(&self, path: &Path, is_folder: bool) -> Option<IgnoreMatch<'_>> {
        let mut rules = self;
        while let Some(layer) = &rules.0 {
            if let Some(glob) = layer.patterns.matched(path, is_folder).inner().copied() {
                let file = glob.from().unwrap_or(layer.patterns.path());
                return Some(IgnoreMatch { is_ignored: !glob.is_whitelist(), line: glob.original(), file });
            }
            rules = &layer.below;
        }
        None
    }
}

/// Returns the top of the repository that a folder belongs to.
pub fn repository_top(folder: &Path) -> Option<&Path> {
    folder.ancestors().find(|above| above.join(".git").exists())
}

/// Returns where git keeps the index of the work tree at `top`. In a linked work tree or a submodule, `.git` is a file that says so.
pub(crate) fn own_git_folder(top: &Path) -> PathBuf {
    let dot_git = top.join(".git");
    if !dot_git.is_file() {
        return dot_git;
    }
    let pointer = fs::read_to_string(&dot_git).unwrap_or_default();
    pointer.strip_prefix("gitdir:").map_or(dot_git, |own| top.join(own.trim()))
}

/// Returns where git keeps what all work trees of a repository share.
fn common_git_folder(top: &Path) -> PathBuf {
    let own = own_git_folder(top);
    match fs::read_to_string(own.join("commondir")) {
        Ok(common) => own.join(common.trim()),
        Err(_) => own,
    }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which Windows tools write.
fn decode_text(bytes: &[u8]) -> String {
    let unit: fn([u8; 2]) -> u16 = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).trim_start_matches('\u{feff}').to_owned(),
    };
    let units: Vec<u16> = bytes[2..].as_chunks().0.iter().copied().map(unit).collect();
    String::from_utf16_lossy(&units)
}
