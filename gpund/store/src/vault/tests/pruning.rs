//! Tests what is removed by a job's index, and that no checkpoint which is still needed suffers.

use super::*;

const JOB: u32 = 7;

/// A vault that the nodes `n1` and `n2` share.
struct SharedVault(tempfile::TempDir);

impl SharedVault {
    fn open(&self) -> Vault {
        Vault::open(&VaultLocation::folder(self.0.path().join("vault"))).unwrap()
    }

    fn writer(&self, node: &str) -> Vault {
        self.open().for_job(Some(JobIndex::for_writing(&self.0.path().join(node), JOB).unwrap()), None)
    }

    fn index(&self, node: &str) -> Option<JobIndex> {
        JobIndex::for_removal(&self.0.path().join(node), JOB).unwrap()
    }

    /// Writes one chunk for each byte of `contents`. Without `commits`, they get no list.
    fn store(&self, node: &str, contents: &[u8], commits: bool) -> String {
        let from = self.0.path().join("from");
        fs::create_dir_all(from.join("tmp")).unwrap();
        fs::write(from.join("tmp/a"), contents.iter().flat_map(|byte| vec![*byte; CHUNK_BYTES]).collect::<Vec<_>>())
            .unwrap();
        let vault = self.writer(node);
        let pending = vault.store_checkpoint(&StoreRequest::new(&from, &["tmp"], [1; 32]), &mut |_| {}).unwrap();
        if commits { vault.commit(&pending).unwrap().manifest } else { String::new() }
    }

    fn chunk_count(&self) -> usize {
        let vault = self.open();
        vault.runtime.block_on(vault.backend.list(CHUNKS)).unwrap().len()
    }

    fn is_whole(&self, manifest: &str) -> bool {
        self.open().fetch(manifest, tempfile::tempdir().unwrap().path(), None).is_ok()
    }
}

#[test]
fn a_jobs_chunks_go_as_soon_as_its_last_two_lists_lack_them() {
    let shared = SharedVault(tempfile::tempdir().unwrap());
    let saved = [b"ab", b"ac", b"ad"].map(|contents| shared.store("n1", contents, true));
    shared.store("n1", b"ex", false);
    let writer = shared.writer("n1");
    assert!(shared.index("n1").is_none(), "a writer may rely on chunks that no list names yet");
    drop(writer);
    shared.open().prune(&shared.index("n1").unwrap(), &saved[1..]).unwrap();
    assert_eq!((shared.chunk_count(), saved.each_ref().map(|each| shared.is_whole(each))), (3, [false, true, true]));

    // The next node takes the checkpoints over.
    shared.writer("n2").adopt(&saved[1..]).unwrap();
    let newest = shared.store("n2", b"af", true);
    shared.open().prune(&shared.index("n2").unwrap(), &[saved[2].clone(), newest.clone()]).unwrap();
    assert_eq!(shared.chunk_count(), 3);

    // The first node removes nothing while the job needs this vault.
    let needed = [SecretName::parse(&newest).unwrap().public_name()];
    assert!(!shared.open().remove_job(shared.index("n1").unwrap(), &needed).unwrap());
    // Nor does it harm a checkpoint of which the controller has not heard.
    let superseded = [SecretName::parse(&saved[0]).unwrap().public_name()];
    assert!(shared.open().remove_job(shared.index("n1").unwrap(), &superseded).unwrap());
    assert!(shared.is_whole(&newest) && shared.index("n1").is_none());

    assert!(shared.open().remove_job(shared.index("n2").unwrap(), &[]).unwrap());
    assert_eq!(shared.chunk_count(), 0);
}

#[test]
fn leftovers_and_the_older_checkpoint_give_way_but_nothing_that_another_node_lists() {
    let shared = SharedVault(tempfile::tempdir().unwrap());
    let saved = [b"abx", b"acy"].map(|contents| shared.store("n1", contents, true));
    let vault = shared.open();
    vault.prune(&shared.index("n1").unwrap(), &saved).unwrap();
    shared.store("n1", b"de", false);
    let of_other_node = shared.store("n2", b"bd", true);

    let index = shared.index("n1").unwrap();
    assert_eq!([(); 2].map(|()| vault.remove_leftovers(&index).unwrap()), [true, false]);
    assert_eq!(shared.chunk_count(), 6);
    assert_eq!([(); 2].map(|()| vault.remove_older(&index).unwrap()), [true, false]);
    assert_eq!(shared.chunk_count(), 5);
    assert!(shared.is_whole(&saved[1]) && shared.is_whole(&of_other_node));
}

