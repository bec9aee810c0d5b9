//! Tests of memory that is cut by address, and of the lists that other versions and other machines write.

use std::ops::{ControlFlow, Range};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::criu_images::{Message, pagemap as fields};
use crate::vault::object::LIST_SALT;

const PAGE: u64 = 4096;
const MIB: u64 = 1 << 20;
const SALT: [u8; 32] = [7; 32];

/// A vault, and a process whose memory is the same at each dump.
struct Scene {
    dir: tempfile::TempDir,
    vault: Vault,
}

impl Scene {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        fs::create_dir(dir.path().join("img")).unwrap();
        Self { dir, vault }
    }

    /// Writes the images of these ranges of `memory` as CRIU does, and returns the pages.
    fn dump(&self, memory: &[u8], present: &[Range<u64>]) -> Vec<u8> {
        let mut head = Message::default();
        head.set_numbers(fields::PAGES_ID, [3]);
        let mut records = vec![head];
        let mut pages = Vec::new();
        for range in present {
            let mut run = Message::default();
            run.set_numbers(fields::ADDRESS, [range.start]);
            run.set_numbers(fields::FLAGS, [fields::PRESENT]);
            run.set_numbers(fields::PAGES, [(range.end - range.start) / PAGE]);
            records.push(run);
            pages.extend_from_slice(&memory[range.start as usize..range.end as usize]);
        }
        let mut image = b"headhead".to_vec();
        for record in &records {
            record.append_as_record(&mut image);
        }
        fs::write(self.dir.path().join("img/pagemap-9.img"), image).unwrap();
        fs::write(self.pages_path(), &pages).unwrap();
        pages
    }

    fn pages_path(&self) -> PathBuf {
        self.dir.path().join("img/pages-3.img")
    }

    fn request_by_offset(&self) -> StoreRequest<'_> {
        StoreRequest::new(self.dir.path(), &["img"], SALT)
    }

    fn request_by_address(&self) -> StoreRequest<'_> {
        StoreRequest { cuts: cut_by_address(&self.dir.path().join("img")), ..self.request_by_offset() }
    }

    /// Returns the checkpoint's manifest, and how many bytes it added to the vault.
    fn store(&self, request: &StoreRequest<'_>) -> (String, u64) {
        let before = self.vault.transferred_bytes();
        (store(&self.vault, request).manifest, self.vault.transferred_bytes() - before)
    }

    fn fetch_pages(&self, manifest: &str) -> io::Result<Vec<u8>> {
        let into = tempfile::tempdir()?;
        self.vault.fetch(manifest, into.path(), None)?;
        fs::read(into.path().join("img/pages-3.img"))
    }

    fn put(&self, kind: &str, salt: &[u8; 32], contents: &[u8]) -> String {
        let secret = SecretName::of(salt, contents);
        self.vault.runtime.block_on(self.vault.write_object(kind, secret, contents.to_vec(), &[])).unwrap();
        secret.to_hex()
    }

    /// Fetches a list in the format of 52651ca, whose only file is of the kind `what`.
    fn fetch_listed(&self, what: &Value) -> io::Result<Vec<u8>> {
        let folder = json!({"path": "img", "mode": 16832, "uid": 0, "gid": 0, "opaque": false, "what": "folder"});
        let file = json!({"path": "img/pages-3.img", "mode": 33188, "uid": 0, "gid": 0, "opaque": false, "what": what});
        let list = json!({"salt": SALT, "entries": [folder, file]});
        self.fetch_pages(&self.put(LISTS, &LIST_SALT, list.to_string().as_bytes()))
    }
}

#[test]
fn a_new_page_at_a_low_address_is_all_that_is_stored_again() {
    let memory = noise(1, 9 << 20);
    let first = [MIB + PAGE..5 * MIB, 5 * MIB..8 * MIB + PAGE];
    let second = [PAGE..2 * PAGE, first[0].clone(), first[1].clone()];
    for is_by_address in [true, false] {
        let scene = Scene::new();
        let request = || if is_by_address { scene.request_by_address() } else { scene.request_by_offset() };
        scene.dump(&memory, &first);
        scene.store(&request());
        let pages = scene.dump(&memory, &second);
        let (manifest, added_bytes) = scene.store(&request());
        assert_eq!(added_bytes < 4 * PAGE, is_by_address, "{added_bytes}");
        assert!(scene.fetch_pages(&manifest).unwrap() == pages);
    }
}

