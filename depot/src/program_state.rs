//! Guesses from names which files are a program's own state, such as checkpoints and results. Only warnings and empty
//! folders depend on the guess.

use std::{ffi::OsStr, path::Path};

use crate::folder::any_below;

/// The words in the names of folders and files of results.
const RESULT_WORDS: [&str; 7] = ["out", "output", "outputs", "result", "results", "saved", "saves"];

/// The words and endings that mark a checkpoint wherever it is, also among logs.
const CHECKPOINT_WORDS: [&str; 4] = ["checkpoint", "checkpoints", "ckpt", "ckpts"];
const CHECKPOINT_ENDINGS: [&str; 5] = ["keras", "msgpack", "pt", "pth", "safetensors"];

const LOG_ENDINGS: [&str; 3] = ["err", "log", "out"];

/// The words in the names of folders whose files a program only reads, or can make again.
const INPUT_WORDS: [&str; 6] = ["cache", "data", "dataset", "datasets", "modules", "pretrained"];

fn has_word(name: &OsStr, words: &[&str]) -> bool {
    let name = name.to_string_lossy().to_ascii_lowercase();
    name.split(|sign: char| !sign.is_ascii_alphabetic()).any(|word| words.contains(&word))
}

fn has_ending(name: &OsStr, endings: &[&str]) -> bool {
    Path::new(name).extension().is_some_and(|ending| endings.iter().any(|known| ending == *known))
}

fn is_log(name: &OsStr) -> bool {
    has_ending(name, &LOG_ENDINGS) || has_word(name, &["tfevents"])
}

fn may_be_state(name: &OsStr) -> bool {
    let is_hidden = name.as_encoded_bytes().starts_with(b".");
    !is_hidden && !is_log(name) && !has_word(name, &INPUT_WORDS)
}

fn is_checkpoint(name: &OsStr) -> bool {
    has_word(name, &CHECKPOINT_WORDS) || has_ending(name, &CHECKPOINT_ENDINGS)
}

fn is_named_like_results(path: &Path) -> bool {
    path.iter().all(may_be_state) && path.iter().any(|name| has_word(name, &RESULT_WORDS) || is_checkpoint(name))
}

/// True if the file at `path` below `root` looks like state, or the folder there holds such a file.
pub(crate) fn holds_state(root: &Path, path: &Path, is_folder: bool) -> bool {
    let is_named = is_named_like_results(path);
    if !is_folder || !path.iter().all(may_be_state) {
        return is_named;
    }
    let folder = root.join(path);
    any_below(&folder, may_be_state, |file, _| {
        is_named || file.strip_prefix(&folder).is_ok_and(|inside| inside.iter().any(is_checkpoint))
    })
}

/// True if a program may take the mere existence of a folder for finished work: a download, a numbered run or
/// checkpoint, or a tool's own folder such as `NAME.egg-info`.
pub(crate) fn may_mark_finished_work(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    name.contains(&b'.')
        || name.last().is_some_and(u8::is_ascii_digit)
        || path.iter().any(|name| has_word(name, &INPUT_WORDS))
}

/// Returns the outermost folder of a path that is named like a data set.
pub fn data_set_of(path: &Path) -> Option<&Path> {
    let is_data_set = |name: &OsStr| has_word(name, &["data", "dataset", "datasets"]);
    path.ancestors().filter(|above| above.file_name().is_some_and(is_data_set)).last()
}

/// True if a path is or holds a file other than a log.
pub fn may_be_input(path: &Path) -> bool {
    let is_no_log = |name: &OsStr| !is_log(name);
    path.file_name().is_some_and(is_no_log) && (path.is_file() || any_below(path, is_no_log, |_, _| true))
}

/// True if a folder looks like a place for results, even if it is still empty.
pub fn is_for_results(folder: &Path) -> bool {
    let (Some(parent), Some(name)) = (folder.parent(), folder.file_name()) else { return false };
    is_named_like_results(name.as_ref()) || holds_state(parent, name.as_ref(), true)
}
