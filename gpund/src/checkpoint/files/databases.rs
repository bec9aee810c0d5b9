//! Finds the open SQLite databases that would not work after a restore.
//!
//! SQLite checks that its file still has the inode number that it had when it was opened, and a copy has another. With
//! a rollback journal it then refuses to write. In WAL mode it silently leaves all rows in the `-wal` file at its close.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::held::{HeldFile, OpenFiles};
use super::view::ContainerView;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

const MAGIC: &[u8] = b"SQLite format 3\0";

/// Returns the copied files that the job has open for writing as SQLite databases.
pub(crate) fn find(open: &OpenFiles, view: &ContainerView, spec: &LaunchSpec) -> Vec<RawText> {
    let is_database = |file: &&HeldFile| {
        let path = file.name.as_path();
        let may_be = file.usage.is_read_write && !file.is_deleted && view.is_copied(path);
        may_be
            && !is_programs_own(path, spec.identity.home.as_path(), spec.work_dir.as_path())
            && file.open_as_root().is_ok_and(|opened| is_sqlite(&opened, path))
    };
    open.files.values().filter(is_database).map(|file| file.name.clone()).collect()
}

/// True for a hidden path in the job's home, such as that of IPython's history. It holds no results.
fn is_programs_own(path: &Path, home: &Path, work_dir: &Path) -> bool {
    let is_hidden = path.strip_prefix(home).is_ok_and(|inside| inside.as_os_str().as_encoded_bytes().starts_with(b"."));
    is_hidden && (work_dir == home || !path.starts_with(work_dir))
}

fn is_sqlite(file: &File, path: &Path) -> bool {
    let mut header = [0; MAGIC.len()];
    match file.read_at(&mut header, 0) {
        // A new database has no header before its first transaction.
        Ok(0) => path.extension().is_some_and(|ending| ending == "db" || ending == "sqlite" || ending == "sqlite3"),
        Ok(_) => header == MAGIC,
        Err(_) => false,
    }
}

/// Says why a job with this database does not continue from memory.
pub(crate) fn explain(database: &RawText) -> String {
    format!(
        "it has the SQLite database {:?} open, and in a copy of an open file SQLite cannot write, or leaves rows in the \
         -wal file; close it between writes, or open it read-only",
        database.as_path()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_database_is_found_by_its_header_or_else_its_name() {
        let rows: [(&str, &[u8], bool); 5] = [
            ("study", b"SQLite format 3\0\x10\0\x01\x01", true),
            ("study.db", b"SQLite format 3\0\x10\0\x02\x02", true),
            ("study.db", b"", true),
            ("study.db", b"something else", false),
            ("lock", b"", false),
        ];
        for (name, contents, right) in rows {
            let file = tempfile::tempfile().unwrap();
            file.write_all_at(contents, 0).unwrap();
            assert_eq!(is_sqlite(&file, Path::new(name)), right, "{name} {contents:?}");
        }
        let rows =
            [("/h/.ipython/history.sqlite", "/h/p", true), ("/h/p/.a/db", "/h/p", false), ("/h/.p/db", "/h/.p", false)];
        for (path, work_dir, right) in rows {
            assert_eq!(is_programs_own(Path::new(path), Path::new("/h"), Path::new(work_dir)), right, "{path}");
        }
    }
}
