//! The objects of the copy. An object's *key* is the path of its file below the depot's folder.
//!
//! | key | contents | it changes |
//! | --- | --- | --- |
//! | `users/mark` | see [`super::fencing_token`] | with each write |
//! | `users/UID/files/NAME` | what a user has sent | never |
//! | `users/UID/returned/NAME` | see [`crate::returned`] | only by growing |
//! | `users/UID/jobs/JOB/note` | a job's record | after all that it names is there |
//! | `users/UID/jobs/JOB/files/NAME`, `vault/KIND/NAME` | its contents and checkpoints | never |
//! | `users/UID/jobs/JOB/output-…` | output that only the depot has, in its streams | with the record |

use std::{io, path::Path};

use gpun_core::Digest;

use crate::jobs::{JobKey, OUTPUT_PREFIX, RECORD_FILE};

/// The folders of a user that are copied, besides those of the jobs.
pub const USER_FOLDERS: [&str; 2] = ["files", "returned"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopiedObject {
    Sent(u32, Digest),
    Returned,
    Record(JobKey),
    Output(JobKey),
    /// Contents of a job, which have this hash.
    Contents(JobKey, Digest),
    Checkpoint(JobKey),
}

impl CopiedObject {
    /// Returns `None` for a key that is not the depot's. Any other is safe to use as a relative path.
    pub fn parse(key: &str) -> Option<Self> {
        let parts: Vec<&str> = key.split('/').collect();
        let ["users", uid, rest @ ..] = parts.as_slice() else { return None };
        let uid: u32 = uid.parse().ok()?;
        if !parts.iter().all(|part| is_plain_name(part)) {
            return None;
        }
        let (job, rest) = match rest {
            ["files", name] => return Some(Self::Sent(uid, Digest::from_hex(name)?)),
            ["returned", _] => return Some(Self::Returned),
            ["jobs", job, rest @ ..] => (JobKey::parse(uid, Path::new(job))?, rest),
            _ => return None,
        };
        match rest {
            [RECORD_FILE] => Some(Self::Record(job)),
            [name] if name.starts_with(OUTPUT_PREFIX) => Some(Self::Output(job)),
            ["files", name] => Some(Self::Contents(job, Digest::from_hex(name)?)),
            ["vault", _, _] => Some(Self::Checkpoint(job)),
            _ => None,
        }
    }

    pub fn job(self) -> Option<JobKey> {
        match self {
            Self::Sent(..) | Self::Returned => None,
            Self::Record(job) | Self::Output(job) | Self::Contents(job, _) | Self::Checkpoint(job) => Some(job),
        }
    }
}

/// Returns false for `..`, and for the temporary name of a file that is being written.
pub fn is_plain_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Returns the key of a path in the depot's folder `root`.
pub fn key_of<'a>(root: &Path, path: &'a Path) -> io::Result<&'a str> {
    let key = path.strip_prefix(root).ok().and_then(Path::to_str);
    key.ok_or_else(|| io::Error::other(format!("{} is not a file of the depot", path.display())))
}

#[cfg(test)]
mod tests {
    use gpun_core::{JobId, TimeMs};

    use super::*;

    #[test]
    fn only_the_depots_own_keys_are_known() {
        let name = Digest([0xab; 32]);
        let job = JobKey { uid: 5, id: JobId(7), submitted: TimeMs(9) };
        let rows = [
            ("users/5/files/NAME", Some(CopiedObject::Sent(5, name))),
            ("users/5/returned/1-2-ab", Some(CopiedObject::Returned)),
            ("users/5/jobs/7-9/note", Some(CopiedObject::Record(job))),
            ("users/5/jobs/7-9/output-1-0-12", Some(CopiedObject::Output(job))),
            ("users/5/jobs/7-9/files/NAME", Some(CopiedObject::Contents(job, name))),
            ("users/5/jobs/7-9/vault/chunks/NAME", Some(CopiedObject::Checkpoint(job))),
            ("users/5/jobs/7-9/vault/../NAME", None),
            ("users/5/jobs/7-9/note.new12", None),
            ("users/5/files/short", None),
            ("users/mark", None),
            ("chunks/ab/NAME", None),
        ];
        for (key, object) in rows {
            assert_eq!(CopiedObject::parse(&key.replace("NAME", &name.to_string())), object, "{key}");
        }
    }
}
