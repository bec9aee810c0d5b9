//! Reads a file from the depot as a stream that outlasts broken connections.
//!
//! Nothing is stored: a layer is unpacked as it arrives. After a break the depot is asked for the rest of the file.

use std::io::{self, Read};
use std::time::Duration;

use gpun_core::Digest;
use gpun_depot::client::{Depot, is_passing, patiently};
use gpun_depot::error::DepotError;
use gpun_proto::pb::{DepotPosition, depot_ask::Ask};
use gpund_launch::spec::DepotImage;

/// Opens a connection to the depot on which the image may be fetched.
pub(super) type OpenDepot<'a> = dyn Fn() -> io::Result<Depot> + Sync + 'a;

/// An image in the depot, and the way to it.
#[derive(Clone, Copy)]
pub(super) struct DepotAccess<'a> {
    pub open_depot: &'a OpenDepot<'a>,
    pub image: DepotImage,
    /// How long the depot may be away at a time.
    pub patience: Duration,
}

/// The contents of one of an image's files in the depot.
pub(super) struct Download<'a> {
    access: DepotAccess<'a>,
    name: Digest,
    /// The number of bytes that have been read.
    offset: u64,
    /// The bytes after `offset`, while there is a connection.
    rest: Option<Box<dyn Read>>,
    /// Set once the patience has run out, so that a caller who reads again does not wait again.
    given_up: Option<String>,
}

impl<'a> Download<'a> {
    /// Returns the reader. It connects at its first read.
    pub(super) fn new(access: DepotAccess<'a>, name: Digest) -> Self {
        Self { access, name, offset: 0, rest: None, given_up: None }
    }

    fn request_rest(&self) -> io::Result<Box<dyn Read>> {
        let mut depot = (self.access.open_depot)()?;
        if !self.access.image.is_sent {
            depot.ask(Ask::Image(self.access.image.digest.to_vec()))?;
        }
        if depot.uses_store() {
            return depot.into_file(self.name, self.offset);
        }
        let answer = depot.ask(Ask::GetFrom(DepotPosition { name: self.name.0.to_vec(), offset: self.offset }))?;
        Ok(depot.into_body(&answer))
    }

    fn read_once(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut rest = match self.rest.take() {
            Some(rest) => rest,
            None => self.request_rest()?,
        };
        let count = rest.read(buffer)?;
        self.offset += count as u64;
        self.rest = Some(rest);
        Ok(count)
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(reason) = &self.given_up {
            return Err(DepotError::Unavailable(reason.clone()).into());
        }
        let result = patiently(self.access.patience, || self.read_once(buffer));
        if let Err(error) = &result
            && is_passing(error)
        {
            self.given_up = Some(error.to_string());
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::net::UnixListener;
    use std::sync::atomic::{AtomicU32, Ordering};

    use gpun_depot::client::read_frame;
    use gpun_proto::pb::{DepotAnswer, DepotAsk};
    use gpun_proto::step::frame;

    use super::*;

    const IMAGE: DepotImage = DepotImage { digest: [1; 32], is_sent: true };

    /// Serves one file, and cuts the first connection after three quarters of it. Returns where each answer began.
    fn serve_with_a_cut(listener: &UnixListener, file: &[u8]) -> Vec<usize> {
        let mut starts = Vec::new();
        for end in [file.len() / 4 * 3, file.len()] {
            let (mut stream, _) = listener.accept().unwrap();
            let Some(Ask::GetFrom(position)) = read_frame::<DepotAsk>(&mut stream).unwrap().ask else {
                panic!("no GetFrom")
            };
            let start = usize::try_from(position.offset).unwrap();
            let answer = DepotAnswer { size: (file.len() - start) as u64, ..DepotAnswer::default() };
            stream.write_all(&frame(&answer)).unwrap();
            stream.write_all(&file[start..end]).unwrap();
            starts.push(start);
        }
        starts
    }

    #[test]
    fn a_cut_download_goes_on_where_it_was() {
        let file: Vec<u8> = (0..1_u32 << 18).flat_map(u32::to_le_bytes).collect();
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("depot");
        let listener = UnixListener::bind(&socket).unwrap();
        let open_depot = || Depot::connect(&socket);
        let access = DepotAccess { open_depot: &open_depot, image: IMAGE, patience: Duration::from_secs(60) };
        std::thread::scope(|scope| {
            let server = scope.spawn(|| serve_with_a_cut(&listener, &file));
            let mut received = Vec::new();
            Download::new(access, Digest([2; 32])).read_to_end(&mut received).unwrap();
            assert!(received == file);
            assert_eq!(server.join().unwrap(), [0, 3 << 18]);
        });
    }

    #[test]
    fn an_absent_depot_is_waited_for_only_once() {
        let folder = tempfile::tempdir().unwrap();
        let tries = AtomicU32::new(0);
        let open_depot = || {
            tries.fetch_add(1, Ordering::Relaxed);
            Depot::connect(&folder.path().join("absent"))
        };
        let access = DepotAccess { open_depot: &open_depot, image: IMAGE, patience: Duration::ZERO };
        let mut download = Download::new(access, Digest([2; 32]));
        for _ in 0..2 {
            assert!(is_passing(&download.read(&mut [0]).unwrap_err()));
        }
        assert_eq!(tries.load(Ordering::Relaxed), 1);
    }
}
