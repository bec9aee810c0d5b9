//! Targets for the requests of clients of the REST interface.

use gpun_compat::{
    option::Context,
    rest::{
        Version,
        fields::{self, Warnings},
        query::Query,
        reservation, shapes, submit, update,
    },
};
use gpun_proto::token;
use jiff::tz::TimeZone;

use crate::text::NOW_S;

/// Parses the input both as a path with a query and as the body of each kind of request.
pub(crate) fn request(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let warnings = Warnings::default();
    let context = Context { now_s: NOW_S, zone: &TimeZone::UTC, is_root: true };
    let (path, query) = text.split_once('?').unwrap_or((&text, ""));
    let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    let query = Query(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect());
    let path: Vec<&str> = path.split('/').collect();
    let _ = shapes::operation(Version(45), "GET", &path);
    let _ = query.time("update_time", context.now_s, context.zone);
    let _ = update::selector(path[path.len() - 1]).map(|job| update::signal_one(job, &query));
    let Ok(body) = fields::parse(data) else { return };
    if let Ok(job) = submit::read(body.clone(), &context, &warnings) {
        assert!(job.spec.work_dir.starts_with('/') && !job.script.is_empty());
    }
    let _ = update::selector("7").map(|job| update::job(&job.reference(), body.clone(), &context, &warnings));
    let _ = update::nodes(None, body.clone(), &context, &warnings);
    if let Ok(request) = update::signal_many(body.clone(), &context, &warnings) {
        assert!(request.has_filter() || !request.jobs.is_empty());
    }
    let _ = reservation::acts(body, &[], &context, &warnings);
}

/// Checks that the input is refused as a token, and that claims made from it pass the signature check once they are
/// signed.
pub(crate) fn token(data: &[u8]) {
    assert_eq!(token::verify(b"key", &String::from_utf8_lossy(data), 10), Err(token::TokenError::Signature));
    if let Ok(claims) = serde_json::from_slice(data) {
        assert_ne!(token::verify(b"key", &token::sign(b"key", &claims), 10), Err(token::TokenError::Signature));
    }
}
