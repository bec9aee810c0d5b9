//! Removes the labels of AppArmor and SELinux from a checkpoint.
//!
//! Debian 13 and Ubuntu 24.04 label runc, and so its jobs. CRIU saves that label, and fails on a machine that has no
//! such profile. Without a label a restored job inherits that of the new machine's runtime, as a job that starts there
//! does. SELinux also adds options to each mount, which a kernel without it refuses.

use std::path::Path;
use std::{fs, io};

use crate::checkpoint::images::Image;
use crate::sys::ignore_not_found;

/// The field of a record of `core-TID.img` that describes the thread.
pub(super) const THREAD: u64 = 5;
/// The field of [`THREAD`] with its credentials.
const CREDENTIALS: u64 = 10;
/// The fields of [`CREDENTIALS`] with the labels of the thread and of its new sockets.
const LABELS: [u64; 2] = [15, 16];
/// The field of a record of `mountpoints-N.img` with the file system's options, separated by commas.
const MOUNT_OPTIONS: u64 = 9;
const SELINUX_OPTIONS: [&str; 5] = ["seclabel", "context", "fscontext", "defcontext", "rootcontext"];
/// The image with AppArmor policies, which CRIU would load into this machine's kernel.
const POLICIES_IMAGE: &str = "apparmor.img";

/// Removes the labels from all threads and mounts in the folder `images`.
pub(crate) fn remove(images: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(images.join(POLICIES_IMAGE)))?;
    for entry in fs::read_dir(images)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.as_encoded_bytes().starts_with(b"core-") {
            remove_from_thread(&entry.path())?;
        } else if name.as_encoded_bytes().starts_with(b"mountpoints-") {
            remove_from_mounts(&entry.path())?;
        }
    }
    Ok(())
}

fn remove_from_mounts(mounts: &Path) -> io::Result<()> {
    let mut image = Image::read(mounts)?;
    let mut had_label = false;
    for mount in &mut image.records {
        let options = without_selinux_options(mount.bytes(MOUNT_OPTIONS));
        if options != mount.bytes(MOUNT_OPTIONS) {
            mount.set_bytes(MOUNT_OPTIONS, options);
            had_label = true;
        }
    }
    if had_label { image.write(mounts) } else { Ok(()) }
}

fn without_selinux_options(options: &[u8]) -> Vec<u8> {
    // The kernel quotes a context that contains a comma.
    let mut is_quoted = false;
    let separate_options = options.split(|byte| {
        is_quoted ^= *byte == b'"';
        *byte == b',' && !is_quoted
    });
    let mut kept = Vec::new();
    for option in separate_options {
        let name = option.split(|byte| *byte == b'=').next().unwrap_or_default();
        if !SELINUX_OPTIONS.iter().any(|known| known.as_bytes() == name) {
            kept.push(option);
        }
    }
    kept.join(&b',')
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
        image_of(&record)
    }

    fn image_of(record: &Message) -> Vec<u8> {
        let record = record.encode();
        [b"headhead", &(record.len() as u32).to_le_bytes()[..], &record].concat()
    }

    fn mount(options: &str) -> Vec<u8> {
        let mut record = Message::default();
        record.set_numbers(1, [5]);
        record.set_bytes(MOUNT_OPTIONS, options);
        image_of(&record)
    }

    #[test]
    fn mounts_lose_the_options_of_selinux_and_no_policy_is_left() {
        let images = tempfile::tempdir().unwrap();
        let mounts = images.path().join("mountpoints-13.img");
        let policies = images.path().join(POLICIES_IMAGE);
        fs::write(&policies, "a policy").unwrap();
        for (options, expected) in [
            ("seclabel,size=65536k,mode=755", "size=65536k,mode=755"),
            ("seclabel", ""),
            ("gid=5,context=\"system_u:object_r:container_file_t:s0:c1,c2\",mode=620", "gid=5,mode=620"),
            ("size=4k,rootcontext=system_u:object_r:tmp_t:s0", "size=4k"),
            ("lowerdir=/context=a:/seclabel,xino=off", "lowerdir=/context=a:/seclabel,xino=off"),
            ("", ""),
        ] {
            fs::write(&mounts, mount(options)).unwrap();
            remove(images.path()).unwrap();
            assert_eq!(fs::read(&mounts).unwrap(), mount(expected), "{options}");
        }
        assert!(!policies.exists());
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
