//! Finds the memory of a running process that a dump would hold.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use nix::unistd::{SysconfVar, sysconf};

/// The bits of an entry in `/proc/PID/pagemap`.
const PAGE_PRESENT: u64 = 1 << 63;
const PAGE_OF_FILE_OR_SHARED: u64 = 1 << 61;

const ENTRY_BYTES: usize = size_of::<u64>();
const ENTRIES_PER_READ: u64 = 1 << 14;

/// The most address space that is searched in one process. A sanitiser reserves terabytes and uses little of them.
const SEARCHED_BYTES_MAX: u64 = 4 << 40;

/// The search ends after about this many ranges, because a process can make one of every other page.
const RANGES_MAX: usize = 1 << 20;

/// The memory of a process. It cannot be read once that process has exited, whoever gets its pid.
pub(crate) struct LiveMemory {
    pub(crate) contents: File,
    /// The ascending addresses of its private anonymous pages, except those in swap.
    pub(crate) present: Vec<Range<u64>>,
}

impl LiveMemory {
    pub(crate) fn open(pid: i32) -> io::Result<Self> {
        let contents = File::open(format!("/proc/{pid}/mem"))?;
        let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
        let maps = BufReader::new(File::open(format!("/proc/{pid}/maps"))?);
        let page_bytes = page_bytes()?;
        let mut present = Vec::new();
        let mut bytes_left = SEARCHED_BYTES_MAX;
        for line in maps.split(b'\n') {
            if let Some(mapping) = anonymous_mapping(&String::from_utf8_lossy(&line?))
                && let Some(left) = bytes_left.checked_sub(mapping.end.saturating_sub(mapping.start))
            {
                bytes_left = left;
                add_present_pages(&pagemap, &mapping, page_bytes, &mut present)?;
            }
        }
        Ok(Self { contents, present })
    }
}

pub(crate) fn page_bytes() -> io::Result<u64> {
    Ok(sysconf(SysconfVar::PAGE_SIZE)?.map_or(4096, |bytes| bytes as u64))
}

/// Returns the addresses in a line of `/proc/PID/maps`, if it describes private, writable memory without a file.
fn anonymous_mapping(line: &str) -> Option<Range<u64>> {
    let fields: Vec<&str> = line.split_ascii_whitespace().take(5).collect();
    let [addresses, "rw-p" | "rwxp", _offset, _device, "0"] = fields[..] else { return None };
    let (start, end) = addresses.split_once('-')?;
    Some(u64::from_str_radix(start, 16).ok()?..u64::from_str_radix(end, 16).ok()?)
}

fn add_present_pages(
    pagemap: &File,
    mapping: &Range<u64>,
    page_bytes: u64,
    present: &mut Vec<Range<u64>>,
) -> io::Result<()> {
    let mut address = mapping.start;
    while address < mapping.end && present.len() < RANGES_MAX {
        let count = (mapping.end - address).div_ceil(page_bytes).min(ENTRIES_PER_READ);
        let mut entries = vec![0; count as usize * ENTRY_BYTES];
        pagemap.read_exact_at(&mut entries, address / page_bytes * ENTRY_BYTES as u64)?;
        for entry in entries.as_chunks::<ENTRY_BYTES>().0 {
            if u64::from_ne_bytes(*entry) & (PAGE_PRESENT | PAGE_OF_FILE_OR_SHARED) == PAGE_PRESENT {
                match present.last_mut() {
                    Some(last) if last.end == address => last.end += page_bytes,
                    _ => present.push(address..address + page_bytes),
                }
            }
            address += page_bytes;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_memory_without_a_file_is_searched() {
        let rows = [
            ("1000-3000 rw-p 00000000 00:00 0          [heap]", Some(0x1000..0x3000)),
            ("1000-3000 rw-p 00000000 00:00 0", Some(0x1000..0x3000)),
            ("1000-3000 ---p 00000000 00:00 0", None),
            ("1000-3000 rw-s 00000000 00:01 0", None),
            ("1000-3000 rw-p 00000000 00:05 77         /dev/nvidia0", None),
            ("", None),
        ];
        for (line, expected) in rows {
            assert_eq!(anonymous_mapping(line), expected, "{line}");
        }
    }

    #[test]
    fn written_memory_is_found_and_can_be_read() {
        let written = std::hint::black_box(vec![7_u8; 1 << 20]);
        let address = written.as_ptr().addr() as u64;
        let memory = LiveMemory::open(std::process::id() as i32).unwrap();
        assert!(memory.present.iter().any(|range| range.contains(&address)));
        assert!(memory.present.is_sorted_by(|earlier, later| earlier.end <= later.start));
        let mut read = vec![0; written.len()];
        memory.contents.read_exact_at(&mut read, address).unwrap();
        assert!(read == written);
    }
}
