//! Gives each thread of a sealed job's checkpoint this node's seccomp filter.
//!
//! CRIU restores the filters of the dump, which another lab or an earlier release has chosen. Filters only add up, so
//! those that a program has put on itself stay. That of the last node is replaced, or each move would add one.

use std::path::Path;
use std::{fs, io};

use super::foreign::{files_with_prefix, refusal};
use super::labels::THREAD;
use crate::checkpoint::images::{Image, Message};
use crate::container::allowed_calls;

const FILTERS_IMAGE: &str = "seccomp.img";
/// The two magic numbers with which [`FILTERS_IMAGE`] begins.
const HEADER: [u32; 2] = [0x5456_4319, 0x6441_3049];
/// The repeated field of its one record. Filters refer to each other by their positions there.
const FILTERS: u64 = 1;
/// Fields of [`FILTERS`].
const PROGRAM: u64 = 1;
const PREVIOUS: u64 = 2;

/// The field of a record of `core-TID.img` that describes the process. CRIU still obeys its former [`MODE`].
const PROCESS: u64 = 3;
/// Fields of [`THREAD`], and formerly of [`PROCESS`].
const MODE: u64 = 11;
const LAST_FILTER: u64 = 12;

/// Edits the images in the folder `images`, so that `program` is the first filter of every thread.
pub(crate) fn enforce(images: &Path, program: Vec<u8>) -> io::Result<()> {
    let path = images.join(FILTERS_IMAGE);
    let mut own = Message::default();
    own.set_bytes(PROGRAM, program);
    let mut record = Message::default();
    record.add_bytes(FILTERS, own.encode());

    // The new position of each saved filter, or of the last one before it that stays.
    let mut positions: Vec<u64> = Vec::new();
    let mut count = 1;
    for mut filter in Image::read(&path)?.records.iter().flat_map(|saved| saved.parts(FILTERS)) {
        let previous = new_position(&positions, filter.number(PREVIOUS))?;
        if allowed_calls::is_ours(filter.bytes(PROGRAM)) {
            positions.push(previous);
            continue;
        }
        filter.set_numbers(PREVIOUS, [previous]);
        record.add_bytes(FILTERS, filter.encode());
        positions.push(count);
        count += 1;
    }
    let mut bytes = HEADER.map(u32::to_le_bytes).concat();
    record.append_as_record(&mut bytes);
    fs::write(path, bytes)?;

    files_with_prefix(images, "core-")?.iter().try_for_each(|core| enforce_in_thread(core, &positions))
}

fn new_position(positions: &[u64], saved: Option<u64>) -> io::Result<u64> {
    let Some(saved) = saved else { return Ok(0) };
    let position = usize::try_from(saved).ok().and_then(|saved| positions.get(saved));
    position.copied().ok_or_else(|| refusal("it names a seccomp filter that it does not have"))
}

fn enforce_in_thread(core: &Path, positions: &[u64]) -> io::Result<()> {
    let mut image = Image::read(core)?;
    for record in &mut image.records {
        // Only the first of a wrongly repeated field is kept, so CRIU reads what is edited here.
        let mut process = record.part(PROCESS);
        record.remove(PROCESS);
        if let Some(process) = &mut process {
            process.remove(MODE);
            process.remove(LAST_FILTER);
            record.set_bytes(PROCESS, process.encode());
        }
        let mut thread = record.part(THREAD);
        record.remove(THREAD);
        // A zombie has no thread.
        let Some(thread) = &mut thread else { continue };
        let is_strict = thread.number(MODE) == Some(libc::SECCOMP_MODE_STRICT.into());
        let mode = if is_strict { libc::SECCOMP_MODE_STRICT } else { libc::SECCOMP_MODE_FILTER };
        let last = new_position(positions, thread.number(LAST_FILTER))?;
        thread.set_numbers(MODE, [mode.into()]);
        thread.set_numbers(LAST_FILTER, (!is_strict).then_some(last));
        record.set_bytes(THREAD, thread.encode());
    }
    image.write(core)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::bundle::tests::sealed_spec;

    fn write_image(path: &Path, record: &Message) {
        let mut bytes = vec![0; 8];
        record.append_as_record(&mut bytes);
        fs::write(path, bytes).unwrap();
    }

    /// Returns the programs of a thread's filters, the last first.
    fn chain(images: &Path) -> Vec<Vec<u8>> {
        let filters: Vec<Message> =
            Image::read(&images.join(FILTERS_IMAGE)).unwrap().records[0].parts(FILTERS).collect();
        let core = Image::read(&images.join("core-1.img")).unwrap().records.remove(0);
        let thread = core.part(THREAD).unwrap();
        assert_eq!((thread.number(MODE), core.part(PROCESS).unwrap().count(MODE)), (Some(2), 0));
        let positions = std::iter::successors(thread.number(LAST_FILTER), |at| filters[*at as usize].number(PREVIOUS));
        positions.map(|at| filters[at as usize].bytes(PROGRAM).to_vec()).collect()
    }

    #[test]
    fn a_thread_keeps_its_own_filters_and_gets_only_this_nodes() {
        let ours = allowed_calls::filter(&sealed_spec()).unwrap();
        let of_last_node = [b"other", &ours[..]].concat();
        let [first, second] = [b"first".to_vec(), b"second".to_vec()];
        // The saved filters, each on top of the one before, and the thread's last → its filters afterwards.
        let rows = [
            (vec![], None, Some(vec![&ours])),
            (vec![&first], None, Some(vec![&ours])),
            (vec![&first, &of_last_node, &second], Some(2), Some(vec![&second, &first, &ours])),
            (vec![&of_last_node, &first], Some(0), Some(vec![&ours])),
            (vec![&first], Some(1), None),
        ];
        for (saved, last, expected) in rows {
            let temp = tempfile::tempdir().unwrap();
            let mut record = Message::default();
            for (position, program) in (0_u64..).zip(&saved) {
                let mut filter = Message::default();
                filter.set_bytes(PROGRAM, program.as_slice());
                filter.set_numbers(PREVIOUS, position.checked_sub(1));
                record.add_bytes(FILTERS, filter.encode());
            }
            if !saved.is_empty() {
                write_image(&temp.path().join(FILTERS_IMAGE), &record);
            }
            let mut part = Message::default();
            part.set_numbers(1, [1]);
            part.set_numbers(MODE, [if last.is_some() { 2 } else { 0 }]);
            part.set_numbers(LAST_FILTER, last);
            let mut core = Message::default();
            core.set_bytes(PROCESS, part.encode());
            core.set_bytes(THREAD, part.encode());
            write_image(&temp.path().join("core-1.img"), &core);

            let found = enforce(temp.path(), ours.clone()).ok().map(|()| chain(temp.path()));
            assert_eq!(found.as_ref().map(|chain| chain.iter().collect()), expected, "{last:?}");
        }
    }
}
