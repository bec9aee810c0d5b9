//! The test that each kind of [`Files`] must pass: random changes are made to it and to a model, which must then agree.

use std::{
    collections::BTreeMap,
    io::{ErrorKind, Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use gpun_depot::direct::{OWN_OBJECT_BYTES_MIN, PART_BYTES};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{Files, OUTAGE};
use crate::{quota::BLOCK_BYTES, tests::training::noise};

/// The contents of each file.
pub(crate) type Model = BTreeMap<PathBuf, Vec<u8>>;

const OWNERS: [&str; 3] = ["users/1", "users/10", "images"];

/// Makes one random change. After an error, the model has the state before it.
pub(crate) fn change(files: &dyn Files, root: &Path, model: &mut Model, random: &mut StdRng) -> std::io::Result<()> {
    let owner = root.join(OWNERS.choose(random).unwrap());
    let folder = owner.join(["jobs/1", "jobs/1-2"].choose(random).unwrap());
    let number = random.random_range(0..3);
    let [content, record, stream] = ["files/", "note", "stream-"].map(|name| folder.join(format!("{name}{number}")));
    let sizes = [0, 1, 300, 300, 5_000, 5_000, 20_000, 200_000, OWN_OBJECT_BYTES_MIN as usize + 1];
    let bytes = noise(random.random(), *sizes.choose(random).unwrap());
    let length = model.get(&stream).map_or(0, Vec::len);
    match random.random_range(0..14) {
        0..3 => {
            let mut new = files.create(&owner)?;
            new.write_all(&bytes)?;
            new.keep(&content)?;
            model.insert(content, bytes);
        }
        3 => files.create(&owner)?.write_all(&bytes)?,
        4 => files.write(&record, &bytes).map(|()| drop(model.insert(record, bytes)))?,
        5 => files.replace(&record, &bytes).map(|()| drop(model.insert(record, bytes)))?,
        6..9 => {
            files.append(&stream, length as u64)?;
            model.entry(stream.clone()).or_default();
            files.append_bytes(&stream, length as u64, &bytes)?;
            model.entry(stream).or_default().extend(bytes);
        }
        9 => {
            let length = random.random_range(0..=length + 100);
            files.append(&stream, length as u64)?;
            model.entry(stream).or_default().resize(length, 0);
        }
        10 if length > 0 => {
            let freed = random.random_range(1..=length);
            files.punch_hole(&stream, freed as u64)?;
            model.get_mut(&stream).unwrap()[..freed].fill(0);
        }
        11 if let Some(bytes) = model.get(&content).cloned() => {
            let link = owner.join(format!("files/{}", random.random::<u32>()));
            files.link(&content, &link)?;
            model.insert(link, bytes);
        }
        _ => {
            let removed =
                [&content, &content, &stream, &folder, &owner.join("files")].choose(random).unwrap().to_path_buf();
            files.remove(&removed)?;
            model.retain(|path, _| !path.starts_with(&removed));
        }
    }
    Ok(())
}

/// Reads all files.
pub(crate) fn contents(files: &dyn Files, root: &Path) -> Model {
    let mut found = Model::new();
    let mut pending =
        [files.read_folder(&root.join("users")).unwrap(), files.read_folder(&root.join("images")).unwrap()].concat();
    while let Some(path) = pending.pop() {
        let metadata = files.metadata(&path).unwrap();
        if metadata.is_folder {
            pending.extend(files.read_folder(&path).unwrap());
        } else {
            let bytes = files.read(&path).unwrap();
            assert_eq!(bytes.len() as u64, metadata.size, "{}", path.display());
            found.insert(path, bytes);
        }
    }
    found
}

#[track_caller]
pub(crate) fn assert_same(found: &Model, model: &Model) {
    let summary = |model: &Model| {
        Vec::from_iter(model.iter().map(|(path, bytes)| (path.clone(), bytes.len(), blake3::hash(bytes))))
    };
    assert_eq!(summary(found), summary(model));
}

/// `open` returns the files as the next process finds them.
pub(crate) fn check(root: &Path, open: &dyn Fn() -> Arc<dyn Files>) {
    let mut random = StdRng::seed_from_u64(1);
    let mut model = Model::new();
    for _ in 0..6 {
        let files = open();
        assert_same(&contents(&*files, root), &model);
        for _ in 0..40 {
            change(&*files, root, &mut model, &mut random).unwrap();
        }
        assert_same(&contents(&*files, root), &model);
        files.flush(&OWNERS.map(|owner| root.join(owner))).unwrap();
    }
    a_large_file_is_continued_and_stays_open(&root.join("users/2"), open);
    links_count_once_and_times_last(&root.join("users/3"), open);

    let files = open();
    let path = root.join("users/1/note");
    files.close();
    assert_eq!(files.replace(&path, b"late").unwrap_err().kind(), OUTAGE);
    assert_eq!(open().metadata(&path).unwrap_err().kind(), ErrorKind::NotFound);
}

fn a_large_file_is_continued_and_stays_open(owner: &Path, open: &dyn Fn() -> Arc<dyn Files>) {
    let bytes = noise(1, PART_BYTES as usize + 70_000);
    let (beginning, rest) = bytes.split_at(bytes.len() - 30_000);
    let [partial, whole] = ["partial/a", "files/a"].map(|name| owner.join(name));
    let files = open();
    files.append(&partial, 0).unwrap().write_all(beginning).unwrap();
    files.flush_all().unwrap();

    let files = open();
    let mut file = files.append(&partial, beginning.len() as u64).unwrap();
    file.write_all(rest).unwrap();
    file.keep(&whole).unwrap();
    assert!(!files.exists(&partial));
    let mut reader = files.open(&whole).unwrap();
    files.remove(&whole).unwrap();
    for position in [PART_BYTES - 5, PART_BYTES + 10, 3] {
        let mut read = [0; 10];
        reader.seek(SeekFrom::Start(position)).and_then(|_| reader.read_exact(&mut read)).unwrap();
        assert_eq!(read, bytes[position as usize..][..10]);
    }
}

fn links_count_once_and_times_last(owner: &Path, open: &dyn Fn() -> Arc<dyn Files>) {
    let [file, link, record] = ["files/a", "jobs/1/files/a", "jobs/1/note"].map(|name| owner.join(name));
    let files = open();
    let mut new = files.create(owner).unwrap();
    new.write_all(&noise(2, 50_000)).and_then(|()| new.keep(&file)).unwrap();
    files.link(&file, &link).unwrap();
    let touched = SystemTime::now();
    files.touch(&file).unwrap();
    files.replace(&record, b"record").unwrap();

    let files = open();
    assert_eq!(files.bytes_below(owner), 50_000 + BLOCK_BYTES);
    let metadata = files.metadata(&file).unwrap();
    assert!(metadata.is_linked && metadata.modified >= touched);
    assert_eq!(files.touch(&owner.join("missing")).unwrap_err().kind(), ErrorKind::NotFound);
}
