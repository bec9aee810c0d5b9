//! Reads what CRIU sends to a page server, and turns it into chunks of memory and the pagemaps that describe them.
//!
//! For each process and each shared memory, CRIU opens an *area*, and then sends runs of pages: a header, and the bytes.
//! It waits for an answer only when it opens an area, and at the end. The protocol is internal to CRIU. A header has a
//! command, a count of pages, an address and the area's id. The count has 32 bits up to version 4.1, and 64 from 4.2.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::ops::Range;

use super::injected_code::{self, ProcessMemory};
use crate::checkpoint::images::{Message, pagemap};
use crate::checkpoint::vault::MemoryCutter;
use crate::checkpoint::vault::draft::ImageId;

/// The values of the low half of a header's command. The high half has the flags of a run.
mod command {
    pub(crate) const OPEN: u32 = 4;
    pub(crate) const ADD: u32 = 6;
    pub(crate) const CLOSE: u32 = 0x1023;
    pub(crate) const CLOSE_AND_EXIT: u32 = 0x1024;
}

// The kinds of areas, which fill the low byte of an area's id.
const AREA_OF_PROCESS: u64 = 1;
const AREA_OF_SHARED_MEMORY: u64 = 2;

/// The number of our first file of pages. CRIU numbers any that it writes itself from 1.
const FIRST_PAGES_ID: usize = 0x1_0000;

#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("CRIU has sent the unknown command {0:#x}")]
    UnknownCommand(u32),
    #[error("CRIU has sent pages of the unknown area {0:#x}")]
    UnknownArea(u64),
    #[error("CRIU has sent an impossible number of pages")]
    ImpossibleRun,
    #[error("CRIU has stopped sending before the end")]
    Incomplete,
}

impl From<StreamError> for io::Error {
    fn from(error: StreamError) -> Self {
        let is_cut_short = matches!(error, StreamError::Incomplete);
        Self::new(if is_cut_short { io::ErrorKind::UnexpectedEof } else { io::ErrorKind::InvalidData }, error)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HeaderLayout {
    /// 24 bytes.
    NarrowCount,
    /// 32 bytes, of which four are padding.
    WideCount,
}

struct Header {
    command: u32,
    flags: u64,
    pages: u64,
    address: u64,
    area: u64,
}

/// The memory of one process, or one shared memory.
pub(crate) struct MemoryArea {
    id: u64,
    pub(crate) pagemap_name: String,
    /// The contents of the file `pagemap_name`.
    pub(crate) pagemap: Vec<u8>,
    pub(crate) pages_name: String,
    /// The lengths of its chunks, which together are the file `pages_name`.
    pub(crate) lengths: Vec<u32>,
}

impl MemoryArea {
    fn new(id: u64, pages_id: usize) -> Result<Self, StreamError> {
        let pagemap_name = match id & 0xff {
            AREA_OF_PROCESS => format!("pagemap-{}.img", id >> 8),
            AREA_OF_SHARED_MEMORY => format!("pagemap-shmem-{}.img", id >> 8),
            _ => return Err(StreamError::UnknownArea(id)),
        };
        let mut image = pagemap::HEADER.map(u32::to_le_bytes).concat();
        let mut head = Message::default();
        head.set_numbers(pagemap::PAGES_ID, [pages_id as u64]);
        head.append_as_record(&mut image);
        Ok(Self { id, pagemap_name, pagemap: image, pages_name: format!("pages-{pages_id}.img"), lengths: Vec::new() })
    }

    /// Returns the pid within the job of the area's process, or `None` for shared memory.
    fn pid(&self) -> Option<u64> {
        (self.id & 0xff == AREA_OF_PROCESS).then_some(self.id >> 8)
    }

    /// Adds a run to the pagemap, in the form that all versions of CRIU 4 read.
    fn add_run(&mut self, header: &Header) {
        let mut run = Message::default();
        run.set_numbers(pagemap::ADDRESS, [header.address]);
        run.set_numbers(pagemap::PAGES_BEFORE_4_2, [header.pages]);
        run.set_numbers(pagemap::FLAGS, [header.flags]);
        run.append_as_record(&mut self.pagemap);
    }
}

/// Our end of CRIU's connection.
pub(crate) struct PageStream<'a, S> {
    socket: S,
    page_bytes: u64,
    processes: &'a dyn ProcessMemory,
    /// `None` before the first header.
    layout: Option<HeaderLayout>,
    areas: Vec<MemoryArea>,
    /// The addresses of the bytes that come before the next header.
    unread: Range<u64>,
    cutter: MemoryCutter<u8>,
    ready: VecDeque<(ImageId, Vec<u8>)>,
    is_closed: bool,
}

impl<'a, S: Read + Write> PageStream<'a, S> {
    pub(crate) fn new(socket: S, page_bytes: u64, processes: &'a dyn ProcessMemory) -> Self {
        Self {
            socket,
            page_bytes,
            processes,
            layout: None,
            areas: Vec::new(),
            unread: 0..0,
            cutter: MemoryCutter::default(),
            ready: VecDeque::new(),
            is_closed: false,
        }
    }

