//! Tests a job's own file system on a real kernel.

use std::fs;
use std::path::Path;

use gpund::sys::volume::{self, Volume};
use gpund::sys::{Linux, Sys};
use nix::mount::{MsFlags, mount};

const MIB: usize = 1 << 20;

/// Makes a volume on a disk of 64 MiB, which `work` gets together with it.
fn with_volume(work: impl FnOnce(&Path, Volume)) {
    let disk = tempfile::tempdir().unwrap();
    Linux.private_mounts().unwrap();
    mount(Some("disk"), disk.path(), Some("tmpfs"), MsFlags::empty(), Some("size=64m")).unwrap();
    work(disk.path(), Volume::create(disk.path(), nix::unistd::gettid().as_raw().cast_unsigned()).unwrap());
    volume::remove(disk.path()).unwrap();
    assert!(Volume::of(disk.path()).is_none());
    Linux.unmount(disk.path()).unwrap();
}

#[test]
fn the_order_depends_only_on_the_names_and_is_the_same_in_every_version() {
    with_volume(|_, volume| {
        for creation in ["abcdefgh", "hgfedcba"] {
            let folder = volume.files().join(creation);
            fs::create_dir(&folder).unwrap();
            for name in creation.chars() {
                fs::write(folder.join(name.to_string()), "").unwrap();
            }
            let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
            assert_eq!(names.collect::<String>(), "fdaehgcb");
        }
    });
}

#[test]
fn a_second_mount_has_the_files_of_the_first_whether_that_still_exists_or_not() {
    with_volume(|disk, volume| {
        let path = volume.files().join("result");
        let first = fs::File::create(&path).unwrap();
        let mount_again = || {
            Linux.unmount(&volume.files()).unwrap();
            assert!(!path.exists());
            volume::enter(disk).unwrap();
        };
        mount_again();
        fs::write(&path, "whole").unwrap();
        assert_eq!(first.metadata().unwrap().len(), 5);
        drop(first);
        mount_again();
        assert_eq!(fs::read_to_string(&path).unwrap(), "whole");
    });
}

#[test]
fn a_write_counts_before_it_has_room_and_its_loss_is_noticed() {
    with_volume(|disk, volume| {
        let file = fs::File::create(volume.files().join("promised")).unwrap();
        nix::fcntl::posix_fallocate(&file, 0, 20 << 20).unwrap();
        volume.flush().unwrap();
        assert!(volume.usage().unwrap().unallocated_bytes > 19 << 20);

        fs::write(disk.join("of the owner"), vec![1; 60 * MIB]).unwrap();
        fs::write(volume.files().join("result"), vec![1; 8 * MIB]).unwrap();
        assert!(volume.flush().is_err() && volume.check().is_err());
    });
}