#[test]
fn pages_that_are_consumed_come_back_whole() {
    let scene = Scene::new();
    let mut memory = noise(1, 20 << 20);
    memory[2 << 20..4 << 20].fill(0);
    let pages = scene.dump(&memory, &[PAGE..MIB, MIB + PAGE..20 * MIB]);
    let request = StoreRequest { consumed: pages_files(&scene.dir.path().join("img")), ..scene.request_by_address() };
    let mut announced = Vec::new();
    let pending = scene.vault.store_checkpoint(&request, &mut |name| announced.push(name)).unwrap();
    let manifest = scene.vault.commit(&pending).unwrap().manifest;
    assert!(fs::metadata(scene.pages_path()).unwrap().len() < 5 * MIB);
    assert!(scene.fetch_pages(&manifest).unwrap() == pages);
    let referenced = scene.vault.referenced_by(&manifest).unwrap();
    assert!(announced.len() == count(&scene.vault, CHUNKS) && announced.iter().all(|name| referenced.contains(name)));
}

#[test]
fn a_dump_finds_the_memory_that_was_stored_ahead() {
    let scene = Scene::new();
    let memory = noise(1, 4 << 20);
    let memory_path = scene.dir.path().join("mem");
    fs::write(&memory_path, &memory).unwrap();
    let present = [PAGE..3 * PAGE, 9 * PAGE..MIB + PAGE, 2 * MIB..4 * MIB, 40 * MIB..41 * MIB];
    let file = fs::File::open(memory_path).unwrap();
    let written = scene.vault.store_memory(SALT, file, &present, &mut |_| ControlFlow::Continue(())).unwrap();
    // The last range cannot be read, like memory that has been unmapped.
    let pages = scene.dump(&memory, &present[..3]);
    let (manifest, added_bytes) = scene.store(&scene.request_by_address());
    assert!(written > pages.len() as u64 && added_bytes < PAGE, "{written} {added_bytes}");
    assert!(scene.fetch_pages(&manifest).unwrap() == pages);
}

#[test]
fn a_list_of_52651ca_is_read_unless_its_chunks_leave_a_gap() {
    let scene = Scene::new();
    let tail = scene.put(CHUNKS, &SALT, b"tail");
    let fetched = scene.fetch_listed(&json!({"file": {"size": MIB + 4, "chunks": ["", tail]}})).unwrap();
    assert!(fetched == [vec![0; CHUNK_BYTES], b"tail".to_vec()].concat());
    let forged = [
        json!({"file": {"size": MIB + 4, "chunks": [""]}}),
        json!({"file": {"size": MIB + 4, "chunks": [tail, tail]}}),
        json!({"file": {"size": 4, "chunks": [tail, tail]}}),
        json!({"file": {"size": u64::MAX, "chunks": [tail]}}),
        json!({"packed": {"pack": 0, "at": 0, "size": 4}}),
        json!({"memory": {"size": MIB + 1, "lengths": [MIB + 1], "chunks": [""]}}),
    ];
    for what in forged {
        assert!(scene.fetch_listed(&what).unwrap_err().to_string().contains("damaged"), "{what}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_forged_cut_is_refused_or_restores_exactly_its_chunks(
        lengths in proptest::collection::vec(prop_oneof![8 => Just(4_u32), 1 => 0..6_u32, 1 => any::<u32>()], 0..4),
        extra_chunks in prop_oneof![4 => Just(0_usize), 1 => Just(1_usize)],
        extra_bytes in prop_oneof![4 => Just(0_u64), 1 => Just(1_u64)],
    ) {
        let scene = Scene::new();
        let chunks = vec![scene.put(CHUNKS, &SALT, b"page"); lengths.len() + extra_chunks];
        let size = lengths.iter().copied().map(u64::from).sum::<u64>() + extra_bytes;
        let is_sound = lengths.iter().all(|length| *length == 4) && extra_chunks == 0 && extra_bytes == 0;
        let fetched = scene.fetch_listed(&json!({"memory": {"size": size, "lengths": lengths, "chunks": chunks}}));
        prop_assert_eq!(fetched.ok(), is_sound.then(|| b"page".repeat(lengths.len())));
    }
}
