//! Lists and downloads a job's files. A process of the job's user reads them ([`crate::api::as_user`]).
//!
//! A browser saves a large file only if it follows a link, and then sends no proof of its login. So a page first asks
//! for the download, which opens the file, and gets a link that works once.

use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc, time::Duration};

use crate::audit;
use axum::{
    body::Body,
    extract::{Extension, Path, RawQuery, State},
    http::{HeaderValue, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use gpun_compat::audit::describe;
use gpun_core::{
    authz::Call,
    command::Identity,
    job::{Job, Owner},
};
use gpun_depot::client::{BUFFER, read_frame};
use gpun_proto::{
    pb::{self, as_user::Task, file_entry::Kind},
    token,
};
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncReadExt,
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    super::{ClientConnection, HttpState},
    Browser, Json, JsonBody, JsonResult, LoggedIn,
    jobs::started_s,
};
use crate::api::{
    Error,
    access::Login,
    as_user::{QUERY_TIMEOUT, UserProcess},
};

/// How long a link works, and how long a download may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A sealed job's output and folders get their times when they come home, which is shortly after its end.
const DELIVERY_S: u64 = 5;

/// The downloads whose links have not been used, by the digest of each link's secret.
static UNUSED_LINKS: Mutex<BTreeMap<[u8; 32], OpenDownload>> = Mutex::new(BTreeMap::new());

struct OpenDownload {
    login: Login,
    response: Response,
}

/// A file or a folder of a job.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct JobFile {
    /// The path is relative to the job's working folder.
    pub path: String,
    /// This is null for a folder.
    pub bytes: Option<u64>,
    pub changed: u64,
    /// Whether the file was last changed between the job's start and its end.
    pub is_from_run: bool,
}

/// The answer to `GET jobs/ID/files?folder=PATH`. Each of the two lists has at most 200 entries.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct JobFiles {
    pub work_dir: String,
    /// The user's files and folders in that folder, newest first.
    pub entries: Vec<JobFile>,
    pub entry_count: u64,
    /// The files that are in the depot and not at home.
    pub waiting: Vec<JobFile>,
    pub waiting_count: u64,
    pub notes: Vec<String>,
}

/// The answer to `POST jobs/ID/download` with `{path, is_in_depot, is_archive}`.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Download {
    /// The link works once, within a minute.
    pub link: String,
}

/// Returns the owner of a job with her present groups.
async fn present_owner(browser: &Browser, job: &Job) -> Result<Owner, Error> {
    browser.service.owner(Identity { uid: job.owner.uid, gid: job.owner.gid }).await
}

fn job_path(job: &Job, path: String) -> pb::JobPath {
    pb::JobPath { job_id: job.id.0, is_sealed: job.spec.is_sealed(), work_dir: job.spec.work_dir.clone(), path }
}

fn job_file(entry: &pb::FileEntry, run_s: &RangeInclusive<u64>) -> JobFile {
    let changed = (entry.modified_ns / 1_000_000_000).try_into().unwrap_or(0);
    JobFile {
        path: String::from_utf8_lossy(&entry.path).into_owned(),
        bytes: (entry.kind() == Kind::File).then_some(entry.size),
        changed,
        is_from_run: run_s.contains(&changed),
    }
}

pub(super) async fn list(request: LoggedIn, Path(id): Path<u32>, RawQuery(query): RawQuery) -> JsonResult {
    audit::name("list files");
    let browser = request.permit(Call::ReadOutput)?;
    let (attempts, view) = browser.find_attempts(id).await?;
    let job = &*view.job;
    browser.require_output_of(job)?;
    let query = query.unwrap_or_default();
    let folder = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "folder");
    let task = Task::List(job_path(job, folder.map(|(_, path)| path.into_owned()).unwrap_or_default()));
    let runner = browser.service.user_runner(&present_owner(&browser, job).await?);
    let (output, mut notes) = runner.run(task, QUERY_TIMEOUT).await?;
    let listing: pb::JobFileListing = read_frame(&mut output.as_slice()).map_err(Error::internal)?;
    notes.extend(listing.notes);

    let start_s = attempts.iter().find_map(|record| record.view.job.run.as_ref().map(started_s));
    let run_s = start_s.unwrap_or(u64::MAX)..=job.ended.map_or(u64::MAX, |end| end.as_s() + DELIVERY_S);
    Ok(Json::of(&JobFiles {
        work_dir: job.spec.work_dir.clone(),
        entries: listing.entries.iter().map(|entry| job_file(entry, &run_s)).collect(),
        entry_count: listing.entry_count,
        waiting: listing.waiting.iter().map(|entry| job_file(entry, &run_s)).collect(),
        waiting_count: listing.waiting_count,
        notes,
    }))
}

#[derive(Deserialize)]
pub(super) struct DownloadRequest {
    path: String,
    is_in_depot: bool,
    is_archive: bool,
}

