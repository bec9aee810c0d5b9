//! Tests that a store does what the depot relies on, for `gpun doctor`.

use std::{io, thread, time::Duration};

use bytes::Bytes;
use gpun_core::State;
use gpun_depot::direct::{StoreClient, http::HttpClient};
use gpun_proto::{background::TrafficClass, pb::DepotLink};
use md5::{Digest, Md5};

use super::{
    MARK, explain,
    objects::{LINK_LIFETIME, Objects},
    read_mark,
};
use crate::{recall::ReleasedCopy, settings::Settings};

const BYTES: &[u8] = b"what was granted";

/// The shortest lifetime that a URL can have.
const SHORT_LIFETIME: Duration = Duration::from_secs(1);

/// Fails unless this machine can use the store of the settings, and returns whether the depot is in it.
/// It blocks for a few seconds.
pub fn probe_store(settings: &Settings, state: &State) -> io::Result<bool> {
    let objects = settings.open_store()?;
    let prefix = format!("probes/{:x}", rand::random::<u64>());
    let probed = probe_objects(&objects, &prefix).and_then(|()| probe_links(&objects, &prefix));
    let probed = probed.map_err(|error| explain(&objects, error));
    let deleted = objects.delete(["object", "link", "other"].map(|name| format!("{prefix}/{name}")));
    probed.and(deleted.map_err(|error| explain(&objects, error)))?;
    expect(objects.list(&prefix)?.is_empty(), "it lists objects that were deleted")?;
    let Some(claim) = state.store_claim() else {
        return match state.depot_primary().filter(|_| settings.copy.is_some()) {
            Some(primary) if !ReleasedCopy::exists(&objects, primary.cluster)? => Err(ReleasedCopy::missing(&objects)),
            _ => Ok(false),
        };
    };
    let serving = settings.open_store_of(claim.cluster)?;
    expect(
        read_mark(&serving)? == Some(claim.cluster),
        &format!("it is not the one with the depot: {} is missing or another cluster's", objects.place_of(MARK)),
    )?;
    Ok(serving.location == objects.location)
}

fn expect(holds: bool, otherwise: &str) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(otherwise)) }
}

fn probe_objects(objects: &Objects, prefix: &str) -> io::Result<()> {
    let key = format!("{prefix}/object");
    objects.put(&key, Bytes::from_static(BYTES))?;
    expect(objects.list(prefix)?.len() == 1, "it does not list an object that was just written")?;
    expect(
        objects.get_range(&key, 5..8).is_ok_and(|part| part == BYTES[5..8]),
        "it does not return a range of an object",
    )
}

fn probe_links(objects: &Objects, prefix: &str) -> io::Result<()> {
    let key = format!("{prefix}/link");
    let sign = |lifetime| objects.link_to_put(&key, BYTES.len() as u64, &Md5::digest(BYTES), lifetime);
    let (Some(link), Some(short), Some(to_get)) =
        (sign(LINK_LIFETIME)?, sign(SHORT_LIFETIME)?, objects.link_to_get(&key, BYTES.len() as u64)?)
    else {
        return Ok(());
    };
    let client = HttpClient::new(TrafficClass::Normal);
    let read = client.put(&link, BYTES).and_then(|()| client.get(&to_get));
    let read = read.map_err(|error| io::Error::other(format!("a presigned request fails: {error}")))?;
    expect(read == BYTES, "a presigned request returns other bytes than were written")?;

    let other_key = DepotLink { url: link.url.replace("/link?", "/other?"), ..link.clone() };
    let unsigned = DepotLink { url: to_get.url.split('?').next().unwrap_or_default().to_owned(), ..to_get };
    expect(client.get(&unsigned).is_err(), "anybody can read it without a signature")?;
    thread::sleep(2 * SHORT_LIFETIME);
    let misuses = [
        (&link, BYTES.to_ascii_uppercase(), "other bytes"),
        (&other_key, BYTES.to_vec(), "another object"),
        (&short, BYTES.to_vec(), "an object after its expiry"),
    ];
    for (link, bytes, what) in misuses {
        expect(client.put(link, &bytes).is_err(), &format!("it lets a presigned request write {what}"))?;
    }
    Ok(())
}
