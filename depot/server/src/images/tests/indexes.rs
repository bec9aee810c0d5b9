//! Tests which image of an index the depot fetches.

use serde_json::{Value, json};

use super::{BOB, TestSite, assert_mentions};
use crate::registry::digest_of;

#[test]
fn the_image_that_every_node_can_run_is_found_in_any_index() {
    let site = TestSite::new();
    let put = |kind, document: Value| site.registry.put("tool", kind, document.to_string().as_bytes());
    let index = |entries: &[Value]| put("manifests", json!({ "manifests": entries }));
    let image = |architecture: &str, layer: &str| {
        let config = put("blobs", json!({ "architecture": architecture, "os": "linux" }));
        put("manifests", json!({ "config": config, "layers": [site.registry.put("tool", "blobs", layer.as_bytes())] }))
    };
    let labelled = |mut entry: Value, variant: Option<&str>| {
        entry["platform"] = json!({ "architecture": "amd64", "os": "linux", "variant": variant });
        entry
    };
    let name = |top: &Value| format!("tool@{}", top["digest"].as_str().unwrap());
    let right = || image("amd64", "right");
    let wrong = || image("amd64", "wrong");
    let rows = [
        right(),
        index(&[image("arm64", "wrong"), right()]),
        index(&[wrong(), labelled(right(), None)]),
        index(&[index(&[image("arm64", "wrong")]), index(&[labelled(right(), None)])]),
        index(&[labelled(index(&[right()]), None)]),
        index(&[labelled(wrong(), Some("v4")), labelled(right(), None)]),
        index(&[labelled(wrong(), Some("v3")), labelled(right(), Some("v2"))]),
    ];
    for (row, top) in rows.iter().enumerate() {
        let record = site.images.read_record(site.fetch(BOB, &name(top)).image.digest).unwrap();
        let is_listed = [b"right", b"wrong"].map(|layer| record.blobs().any(|(blob, _)| blob == digest_of(layer)));
        assert_eq!(is_listed, [true, false], "row {row}");
    }
    let too_deep = (0..16).fold(right(), |inner, _| index(&[inner]));
    for (top, words) in [(index(&[image("arm64", "wrong")]), "built for aarch64"), (too_deep, "no platform")] {
        assert_mentions(&site.pin(BOB, &name(&top)).unwrap_err().text, &[words]);
    }
}
