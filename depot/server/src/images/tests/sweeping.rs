//! Which images, names and unfinished blobs are removed.

use std::{fs, path::PathBuf, time::Duration};

use gpun_core::{Digest, State};
use prost::Message;

use super::{BOB, TestSite, assert_mentions, set_age};
use crate::{
    files::in_folder,
    images::{ImageRecord, PARTIAL_LIFETIME},
    store::{SUBMISSION_WAIT, UNUSED, YOUNG, entries},
    tests::unreadable::{Damage, EMPTY, TORN},
};

fn write_aged(path: PathBuf, bytes: &[u8], age: Duration) {
    in_folder(&path, || fs::write(&path, bytes)).unwrap();
    set_age(&path, age);
}

#[test]
fn the_longest_unused_images_go_when_all_are_too_large() {
    let mut site = TestSite::new();
    site.restart(|settings| settings.images_gib = Some(3.5));
    let images = &site.images;
    // Each image has a layer of 1 GiB of its own, and one that all share.
    let ages = [YOUNG * 2, YOUNG * 3, YOUNG * 4, UNUSED * 2];
    for (number, age) in (1..).zip(ages) {
        let blobs = [Digest([0; 32]), Digest([number; 32])];
        let record = ImageRecord {
            blobs: blobs.map(|blob| (format!("sha256:{blob}"), 1 << 30)).into(),
            ..ImageRecord::default()
        };
        write_aged(images.record_path(blobs[1]), &record.encode_to_vec(), age);
        for blob in blobs {
            write_aged(images.blob_path(blob), b"", UNUSED);
        }
    }
    images.sweep(&State::default()).unwrap();
    assert_eq!(
        [0, 1, 2, 3, 4].map(|number| images.blob_path(Digest([number; 32])).exists()),
        [true, true, true, false, false]
    );
    let refusal = images.open(7, Digest([1; 32])).unwrap_err();
    assert_mentions(&refusal.to_string(), &["has not given the job's user access"]);
}

#[test]
fn an_image_gives_way_with_its_own_layers_unless_it_was_pinned_just_now() {
    let site = TestSite::new();
    let images = &site.images;
    let old = site.registry.push("old:1", &[b"shared", b"old"], &[]);
    let new = site.registry.push("new:1", &[b"shared", b"new"], &[]);
    site.fetch(BOB, "old:1");
    site.fetch(BOB, "new:1");
    for path in entries(&images.blobs_folder()).chain([images.record_path(old.digest)]) {
        set_age(&path, SUBMISSION_WAIT * 2);
    }
    images.remove_spare(&State::default(), &[old.digest, new.digest]).unwrap();
    assert!(!images.blob_path(old.layers[1]).exists());
    assert!(images.open(BOB.uid, new.digest).is_ok());
}

#[test]
fn names_are_removed_with_their_image_and_unfinished_blobs_after_a_day() {
    let site = TestSite::new();
    let images = &site.images;
    let old = site.registry.push("old:1", &[b"old"], &[]);
    site.registry.push("new:1", &[b"new"], &[]);
    site.fetch(BOB, "old:1");
    site.fetch(BOB, "new:1");
    set_age(&images.record_path(old.digest), UNUSED * 2);
    let partials = [1, 2].map(|number| images.partial_folder().join(Digest([number; 32]).to_string()));
    write_aged(partials[0].clone(), b"", PARTIAL_LIFETIME * 2);
    write_aged(partials[1].clone(), b"", PARTIAL_LIFETIME / 2);

    images.sweep(&State::default()).unwrap();
    assert_eq!(partials.map(|path| path.exists()), [false, true]);
    assert_eq!(entries(&images.store.images().join("tags/everyone")).count(), 1);
    site.registry.refuse("/", 503, "maintenance");
    assert_eq!(["old:1", "new:1"].map(|name| site.pin(BOB, name).is_ok()), [false, true]);
}

#[test]
fn no_blob_is_removed_while_a_record_cannot_be_read() {
    let site = TestSite::new();
    let images = &site.images;
    let pushed = site.registry.push("app:1", &[b"layer"], &[]);
    site.fetch(BOB, "app:1");
    let garbage = images.blob_path(Digest([9; 32]));
    write_aged(garbage.clone(), b"", YOUNG);
    for blob in entries(&images.blobs_folder()) {
        set_age(&blob, YOUNG * 2);
    }
    let record = images.record_path(pushed.digest);
    let records = images.store.images().join("pins");
    let of_record = [EMPTY, TORN, Damage::Folder, Damage::LinkLoop].map(|damage| (&record, damage));
    for (root, damage) in of_record.into_iter().chain([(&records, TORN), (&records, Damage::LinkLoop)]) {
        damage.during(root, site.folder.path(), || {
            assert!(images.sweep(&State::default()).is_err(), "{damage:?}");
            assert!(images.remove_spare(&State::default(), &[]).is_err(), "{damage:?}");
            assert_mentions(&images.store.stoppages.describe(None).concat(), &["images", root.to_str().unwrap()]);
        });
        assert!(garbage.exists() && images.open(BOB.uid, pushed.digest).is_ok(), "{damage:?}");
    }

    // A damaged record that no job names expires like any other.
    write_aged(record, b"", UNUSED * 2);
    images.sweep(&State::default()).unwrap();
    assert!(!garbage.exists() && images.store.stoppages.describe(None).is_empty());
}
