//! Layers arrive side by side, and continue where they were cut.

use std::{
    fs,
    sync::{
        Barrier,
        atomic::{AtomicUsize, Ordering},
    },
};

use gpun_core::{Digest, State};

use super::{
    ALICE, BOB, TestSite, assert_mentions,
    mock::{Answer, Ending},
};
use crate::{files::in_folder, store::entries};

const MIB: usize = 1 << 20;

/// Returns bytes in which a piece at a wrong offset would change the digest.
fn layer_of(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

/// Returns the first byte of each request for a layer that had a token.
fn offsets(site: &TestSite, layer: Digest) -> Vec<usize> {
    let mut requests = site.registry.take_requests();
    requests.retain(|request| request.is_for(&layer.to_string()) && !request.user.is_empty());
    requests.iter().map(|request| request.offset).collect()
}

#[test]
fn a_layer_that_is_cut_continues_where_it_stopped() {
    let site = TestSite::new();
    let bytes = layer_of(4 * MIB);
    let layer = site.registry.push("tool:1", &[&bytes], &[]).layers[0];
    site.registry.set_fault(|_, right| Answer { ending: Ending::CutAfter(3 * MIB), ..right });
    site.fetch(BOB, "tool:1");
    assert_eq!(offsets(&site, layer), [0, 3 * MIB]);
    assert!(fs::read(site.images.blob_path(layer)).unwrap() == bytes);
    assert_eq!(entries(&site.images.partial_folder()).count(), 0);
}

#[test]
fn no_layer_is_fetched_before_a_job_waits_and_the_login_lasts_until_then() {
    let site = TestSite::new();
    let image = site.registry.push("tool:1", &[b"layer"], &[]);
    site.registry.make_private("tool", &["alice"]);
    site.pin_without_job(&site.registry, ALICE, "tool:1").unwrap();
    site.images.log_in(ALICE.uid, &site.registry.host, &ALICE.login()).unwrap();
    site.wait_for_try(image.digest);
    assert!(offsets(&site, image.layers[0]).is_empty());

    site.images.sweep(&State::default()).unwrap();
    site.images.progress(ALICE.uid, image.digest);
    site.wait_for_download(image.digest);
}

#[test]
fn a_download_continues_after_a_restart() {
    let mut site = TestSite::new();
    let image = site.registry.push("tool:1", &[&layer_of(5000)], &[]);
    site.registry.set_fault(|request, right| match request.offset {
        0 => Answer { ending: Ending::CutAfter(3000), ..right },
        _ => Answer::error(503, "maintenance"),
    });
    site.pin(BOB, "tool:1").unwrap();
    assert_mentions(&site.wait_for_try(image.digest), &["503", "maintenance"]);

    site.restart(|_| {});
    site.registry.take_requests();
    let progress = site.images.progress(BOB.uid, image.digest);
    assert_eq!(progress.of_bytes - progress.bytes, 2000);
    site.wait_for_try(image.digest);
    site.registry.mend();
    site.fetch(BOB, "tool:1");
    let offsets = offsets(&site, image.layers[0]);
    assert!(!offsets.is_empty() && offsets.iter().all(|offset| *offset == 3000), "{offsets:?}");
}

#[test]
fn any_beginning_that_is_on_disk_leads_to_the_right_layer() {
    let bytes = layer_of(5000);
    let rows: [(&[u8], &[usize]); 4] =
        [(&bytes[..3000], &[3000]), (&bytes, &[]), (&[0; 3000], &[3000, 0]), (&[0; 6000], &[0])];
    for (beginning, expected) in rows {
        let site = TestSite::new();
        let image = site.registry.push("tool:1", &[&bytes], &[]);
        let layer = image.layers[0];
        let path = site.images.partial_path(&site.source("tool", image.digest), layer);
        in_folder(&path, || fs::write(&path, beginning)).unwrap();
        site.fetch(BOB, "tool:1");
        assert_eq!(offsets(&site, layer), expected);
        assert!(fs::read(site.images.blob_path(layer)).unwrap() == bytes);
    }
}

#[test]
fn a_server_may_ignore_the_range() {
    let site = TestSite::new();
    let bytes = layer_of(5000);
    let layer = site.registry.push("tool:1", &[&bytes], &[]).layers[0];
    site.registry.set_fault(move |request, right| match request.offset {
        0 => Answer { ending: Ending::CutAfter(3000), ..right },
        _ => Answer::new(200, bytes.clone()),
    });
    site.fetch(BOB, "tool:1");
    assert_eq!(offsets(&site, layer), [0, 3000]);
}

#[test]
fn layers_are_fetched_side_by_side() {
    let site = TestSite::new();
    let layers = site.registry.push("tool:1", &[b"one", b"two", b"three"], &[]).layers;
    // No layer is sent before all have been asked for.
    let all_asked = Barrier::new(layers.len());
    site.registry.set_fault(move |request, right| {
        if right.status == 200 && layers.iter().any(|layer| request.is_for(&layer.to_string())) {
            all_asked.wait();
        }
        right
    });
    site.fetch(BOB, "tool:1");
}

#[test]
fn a_token_that_expires_during_a_download_is_renewed() {
    let site = TestSite::new();
    site.registry.push("tool:1", &[&layer_of(5000)], &[]);
    site.registry.make_private("tool", &["alice"]);
    // Like nvcr.io, the registry answers an expired token with another token service, which is of no use.
    let host = format!("{}/other", site.registry.host);
    let resumed = AtomicUsize::new(0);
    site.registry.set_fault(move |request, right| {
        if request.offset > 0 && resumed.fetch_add(1, Ordering::Relaxed) == 0 {
            return Answer::challenge(&host);
        }
        Answer { ending: Ending::CutAfter(3000), ..right }
    });
    site.fetch(ALICE, "tool:1");
}

#[test]
fn a_layer_that_is_wrong_or_too_long_leaves_nothing_behind() {
    for is_endless in [false, true] {
        let site = TestSite::new();
        let image = site.registry.push("tool:1", &[b"good"], &[]);
        let layer = image.layers[0];
        site.registry.set_fault(move |request, right| {
            if !request.is_for(&layer.to_string()) {
                return right;
            }
            Answer { ending: if is_endless { Ending::Endless } else { Ending::Whole }, ..Answer::new(200, "evil") }
        });
        site.pin(BOB, "tool:1").unwrap();
        assert_mentions(&site.wait_for_try(image.digest), &["is damaged"]);
        assert!(!site.images.blob_path(layer).exists());
        assert_eq!(entries(&site.images.partial_folder()).count(), 0);
    }
}

#[test]
fn the_next_leader_has_a_private_image_from_the_store_without_its_login() {
    let mut site = TestSite::new();
    let store = crate::catalog::tests::Site::with_shared_folder();
    site.lead(&store);
    let bytes = layer_of(9 * MIB);
    let image = site.registry.push("tool:1", &[&bytes, b"small"], &[]);
    site.registry.make_private("tool", &["alice"]);
    site.registry.set_fault(|_, right| Answer { ending: Ending::CutAfter(5 * MIB), ..right });
    site.fetch(ALICE, "tool:1");

    site.lead(&store);
    assert!(site.images.open(ALICE.uid, image.digest).unwrap().contains(&image.layers[1]));
    assert!(site.images.files.read(&site.images.blob_path(image.layers[0])).unwrap() == bytes);
    site.images.open(BOB.uid, image.digest).unwrap_err();
}
