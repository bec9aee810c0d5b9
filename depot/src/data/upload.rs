//! The requests by which one data folder reaches the depot.

use std::{
    collections::HashSet,
    io::{self, Read, Seek, SeekFrom},
    os::unix::ffi::OsStrExt,
    sync::{
        atomic::Ordering,
        mpsc::{Receiver, RecvTimeoutError, sync_channel},
    },
    thread,
    time::Duration,
};

use gpun_core::Digest;
use gpun_proto::pb::{DepotContent, DepotFolder, FileEntry, FileList, depot_ask::Ask, file_entry::Kind};
use prost::Message;

use super::{
    DataProgress, DataScan, DataStage, ShowProgress, hashes, limits,
    reading::{Batch, FolderReader, HashedFile, NameOrigin, WantedFile, batch_length},
};
use crate::{
    client::{self, Depot, NAMES_MAX},
    error::DepotError,
    list,
    upload::{find_lacking, put_rest},
};

/// How often the progress of reading is shown while there is nothing to send.
const READING_INTERVAL: Duration = Duration::from_millis(250);

/// About how many bytes of contents one request asks for. After its start, the depot reads them before it answers.
const ASKED_BYTES: u64 = 1 << 30;

/// Says whether the depot's word that it has a folder's list is believed, without a check of each content.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortcut {
    IfUnchanged,
    Never,
}

pub(super) struct FolderUpload<'a> {
    scan: &'a DataScan,
    /// The hash of the scan. It is empty once a file was read that may change without changing the scan.
    fingerprint: Vec<u8>,
    /// The name of the folder's list, if the depot has all of it.
    unchanged: Option<Digest>,
    /// For each entry of the scan, the name of its contents if that is known.
    names: Vec<Option<Digest>>,
    /// The files that the depot lacks, or may lack.
    unsent: Vec<WantedFile>,
}

/// Reports the progress of one pass over a folder's files.
struct Meter<'a, 'b> {
    progress: DataProgress<'a>,
    show: &'a mut ShowProgress<'b>,
}

impl Meter<'_, '_> {
    fn add(&mut self, bytes: u64, files: u64) {
        self.progress.done_bytes += bytes;
        self.progress.done_files += files;
        (self.show)(self.progress);
    }

    fn show_reading(&mut self, reader: &FolderReader<'_>) {
        let done_bytes = reader.read_bytes.load(Ordering::Relaxed);
        let done_files = reader.read_files.load(Ordering::Relaxed);
        (self.show)(DataProgress { stage: DataStage::Reading, done_bytes, done_files, ..self.progress });
    }
}

/// A reader that reports how many bytes each call has read.
struct CountingReader<R, F> {
    inner: R,
    count: F,
}

impl<R: Read, F: FnMut(u64)> Read for CountingReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.inner.read(buffer)?;
        (self.count)(length as u64);
        Ok(length)
    }
}

impl<'a> FolderUpload<'a> {
    /// Asks the depot what it remembers of a folder.
    pub(super) fn open(depot: &mut Depot, scan: &'a DataScan, shortcut: Shortcut) -> io::Result<Self> {
        let fingerprint = fingerprint_of(&scan.list);
        let mut upload = Self { scan, fingerprint, unchanged: None, names: Vec::new(), unsent: Vec::new() };
        let mut request = upload.request();
        if shortcut == Shortcut::IfUnchanged {
            request.fingerprint.clone_from(&upload.fingerprint);
        }
        let answer = depot.ask(Ask::OpenData(request))?;
        let recorded = depot.body(&answer, list::BYTES_MAX)?;
        upload.unchanged = client::names(&answer.names).next();
        if upload.unchanged.is_none() {
            upload.names = hashes::look_up(&recorded, &scan.list);
        }
        Ok(upload)
    }

    fn request(&self) -> DepotFolder {
        DepotFolder { path: self.scan.root.as_os_str().as_bytes().to_vec(), ..DepotFolder::default() }
    }

