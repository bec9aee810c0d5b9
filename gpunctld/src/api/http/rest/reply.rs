//! Turns answers into responses: fitted to the version of the interface, compressed on request, and streamed if they
//! can be long.
//!
//! An error in the middle of a streamed list closes the connection.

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

use super::{Handler, header_text};
use crate::api::{
    Error, blocking,
    read::listing::{CHUNK_BYTES, Chunk, Listing, Slot},
};

/// The result of an operation.
pub(super) enum Reply {
    Whole(Answer),
    /// A list that is produced while the client reads it.
    Streamed(Response),
}

impl From<Answer> for Reply {
    fn from(answer: Answer) -> Self {
        Self::Whole(answer)
    }
}

/// The form in which a client wants its answer.
#[derive(Clone)]
pub(super) struct ReplyFormat {
    version: Version,
    operation: Option<&'static Operation>,
    meta: Value,
    media_type: &'static str,
    gzip: bool,
}

impl ReplyFormat {
    /// Returns `None` if the client accepts no media type that is served.
    pub(super) fn new(
        headers: &HeaderMap,
        version: Version,
        operation: Option<&'static Operation>,
        meta: Value,
    ) -> Option<Self> {
        // Any JSON is valid YAML, so both get the same bytes.
        let media_type = if accepts(headers, "accept", &["application/json", "*/*", "application/*", ""]) {
            "application/json"
        } else if accepts(headers, "accept", &["application/x-yaml", "application/yaml"]) {
            "application/x-yaml"
        } else {
            return None;
        };
        Some(Self { version, operation, meta, media_type, gzip: accepts(headers, "accept-encoding", &["gzip"]) })
    }

    /// Adapts a document to the shape that the client's version of the operation has.
    fn fit(&self, mut document: Map<String, Value>) -> Map<String, Value> {
        if let Some(operation) = self.operation {
            operation.fit(self.version, &mut document);
        }
        document
    }

    fn response(&self, status: u16, body: Body) -> Response {
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = (status, [(header::CONTENT_TYPE, self.media_type)], body).into_response();
        if self.gzip {
            response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }

    /// Returns the response for an answer that is complete in memory.
    pub(super) async fn whole(self, answer: Answer) -> Response {
        let status = answer.status();
        if status == 304 {
            return StatusCode::NOT_MODIFIED.into_response();
        }
        let written = blocking(move || {
            let mut compressor = Compressor::new(self.gzip);
            let document = self.fit(answer.document(self.meta.clone()));
            let bytes = compressor.finish(serde_json::to_vec(&document)?)?;
            io::Result::Ok(self.response(status, bytes.into()))
        });
        match written.await {
            Ok(Ok(response)) => response,
            _ => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}

/// Returns whether a header such as `Accept` lists one of `wanted` without `;q=0`. A missing header counts as `*/*`.
fn accepts(headers: &HeaderMap, header: &str, wanted: &[&str]) -> bool {
    header_text(headers, header).unwrap_or("*/*").split(',').any(|entry| {
        let entry = entry.replace(' ', "").to_lowercase();
        !entry.ends_with(";q=0") && wanted.contains(&entry.split(';').next().unwrap_or_default())
    })
}

/// Compresses the chunks of one answer, or passes them through if the client does not accept gzip.
struct Compressor(Option<GzEncoder<Vec<u8>>>);

impl Compressor {
    fn new(gzip: bool) -> Self {
        Self(gzip.then(|| GzEncoder::new(Vec::new(), Compression::fast())))
    }

    /// Returns the bytes to send for a chunk that more will follow.
    fn part(&mut self, bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        self.write(bytes, GzEncoder::flush)
    }

    /// Returns the bytes to send for the last chunk.
    fn finish(&mut self, bytes: Vec<u8>) -> io::Result<Vec<u8>> {
        self.write(bytes, GzEncoder::try_finish)
    }

    fn write(&mut self, bytes: Vec<u8>, end: fn(&mut GzEncoder<Vec<u8>>) -> io::Result<()>) -> io::Result<Vec<u8>> {
        let Some(encoder) = &mut self.0 else { return Ok(bytes) };
        encoder.write_all(&bytes)?;
        end(encoder)?;
        Ok(std::mem::take(encoder.get_mut()))
    }
}

/// Writes a document that begins with a non-empty list of jobs, a chunk at a time.
struct JobsWriter<I> {
    jobs: I,
    format: ReplyFormat,
    compressor: Compressor,
    /// The bytes before the next job: the start of the document at first, and then a comma.
    separator: &'static [u8],
    /// The document's other fields, as a JSON object.
    other_fields: Vec<u8>,
}

impl<I: Iterator<Item = Result<Value, Error>>> JobsWriter<I> {
    fn next_chunk(&mut self) -> Result<Chunk<Vec<u8>>, Error> {
        let mut bytes = Vec::new();
        while bytes.len() < CHUNK_BYTES {
            let Some(job) = self.jobs.next() else {
                // The other fields continue the document, so their opening brace is skipped.
                bytes.extend_from_slice(b"],");
                bytes.extend_from_slice(&self.other_fields[1..]);
                return self.compressor.finish(bytes).map(Chunk::Last).map_err(Error::internal);
            };
            // Only whole documents can be fitted, so each job is wrapped in one.
            let fitted = self.format.fit(Map::from_iter([("jobs".to_owned(), Value::Array(vec![job?]))]));
            bytes.extend_from_slice(self.separator);
            self.separator = b",";
            serde_json::to_writer(&mut bytes, &fitted["jobs"][0]).map_err(Error::internal)?;
        }
        self.compressor.part(bytes).map(Chunk::Part).map_err(Error::internal)
    }
}

impl Handler<'_> {
    /// Streams a document with the list `jobs`, followed by the fields of `rest`. Returns `None` if there is no job.
    ///
    /// An error in the middle cuts the connection, so that the list does not look complete.
    pub(super) async fn stream_jobs(
        &self,
        slot: Slot,
        jobs: impl Iterator<Item = Result<Value, Error>> + Send + 'static,
        rest: Answer,
    ) -> Result<Option<Reply>, Error> {
        let format = self.request.format.clone();
        let mut jobs = jobs.peekable();
        let (has_jobs, jobs) = blocking(move || (jobs.peek().is_some(), jobs)).await?;
        if !has_jobs {
            return Ok(None);
        }
        let other_fields =
            serde_json::to_vec(&format.fit(rest.document(format.meta.clone()))).map_err(Error::internal)?;
        let compressor = Compressor::new(format.gzip);
        let mut writer = JobsWriter { jobs, format, compressor, separator: b"{\"jobs\":[", other_fields };
        let listing = Listing::new(slot, move || writer.next_chunk());
        let mut chunks = self.service.listings.send(listing, self.request.connection.clone());
        // The first chunk is awaited here, so that an error in it still becomes a proper answer.
        let first = chunks.next().await.transpose()?.map(Ok);
        let body = Body::from_stream(tokio_stream::iter(first).chain(chunks));
        Ok(Some(Reply::Streamed(self.request.format.response(200, body))))
    }
}
