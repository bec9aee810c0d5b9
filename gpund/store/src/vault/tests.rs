//! Tests of whole checkpoints in a vault that is a folder.

mod drafts;
mod memory;
mod pruning;
mod released;

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use gpun_depot::attempt::PINS;

use super::secret::SecretName;
use super::sweep::is_safe_from_sweep;
use super::*;

#[test]
fn times_of_modification_come_back_to_the_nanosecond() {
    let dir = tempfile::tempdir().unwrap();
    let [from, to, outside] = ["from", "to", "outside"].map(|name| dir.path().join(name));
    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    fs::create_dir_all(from.join("tmp/folder")).unwrap();
    fs::create_dir(&to).unwrap();
    fs::write(&outside, b"").unwrap();
    fs::write(from.join("tmp/folder/small"), b"data").unwrap();
    fs::write(from.join("tmp/big"), vec![1; CHUNK_BYTES + 1]).unwrap();
    std::os::unix::fs::symlink(&outside, from.join("tmp/link")).unwrap();
    nix::unistd::mkfifo(&from.join("tmp/fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let names = ["tmp", "tmp/folder", "tmp/folder/small", "tmp/big", "tmp/link", "tmp/fifo"];
    let mut touch = std::process::Command::new("touch");
    assert!(touch.args(["-h", "-d", "@1000.123456789"]).args(names).current_dir(&from).status().unwrap().success());

    let stored = vault.store(&from, &["tmp"], None).unwrap();
    vault.fetch(&stored.manifest, &to, None).unwrap();
    for name in names {
        let found = fs::symlink_metadata(to.join(name)).unwrap();
        assert_eq!((found.mtime(), found.mtime_nsec()), (1000, 123_456_789), "{name}");
    }
    assert_ne!(fs::metadata(&outside).unwrap().mtime(), 1000, "a link was followed");
}

#[test]
fn a_captured_tree_is_stored_as_it_was_and_only_its_changes_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let [job, copy, to] = ["job", "copy", "to"].map(|name| dir.path().join(name));
    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    for folder in [job.join("tmp"), job.join("run"), copy.join("tmp"), copy.join("run"), to.clone()] {
        fs::create_dir_all(folder).unwrap();
    }
    let mut big = noise(1, 3 * CHUNK_BYTES);
    fs::write(job.join("tmp/big"), &big).unwrap();
    fs::hard_link(job.join("tmp/big"), job.join("tmp/again")).unwrap();
    fs::File::create(job.join("tmp/holes")).unwrap().set_len(1 << 30).unwrap();
    fs::write(job.join("tmp/small"), "captured").unwrap();
    for base in [&job, &copy] {
        fs::write(base.join("run/small"), "copied").unwrap();
    }
    let names = ["tmp", "run"];
    let before = store(&vault, &StoreRequest::new(&job, &names, [7; 32]));

    big[CHUNK_BYTES] ^= 1;
    fs::write(job.join("tmp/big"), &big).unwrap();
    let known = received::KnownChunks::default();
    vault.find_chunks(&before.manifest, &known).unwrap();
    let capture = |into: &Path, check: fn() -> io::Result<()>| {
        received::ChunkIntake::create(into, [7; 32], known.clone())?.0.capture(&job, &["tmp"], None, None, &check)
    };
    assert!(capture(dir.path(), || Err(io::ErrorKind::TimedOut.into())).is_err());
    capture(&copy, || Ok(())).unwrap();
    assert_eq!(gpund_sys::tree::bytes_below(&copy) / CHUNK_BYTES as u64, 1);
    fs::remove_dir_all(&job).unwrap();

    let captured = received::ReceivedMemory::read(&copy).unwrap();
    let stored = store(&vault, &StoreRequest { captured, ..StoreRequest::new(&copy, &names, [7; 32]) });
    vault.fetch(&stored.manifest, &to, None).unwrap();
    assert!(fs::read(to.join("tmp/big")).unwrap() == big);
    assert_eq!(fs::metadata(to.join("tmp/again")).unwrap().nlink(), 2);
    let holes = fs::metadata(to.join("tmp/holes")).unwrap();
    assert_eq!((holes.len(), holes.blocks()), (1 << 30, 0));
    assert_eq!(names.map(|name| fs::read_to_string(to.join(name).join("small")).unwrap()), ["captured", "copied"]);
}

#[test]
fn what_is_stored_comes_back_and_damage_is_seen() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let to = dir.path().join("to");
    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    fs::create_dir_all(from.join("tmp/deep/empty")).unwrap();
    fs::create_dir(&to).unwrap();
    let big: Vec<u8> = (0..CHUNK_BYTES * 2 + 5).map(|i| if i < CHUNK_BYTES { 0 } else { (i % 251) as u8 }).collect();
    fs::write(from.join("tmp/big"), &big).unwrap();
    fs::write(from.join("tmp/none"), b"").unwrap();
    fs::hard_link(from.join("tmp/big"), from.join("tmp/deep/again")).unwrap();
    std::os::unix::fs::symlink("/etc/passwd", from.join("tmp/link")).unwrap();
    nix::unistd::mkfifo(&from.join("tmp/fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    fs::set_permissions(from.join("tmp"), Permissions::from_mode(0o1777)).unwrap();
    fs::write(from.join("other"), b"not asked for").unwrap();
    xattr::set(from.join("tmp/big"), "user.origin", b"\0\xff").unwrap();

    let stored = vault.store(&from, &["tmp"], None).unwrap();
    assert_eq!(stored.bytes, big.len() as u64);
    let again = |vault: &Vault| vault.store(&from, &["tmp"], Some(&stored.manifest)).unwrap();
    assert_eq!(again(&vault), stored, "the same has the same name");
    assert_ne!(vault.store(&from, &["tmp"], None).unwrap(), stored, "but not in another job");
    vault.fetch(&stored.manifest, &to, None).unwrap();
    assert_eq!(fs::read(to.join("tmp/big")).unwrap(), big);
    assert_eq!(fs::metadata(to.join("tmp/deep/again")).unwrap().nlink(), 2);
    assert_eq!(xattr::get(to.join("tmp/big"), "user.origin").unwrap().unwrap(), b"\0\xff");
    assert_eq!(fs::read_link(to.join("tmp/link")).unwrap(), Path::new("/etc/passwd"));
    assert!(fs::metadata(to.join("tmp/fifo")).unwrap().file_type().is_fifo());
    assert_eq!(fs::metadata(to.join("tmp")).unwrap().mode() & 0o7777, 0o1777);
    assert!(to.join("tmp/deep/empty").is_dir() && to.join("tmp/none").is_file() && !to.join("other").exists());

    let list = vault.runtime.block_on(vault.read_list(&stored.manifest, None)).unwrap();
    let chunk = SecretName::of(&list.salt, &big[CHUNK_BYTES..CHUNK_BYTES * 2]);
    let other = chunk.encrypt(vec![0; 4], b"something else").unwrap();
    vault.runtime.block_on(vault.backend.put(CHUNKS, &chunk.public_name(), other)).unwrap();
    let second = dir.path().join("second");
    fs::create_dir(&second).unwrap();
    assert!(vault.fetch(&stored.manifest, &second, None).unwrap_err().to_string().contains("damaged"));
    assert!(vault.fetch("../../etc/passwd", &second, None).is_err());
    assert_eq!(again(&vault), stored, "what was damaged is written anew");
    let third = dir.path().join("third");
    fs::create_dir(&third).unwrap();
    vault.fetch(&stored.manifest, &third, None).unwrap();
    vault.expect(1, false).unwrap();
    assert!(vault.expect(u64::MAX / 10 * 9, true).is_err());
    assert_eq!(vault.expect(u64::MAX, false).unwrap_err().kind(), io::ErrorKind::StorageFull);
}

#[test]
fn a_chunk_of_the_wrong_size_is_written_again_whether_or_not_a_list_refers_to_it() {
    for is_listed in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        fs::create_dir_all(from.join("tmp")).and(fs::create_dir(&to)).unwrap();
        let contents = noise(0, 2 * CHUNK_BYTES);
        fs::write(from.join("tmp/big"), &contents).unwrap();
        let request = || StoreRequest::new(&from, &["tmp"], [1; 32]);
        let first = store(&vault, &request());
        let chunk = SecretName::of(&[1; 32], &contents[..CHUNK_BYTES]).public_name();
        vault.runtime.block_on(vault.backend.put(CHUNKS, &chunk, vec![0; 1000])).unwrap();

        let bytes_before = vault.transferred_bytes();
        let second = store(&vault, &StoreRequest { before: is_listed.then_some(first.manifest.as_str()), ..request() });
        assert_eq!((vault.transferred_bytes() - bytes_before) / CHUNK_BYTES as u64, 1, "{is_listed}");
        vault.fetch(&second.manifest, &to, None).unwrap();
        assert!(fs::read(to.join("tmp/big")).unwrap() == contents, "{is_listed}");
    }
}

/// Returns bytes that do not compress.
pub(super) fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

fn store(vault: &Vault, request: &StoreRequest<'_>) -> StoredCheckpoint {
    vault.commit(&vault.store_checkpoint(request, &mut |_| {}).unwrap()).unwrap()
}

fn count(vault: &Vault, kind: &str) -> usize {
    vault.runtime.block_on(vault.backend.list(kind)).unwrap().len()
}

#[test]
fn named_contents_are_held_as_long_as_their_checkpoint_and_not_stored() {
    let dir = tempfile::tempdir().unwrap();
    let [from, to, refused] = ["from", "to", "refused"].map(|name| dir.path().join(name));
    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    for folder in [&from.join("workspace"), &to, &refused] {
        fs::create_dir_all(folder).unwrap();
    }
    let [input, again] = ["workspace/input", "workspace/again"].map(|name| from.join(name));
    fs::write(&input, "text").unwrap();
    fs::set_permissions(&input, Permissions::from_mode(0o640)).unwrap();
    fs::hard_link(&input, &again).unwrap();
    let content = (gpun_core::Digest(blake3::hash(b"text").into()), 4);
    let named = NamedFiles::from([(input.clone(), content), (again, content)]);

    let stored = store(&vault, &StoreRequest { named, ..StoreRequest::new(&from, &["workspace"], [1; 32]) });
    vault.keep_only(std::slice::from_ref(&stored.manifest)).unwrap();
    assert_eq!((stored.bytes, count(&vault, CHUNKS), count(&vault, PINS)), (4, 0, 1));

    let fetched = vault.unpack(&FetchRequest::new(&stored.manifest, &to, None), |targets| {
        assert_eq!(targets.contents, [content]);
        fs::write(targets.paths[0], "text")
    });
    fetched.unwrap();
    assert_eq!(fs::read(to.join("workspace/again")).unwrap(), b"text");
    let restored = fs::metadata(to.join("workspace/input")).unwrap();
    assert_eq!((restored.nlink(), restored.mode() & 0o777), (2, 0o640));
    assert_eq!(restored.modified().unwrap(), fs::metadata(&input).unwrap().modified().unwrap());
    assert!(vault.fetch(&stored.manifest, &refused, None).unwrap_err().to_string().contains("only the depot"));

    vault.keep_only(&[]).unwrap();
    assert_eq!(count(&vault, PINS), 0);
}

#[test]
fn the_vault_shows_neither_contents_nor_names_nor_keys() {
    fn all_bytes(folder: &Path) -> Vec<u8> {
        let mut bytes = Vec::new();
        for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            bytes.extend(path.as_os_str().as_encoded_bytes());
            bytes.extend(if path.is_dir() { all_bytes(&path) } else { fs::read(&path).unwrap() });
        }
        bytes
    }
    let shows = |folder: &Path, part: &[u8]| all_bytes(folder).windows(part.len()).any(|some| some == part);
    let dir = tempfile::tempdir().unwrap();
    let [from, vault] = ["from", "vault"].map(|name| dir.path().join(name));
    // Compression leaves such bytes as they are.
    let contents = noise(0, 4096);
    let name = "Zq8-private_Name";
    fs::create_dir_all(from.join("tmp")).unwrap();
    fs::write(from.join("tmp").join(name), &contents).unwrap();
    let stored = Vault::open(&VaultLocation::folder(vault.clone())).unwrap().store(&from, &["tmp"], None).unwrap();
    for part in [&contents[100..132], name.as_bytes()] {
        assert_eq!((shows(&from, part), shows(&vault, part)), (true, false));
    }
    assert!(all_bytes(&vault).len() > contents.len() && !shows(&vault, stored.manifest.as_bytes()));
}

