//! Formats the lines of a plain `squeue` in the controller.
//!
//! A line costs the controller less than encoding its job would, and it costs the client nothing.

use gpun_compat::{
    format::FormatContext,
    squeue::{
        options::Options,
        report::{Caller, Lines, Listing},
    },
    text::moment::Style,
};
use gpun_core::{TimeMs, view::JobView};
use gpun_proto::pb;
use jiff::tz::TimeZone;

use super::listing::CHUNK_BYTES;

/// Formats as many jobs as fit into a chunk. The others stay in the iterator.
pub(crate) fn format_chunk(views: impl Iterator<Item = JobView>, now: TimeMs) -> pb::JobLines {
    // Of all these fields, the default columns use only the time.
    let shown = FormatContext {
        now_s: i64::try_from(now.0 / 1000).unwrap_or(i64::MAX),
        zone: &TimeZone::UTC,
        style: Style::Standard,
        cluster: "",
        user_name: &|_| None,
        def_mem_per_cpu_mib: None,
        bitstr_len: None,
        noconvert: false,
    };
    let options = Options::default();
    let mut listing = Listing::new(&options, Caller { uid: 0, users: &[] });
    for view in views {
        listing.add(&view, &shown);
        if listing.bytes() >= CHUNK_BYTES {
            break;
        }
    }
    let Lines { text, keys, ends } = listing.take();
    pb::JobLines { text, keys, ends }
}
