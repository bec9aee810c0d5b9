//! The files outside of a job that it had open for writing. They are not in its checkpoint, and must fit the memory that is.
//!
//! What was only added at a file's end is cut off again. No copy is ever put back: other jobs may have written to a database since,
//! and a journal beside it would be of another moment.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::held::{HeldFile, Uses};
use super::view::{Origin, View};
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

/// Of a longer file, only so much of its beginning is compared, and [`END_BYTES`].
const START_BYTES: u64 = 64 << 20;
const END_BYTES: u64 = 1 << 20;

/// So many files are named in a message.
const NAMED_MAX: usize = 5;

/// A file as it was at a checkpoint.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Written {
    name: RawText,
    size: u64,
    origin: Option<Origin>,
    modified: Option<SystemTime>,
    /// None: it could not be read.
    digest: Option<String>,
    manner: Manner,
    is_locked: bool,
    is_stream: bool,
}

/// How the job writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Manner {
    /// From its own position on, and never reads.
    Forward,
    /// At the end.
    Append,
    /// At the end, and somebody else was seen to do so too.
    AppendWithOthers,
    /// Anywhere, and reads it.
    Update,
}

impl Manner {
    fn of(uses: &Uses, size: u64) -> Self {
        if uses.updates {
            Self::Update
        } else if uses.appends.is_empty() {
            Self::Forward
        } else if uses.writes || uses.appends.contains(&size) || uses.appends.iter().all(|at| *at == 0) {
            Self::Append
        } else {
            Self::AppendWithOthers
        }
    }
}

/// What has become of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Found {
    Same,
    /// It begins as it did, and is longer.
    Longer,
    Changed,
    /// Another file, with other contents, has its name.
    Other,
}

/// What is done about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Leave,
    /// The job will write the same again.
    Cut,
    /// The same, but others may have written there, so that the end is kept in another file.
    MoveEnd,
    Refuse,
}

impl Written {
    /// Notes it. For a job that `stays`, it is flushed: it has to outlive a power cut as the checkpoint does.
    pub fn note(held: &HeldFile, view: &View, stays: bool) -> io::Result<Self> {
        let (size, mut file) = (held.meta.len(), held.open(view).ok());
        file.iter().filter(|_| stays).try_for_each(File::sync_data)?;
        Ok(Self {
            name: held.name.clone(),
            size,
            origin: Some(Origin::of(&held.meta)),
            modified: held.meta.modified().ok(),
            digest: file.as_mut().map(|file| digest(file, size)).transpose()?,
            manner: Manner::of(&held.uses, size),
            is_locked: held.uses.locks,
            is_stream: held.uses.is_stream,
        })
    }

    /// A standard stream in a checkpoint of an earlier version, which noted no more than its size.
    pub fn stream(name: RawText, size: u64) -> Self {
        let manner = Manner::Forward;
        Self { name, size, origin: None, modified: None, digest: None, manner, is_locked: false, is_stream: true }
    }

    fn look(&self, view: &View) -> io::Result<Found> {
        let mut file = view.open(self.name.as_path(), File::options().read(self.digest.is_some()).write(true))?;
        let meta = file.metadata()?;
        let begins_alike = match &self.digest {
            _ if meta.len() < self.size => false,
            Some(was) => digest(&mut file, self.size)? == *was,
            None => true,
        };
        let is_all_compared = self.digest.is_some() && self.size <= START_BYTES;
        Ok(match meta.len() == self.size {
            true if begins_alike && (is_all_compared || meta.modified().ok() == self.modified) => Found::Same,
            _ if self.origin.is_some_and(|origin| !origin.is(&Origin::of(&meta))) => Found::Other,
            false if begins_alike => Found::Longer,
            _ => Found::Changed,
        })
    }

    /// `is_latest`: the job has not run since the checkpoint, so that whatever has changed is the work of others.
    fn verdict(&self, found: Found, is_latest: bool) -> Verdict {
        match (found, self.manner) {
            (Found::Same, _) => Verdict::Leave,
            (Found::Longer, Manner::Forward | Manner::Append) if self.is_stream && !is_latest => Verdict::Cut,
            _ if self.is_stream => Verdict::Leave,
            (Found::Other, Manner::Update) => Verdict::Refuse,
            // As if the job had only been slow; but its locks were free meanwhile.
            _ if is_latest && !self.is_locked => Verdict::Leave,
            (Found::Longer, Manner::Forward) if !is_latest => Verdict::Cut,
            (Found::Longer, Manner::Append) if !is_latest => Verdict::MoveEnd,
            _ => Verdict::Refuse,
        }
    }
}

fn digest(file: &mut File, size: u64) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let (start, end) = (size.min(START_BYTES), size.saturating_sub(END_BYTES).max(START_BYTES).min(size));
    for (from, length) in [(0, start), (end, size - end)] {
        file.seek(SeekFrom::Start(from))?;
        hasher.update_reader(Read::by_ref(file).take(length))?;
    }
    Ok(hasher.finalize().to_string())
}

