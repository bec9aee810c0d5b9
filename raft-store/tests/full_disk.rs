//! A full disk: writes are refused with a clear error, nothing acknowledged is lost, service returns by itself.
//!
//! Each test mounts a small tmpfs of its own, and unmounts it.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::common::crash::copy;
use crate::common::{App, HANG, config, open_alone, until};
use gpun_raft_store::{Config, OpenError, ProposeError, Store};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rand::distr::{Alphanumeric, SampleString};
use rand::{SeedableRng, rngs::StdRng};

/// A disk of a given size.
struct Disk {
    dir: tempfile::TempDir,
}

impl Disk {
    fn new(mib: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = format!("size={mib}m");
        mount(Some("tmpfs"), dir.path(), Some("tmpfs"), MsFlags::empty(), Some(options.as_str())).unwrap();
        Self { dir }
    }

    fn ballast(&self) -> PathBuf {
        self.dir.path().join("ballast")
    }

    /// Fills the disk up to `leave` bytes.
    fn fill(&self, leave: u64) {
        let stat = nix::sys::statvfs::statvfs(self.dir.path()).unwrap();
        let free = stat.blocks_available() * stat.fragment_size();
        let mut file = fs::OpenOptions::new().create(true).append(true).open(self.ballast()).unwrap();
        let piece = vec![1_u8; 1 << 16];
        let mut left = free.saturating_sub(leave);
        while left > 0 {
            let size = usize::try_from(left).unwrap().min(piece.len());
            if file.write_all(&piece[..size]).is_err() {
                break;
            }
            left -= size as u64;
        }
    }

    fn empty(&self) {
        fs::remove_file(self.ballast()).unwrap();
    }

    /// Whether RocksDB may compact all families, by its newest file of options.
    fn compacts(&self) -> Option<bool> {
        let files = fs::read_dir(self.dir.path().join("state/db")).ok()?.flatten().map(|file| file.path());
        let newest =
            files.filter(|path| path.to_string_lossy().contains("/OPTIONS-") && path.extension().is_none()).max()?;
        Some(!fs::read_to_string(newest).ok()?.contains("disable_auto_compactions=true"))
    }

    fn config(&self, min_free_mib: u64) -> Config {
        Config { min_free_mib, write_buffer_mib: 4, ..config(&self.dir.path().join("state"), 1) }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        umount2(self.dir.path(), MntFlags::MNT_DETACH).unwrap();
    }
}

async fn open(config: Config) -> Result<Store<App>, OpenError> {
    let store = open_alone(config).await?;
    if !store.status().disk_full {
        store.initialize_single("here").await.unwrap();
    }
    Ok(store)
}

/// Proposes `keyN` with a value of a kilobyte.
async fn put(store: &Store<App>, key: &str) -> Result<(), ProposeError> {
    let answer = store.propose(format!("{key}={}", "v".repeat(1000)).into_bytes());
    let answer = tokio::time::timeout(HANG, answer).await.expect("the client is kept waiting for room");
    answer.map(|(_, answer)| {
        answer.unwrap();
    })
}

fn assert_all(store: &Store<App>, keys: &[String]) {
    let view = store.view();
    for key in keys {
        assert!(view.view.values.contains_key(key), "{key} was acknowledged and is lost");
    }
}