#[test]
fn a_fifth_of_the_room_is_kept_for_jobs_that_must_leave() {
    let dir = tempfile::tempdir().unwrap();
    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    for (percent, is_periodic, fits) in [(70, true, true), (90, true, false), (90, false, true)] {
        let bytes = gpun_disk::account_of(dir.path()).unwrap().room(Need::Leave) / 100 * percent;
        assert_eq!(vault.expect(bytes, is_periodic).is_ok(), fits, "{percent} {is_periodic}");
    }
}

#[test]
fn small_files_share_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    fs::create_dir_all(from.join("tmp")).and(fs::create_dir(&to)).unwrap();
    let files: Vec<_> =
        (0..300_usize).map(|number| (format!("tmp/{number}"), vec![number as u8; number * 50])).collect();
    for (name, bytes) in &files {
        fs::write(from.join(name), bytes).unwrap();
    }
    let stored = vault.store(&from, &["tmp"], None).unwrap();
    assert_eq!(vault.runtime.block_on(vault.backend.list(CHUNKS)).unwrap().len(), 3, "of {} bytes", stored.bytes);
    vault.fetch(&stored.manifest, &to, None).unwrap();
    for (name, bytes) in files {
        assert_eq!(fs::read(to.join(&name)).unwrap(), bytes, "{name}");
    }
}

