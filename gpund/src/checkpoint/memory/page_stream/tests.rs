//! Plays CRIU's side of the protocol, and compares the checkpoint with one of the files that CRIU would have written.

use std::fs;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::checkpoint::memory::live_memory::page_bytes;
use crate::checkpoint::memory::page_server::receive;
use crate::checkpoint::vault::received::{self, ChunkIntake, KnownChunks, ReceivedMemory};
use crate::checkpoint::vault::{StoreRequest, Vault, VaultLocation, cut_by_address};

const SALT: [u8; 32] = [7; 32];
const PROCESS: u64 = 9 << 8 | AREA_OF_PROCESS;
const SHARED_MEMORY: u64 = 77 << 8 | AREA_OF_SHARED_MEMORY;

/// The bytes that CRIU sends.
struct Transcript {
    layout: HeaderLayout,
    bytes: Vec<u8>,
}

impl Transcript {
    fn header(&mut self, command: u32, pages: u64, address: u64, area: u64) {
        self.bytes.extend(command.to_le_bytes());
        match self.layout {
            HeaderLayout::NarrowCount => self.bytes.extend((pages as u32).to_le_bytes()),
            HeaderLayout::WideCount => self.bytes.extend([&[0xee; 4], pages.to_le_bytes().as_slice()].concat()),
        }
        self.bytes.extend(address.to_le_bytes());
        self.bytes.extend(area.to_le_bytes());
    }

    /// Sends an area whose runs are pairs of a gap and a length, in pages. Returns the bytes of its file of pages.
    fn area(&mut self, area: u64, runs: &[(u64, u64)]) -> Vec<u8> {
        let page = page_bytes().unwrap();
        self.header(command::OPEN, 0, 0, area);
        let mut file = Vec::new();
        let mut address = 0;
        for &(gap, pages) in runs {
            address += gap * page;
            self.header(command::ADD | (pagemap::PRESENT as u32) << 16, pages, address, area);
            let mut contents = vec![0; (pages * page) as usize];
            blake3::Hasher::new().update(&(address ^ area).to_le_bytes()).finalize_xof().fill(&mut contents);
            self.bytes.extend(&contents);
            file.extend(contents);
            address += pages * page;
        }
        file
    }

    fn of_one_process(runs: &[(u64, u64)]) -> (Self, Vec<u8>) {
        let mut transcript = Self { layout: HeaderLayout::WideCount, bytes: Vec::new() };
        let pages = transcript.area(PROCESS, runs);
        transcript.header(command::CLOSE, 0, 0, 0);
        (transcript, pages)
    }
}

/// A job whose process 9 has in each word its address.
struct AddressesAsContents;

impl ProcessMemory for AddressesAsContents {
    fn read_word(&self, pid: u64, address: u64) -> io::Result<[u8; 8]> {
        assert_eq!(pid, 9);
        Ok(address.to_le_bytes())
    }
}

struct Scene {
    dir: tempfile::TempDir,
    vault: Vault,
}