async fn until_taken(store: &Store<App>, key: &str) {
    let start = Instant::now();
    while let Err(e) = put(store, key).await {
        assert!(matches!(e, ProposeError::DiskFull { .. }), "{e}");
        assert!(start.elapsed() < HANG, "service did not return: {e}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_refused_before_the_disk_is_full() {
    let disk = Disk::new(96);
    let store = open(disk.config(32)).await.unwrap();
    put(&store, "a").await.unwrap();
    disk.fill(16 << 20);
    until("the store sees that the disk is full", || store.status().disk_full).await;
    match put(&store, "b").await {
        Err(ProposeError::DiskFull { free_mib, needed_mib, maybe_applied: false }) => {
            assert!(free_mib <= 16 && needed_mib == 36, "{free_mib} {needed_mib}");
        }
        other => panic!("{other:?}"),
    }
    assert!(store.linearizable_view().await.unwrap().view.values.contains_key("a"), "reads go on");
    disk.empty();
    until("the store sees that there is room", || !store.status().disk_full).await;
    put(&store, "b").await.unwrap();
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_disk_fills_up_under_a_writer_and_is_emptied_again() {
    let disk = Disk::new(96);
    let store = open(disk.config(0)).await.unwrap();
    let mut keys: Vec<String> = Vec::new();
    for round in 0..3 {
        for n in 0..20 {
            let key = format!("r{round}.{n}");
            put(&store, &key).await.unwrap();
            keys.push(key);
        }
        disk.fill(0);
        // Somewhere here the log meets the end of the disk.
        let mut refused = None;
        for n in 0..20_000 {
            let key = format!("r{round}.full{n}");
            match put(&store, &key).await {
                Ok(()) => keys.push(key),
                Err(e) => {
                    refused = Some(e);
                    break;
                }
            }
        }
        assert!(matches!(refused, Some(ProposeError::DiskFull { .. })), "{refused:?}");
        assert!(store.status().disk_full && store.status().failed.is_none());
        // From now on the answer is immediate, and says that nothing was taken.
        assert!(matches!(put(&store, "x").await, Err(ProposeError::DiskFull { maybe_applied: false, .. })));
        assert_all(&store, &keys);

        // A crash at this moment loses nothing either.
        let image = tempfile::tempdir().unwrap();
        copy(&disk.dir.path().join("state"), image.path());
        let crashed = open(Config { write_buffer_mib: 4, ..config(image.path(), 1) }).await.unwrap();
        assert_all(&crashed, &keys);
        crashed.shutdown().await;

        disk.empty();
        until_taken(&store, &format!("r{round}.again")).await;
        keys.push(format!("r{round}.again"));
        assert_all(&store, &keys);

        // Nor a crash right after service returned, with the failed write still in an old log.
        let image = tempfile::tempdir().unwrap();
        copy(&disk.dir.path().join("state"), image.path());
        let crashed = open(Config { write_buffer_mib: 4, ..config(image.path(), 1) }).await.unwrap();
        assert_all(&crashed, &keys);
        crashed.shutdown().await;
    }
    store.shutdown().await;
    drop(store);
    let store = open(disk.config(0)).await.unwrap();
    assert_all(&store, &keys);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn soak_many_writers_meet_a_full_disk() {
    let disk = Disk::new(96);
    let store = open(disk.config(0)).await.unwrap();
    put(&store, "a").await.unwrap();
    disk.fill(2 << 20);
    let writers: Vec<_> = (0..64)
        .map(|w| {
            let store = store.clone();
            tokio::spawn(async move {
                let (mut taken, mut longest) = (Vec::new(), Duration::ZERO);
                for n in 0.. {
                    let key = format!("w{w}.{n}");
                    let asked = Instant::now();
                    let answer = put(&store, &key).await;
                    longest = longest.max(asked.elapsed());
                    match answer {
                        Ok(()) => taken.push(key),
                        Err(ProposeError::DiskFull { .. }) => break,
                        Err(e) => panic!("{e}"),
                    }
                }
                (taken, longest)
            })
        })
        .collect();
    let (mut keys, mut longest) = (Vec::new(), Duration::ZERO);
    for writer in writers {
        let (taken, waited) = writer.await.unwrap();
        keys.extend(taken);
        longest = longest.max(waited);
    }
    println!("soak: longest wait of a writer on a full disk, ms = {}", longest.as_millis());
    assert!(keys.len() > 64, "{}", keys.len());
    disk.empty();
    until_taken(&store, "again").await;
    assert_all(&store, &keys);
    store.shutdown().await;
    drop(store);
    let store = open(disk.config(0)).await.unwrap();
    assert_all(&store, &keys);
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn soak_a_shutdown_on_a_full_disk_ends_and_a_start_says_why_not() {
    let disk = Disk::new(96);
    let store = open(disk.config(0)).await.unwrap();
    put(&store, "a").await.unwrap();
    disk.fill(0);
    let mut n = 0;
    while put(&store, &format!("k{n}")).await.is_ok() {
        n += 1;
    }
    let start = Instant::now();
    tokio::time::timeout(HANG, store.shutdown()).await.expect("the shutdown waits for room");
    println!("soak: shutdown on a full disk, ms = {}", start.elapsed().as_millis());
    drop(store);
    disk.fill(0);
    match open(disk.config(0)).await {
        Err(e @ OpenError::DiskFull { .. }) => assert!(e.to_string().contains("free some space"), "{e}"),
        Ok(store) => {
            assert!(store.status().disk_full);
            store.shutdown().await;
        }
        Err(other) => panic!("{other}"),
    }
    disk.empty();
    let store = open(disk.config(0)).await.unwrap();
    let keys: Vec<String> = (0..n).map(|n| format!("k{n}")).collect();
    assert_all(&store, &keys);
    put(&store, "again").await.unwrap();
    store.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn what_frees_resources_is_taken_on_a_disk_that_others_filled_to_the_last_byte() {
    let disk = Disk::new(96);
    let config = || Config { reserve_mib: 16, ..disk.config(8) };
    let store = open(config()).await.unwrap();
    put(&store, "a").await.unwrap();
    disk.fill(0);
    until("the store sees that the disk is full", || store.status().disk_full).await;
    assert!(matches!(put(&store, "b").await, Err(ProposeError::DiskFull { maybe_applied: false, .. })));
    // More than is left in any file of the log: RocksDB has to flush, which needs room on the disk.
    let mut keys = vec!["a".to_owned()];
    for n in 0..48 {
        let key = format!("freed{n}");
        let entry = format!("{key}={}", "v".repeat(128 << 10));
        store.propose_freeing(entry.into_bytes()).await.unwrap().1.unwrap();
        keys.push(key);
    }
    assert!(store.is_disk_full(), "nobody made room meanwhile");
    assert!(matches!(put(&store, "b").await, Err(ProposeError::DiskFull { .. })));

    // The reserve outlives the process, and a store that starts on a full disk leads.
    store.shutdown().await;
    drop(store);
    disk.fill(0);
    let store = open_alone(config()).await.unwrap();
    assert!(store.status().role.is_leader && store.is_disk_full());
    assert_eq!(disk.compacts(), Some(false), "a compaction would take the room of the log");
    store.propose_freeing(b"last=1".to_vec()).await.unwrap().1.unwrap();
    keys.push("last".into());
    assert_all(&store, &keys);

    disk.empty();
    until_taken(&store, "again").await;
    let reserve = || fs::metadata(disk.dir.path().join("state/reserve")).unwrap().len();
    until("the reserve is whole again", || reserve() == 16 << 20).await;
    until("compactions go on", || disk.compacts() == Some(true)).await;
    store.shutdown().await;
}

/// The write-ahead logs hold more than a write buffer when flushes lag behind, and a start has to flush all of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_start_on_a_full_disk_makes_room_for_all_that_is_only_in_the_logs() {
    let (disk, before) = (Disk::new(96), tempfile::tempdir().unwrap());
    let store = open(Config { reserve_mib: 32, write_buffer_mib: 32, ..config(before.path(), 1) }).await.unwrap();
    let keys: Vec<String> = (0..32).map(|n| format!("k{n}")).collect();
    let mut random = StdRng::seed_from_u64(1);
    for key in &keys {
        let value = Alphanumeric.sample_string(&mut random, 128 << 10);
        store.propose(format!("{key}={value}").into_bytes()).await.unwrap().1.unwrap();
    }
    copy(before.path(), &disk.config(8).dir);
    store.shutdown().await;
    disk.fill(0);
    let store = open_alone(Config { reserve_mib: 32, write_buffer_mib: 1, ..disk.config(8) }).await.unwrap();
    assert_all(&store, &keys);
    store.shutdown().await;
}