#[test]
fn a_file_with_terabytes_of_holes_costs_only_its_data() {
    use std::os::unix::fs::FileExt;

    const SIZE: u64 = (2 << 40) + 5;
    let dir = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
    fs::create_dir_all(from.join("tmp")).unwrap();
    fs::create_dir(&to).unwrap();
    let offsets = [0, CHUNK_BYTES as u64 * 9 - 2, 1 << 40, SIZE - 4];
    let file = fs::File::create(from.join("tmp/db")).unwrap();
    for offset in offsets {
        file.write_all_at(b"data", offset).unwrap();
    }
    fs::File::create(from.join("tmp/empty")).unwrap().set_len(SIZE).unwrap();

    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    let stored = vault.store(&from, &["tmp"], None).unwrap();
    assert!(stored.bytes < 16 << 20, "{stored:?}");
    vault.fetch(&stored.manifest, &to, None).unwrap();
    assert_eq!(["db", "empty"].map(|name| fs::metadata(to.join("tmp").join(name)).unwrap().len()), [SIZE; 2]);
    for offset in offsets {
        let mut found = [0; 4];
        fs::File::open(to.join("tmp/db")).unwrap().read_exact_at(&mut found, offset).unwrap();
        assert_eq!(&found, b"data", "{offset}");
    }
}