impl Scene {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        Self { dir, vault }
    }

    fn images(&self) -> PathBuf {
        self.dir.path().join("img")
    }

    /// Receives a dump, and returns the answers that CRIU has got.
    fn receive(&self, transcript: &Transcript, before: Option<&str>) -> io::Result<Vec<u8>> {
        let _ = fs::remove_dir_all(self.images());
        fs::create_dir(self.images())?;
        let known = KnownChunks::default();
        if let Some(manifest) = before {
            self.vault.find_chunks(manifest, &known)?;
        }
        let (intake, _) = ChunkIntake::create(&self.images(), SALT, known)?;
        let (ours, mut theirs) = UnixStream::pair()?;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let _ = (&theirs).write_all(&transcript.bytes);
                let _ = theirs.shutdown(Shutdown::Write);
            });
            let received = receive(&ours, &intake, &self.images(), &AddressesAsContents);
            let received = received.and_then(|files| intake.finish(files));
            ours.shutdown(Shutdown::Both).and(received)
        })?;
        let mut answers = Vec::new();
        theirs.read_to_end(&mut answers)?;
        Ok(answers)
    }

    fn store(&self, before: Option<&str>) -> io::Result<String> {
        let received = ReceivedMemory::read(&self.images())?;
        let request = StoreRequest { before, received, ..StoreRequest::new(self.dir.path(), &["img"], SALT) };
        Ok(self.vault.commit(&self.vault.store_checkpoint(&request, &mut |_| {})?)?.manifest)
    }

    fn fetch(&self, manifest: &str) -> tempfile::TempDir {
        let into = tempfile::tempdir().unwrap();
        self.vault.fetch(manifest, into.path(), None).unwrap();
        into
    }

    fn count_written_chunks(&self) -> usize {
        let files = fs::read_dir(received::folder_in(&self.images())).unwrap();
        files.filter(|file| file.as_ref().unwrap().file_name().len() == 64).count()
    }
}

fn pages_file(base: &Path, index: usize) -> PathBuf {
    base.join(format!("img/pages-{}.img", FIRST_PAGES_ID + index))
}