impl DownloadRequest {
    /// Returns the value of `Content-Disposition`. A job chooses the name, so all but letters and digits is escaped.
    fn disposition(&self, job_id: u32) -> String {
        let last = self.path.rsplit('/').next().unwrap_or_default();
        let name = if !self.is_archive {
            last.to_owned()
        } else if self.is_in_depot {
            format!("job-{job_id}-depot.tar")
        } else if last.is_empty() {
            format!("job-{job_id}.tar")
        } else {
            format!("job-{job_id}-{last}.tar")
        };
        format!("attachment; filename*=UTF-8''{}", utf8_percent_encode(&name, NON_ALPHANUMERIC))
    }
}

/// Opens a file or an archive, and returns the link to it.
pub(super) async fn open(
    request: LoggedIn,
    Path(id): Path<u32>,
    JsonBody(wanted): JsonBody<DownloadRequest>,
) -> JsonResult {
    audit::name("download file");
    let browser = request.permit(Call::ReadOutput)?;
    let (_, view) = browser.find_attempts(id).await?;
    let job = &*view.job;
    browser.require_output_of(job)?;
    if !browser.service.view().owns(browser.caller.uid(), job) {
        audit::note(describe::on_job("download file", job).with_change(&wanted.path));
    }
    let disposition = wanted.disposition(id);
    let DownloadRequest { path, is_in_depot, is_archive } = wanted;
    let task = Task::Download(pb::JobDownload { of: Some(job_path(job, path)), is_in_depot, is_archive });
    let runner = browser.service.user_runner(&present_owner(&browser, job).await?);
    let mut process = runner.start(task).await?;
    let Ok(size) = timeout(STALL_TIMEOUT, process.output.read_u64()).await.map_err(|_| stalled())? else {
        process.finish().await?;
        return Err(Error::internal("the process that reads the file has sent nothing"));
    };

    let headers =
        [(header::CONTENT_TYPE, "application/octet-stream".to_owned()), (header::CONTENT_DISPOSITION, disposition)];
    let mut response = (headers, body_of(process)).into_response();
    if !is_archive {
        response.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from(size));
    }
    let secret = keep_for_link(OpenDownload { login: browser.login.clone(), response });
    Ok(Json::of(&Download { link: format!("/gpunion/v1/downloads/{secret}") }))
}

fn stalled() -> Error {
    Error::Internal(format!("the download has not advanced for {} s", STALL_TIMEOUT.as_secs()))
}

/// Returns the output of a process as a body. Unless the process succeeds, the body ends with an error, which closes
/// the connection. The browser then does not take a part for the whole.
fn body_of(process: UserProcess) -> Body {
    let (sender, chunks) = mpsc::channel(1);
    let passing = tokio::spawn(pass_on(process, sender));
    let end = stream::once(async move { passing.await.map_err(Error::internal)?.map(|()| Bytes::new()) });
    Body::from_stream(ReceiverStream::new(chunks).map(Ok::<Bytes, Error>).chain(end))
}

/// Passes on the output of a process. This is a task of its own, so that a browser that stops reading frees the process.
async fn pass_on(mut process: UserProcess, chunks: mpsc::Sender<Bytes>) -> Result<(), Error> {
    loop {
        let mut chunk = Vec::with_capacity(BUFFER);
        let read = timeout(STALL_TIMEOUT, process.output.read_buf(&mut chunk)).await.map_err(|_| stalled())?;
        if read.map_err(Error::internal)? == 0 {
            process.finish().await?;
            return Ok(());
        }
        chunks.send_timeout(chunk.into(), STALL_TIMEOUT).await.map_err(|_| stalled())?;
    }
}

/// Keeps a download until its link is used or has expired, and returns the link's secret.
fn keep_for_link(download: OpenDownload) -> String {
    let secret = token::random_secret();
    let digest = *blake3::hash(secret.as_bytes()).as_bytes();
    UNUSED_LINKS.lock().insert(digest, download);
    tokio::spawn(async move {
        sleep(STALL_TIMEOUT).await;
        UNUSED_LINKS.lock().remove(&digest);
    });
    secret
}

/// Sends the download of a link, unless the login that asked for it has ended.
pub(super) async fn send(
    State(http): State<Arc<HttpState>>,
    Extension(client): Extension<ClientConnection>,
    Path(secret): Path<String>,
) -> Result<Response, Error> {
    let found = UNUSED_LINKS.lock().remove(blake3::hash(secret.as_bytes()).as_bytes());
    let Some(download) = found.filter(|download| http.service.authenticator().is_valid(&download.login)) else {
        return Err(Error::NotFound("This link is used or has expired. Start the download again.".to_owned()));
    };
    // The connection would otherwise count as anonymous, and could be closed to make room.
    let _slot = http.admit(&client, &download.login.caller()).await?;
    Ok(download.response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_download_is_named_after_its_file_or_its_job() {
        let rows = [
            ("runs/a\"\r\n;é.pt", false, false, "a%22%0D%0A%3B%C3%A9%2Ept"),
            ("", false, true, "job%2D7%2Etar"),
            ("runs/best", false, true, "job%2D7%2Dbest%2Etar"),
            ("", true, true, "job%2D7%2Ddepot%2Etar"),
        ];
        for (path, is_in_depot, is_archive, name) in rows {
            let request = DownloadRequest { path: path.to_owned(), is_in_depot, is_archive };
            assert_eq!(request.disposition(7), format!("attachment; filename*=UTF-8''{name}"));
        }
    }
}