#[test]
fn chunks_go_when_no_list_names_them() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
    fs::create_dir_all(from.join("a")).unwrap();
    fs::create_dir_all(from.join("b")).unwrap();
    fs::write(from.join("a/x"), b"of both".repeat(CHUNK_BYTES / 8)).unwrap();
    fs::write(from.join("a/y"), b"of the first").unwrap();
    fs::write(from.join("b/x"), b"of both".repeat(CHUNK_BYTES / 8)).unwrap();
    let first = vault.store(&from, &["a"], None).unwrap();
    let second = vault.store(&from, &["b"], Some(&first.manifest)).unwrap();
    let later = |days: u64| SystemTime::now() + Duration::from_secs(days * 86_400 + 60);
    assert_eq!(vault.sweep(later(1)).unwrap(), 0, "all are named");
    vault.forget(&first.manifest, None).unwrap();
    vault.forget(&first.manifest, None).unwrap();
    assert_eq!(vault.sweep(later(0)).unwrap(), 0, "somebody may be writing a list");
    assert_eq!(vault.sweep(later(1)).unwrap(), 1);
    fs::create_dir(dir.path().join("to")).unwrap();
    vault.fetch(&second.manifest, &dir.path().join("to"), None).unwrap();
    assert_eq!(vault.sweep(later(31)).unwrap(), 1, "a list that nobody gives back");
}

#[test]
fn the_age_of_a_chunk_is_measured_by_the_vaults_clock() {
    const HOUR: Duration = Duration::from_secs(3600);
    let node_now = SystemTime::now();
    for vault_now in [node_now + HOUR * 29, node_now, node_now - HOUR * 29] {
        assert!(is_safe_from_sweep(vault_now - HOUR, vault_now));
        assert!(!is_safe_from_sweep(vault_now - HOUR * 13, vault_now));
        assert!(!is_safe_from_sweep(vault_now - HOUR * 30, vault_now));
    }
}
