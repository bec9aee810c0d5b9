//! Tests that a checkpoint which a released version stored comes back whole.

use super::*;

/// The vault that `gpund-shim save` of 52651ca wrote for a job folder with the files below. It must never be changed.
const VAULT_OF_52651CA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/52651ca/vault");
const MANIFEST: &str = "5b92909acfde60333bb042d84a7fbcb545fc2ebc0aae3e340372ca9c09d2edf4";

#[test]
fn a_checkpoint_that_52651ca_stored_comes_back_whole() {
    // The files belong to root, and only root can restore that owner.
    if !nix::unistd::geteuid().is_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let [copy, to] = ["vault", "to"].map(|name| dir.path().join(name));
    assert!(std::process::Command::new("cp").args(["-r", VAULT_OF_52651CA]).arg(&copy).status().unwrap().success());
    fs::create_dir_all(to.join("checkpoint")).unwrap();
    Vault::open(&VaultLocation::folder(copy)).unwrap().fetch(MANIFEST, &to, None).unwrap();

    // The pages have a whole chunk, a chunk of zeros and a short one. The small files share a pack.
    let mut pages: Vec<u8> = (0..1_usize << 20).map(|offset| (offset % 251) as u8).collect();
    pages.resize(2 << 20, 0);
    pages.extend_from_slice(b"tail");
    let files: [(&str, &[u8], u32); 5] = [
        ("checkpoint/img/pages-1.img", &pages, 0o644),
        ("tmp/folder/small", b"small\n", 0o644),
        ("tmp/again", b"small\n", 0o644),
        ("tmp/script", b"#!/bin/sh\n", 0o750),
        ("tmp/none", b"", 0o644),
    ];
    let metadata = |name: &str| fs::symlink_metadata(to.join(name)).unwrap();
    for (name, contents, mode) in files {
        assert!(fs::read(to.join(name)).unwrap() == contents, "{name}");
        assert_eq!(metadata(name).mode() & 0o7777, mode, "{name}");
    }
    assert_eq!(metadata("tmp/again").ino(), metadata("tmp/folder/small").ino());
    assert_eq!(fs::read_link(to.join("tmp/link")).unwrap(), Path::new("folder/small"));
    assert!(metadata("tmp/fifo").file_type().is_fifo());
    assert!(metadata("tmp/folder/empty").is_dir());
    assert_eq!(metadata("tmp").mode() & 0o7777, 0o1777);
}
