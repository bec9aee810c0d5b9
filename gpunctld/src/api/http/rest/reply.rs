//! Answers as bytes: fitted to their version, compressed on request, and in chunks if they can be long.

use std::io::{self, Write};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse, Response},
};
use flate2::{Compression, write::GzEncoder};
use gpun_compat::rest::{Version, answer::Answer, shapes::Operation};
use serde_json::{Map, Value};
use tokio_stream::StreamExt;

use super::{Handler, text};
use crate::api::{
    Error, blocking,
    read::listing::{CHUNK_BYTES, Chunk, Listing, Slot},
};

/// What an operation gives.
pub enum Reply {
    Whole(Answer),
    /// A list that is made while it is read.
    Begun(Response),
}

impl From<Answer> for Reply {
    fn from(answer: Answer) -> Self {
        Self::Whole(answer)
    }
}

/// How a client wants its answer.
#[derive(Clone)]
pub struct Form {
    version: Version,
    operation: Option<&'static Operation>,
    meta: Value,
    kind: &'static str,
    gzip: bool,
}

impl Form {
    /// None: it accepts nothing that is served.
    pub fn new(
        headers: &HeaderMap,
        version: Version,
        operation: Option<&'static Operation>,
        meta: Value,
    ) -> Option<Self> {
        let accepts = |header, wanted: &[&str]| {
            let all = text(headers, header).unwrap_or("*/*").split(',').map(|one| one.replace(' ', "").to_lowercase());
            let mut all = all.filter(|one| !one.ends_with(";q=0"));
            all.any(|one| wanted.contains(&one.split(';').next().unwrap_or_default()))
        };
        // JSON is YAML too.
        let kinds: [&[&str]; 2] =
            [&["application/json", "*/*", "application/*", ""], &["application/x-yaml", "application/yaml"]];
        let kind = kinds.into_iter().find(|names| accepts("accept", names))?[0];
        Some(Self { version, operation, meta, kind, gzip: accepts("accept-encoding", &["gzip"]) })
    }

    fn fit(&self, mut document: Map<String, Value>) -> Map<String, Value> {
        self.operation.inspect(|operation| operation.fit(self.version, &mut document));
        document
    }

    fn response(&self, status: u16, body: Body) -> Response {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, [(header::CONTENT_TYPE, self.kind)], body).into_response();
        if self.gzip {
            response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }

    pub async fn whole(self, answer: Answer) -> Response {
        let status = answer.status();
        if status == 304 {
            return StatusCode::NOT_MODIFIED.into_response();
        }
        let written = blocking(move || {
            let mut packer = Packer::new(self.gzip);
            let bytes = packer.pack(serde_json::to_vec(&self.fit(answer.document(self.meta.clone())))?, true)?;
            io::Result::Ok(self.response(status, bytes.into()))
        });
        written.await.ok().and_then(Result::ok).unwrap_or_else(|| StatusCode::INTERNAL_SERVER_ERROR.into_response())
    }
}

/// Compresses the chunks of one answer, if that is wanted.
struct Packer(Option<GzEncoder<Vec<u8>>>);

impl Packer {
    fn new(gzip: bool) -> Self {
        Self(gzip.then(|| GzEncoder::new(Vec::new(), Compression::fast())))
    }

    fn pack(&mut self, bytes: Vec<u8>, is_last: bool) -> io::Result<Vec<u8>> {
        let Some(encoder) = &mut self.0 else { return Ok(bytes) };
        encoder.write_all(&bytes)?;
        if is_last { encoder.try_finish() } else { encoder.flush() }?;
        Ok(std::mem::take(encoder.get_mut()))
    }
}

impl Handler<'_> {
    /// Sends `jobs` as they are made, with the other fields of `rest`; none if there is no job. After an error in the middle the
    /// connection is cut, so that the list does not look complete.
    pub(super) async fn stream(
        &self,
        slot: Slot,
        jobs: impl Iterator<Item = Result<Value, Error>> + Send + 'static,
        rest: Answer,
    ) -> Result<Option<Reply>, Error> {
        let form = self.request.form.clone();
        let mut jobs = jobs.peekable();
        let (is_any, mut jobs) = blocking(move || (jobs.peek().is_some(), jobs)).await?;
        if !is_any {
            return Ok(None);
        }
        let end = serde_json::to_vec(&form.fit(rest.document(form.meta.clone()))).map_err(Error::internal)?;
        let (mut packer, mut before) = (Packer::new(form.gzip), &b"{\"jobs\":["[..]);
        let next = move || {
            let mut bytes = Vec::new();
            while bytes.len() < CHUNK_BYTES {
                let Some(job) = jobs.next() else {
                    bytes.extend([b"],", &end[1..]].concat());
                    return packer.pack(bytes, true).map(Chunk::Last).map_err(Error::internal);
                };
                let fitted = form.fit(Map::from_iter([("jobs".to_owned(), Value::Array(vec![job?]))]));
                bytes.extend_from_slice(std::mem::replace(&mut before, b","));
                serde_json::to_writer(&mut bytes, &fitted["jobs"][0]).map_err(Error::internal)?;
            }
            packer.pack(bytes, false).map(Chunk::Part).map_err(Error::internal)
        };
        let mut chunks = self.service.listings.send(Listing::new(slot, next), self.request.connection.clone());
        let first = chunks.next().await.transpose()?.map(Ok);
        let body = Body::from_stream(tokio_stream::iter(first).chain(chunks));
        Ok(Some(Reply::Begun(self.request.form.response(200, body))))
    }
}