/// The job cannot use its checkpoint, on any node.
#[derive(Debug, thiserror::Error)]
#[error("files that it had open for writing have changed since its checkpoint: {0}")]
pub struct Changed(String);

/// Makes the files what they were at the checkpoint, or changes none. Gives what the job's user has to be told.
///
/// # Errors
/// [`Changed`], or one cannot be opened here.
pub fn align(files: &[Written], view: &View, spec: &LaunchSpec) -> io::Result<Option<String>> {
    let mut verdicts = Vec::new();
    for file in files {
        let failed = |error| io::Error::other(format!("{}, which it writes to: {error}", file.name.lossy()));
        verdicts.push((file, file.verdict(file.look(view).map_err(failed)?, spec.moves.is_latest)));
    }
    let with = |wanted| verdicts.iter().filter(move |(_, verdict)| *verdict == wanted).map(|(file, _)| *file);
    if let Some(names) = named(with(Verdict::Refuse)) {
        return Err(io::Error::other(Changed(names)));
    }
    let mut told = None;
    if let Some(names) = named(with(Verdict::MoveEnd)) {
        let (folder, name) = (spec.work_dir.as_path(), format!("gpun-{}.{}.cut", spec.job_id, spec.attempt));
        let at = folder.join(&name).display().to_string();
        let failed = |error| io::Error::other(format!("what was appended to {names} cannot be kept in {at}: {error}"));
        view.create(folder, &name).and_then(|ends| keep_ends(with(Verdict::MoveEnd), view, ends)).map_err(failed)?;
        told = Some(format!("What was appended to {names} since the checkpoint has been moved to {at}."));
    }
    for file in with(Verdict::Cut).chain(with(Verdict::MoveEnd)) {
        let open = view.open(file.name.as_path(), File::options().write(true))?;
        view.as_user(|| open.set_len(file.size))?;
    }
    Ok(told)
}

fn keep_ends<'a>(files: impl Iterator<Item = &'a Written>, view: &View, mut ends: File) -> io::Result<()> {
    for file in files {
        let mut from = view.open(file.name.as_path(), File::options().read(true))?;
        from.seek(SeekFrom::Start(file.size))?;
        writeln!(ends, "==> {} <==", file.name.lossy())?;
        // As the user, whose quota counts; and no more than is there now.
        let length = from.metadata()?.len().saturating_sub(file.size);
        view.as_user(|| io::copy(&mut from.take(length), &mut ends))?;
    }
    ends.sync_all()
}

fn named<'a>(mut files: impl Iterator<Item = &'a Written>) -> Option<String> {
    let names: Vec<String> = files.by_ref().take(NAMED_MAX).map(|file| file.name.lossy().replace('\n', " ")).collect();
    match (names.join(", "), files.count()) {
        (names, _) if names.is_empty() => None,
        (names, 0) => Some(names),
        (names, more) => Some(format!("{names} and {more} more")),
    }
}

#[cfg(test)]
mod tests {
    use Verdict::{Cut, Leave, MoveEnd, Refuse};

    use super::*;

    #[test]
    fn a_file_is_cut_back_only_where_that_undoes_all_that_happened() {
        // Manner, locked, stream; for a longer, a changed and another file: going back, then continuing.
        let rows = [
            (Manner::Forward, false, false, [Cut, Refuse, Refuse], [Leave; 3]),
            (Manner::Append, false, false, [MoveEnd, Refuse, Refuse], [Leave; 3]),
            (Manner::AppendWithOthers, false, false, [Refuse; 3], [Leave; 3]),
            (Manner::Update, false, false, [Refuse; 3], [Leave, Leave, Refuse]),
            (Manner::Update, true, false, [Refuse; 3], [Refuse; 3]),
            (Manner::Append, true, false, [MoveEnd, Refuse, Refuse], [Refuse; 3]),
            (Manner::Append, false, true, [Cut, Leave, Leave], [Leave; 3]),
            (Manner::AppendWithOthers, false, true, [Leave; 3], [Leave; 3]),
        ];
        for (manner, is_locked, is_stream, back, latest) in rows {
            let file = Written { manner, is_locked, is_stream, ..Written::stream("/x".into(), 5) };
            for (is_latest, right) in [(false, back), (true, latest)] {
                let found = [Found::Longer, Found::Changed, Found::Other];
                assert_eq!(found.map(|found| file.verdict(found, is_latest)), right, "{file:?} {is_latest}");
                assert_eq!(file.verdict(Found::Same, is_latest), Leave);
            }
        }
    }

    #[test]
    fn a_position_before_the_end_shows_that_others_append_too() {
        for (appends, right) in [
            (vec![9], Manner::Append),
            (vec![0], Manner::Append),
            (vec![4, 9], Manner::Append),
            (vec![0, 4], Manner::AppendWithOthers),
        ] {
            assert_eq!(Manner::of(&Uses { appends, ..Uses::default() }, 9), right);
        }
    }
}
