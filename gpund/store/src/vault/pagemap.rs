//! Cuts the memory in CRIU's images into chunks by its addresses.
//!
//! A file `pages-N.img` holds a process's pages without gaps, so one new page shifts all that follow. The process's
//! `pagemap-*.img` lists their addresses. A chunk is what is present of one aligned MiB of addresses, a *window*, and
//! so stays the same whatever happens elsewhere.
//!
//! A pagemap only chooses where a file is cut. If it is misread, the file is still stored whole.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::tree::{CHUNK_BYTES, PACKED_BELOW};
use crate::criu_images::{Image, Message, pagemap};

const WINDOW_BYTES: u64 = CHUNK_BYTES as u64;

/// Windows that are nearly empty share chunks, but only within an aligned region of this size. That bounds how many
/// chunks one new page can change.
const REGION_BYTES: u64 = 16 * WINDOW_BYTES;

/// A longer pagemap would take too much memory. It has some hundred thousand separate runs of pages.
const PAGEMAP_BYTES_MAX: u64 = 8 << 20;

/// The lengths of the chunks of each file, by its path.
pub(crate) type MemoryCuts = HashMap<PathBuf, Vec<u32>>;

/// Returns the files of pages in a folder of images.
pub fn pages_files(images: &Path) -> HashSet<PathBuf> {
    files_with_prefix(images, "pages-").collect()
}

/// Returns where the files of pages in a folder of images are cut. One whose pagemap is not understood is left out.
pub fn cut_by_address(images: &Path) -> MemoryCuts {
    files_with_prefix(images, "pagemap-").filter_map(|path| cut_pages_file(images, &path)).collect()
}

pub(super) fn files_with_prefix(folder: &Path, prefix: &'static str) -> impl Iterator<Item = PathBuf> + use<> {
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    files.filter(move |file| file.file_name().to_string_lossy().starts_with(prefix)).map(|file| file.path())
}

fn cut_pages_file(images: &Path, pagemap_path: &Path) -> Option<(PathBuf, Vec<u32>)> {
    if fs::metadata(pagemap_path).ok()?.len() > PAGEMAP_BYTES_MAX {
        return None;
    }
    let image = Image::read(pagemap_path).ok()?;
    let (head, runs) = image.records.split_first()?;
    let path = images.join(format!("pages-{}.img", head.number(pagemap::PAGES_ID)?));
    let present = present_ranges(runs, fs::metadata(&path).ok()?.len())?;
    Some((path, cut(&present).iter().map(|ranges| total_bytes(ranges) as u32).collect()))
}

/// Returns the addresses of the bytes of a file of pages, in the file's order. Returns `None` unless they add up to
/// `file_bytes`.
fn present_ranges(runs: &[Message], file_bytes: u64) -> Option<Vec<Range<u64>>> {
    let mut present = Vec::new();
    let mut total_pages = 0_u64;
    for run in runs {
        if run.number(pagemap::FLAGS).is_none_or(|flags| flags & pagemap::PRESENT != 0) {
            let pages = run.number(pagemap::PAGES).or(run.number(pagemap::PAGES_BEFORE_4_2))?;
            total_pages = total_pages.checked_add(pages)?;
            present.push((run.number(pagemap::ADDRESS)?, pages));
        }
    }
    let page_bytes = file_bytes.checked_div(total_pages)?;
    if page_bytes * total_pages != file_bytes || !page_bytes.is_power_of_two() {
        return None;
    }
    present.into_iter().map(|(start, pages)| Some(start..start.checked_add(pages * page_bytes)?)).collect()
}

pub(super) fn total_bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Divides ranges of addresses into chunks, and returns the ranges of each. Their order is kept.
pub(super) fn cut(present: &[Range<u64>]) -> Vec<Vec<Range<u64>>> {
    let mut cutter = MemoryCutter::default();
    for range in present {
        let mut rest = range.clone();
        while !rest.is_empty() {
            cutter.add_start_of(&mut rest, |part, ranges| ranges.push(part));
        }
    }
    cutter.finish();
    cutter.chunks.into()
}

/// The present memory of one window, or of several that are nearly empty.
struct Window<T> {
    /// The address at which the first window begins.
    start: u64,
    bytes: u64,
    items: Vec<T>,
}

/// Gathers a process's memory into chunks as it arrives. A chunk is a list of `T`: its bytes, or their addresses.
#[derive(Default)]
pub struct MemoryCutter<T> {
    /// The window to which the last part belongs.
    open: Option<Window<T>>,
    /// The nearly empty windows before it, which further ones may join.
    shared: Option<Window<T>>,
    chunks: VecDeque<Vec<T>>,
}

impl<T> MemoryCutter<T> {
    /// Removes from `range` the part that is in its first window, and has `fill` append that part's items.
    pub fn add_start_of<R>(&mut self, range: &mut Range<u64>, fill: impl FnOnce(Range<u64>, &mut Vec<T>) -> R) -> R {
        let start = range.start - range.start % WINDOW_BYTES;
        let part = range.start..range.end.min(start.saturating_add(WINDOW_BYTES));
        let bytes = part.end - part.start;
        range.start = part.end;
        // Only ranges that overlap could fill a window beyond its size.
        if self.open.as_ref().is_some_and(|open| open.start != start || open.bytes + bytes > WINDOW_BYTES) {
            self.close_window();
        }
        let window = self.open.get_or_insert_with(|| Window { start, bytes: 0, items: Vec::new() });
        window.bytes += bytes;
        let filled = fill(part, &mut window.items);
        if window.bytes == WINDOW_BYTES {
            self.close_window();
        }
        filled
    }

