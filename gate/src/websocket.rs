//! Carries a WebSocket, also through its session's sleep. A message from the browser is a person's input.
//!
//! Frames are passed on unchanged, so the proxy never closes a WebSocket cleanly. That is intended: JupyterLab
//! reconnects only after a broken one.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::tunnel::Tunnel;

const BUFFER_BYTES: usize = 8 << 10;

/// A page that has reconnected by itself sends its greetings within this time.
const GREETING_TIME: Duration = Duration::from_secs(1);

/// How often the browser is sent [`PONG`] while the app sleeps, so that no proxy or router drops the connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);

/// An empty pong, which needs no ping and gets no answer.
const PONG: [u8; 2] = [0x8a, 0];

/// Finds the frames in one direction of a WebSocket (RFC 6455, section 5.2).
#[derive(Default)]
struct FrameScanner {
    /// The incomplete header of the next frame.
    header: Vec<u8>,
    payload_left: u64,
}

impl FrameScanner {
    /// Takes the next bytes, and returns true if a data frame begins in them. Pings, pongs and closes are not data.
    fn scan(&mut self, mut bytes: &[u8]) -> bool {
        let mut has_data = false;
        loop {
            let skipped = self.payload_left.min(bytes.len() as u64);
            self.payload_left -= skipped;
            let Some((&byte, rest)) = bytes[skipped as usize..].split_first() else { return has_data };
            bytes = rest;
            has_data |= self.header.is_empty() && byte & 0x08 == 0;
            self.header.push(byte);
            if let Some(length) = payload_length(&self.header) {
                self.payload_left = length;
                self.header.clear();
            }
        }
    }

    fn is_between_frames(&self) -> bool {
        self.header.is_empty() && self.payload_left == 0
    }
}

/// Returns `None` while the header is incomplete.
fn payload_length(header: &[u8]) -> Option<u64> {
    let [_, second, rest @ ..] = header else { return None };
    let mask_bytes = if second & 0x80 == 0 { 0 } else { 4 };
    let extended = &rest[..rest.len().checked_sub(mask_bytes)?];
    match second & 0x7f {
        126 => Some(u16::from_be_bytes(extended.try_into().ok()?).into()),
        127 => Some(u64::from_be_bytes(extended.try_into().ok()?)),
        length => Some(length.into()),
    }
}

/// Copies both directions until they have ended.
pub(crate) async fn carry(
    browser: impl AsyncRead + AsyncWrite,
    app: impl AsyncRead + AsyncWrite,
    tunnel: Arc<Tunnel>,
) -> io::Result<()> {
    let (from_browser, to_browser) = tokio::io::split(browser);
    let (from_app, to_app) = tokio::io::split(app);
    let to_browser = copy_to_browser(from_app, to_browser, || tunnel.is_away());
    tokio::try_join!(copy_to_app(from_browser, to_app, &tunnel), to_browser)?;
    Ok(())
}

async fn copy_to_app(
    mut browser: impl AsyncRead + Unpin,
    mut app: impl AsyncWrite + Unpin,
    tunnel: &Arc<Tunnel>,
) -> io::Result<()> {
    let opened = Instant::now();
    let mut frames = FrameScanner::default();
    let mut buffer = vec![0; BUFFER_BYTES];
    while let count @ 1.. = browser.read(&mut buffer).await? {
        if frames.scan(&buffer[..count]) && opened.elapsed() > GREETING_TIME {
            tunnel.report_input();
        }
        app.write_all(&buffer[..count]).await?;
    }
    app.shutdown().await
}

async fn copy_to_browser(
    mut app: impl AsyncRead + Unpin,
    mut browser: impl AsyncWrite + Unpin,
    is_away: impl Fn() -> bool,
) -> io::Result<()> {
    let mut frames = FrameScanner::default();
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let bytes = match tokio::time::timeout(HEARTBEAT_INTERVAL, app.read(&mut buffer)).await {
            Ok(Ok(0)) => return browser.shutdown().await,
            Ok(count) => &buffer[..count?],
            Err(_) if is_away() && frames.is_between_frames() => &PONG,
            Err(_) => continue,
        };
        frames.scan(bytes);
        browser.write_all(bytes).await?;
        browser.flush().await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_browser_gets_heartbeats_between_frames_while_the_app_is_away() {
        const FRAME: [u8; 3] = [0x81, 1, b'a'];
        for (is_away, from_app, heartbeats) in [(true, &FRAME[..], 3), (true, &FRAME[..2], 0), (false, &FRAME[..], 0)] {
            let (mut app, proxy) = tokio::io::duplex(BUFFER_BYTES);
            app.write_all(from_app).await.unwrap();
            let mut browser = Vec::new();
            let copy = copy_to_browser(proxy, &mut browser, || is_away);
            assert!(tokio::time::timeout(HEARTBEAT_INTERVAL * 7 / 2, copy).await.is_err());
            assert_eq!(browser, [from_app, &PONG.repeat(heartbeats)].concat());
        }
    }

    #[test]
    fn only_data_frames_count_however_the_stream_is_cut() {
        // Each row has a header, the length of its payload, and whether it is data.
        let rows: [(&[u8], usize, bool); 6] = [
            (&[0x8a, 0x83, 1, 1, 1, 1], 3, false),
            (&[0x81, 0x80, 1, 1, 1, 1], 0, true),
            (&[0x82, 0xfe, 1, 0, 1, 1, 1, 1], 256, true),
            (&PONG, 0, false),
            (&[0x02, 0x7f, 0, 0, 0, 0, 0, 1, 0, 0], 65_536, true),
            (&[0x88, 0x82, 1, 1, 1, 1], 2, false),
        ];
        for piece_bytes in [1, 3, 7, 100_000] {
            let mut scanner = FrameScanner::default();
            for (header, length, is_data) in rows {
                let frame = [header, &vec![0x81; length]].concat();
                let found = frame.chunks(piece_bytes).filter(|piece| scanner.scan(piece)).count();
                assert_eq!(found, usize::from(is_data), "{header:?}");
                assert!(scanner.is_between_frames(), "{header:?}");
            }
        }
    }
}