fn runs() -> impl Strategy<Value = Vec<(u64, u64)>> {
    vec((prop_oneof![0..3_u64, 0..5000_u64], prop_oneof![1..40_u64, 1..400_u64]), 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn received_memory_comes_back_as_files_with_the_same_chunks(areas in [runs(), runs()], is_wide in any::<bool>()) {
        let layout = if is_wide { HeaderLayout::WideCount } else { HeaderLayout::NarrowCount };
        let mut transcript = Transcript { layout, bytes: Vec::new() };
        let files = [transcript.area(PROCESS, &areas[0]), transcript.area(SHARED_MEMORY, &areas[1])];
        transcript.header(command::CLOSE, 0, 0, 0);
        let scene = Scene::new();
        prop_assert_eq!(scene.receive(&transcript, None).unwrap(), [0; 6]);
        prop_assert_eq!(received::progress(&scene.images()).bytes, files.concat().len() as u64);
        let manifest = scene.store(None).unwrap();

        let fetched = scene.fetch(&manifest);
        let images = fetched.path().join("img");
        prop_assert_eq!(fs::read_dir(&images).unwrap().count(), 4);
        prop_assert!(images.join("pagemap-9.img").is_file() && images.join("pagemap-shmem-77.img").is_file());
        let cuts = cut_by_address(&images);
        let index = fs::read(received::folder_in(&scene.images()).join("index.json")).unwrap();
        let index: serde_json::Value = serde_json::from_slice(&index).unwrap();
        for (number, pages) in files.iter().enumerate() {
            let file = pages_file(fetched.path(), number);
            prop_assert!(fs::read(&file).unwrap() == *pages);
            let lengths = cuts.get(&file).cloned().unwrap_or_default();
            prop_assert_eq!(&index["files"][number]["lengths"], &serde_json::json!(lengths));
        }
    }
}

#[test]
fn only_chunks_that_the_vault_really_has_are_left_out() {
    let chunk_pages = (1 << 20) / page_bytes().unwrap();
    let (first, _) = Transcript::of_one_process(&[(chunk_pages, 3 * chunk_pages)]);
    let (second, pages) = Transcript::of_one_process(&[(0, 1), (chunk_pages - 1, 3 * chunk_pages)]);
    let scene = Scene::new();
    scene.receive(&first, None).unwrap();
    let before = scene.store(None).unwrap();

    scene.receive(&second, Some(&before)).unwrap();
    assert_eq!(scene.count_written_chunks(), 1);
    assert_eq!(received::progress(&scene.images()).unchanged_bytes, 3 << 20);
    // The store does not need the last list, which it may be unable to read.
    let fetched = scene.fetch(&scene.store(None).unwrap());
    assert!(fs::read(pages_file(fetched.path(), 0)).unwrap() == pages);

    fs::remove_dir_all(scene.dir.path().join("vault/chunks")).unwrap();
    let error = scene.store(Some(&before)).unwrap_err();
    assert!(error.to_string().contains("has been removed from the vault"), "{error}");

    scene.receive(&second, Some(&before)).unwrap();
    assert_eq!(scene.count_written_chunks(), 4);
    let fetched = scene.fetch(&scene.store(Some(&before)).unwrap());
    assert!(fs::read(pages_file(fetched.path(), 0)).unwrap() == pages);
}

#[test]
fn a_truncated_chunk_is_taken_from_the_memory_again() {
    let (transcript, pages) = Transcript::of_one_process(&[(1, 2)]);
    let scene = Scene::new();
    scene.receive(&transcript, None).unwrap();
    let before = scene.store(None).unwrap();
    scene.receive(&transcript, Some(&before)).unwrap();
    for folder in fs::read_dir(scene.dir.path().join("vault/chunks")).unwrap() {
        for chunk in fs::read_dir(folder.unwrap().path()).unwrap() {
            fs::write(chunk.unwrap().path(), b"short").unwrap();
        }
    }
    let error = scene.store(Some(&before)).unwrap_err();
    assert!(error.to_string().contains("is damaged"), "{error}");

    scene.receive(&transcript, Some(&before)).unwrap();
    let fetched = scene.fetch(&scene.store(Some(&before)).unwrap());
    assert!(fs::read(pages_file(fetched.path(), 0)).unwrap() == pages);
}

#[test]
fn a_stream_that_is_cut_short_or_changed_leaves_nothing_to_store() {
    type Damage = fn(&mut Vec<u8>);
    let rows: [(Damage, &str); 5] = [
        (|bytes| bytes.truncate(bytes.len() - 32), "before the end"),
        (|bytes| bytes.truncate(100), "before the end"),
        (|bytes| bytes[32] = 2, "unknown command"),
        (|bytes| bytes[44] = 1, "impossible number"),
        (|bytes| bytes[57] = 1, "unknown area"),
    ];
    for (damage, expected) in rows {
        let (mut transcript, _) = Transcript::of_one_process(&[(1, 2)]);
        damage(&mut transcript.bytes);
        let scene = Scene::new();
        let error = scene.receive(&transcript, None).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert!(scene.store(None).is_err(), "{expected}");
    }
}

#[test]
fn injected_code_in_a_page_is_replaced_by_what_the_process_has_there() {
    let page = page_bytes().unwrap() as usize;
    let (mut transcript, mut pages) = Transcript::of_one_process(&[(3, 2)]);
    // The pages follow two headers.
    transcript.bytes[64 + page..][..8].copy_from_slice(&injected_code::SYSTEM_CALLS[0]);
    pages[page..][..8].copy_from_slice(&(4 * page as u64).to_le_bytes());
    let scene = Scene::new();
    scene.receive(&transcript, None).unwrap();
    let fetched = scene.fetch(&scene.store(None).unwrap());
    assert!(fs::read(pages_file(fetched.path(), 0)).unwrap() == pages);
}

#[test]
fn chunks_that_are_stored_early_are_announced_once_the_vault_has_them() {
    let scene = Scene::new();
    fs::create_dir(scene.images()).unwrap();
    let (intake, arriving) = ChunkIntake::create(&scene.images(), SALT, KnownChunks::default()).unwrap();
    for byte in [1, 0, 2, 1] {
        intake.take(&[byte; 100]).unwrap();
    }
    drop(intake);
    let mut found = Vec::new();
    let mut look_up = |name: blake3::Hash| {
        let name = name.to_hex();
        found.push(scene.dir.path().join(format!("vault/chunks/{}/{name}", &name[..2])).is_file());
    };
    scene.vault.store_arriving(arriving, || true, &mut look_up).unwrap();
    assert_eq!(found, [true, true]);
}