    /// Returns the next chunk, or `None` after the last. The chunks come in the order of the areas and their lengths.
    pub(crate) fn next_chunk(&mut self) -> io::Result<Option<(ImageId, Vec<u8>)>> {
        while self.ready.is_empty() && !self.is_closed {
            if self.unread.is_empty() {
                let header = self.read_header()?;
                self.obey(&header)?;
            } else {
                self.read_pages()?;
            }
        }
        Ok(self.ready.pop_front())
    }

    pub(crate) fn into_areas(self) -> Vec<MemoryArea> {
        self.areas
    }

    fn read_header(&mut self) -> io::Result<Header> {
        let first = self.read_word()?;
        let second = self.read_word()?;
        let third = self.read_word()?;
        // The first header opens an area. It has no address, and no area has the id 0.
        let guess = if third == 0 { HeaderLayout::WideCount } else { HeaderLayout::NarrowCount };
        let (pages, address, area) = match *self.layout.get_or_insert(guess) {
            HeaderLayout::NarrowCount => (first >> 32, second, third),
            HeaderLayout::WideCount => (second, third, self.read_word()?),
        };
        Ok(Header { command: u32::from(first as u16), flags: (first >> 16) & 0xffff, pages, address, area })
    }

    fn read_word(&mut self) -> io::Result<u64> {
        let mut word = [0; 8];
        match self.socket.read_exact(&mut word) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(StreamError::Incomplete.into()),
            read => read.map(|()| u64::from_le_bytes(word)),
        }
    }

    fn obey(&mut self, header: &Header) -> io::Result<()> {
        match header.command {
            command::OPEN => {
                self.finish_area();
                self.areas.push(MemoryArea::new(header.area, FIRST_PAGES_ID + self.areas.len())?);
                // The answer says that no earlier dump of the area exists.
                self.socket.write_all(&[0])?;
            }
            command::ADD => self.begin_run(header)?,
            command::CLOSE | command::CLOSE_AND_EXIT => {
                self.finish_area();
                self.is_closed = true;
                // The answer is a status of success.
                self.socket.write_all(&[0; 4])?;
            }
            unknown => return Err(StreamError::UnknownCommand(unknown).into()),
        }
        Ok(())
    }

    fn begin_run(&mut self, header: &Header) -> Result<(), StreamError> {
        let area = self.areas.last_mut().filter(|area| area.id == header.area);
        let area = area.ok_or(StreamError::UnknownArea(header.area))?;
        let pages = u32::try_from(header.pages).map_err(|_| StreamError::ImpossibleRun)?;
        let end = header.address.checked_add(u64::from(pages) * self.page_bytes).ok_or(StreamError::ImpossibleRun)?;
        area.add_run(header);
        if header.flags & pagemap::PRESENT != 0 {
            self.unread = header.address..end;
        }
        Ok(())
    }

    fn read_pages(&mut self) -> io::Result<()> {
        let pid = self.areas.last().and_then(MemoryArea::pid);
        self.cutter.add_start_of(&mut self.unread, |part, chunk| {
            let start = chunk.len();
            let bytes = part.end - part.start;
            chunk.reserve(bytes as usize);
            if ((&mut self.socket).take(bytes).read_to_end(chunk)? as u64) < bytes {
                return Err(io::Error::from(StreamError::Incomplete));
            }
            let Some(pid) = pid else { return Ok(()) };
            injected_code::remove(&mut chunk[start..], part.start, self.page_bytes, pid, self.processes)
        })?;
        self.collect_chunks();
        Ok(())
    }

    fn finish_area(&mut self) {
        self.cutter.finish();
        self.collect_chunks();
    }

    fn collect_chunks(&mut self) {
        while let (Some(chunk), Some(area)) = (self.cutter.take_chunk(), self.areas.last_mut()) {
            area.lengths.push(chunk.len() as u32);
            self.ready.push_back((ImageId::of(&area.pages_name), chunk));
        }
    }
}

#[cfg(test)]
mod tests;