    fn entry(&self, index: usize) -> &'a FileEntry {
        &self.scan.list.entries[index]
    }

    /// Finds the files that may have to be sent, and returns at most how much of the quota they take.
    pub(super) fn find_unsent(&mut self, depot: &mut Depot) -> Result<u64, DepotError> {
        if self.unchanged.is_some() {
            return Ok(0);
        }
        let mut bytes = limits::overhead_bytes(&self.scan.list);
        let mut unsent = Vec::new();
        let mut seen = HashSet::new();
        let mut known = Vec::new();
        for (index, entry) in self.scan.list.entries.iter().enumerate() {
            match self.names[index] {
                Some(name) if seen.insert(name) => known.push((index, name)),
                None if entry.kind() == Kind::File => {
                    bytes += list::charged_size(entry);
                    unsent.push(WantedFile { index, name: None });
                }
                _ => {}
            }
        }
        let mut rest = known.as_slice();
        while !rest.is_empty() {
            let sizes = rest.iter().take(NAMES_MAX).map(|&(index, _)| self.entry(index).size);
            let (batch, later) = rest.split_at(batch_length(sizes, ASKED_BYTES));
            rest = later;
            let contents: Vec<_> = batch.iter().map(|&(index, name)| (name, self.entry(index).size)).collect();
            for (position, offset) in find_lacking(depot, &contents)? {
                let (index, name) = batch[position];
                bytes += list::charged_size(self.entry(index)) - offset;
                unsent.push(WantedFile { index, name: Some(name) });
            }
        }
        unsent.sort_unstable_by_key(|file| file.index);
        self.unsent = unsent;
        Ok(bytes)
    }

    /// Reads the files whose names are unknown, and sends none.
    pub(super) fn hash_all(&mut self, depot: &mut Depot, progress: &mut ShowProgress<'_>) -> Result<(), DepotError> {
        let unknown: Vec<WantedFile> = self.unsent.iter().copied().filter(|file| file.name.is_none()).collect();
        self.run_pass(depot, &unknown, DataStage::Reading, progress)
    }

    /// Sends the unsent files and the list, and returns the list's name once all is on the depot's disk.
    pub(super) fn finish(mut self, depot: &mut Depot, progress: &mut ShowProgress<'_>) -> Result<Digest, DepotError> {
        if let Some(name) = self.unchanged {
            return Ok(name);
        }
        let unsent = std::mem::take(&mut self.unsent);
        self.run_pass(depot, &unsent, DataStage::Sending, progress)?;
        let encoded = self.encode_list();
        let name = Digest(blake3::hash(&encoded).into());
        let size = encoded.len() as u64;
        for (_, offset) in find_lacking(depot, &[(name, size)])? {
            put_rest(depot, DepotContent { name: name.0.to_vec(), size, offset }, &encoded[offset as usize..])?;
        }
        let request = DepotFolder { fingerprint: self.fingerprint.clone(), list: name.0.to_vec(), ..self.request() };
        depot.ask(Ask::EnterData(request))?;
        Ok(name)
    }

    /// Encodes the list entry by entry, which spares a second copy of it. Concatenated lists decode as one.
    fn encode_list(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        for (scanned, name) in self.scan.list.entries.iter().zip(&self.names) {
            let mut entry = FileEntry { stamp: 0, ..scanned.clone() };
            if let Some(name) = name {
                entry.content = name.0.to_vec();
            }
            encoded.extend(FileList { entries: vec![entry] }.encode_to_vec());
        }
        encoded
    }

    /// Hashes files on another thread. With [`DataStage::Sending`], those that the depot lacks are sent meanwhile.
    fn run_pass(
        &mut self,
        depot: &mut Depot,
        files: &[WantedFile],
        stage: DataStage,
        show: &mut ShowProgress<'_>,
    ) -> Result<(), DepotError> {
        if files.is_empty() {
            return Ok(());
        }
        let scan = self.scan;
        let progress = DataProgress {
            folder: &scan.root,
            stage,
            done_bytes: 0,
            total_bytes: files.iter().map(|file| self.entry(file.index).size).sum(),
            done_files: 0,
            total_files: files.len() as u64,
        };
        let mut meter = Meter { progress, show };
        let reader = &FolderReader::new(scan)?;
        thread::scope(|scope| -> Result<(), DepotError> {
            let (sender, batches) = sync_channel(1);
            thread::Builder::new().spawn_scoped(scope, move || reader.run(files, &sender))?;
            let taken = self.take_batches(depot, reader, &batches, &mut meter);
            reader.is_abandoned.store(true, Ordering::Relaxed);
            taken
        })
    }

    fn take_batches(
        &mut self,
        depot: &mut Depot,
        reader: &FolderReader<'_>,
        batches: &Receiver<Batch>,
        meter: &mut Meter<'_, '_>,
    ) -> Result<(), DepotError> {
        loop {
            let batch = match batches.recv_timeout(READING_INTERVAL) {
                Ok(batch) => batch?,
                Err(RecvTimeoutError::Timeout) => {
                    meter.show_reading(reader);
                    continue;
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            };
            self.record_names(depot, &batch)?;
            match meter.progress.stage {
                DataStage::Reading => meter.show_reading(reader),
                DataStage::Sending => self.send_batch(depot, reader, &batch, meter)?,
            }
        }
    }

    /// Notes the names of a batch, also in the depot, where the next upload finds them if this one breaks.
    fn record_names(&mut self, depot: &mut Depot, batch: &[HashedFile]) -> io::Result<()> {
        let mut request = self.request();
        for file in batch {
            self.names[file.index] = Some(file.name);
            match file.origin {
                NameOrigin::Record => {}
                NameOrigin::SettledFile => hashes::append(&mut request.hashes, self.entry(file.index), file.name),
                NameOrigin::FreshFile => self.fingerprint.clear(),
            }
        }
        if !request.hashes.is_empty() {
            depot.ask(Ask::AddHashes(request))?;
        }
        Ok(())
    }

    fn send_batch(
        &self,
        depot: &mut Depot,
        reader: &FolderReader<'_>,
        batch: &[HashedFile],
        meter: &mut Meter<'_, '_>,
    ) -> Result<(), DepotError> {
        let contents: Vec<_> = batch.iter().map(|file| (file.name, self.entry(file.index).size)).collect();
        let mut unreported: u64 = contents.iter().map(|(_, size)| size).sum();
        let mut sent = HashSet::new();
        for (position, offset) in find_lacking(depot, &contents)? {
            let file = &batch[position];
            if !sent.insert(file.name) {
                continue;
            }
            let entry = self.entry(file.index);
            let content = DepotContent { name: file.name.0.to_vec(), size: entry.size, offset };
            if let Some(bytes) = &file.bytes {
                put_rest(depot, content, &bytes[offset as usize..])?;
                continue;
            }
            let mut large = reader.open(entry)?;
            large.seek(SeekFrom::Start(offset))?;
            meter.add(offset, 0);
            let put = put_rest(depot, content, CountingReader { inner: &large, count: |bytes| meter.add(bytes, 0) });
            reader.check_unchanged(&large, entry)?;
            put?;
            unreported -= entry.size;
        }
        meter.add(unreported, batch.len() as u64);
        Ok(())
    }
}

/// Returns a hash that changes whenever a scanned folder does.
fn fingerprint_of(scanned: &FileList) -> Vec<u8> {
    let mut hasher = blake3::Hasher::new();
    for entry in &scanned.entries {
        hasher.update(&entry.encode_length_delimited_to_vec());
    }
    hasher.finalize().as_bytes().to_vec()
}
