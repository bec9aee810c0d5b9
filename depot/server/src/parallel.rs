//! Runs transfers with the store side by side.

use std::{io, thread};

use gpun_host::log::Discard as _;
use parking_lot::Mutex;

const TRANSFERS_AT_ONCE: usize = 16;

/// Calls `act` for each item, on several threads. After an error no further item is begun.
pub(crate) fn in_parallel<T>(
    items: impl Iterator<Item = T> + Send,
    act: impl Fn(T) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let threads = items.size_hint().1.unwrap_or(usize::MAX).min(TRANSFERS_AT_ONCE);
    let items = Mutex::new(items.fuse());
    let outcome = Mutex::new(Ok(()));
    thread::scope(|scope| {
        for _ in 1..threads {
            let builder = thread::Builder::new().name("depot-store".to_owned());
            // Without further threads, this one does all the work.
            builder.spawn_scoped(scope, || work_off(&items, &act, &outcome)).log_err();
        }
        work_off(&items, &act, &outcome);
    });
    outcome.into_inner()
}

fn work_off<T>(
    items: &Mutex<impl Iterator<Item = T>>,
    act: &impl Fn(T) -> io::Result<()>,
    outcome: &Mutex<io::Result<()>>,
) {
    while outcome.lock().is_ok() {
        let Some(item) = items.lock().next() else { return };
        if let Err(error) = act(item) {
            *outcome.lock() = Err(error);
        }
    }
}
