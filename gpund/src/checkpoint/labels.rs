//! Removes the labels of AppArmor and SELinux from a checkpoint.
//!
//! Debian 13 and Ubuntu 24.04 label runc, and so its jobs. CRIU saves that label, and fails on a machine that has no
//! such profile. Without a label a restored job inherits that of the new machine's runtime, as a job that starts there
//! does.

use std::path::Path;
use std::{fs, io};

use super::images::Image;

/// The field of a record of `core-TID.img` that describes the thread.
const THREAD: u64 = 5;
/// The field of [`THREAD`] with its credentials.
const CREDENTIALS: u64 = 10;
/// The fields of [`CREDENTIALS`] with the labels of the thread and of its new sockets.
const LABELS: [u64; 2] = [15, 16];

/// Removes the labels from all threads in the folder `images`.
pub(super) fn remove(images: &Path) -> io::Result<()> {
    for entry in fs::read_dir(images)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(b"core-") {
            remove_from_thread(&entry.path())?;
        }
    }
    Ok(())
}

fn remove_from_thread(core: &Path) -> io::Result<()> {
    let mut image = Image::read(core)?;
    let mut had_label = false;
    image.edit(THREAD, |thread| {
        let Some(mut credentials) = thread.part(CREDENTIALS) else { return Ok(()) };
        for label in LABELS {
            had_label |= credentials.count(label) > 0;
            credentials.remove(label);
        }
        thread.set_bytes(CREDENTIALS, credentials.encode());
        Ok(())
    })?;
    if had_label { image.write(core) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::images::Message;

    /// Returns the image of a thread of user 7 that has these labels.
    fn core(labels: &[u64]) -> Vec<u8> {
        let mut credentials = Message::default();
        credentials.set_numbers(1, [7]);
        for label in labels {
            credentials.set_bytes(*label, "runc");
        }
        let mut thread = Message::default();
        thread.set_bytes(CREDENTIALS, credentials.encode());
        let mut record = Message::default();
        record.set_bytes(THREAD, thread.encode());
        let record = record.encode();
        [b"headhead", &(record.len() as u32).to_le_bytes()[..], &record].concat()
    }

    #[test]
    fn every_thread_loses_its_labels_and_nothing_else() {
        let images = tempfile::tempdir().unwrap();
        let threads = [("core-1.img", &LABELS[..]), ("core-2.img", &LABELS[..1]), ("core-3.img", &[])];
        for (name, labels) in threads {
            fs::write(images.path().join(name), core(labels)).unwrap();
        }
        remove(images.path()).unwrap();
        for (name, _) in threads {
            assert_eq!(fs::read(images.path().join(name)).unwrap(), core(&[]), "{name}");
        }
    }
}
