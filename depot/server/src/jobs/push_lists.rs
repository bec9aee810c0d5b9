//! Computes what a push does to a job's lists. No I/O happens here.

use std::collections::BTreeSet;

use gpun_depot::{list, merge::differs};
use gpun_proto::pb::FileList;

use super::refresh::{EntriesByPath, has_entries_below, is_folder};

pub(super) type Paths = BTreeSet<Vec<u8>>;

/// The paths of a push as they were last at home, and as they were pushed, with the folders above them.
pub(super) struct PushVersions {
    pub(super) before: EntriesByPath,
    pub(super) after: EntriesByPath,
}

impl PushVersions {
    /// Cuts two lists of the whole workspace to the paths in which they differ.
    pub(super) fn between(mut before: EntriesByPath, mut after: EntriesByPath) -> Self {
        let mut kept = Paths::new();
        for path in changed_paths(&before, &after) {
            kept.extend(list::ancestors(&path).map(<[u8]>::to_vec));
            kept.insert(path);
        }
        before.retain(|path, _| kept.contains(path));
        after.retain(|path, _| kept.contains(path));
        Self { before, after }
    }

    pub(super) fn changed(&self) -> Paths {
        changed_paths(&self.before, &self.after)
    }

    /// True if a path is a file or a link in either version. The user is told only about those.
    pub(super) fn is_file(&self, path: &[u8]) -> bool {
        [self.before.get(path), self.after.get(path)].into_iter().flatten().any(|entry| !is_folder(entry))
    }
}

fn changed_paths(before: &EntriesByPath, after: &EntriesByPath) -> Paths {
    let paths = before.keys().chain(after.keys());
    paths.filter(|path| differs(before.get(*path), after.get(*path))).cloned().collect()
}

pub(super) fn to_list(entries: EntriesByPath) -> FileList {
    FileList { entries: entries.into_values().collect() }
}

/// Sets `paths` in a list to their entries in `versions`, or removes them if that has none. The list stays
/// valid: a folder that still has contents is kept, and nothing is put below a file.
pub(super) fn set_paths(entries: &mut EntriesByPath, paths: &Paths, versions: &EntriesByPath) {
    // The contents of a folder are removed before it, and added after it.
    for path in paths.iter().rev() {
        if !has_entries_below(entries, path) {
            entries.remove(path);
        }
    }
    for entry in paths.iter().filter_map(|path| versions.get(path)) {
        let is_below_file = list::ancestors(&entry.path).any(|above| entries.get(above).is_some_and(|e| !is_folder(e)));
        if is_below_file || entries.contains_key(&entry.path) {
            continue;
        }
        for above in list::ancestors(&entry.path) {
            if !entries.contains_key(above) {
                let folder = versions.get(above).filter(|folder| is_folder(folder)).cloned();
                entries.insert(above.to_vec(), folder.unwrap_or_else(|| list::folder_entry(above)));
            }
        }
        entries.insert(entry.path.clone(), entry.clone());
    }
}

/// Returns those of `paths` at which the job and the list that was last at home have different versions of pushes.
///
/// The job has then not changed the file. It has gone back to a time before a push, or has got one that was not
/// reported. A delivery would undo the user's edit, or append it a second time.
pub(super) fn misaligned(
    paths: &Paths,
    pushes: &[PushVersions],
    delivered: &EntriesByPath,
    of_job: &EntriesByPath,
) -> Paths {
    let mut found = paths.clone();
    found.retain(|path| {
        let mut versions = Vec::new();
        for push in pushes.iter().filter(|push| differs(push.before.get(path), push.after.get(path))) {
            versions.extend([push.before.get(path), push.after.get(path)]);
        }
        let entries = [delivered.get(path), of_job.get(path)];
        let are_of_pushes = entries.iter().all(|entry| versions.iter().any(|version| !differs(*version, *entry)));
        are_of_pushes && differs(entries[0], entries[1])
    });
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::refresh::tests::entries;

    fn paths(row: &str) -> Paths {
        row.split_whitespace().map(|word| word.as_bytes().to_vec()).collect()
    }

    #[test]
    fn a_list_stays_valid_whatever_paths_are_set() {
        // The list, the paths, their versions → the list afterwards.
        let rows = [
            ("a=1 b=1", "a b c", "a=2 c=2", "a=2 c=2"),
            ("d d/a=1", "d d/a", "d=2", "d=2"),
            ("d d/a=1 d/m=job", "d d/a", "d=2", "d d/m=job"),
            ("d=1", "d d/a", "d d/a=2", "d d/a=2"),
            ("d=job", "d/a", "d d/a=2", "d=job"),
            ("", "d/e/a", "d/e/a=2", "d d/e d/e/a=2"),
        ];
        for (before, set, versions, right) in rows {
            let mut list = entries(before);
            set_paths(&mut list, &paths(set), &entries(versions));
            assert_eq!(list, entries(right), "{before}, {set}");
        }
    }

    #[test]
    fn a_version_that_a_push_has_brought_or_replaced_is_no_change_of_the_job() {
        let pushes = [("a=0", "a=1 n=1"), ("a=1", "a=2")]
            .map(|(before, after)| PushVersions::between(entries(before), entries(after)));
        // Last at home, in the job → the paths that are aligned.
        let rows = [("a=2 n=1", "a=0", "a n"), ("a=1", "a=2 n=1", "a n"), ("a=2", "a=job", ""), ("a=job", "a=0", "")];
        for (delivered, of_job, right) in rows {
            let found = misaligned(&paths("a n"), &pushes, &entries(delivered), &entries(of_job));
            assert_eq!(found, paths(right), "{delivered}, {of_job}");
        }
    }
}
