//! Tests of the files that a job's next node fills before its launch.

use std::os::unix::fs::MetadataExt;

use gpun_node::moving::{JournalPosition, PieceUse};
use proptest::prelude::*;

use super::*;
use crate::vault::ahead::tests::{fetch_from, run_until_idle};
use crate::vault::ahead::{Announcement, SpoolRoom};
use crate::vault::draft::{ChunkPlace, Draft, ImageId};
use crate::vault::journal::{Journal, JournalKind, JournalPiece};
use crate::vault::received::{ChunkIntake, KnownChunks, ReceivedFile, ReceivedMemory};
use crate::vault::spool::Spool;

const SALT: [u8; 32] = [7; 32];
const FILE_NAME: &str = "pages-1.img";
const LENGTH: usize = 8192;

/// A stored dump with one file. Each of its chunks repeats one byte.
struct Scene {
    dir: tempfile::TempDir,
    vault: Vault,
    manifest: String,
    names: Vec<Hash>,
    pages: Vec<u8>,
}

impl Scene {
    fn new(bytes: &[u8]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let vault = Vault::open(&VaultLocation::folder(dir.path().join("vault"))).unwrap();
        let images = dir.path().join("checkpoint/img");
        fs::create_dir_all(&images).unwrap();
        let (mut intake, _) = ChunkIntake::create(&images, SALT, KnownChunks::default()).unwrap();
        intake.announce_places(Journal::begin(dir.path(), JournalKind::Places));
        let pages: Vec<u8> = bytes.iter().flat_map(|byte| [*byte; LENGTH]).collect();
        let mut unread = pages.chunks(LENGTH).map(|chunk| (Some(ImageId::of(FILE_NAME)), chunk.to_vec()));
        let taken = intake.take_all(|| Ok(unread.next()), Ok).unwrap();
        let (lengths, chunks) = taken.into_iter().map(|chunk| (chunk.length, chunk.name)).unzip();
        intake.finish(vec![ReceivedFile { name: FILE_NAME.to_owned(), lengths, chunks }]).unwrap();

        let received = ReceivedMemory::read(&images).unwrap();
        let request = StoreRequest { received, ..StoreRequest::new(dir.path(), &["checkpoint/img"], SALT) };
        let mut names = Vec::new();
        let pending = vault.store_checkpoint(&request, &mut |name| names.push(name)).unwrap();
        let manifest = vault.commit(&pending).unwrap().manifest;
        Self { dir, vault, manifest, names, pages }
    }

    fn spool(&self) -> Spool {
        Spool::of(self.dir.path(), 7)
    }

    fn draft(&self) -> Draft {
        self.spool().draft(ImageId::of(FILE_NAME))
    }

    fn places(&self) -> Vec<ChunkPlace> {
        let piece = JournalPiece::read(self.dir.path(), JournalKind::Places, JournalPosition::default()).unwrap();
        ChunkPlace::parse_all(&piece.records)
    }

    fn fetch_ahead(&self, places: Vec<ChunkPlace>) -> io::Result<()> {
        let fetch = fetch_from(self.dir.path(), false, SpoolRoom::new(1 << 20, Arc::default(), u64::MAX));
        let names = Announcement::Names(PieceUse::Replace, self.names.clone());
        run_until_idle(&fetch, vec![Announcement::Places(PieceUse::Replace, places), names])
    }

    fn remove_chunks(&self) {
        gpund_sys::ignore_not_found(fs::remove_dir_all(self.dir.path().join("vault").join(CHUNKS))).unwrap();
    }

    /// Checks that a launch gets the dumped file, and returns its path.
    fn launch(&self) -> PathBuf {
        let into = self.dir.path().join("into");
        fs::create_dir_all(into.join("checkpoint")).unwrap();
        let request = FetchRequest::new(&self.manifest, &into, None).with_spool(self.spool());
        self.vault.unpack(&request, |_| Ok(())).unwrap();
        let file = into.join("checkpoint/img").join(FILE_NAME);
        assert!(fs::read(&file).unwrap() == self.pages);
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o644);
        file
    }
}

#[test]
fn a_launch_takes_the_file_that_was_filled_ahead_and_fetches_no_chunk() {
    for is_spooled_first in [false, true] {
        let scene = Scene::new(&[1, 0, 2, 1, 3, 0]);
        if is_spooled_first {
            scene.fetch_ahead(Vec::new()).unwrap();
            scene.remove_chunks();
        }
        scene.fetch_ahead(scene.places()).unwrap();
        scene.remove_chunks();
        let draft = fs::File::open(scene.draft().0).unwrap();
        let file = scene.launch();
        assert_eq!(fs::metadata(&file).unwrap().ino(), draft.metadata().unwrap().ino());

        scene.draft().write(0, b"late", false).unwrap();
        assert!(fs::read(file).unwrap() == scene.pages);
    }
}

#[test]
fn a_chunk_crosses_the_link_once_however_few_of_its_places_were_known() {
    for known in 0..5 {
        let scene = Scene::new(&[1, 2, 3, 1, 2]);
        scene.fetch_ahead(scene.places()[..known].to_vec()).unwrap();
        scene.remove_chunks();
        scene.launch();
    }
}

#[test]
fn false_places_take_no_more_than_the_spools_room() {
    for (count, offset) in [(1, u64::MAX), (1, 1 << 40), (200, 0)] {
        let scene = Scene::new(&[1]);
        let places = vec![ChunkPlace { offset, ..scene.places()[0] }; count];
        assert_eq!(scene.fetch_ahead(places).unwrap_err().kind(), io::ErrorKind::QuotaExceeded);
        scene.launch();
    }
}

#[test]
fn a_draft_whose_writer_hangs_is_only_read() {
    let scene = Scene::new(&[1, 2]);
    scene.fetch_ahead(scene.places()).unwrap();
    scene.remove_chunks();
    let writer = fs::File::open(scene.draft().0).unwrap();
    writer.lock().unwrap();
    assert_ne!(fs::metadata(scene.launch()).unwrap().ino(), writer.metadata().unwrap().ino());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_draft_changes_what_is_restored(
        dumped in prop::collection::vec(0..3_u8, 1..6),
        writes in prop::collection::vec((0..7_u64, prop_oneof![3 => Just(0), 1 => 0..LENGTH as u64], 0..3_u8), 0..12),
    ) {
        let scene = Scene::new(&dumped);
        scene.spool().create().unwrap();
        for (index, shift, byte) in writes {
            scene.draft().write(index * LENGTH as u64 + shift, &[byte; LENGTH], shift != 0).unwrap();
        }
        scene.launch();
    }
}