    /// Completes the last chunks of a process.
    pub fn finish(&mut self) {
        self.close_window();
        self.close_shared();
    }

    /// Removes the first complete chunk, and returns it.
    pub fn take_chunk(&mut self) -> Option<Vec<T>> {
        self.chunks.pop_front()
    }

    fn close_window(&mut self) {
        let Some(mut window) = self.open.take() else { return };
        let is_small = window.bytes < PACKED_BELOW;
        if let Some(shared) = &mut self.shared
            && is_small
            && shared.start / REGION_BYTES == window.start / REGION_BYTES
            && shared.bytes + window.bytes <= WINDOW_BYTES
        {
            shared.bytes += window.bytes;
            shared.items.append(&mut window.items);
            return;
        }
        self.close_shared();
        if is_small {
            self.shared = Some(window);
        } else {
            self.chunks.push_back(window.items);
        }
    }

    fn close_shared(&mut self) {
        self.chunks.extend(self.shared.take().map(|shared| shared.items));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const PAGE: u64 = 4096;

    /// Returns ascending ranges from pairs of a gap and a length, both in pages.
    fn layout(runs: &[(u64, u64)]) -> Vec<Range<u64>> {
        let mut ranges = Vec::new();
        let mut end = PAGE;
        for (gap, pages) in runs {
            let start = end + gap * PAGE;
            end = start + pages * PAGE;
            ranges.push(start..end);
        }
        ranges
    }

    fn pages_of(ranges: &[Range<u64>]) -> Vec<u64> {
        ranges.iter().flat_map(|range| range.clone().step_by(PAGE as usize)).collect()
    }

    fn chunks_of(present: &[Range<u64>]) -> BTreeSet<Vec<u64>> {
        cut(present).iter().map(|ranges| pages_of(ranges)).collect()
    }

    fn runs() -> impl Strategy<Value = Vec<(u64, u64)>> {
        vec((prop_oneof![0..3_u64, 0..600_u64], prop_oneof![1..40_u64, 1..900_u64]), 0..40)
    }

    proptest! {
        #[test]
        fn any_ranges_are_cut_whole_and_in_order(starts in vec((0..2000_u64, 0..600_u64), 0..20)) {
            let present: Vec<_> = starts.iter().map(|(start, pages)| start * PAGE..(start + pages) * PAGE).collect();
            let chunks = cut(&present);
            prop_assert!(chunks.iter().all(|ranges| (1..=WINDOW_BYTES).contains(&total_bytes(ranges))));
            prop_assert_eq!(pages_of(&chunks.concat()), pages_of(&present));
        }

        #[test]
        fn the_chunks_do_not_depend_on_how_runs_are_divided(runs in runs()) {
            let present = layout(&runs);
            let single_pages: Vec<_> = pages_of(&present).into_iter().map(|page| page..page + PAGE).collect();
            prop_assert_eq!(chunks_of(&single_pages), chunks_of(&present));
        }

        #[test]
        fn a_new_page_changes_chunks_only_in_its_region(runs in runs()) {
            let mut present = layout(&runs);
            let before = chunks_of(&present);
            present.insert(0, 0..PAGE);
            for chunk in chunks_of(&present).difference(&before) {
                prop_assert!(chunk.iter().all(|page| *page < REGION_BYTES));
                prop_assert!(chunk[0] == 0 || chunk.len() < 256 || chunk[255] - chunk[0] >= WINDOW_BYTES);
            }
        }
    }

    fn message_with(fields: &[(u64, u64)]) -> Message {
        let mut message = Message::default();
        for (field, value) in fields {
            message.set_numbers(*field, [*value]);
        }
        message
    }

    #[test]
    fn a_pagemap_must_add_up_to_its_file() {
        let rows: [(&str, &[(u64, u64)], Option<u64>); 7] = [
            ("CRIU 4.1", &[(1, PAGE), (2, 2), (4, 4)], Some(2 * PAGE)),
            ("CRIU 4.2", &[(1, PAGE), (2, 0), (4, 6), (5, 2)], Some(2 * PAGE)),
            ("no flags", &[(1, PAGE), (2, 2)], Some(2 * PAGE)),
            ("in a parent", &[(1, PAGE), (2, 2), (4, 1)], None),
            ("another size", &[(1, PAGE), (2, 3), (4, 4)], None),
            ("too many pages", &[(1, PAGE), (5, u64::MAX), (4, 4)], None),
            ("beyond the last address", &[(1, u64::MAX), (2, 2), (4, 4)], None),
        ];
        for (what, fields, expected) in rows {
            assert_eq!(
                present_ranges(&[message_with(fields)], 2 * PAGE).map(|ranges| total_bytes(&ranges)),
                expected,
                "{what}"
            );
        }
    }
}