#[test]
fn an_older_checkpoint_gives_way_during_a_store_but_not_the_chunks_on_which_that_relies() {
    let shared = SharedVault(tempfile::tempdir().unwrap());
    let saved = [b"ab", b"cd"].map(|contents| shared.store("n1", contents, true));
    shared.open().prune(&shared.index("n1").unwrap(), &saved).unwrap();
    let _writer = shared.writer("n1");
    shared.store("n1", b"a", false);
    let index = JobIndex::beside_writers(&shared.0.path().join("n1"), JOB).unwrap().unwrap();
    assert!(shared.open().remove_older(&index).unwrap());
    assert_eq!(shared.chunk_count(), 3);
}

#[test]
fn the_checkpoint_from_which_a_job_continues_never_gives_way() {
    let shared = SharedVault(tempfile::tempdir().unwrap());
    let [older, newer] = [b"a", b"b"].map(|contents| shared.store("n1", contents, true));
    let vault = shared.open();
    vault.prune(&shared.index("n1").unwrap(), &[older.clone(), newer.clone()]).unwrap();
    // The job's user has sent it back to the older one.
    shared.writer("n1").adopt(&[newer.clone(), older.clone()]).unwrap();
    assert!(vault.remove_older(&shared.index("n1").unwrap()).unwrap());
    assert!(shared.is_whole(&older) && !shared.is_whole(&newer));
}

#[test]
fn nothing_is_removed_while_a_list_cannot_be_read() {
    let shared = SharedVault(tempfile::tempdir().unwrap());
    let saved = [b"ab", b"ac"].map(|contents| shared.store("n1", contents, true));
    let vault = shared.open();
    vault.prune(&shared.index("n1").unwrap(), &saved).unwrap();
    shared.store("n1", b"x", false);
    let index = shared.index("n1").unwrap();
    let newest = PathBuf::from(vault.backend.location_of(LISTS, &SecretName::parse(&saved[1]).unwrap().public_name()));
    let aside = shared.0.path().join("aside");
    let sweep = || {
        gpund_sys::tree::remove(&shared.0.path().join("vault").join(SWEEP_MARKS)).unwrap();
        vault.sweep(SystemTime::now() + Duration::from_secs(2 * 86_400))
    };
    let link_loop: fn(&Path) -> io::Result<()> = |path| std::os::unix::fs::symlink(path, path);
    let rows: [(&Path, fn(&Path) -> io::Result<()>); 8] = [
        (&newest, |path| fs::write(path, "")),
        (&newest, |path| fs::write(path, [0; 200])),
        (&newest, |path| fs::write(path, [3, 0, 0, 0, 7])),
        (&newest, |path| fs::create_dir(path)),
        (&newest, link_loop),
        (newest.parent().unwrap(), link_loop),
        (newest.parent().unwrap(), |path| fs::write(path, "")),
        (newest.ancestors().nth(2).unwrap(), |path| fs::write(path, "")),
    ];
    for (row, (root, damage)) in rows.into_iter().enumerate() {
        fs::rename(root, &aside).unwrap();
        damage(root).unwrap();
        let told = sweep().unwrap_err().to_string();
        assert!(told.contains(root.to_str().unwrap()), "row {row}: {told}");
        assert!(vault.keep_only(&saved[1..]).is_err(), "row {row}");
        assert!(vault.prune(&index, &saved[1..]).is_err(), "row {row}");
        assert!(vault.remove_leftovers(&index).is_err(), "row {row}");
        assert!(!vault.remove_older(&index).unwrap_or(false), "row {row}");
        fs::remove_file(root).or_else(|_| fs::remove_dir(root)).unwrap();
        fs::rename(&aside, root).unwrap();
        assert_eq!(shared.chunk_count(), 4, "row {row}");
    }
    assert_eq!(sweep().unwrap(), 1);
    assert!(saved.iter().all(|manifest| shared.is_whole(manifest)));
}
