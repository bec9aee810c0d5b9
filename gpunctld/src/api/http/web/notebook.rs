//! The dashboard's notebooks: sealed sessions that are started from a preset, each on a folder in `~/projects`.
//!
//! The controller keeps nothing about them but the job. [`super::notebook_link`] opens them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::extract::Path;
use gpun_compat::{scancel, why};
use gpun_core::{
    Digest, JobId, Outcome, Refusal, Shared, State, TimeMs,
    authz::Call,
    command::Act,
    job::{Job, JobState, Owner},
    view::JobView,
};
use gpun_depot::{client::read_frame, size};
use gpun_proto::pb::{self, as_user::Task};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    Browser, Json, JsonBody, JsonResult, LoggedIn, cache::Cache, notebook_link::choose_proxy, slow_work::SlowWork,
    submit::projects_folder, submit_error, types,
};
use crate::{
    api::{Error, as_user::QUERY_TIMEOUT, blocking, read::views::job_view, service::Service},
    config::preset::{NotebookApp, Preset},
    log::propose::clock_now,
};

const PROJECT_NAME_MAX_BYTES: usize = 64;
const DOWNLOAD_CACHE_TIME: Duration = Duration::from_secs(2);

/// The uid and the project of each notebook whose files are being sent, and which therefore is not a job yet.
static STARTING: Mutex<BTreeSet<(u32, String)>> = Mutex::new(BTreeSet::new());
/// The submissions of notebooks, by the uid and the request.
static SUBMISSIONS: SlowWork<(u32, StartRequest), JobId> = SlowWork::new();

/// The downloads of images, by the user's uid and the image.
pub(super) type DownloadCache = Cache<(u32, Digest), Option<ImageDownload>>;

/// A kind of notebook. A value that is null is left to the cluster's defaults.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct OfferedPreset<'a> {
    pub name: &'a str,
    pub app: &'static str,
    pub image: &'a str,
    pub gpus: u32,
    pub gpu_kind: Option<&'a str>,
    pub vram_mib: Option<u64>,
    pub cpus: Option<u32>,
    pub memory_mib: Option<u64>,
    pub time_limit_s: Option<u64>,
}

/// The answer to `GET presets`. `POST notebooks` with `{preset, project}` starts one, and answers as `POST jobs` does.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Presets<'a> {
    pub presets: Vec<OfferedPreset<'a>>,
    /// The folders in the caller's `~/projects`.
    pub projects: Vec<&'a str>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(rename_all = "snake_case")]
pub(super) enum NotebookStage {
    /// The depot is downloading the image.
    Downloading,
    /// A node is fetching the image from the depot.
    Fetching,
    Waiting,
    Starting,
    Ready,
    /// The session is being saved, to move or to sleep.
    Leaving,
    Asleep,
    /// The session has ended, and its files are not at home yet.
    Ending,
    /// The job is over, and the depot keeps files that could not come home.
    Undelivered,
    Ended,
}

/// The part of an image that the depot has.
#[derive(Clone, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct ImageDownload {
    pub share: f64,
    /// The two sizes, such as `1.2 GiB of 4.0 GiB`.
    pub sizes: String,
    /// This is empty unless something delays the download.
    pub problem: String,
}

/// The answer to `GET notebooks/ID`, and a row of `GET notebooks`, which lists the caller's that have not ended.
#[derive(Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct NotebookSession {
    pub id: u32,
    pub project: String,
    pub app: &'static str,
    pub stage: NotebookStage,
    pub expected_start: Option<u64>,
    /// The list leaves this out.
    pub download: Option<ImageDownload>,
}

pub(super) fn stage_of(job: &Job) -> NotebookStage {
    if job.is_settled() {
        return NotebookStage::Ended;
    }
    if job.is_over() {
        return NotebookStage::Undelivered;
    }
    if job.state.is_final() {
        return NotebookStage::Ending;
    }
    if job.is_asleep() {
        return NotebookStage::Asleep;
    }
    if job.awaited_image().is_some() {
        return NotebookStage::Downloading;
    }
    if job.state != JobState::Running {
        return NotebookStage::Waiting;
    }
    if job.end_order.is_some() || job.is_departing() {
        return NotebookStage::Leaving;
    }
    if job.run.as_ref().is_some_and(|run| run.launched.is_some()) {
        NotebookStage::Ready
    } else {
        NotebookStage::Starting
    }
}

/// Describes a notebook. `job` is the state's record, whose image is awaited only while the depot lacks it.
fn describe(job: &Job, view: &JobView, app: NotebookApp) -> NotebookSession {
    let mut stage = stage_of(job);
    if stage == NotebookStage::Waiting && view.job.awaited_image().is_some() {
        stage = NotebookStage::Fetching;
    }
    // A start in the far future only means that some job has no time limit.
    let start = view.start_estimate.filter(|start| start.since_s(clock_now()) < why::FAR_S);
    NotebookSession {
        id: job.id.0,
        project: job.spec.name.clone(),
        app: app.title(),
        stage,
        expected_start: start.map(TimeMs::as_s),
        download: None,
    }
}

/// Returns a user's notebooks that are not over or have files to deliver, each with its app.
fn notebooks_of(state: &State, uid: u32) -> impl Iterator<Item = (&Shared<Job>, NotebookApp)> {
    let own = state.jobs().filter(move |job| state.owns(uid, job) && !job.is_settled());
    own.filter_map(|job| Some((job, NotebookApp::of(&job.spec)?)))
}

/// Returns whether a name is that of one visible folder, and needs no quoting.
fn is_project_name(name: &str) -> bool {
    name.len() <= PROJECT_NAME_MAX_BYTES
        && name.starts_with(char::is_alphanumeric)
        && name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c))
}

/// An entry of [`STARTING`], which is removed on drop.
struct ProjectClaim((u32, String));

impl ProjectClaim {
    fn take(uid: u32, project: &str) -> Result<Self, Error> {
        let key = (uid, project.to_owned());
        if !STARTING.lock().insert(key.clone()) {
            return Err(Error::Invalid(format!(
                "The files of {project} are still being sent for another notebook. It is listed once they have arrived."
            )));
        }
        Ok(Self(key))
    }
}

impl Drop for ProjectClaim {
    fn drop(&mut self) {
        STARTING.lock().remove(&self.0);
    }
}

/// Refuses a second notebook on a project. It would begin with old files, and the two would overwrite each other's.
fn require_unused(state: &State, uid: u32, project: &str, accepts_missing_files: bool) -> Result<(), Error> {
    let blocks = |job: &Job| job.spec.name == project && !(accepts_missing_files && job.is_over());
    let Some((job, _)) = notebooks_of(state, uid).find(|(job, _)| blocks(job)) else { return Ok(()) };
    let id = job.id;
    Err(Error::Invalid(if job.state.is_final() {
        format!("The files of {project} have not come home from notebook {id} yet. Its page says what they wait for.")
    } else {
        format!("The project {project} is in use by notebook {id}. Open that one, or stop it first.")
    }))
}

impl Browser {
    /// Asks the depot about a download. It answers only the user who wants the image, and may be unreachable.
    async fn image_download(&self, owner: &Owner, image: Digest) -> Result<Option<ImageDownload>, Error> {
        let task = Task::ImageProgress(image.0.to_vec());
        let Ok((answer, _)) = self.service.user_runner(owner).run(task, QUERY_TIMEOUT).await else { return Ok(None) };
        let progress: pb::DepotProgress = read_frame(&mut answer.as_slice()).map_err(Error::internal)?;
        Ok(Some(ImageDownload {
            share: progress.bytes as f64 / progress.of_bytes.max(1) as f64,
            sizes: format!("{} of {}", size(progress.bytes), size(progress.of_bytes)),
            problem: progress.problem,
        }))
    }
}

pub(super) async fn presets(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::Submit)?;
    let owner = browser.service.owner(browser.caller.identity().clone()).await?;
    let task = Task::ListFolders(projects_folder(&owner));
    // The names are only suggestions, so the presets are shown without them too.
    let (folders, _) = browser.service.user_runner(&owner).run(task, QUERY_TIMEOUT).await.unwrap_or_default();
    let folders = String::from_utf8_lossy(&folders);
    let all = Preset::all(browser.service.view().settings());
    let offered = all.iter().map(|preset| OfferedPreset {
        name: &preset.name,
        app: preset.app.title(),
        image: &preset.image,
        gpus: preset.gpus,
        gpu_kind: preset.gpu_kind.as_deref(),
        vram_mib: preset.vram_mib(),
        cpus: preset.cpus,
        memory_mib: preset.memory_mib(),
        time_limit_s: preset.time_limit_s(),
    });
    let projects = folders.split('\0').filter(|name| is_project_name(name)).collect();
    Ok(Json::of(&Presets { presets: offered.collect(), projects }))
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct StartRequest {
    preset: String,
    project: String,
    /// The user has agreed to start without the files of a notebook in [`NotebookStage::Undelivered`].
    #[serde(default)]
    accepts_missing_files: bool,
}

/// Starts a notebook. The answer has no id while the project's files are being sent, and the page then asks again.
pub(super) async fn start(request: LoggedIn, JsonBody(wanted): JsonBody<StartRequest>) -> JsonResult {
    let browser = request.permit(Call::Submit)?;
    let owner = browser.service.owner(browser.caller.identity().clone()).await?;
    let id = SUBMISSIONS.wait((owner.uid, wanted.clone()), submit(browser.service.clone(), owner, wanted)).await?;
    Ok(Json::of(&types::Submitted { id: id.map(|id| id.0), submission: None }))
}

async fn submit(service: Arc<Service>, owner: Owner, wanted: StartRequest) -> Result<JobId, Error> {
    let StartRequest { preset, project, accepts_missing_files } = wanted;
    if !is_project_name(&project) {
        return Err(Error::Invalid(format!(
            "{project:?} is not a valid name for a project. Use at most {PROJECT_NAME_MAX_BYTES} letters, digits, \
             dots, dashes and underscores, and begin with a letter or a digit."
        )));
    }
    // The claim comes before the state is read, so that an earlier start shows in one of the two.
    let _claim = ProjectClaim::take(owner.uid, &project)?;
    let state = service.fresh_view().await?;
    let Some(chosen) = Preset::all(state.settings()).into_iter().find(|each| each.name == preset) else {
        return Err(Error::NotFound(format!(
            "There is no preset {preset:?}. Reload the page to see the present ones."
        )));
    };
    require_unused(&state, owner.uid, &project, accepts_missing_files)?;
    // Without the proxy, the session would hold a GPU that nobody can use.
    choose_proxy(&service).await?;
    let session = pb::SealedSubmission {
        folder: format!("{}/{project}", projects_folder(&owner)),
        creates_folder: true,
        options: chosen.sbatch_options(&project),
        is_session: true,
        ..Default::default()
    };
    let runner = service.user_runner(&owner);
    // The submission may outlast this leader's term.
    drop((service, state));
    let (id, _) =
        runner.submit(session).await.map_err(|error| match (submit_error::of_cluster("notebook", &error), error) {
            (Some(text), _) => Error::Invalid(text),
            (None, Error::Invalid(why)) => Error::Invalid(format!(
                "The notebook cannot start: {why}. If that is about its image or its resources, tell the cluster's \
             operators, who have set up {preset:?}."
            )),
            (None, other) => other,
        })?;
    Ok(id)
}

pub(super) async fn list(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::ShowRecords)?;
    let uid = browser.caller.uid();
    let state = browser.service.fresh_view().await?;
    let plan = browser.service.volatile.plan.load_full();
    blocking(move || {
        let own = notebooks_of(&state, uid).map(|(job, app)| describe(job, &job_view(&state, &plan, job), app));
        Json::of(&own.collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn show(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::ShowRecords)?;
    let state = browser.service.fresh_view().await?;
    let own = state.job(JobId(id)).filter(|job| state.owns(browser.caller.uid(), job));
    let Some((job, app)) = own.and_then(|job| Some((job, NotebookApp::of(&job.spec)?))) else {
        return Err(Error::NotFound(format!("You have no notebook {id}. If it has ended, it is among your jobs.")));
    };
    let plan = browser.service.volatile.plan.load_full();
    let mut notebook = describe(job, &job_view(&state, &plan, job), app);
    if let Some(image) = job.awaited_image() {
        let downloads = &browser.http.page_cache.image_downloads;
        let ask = browser.image_download(&job.owner, image.digest);
        notebook.download = downloads.get((job.owner.uid, image.digest), DOWNLOAD_CACHE_TIME, ask).await?;
    }
    Ok(Json::of(&notebook))
}

/// Puts a session that is asleep back into the queue.
pub(super) async fn wake(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::ControlJob)?;
    let state = browser.service.fresh_view().await?;
    let job = state.job(JobId(id)).ok_or(Refusal::UnknownJob)?;
    // The refusal does not name the job's user, because the job may be private.
    if !browser.is_allowed(Call::ReadOutput, job) {
        return Err(Refusal::AccessDenied.into());
    }
    if job.is_asleep()
        && let Outcome::Refused(refusal) =
            browser.service.act(&browser.caller, Act::Release(scancel::meant(job, &[]))).await?
    {
        return Err(refusal.into());
    }
    Ok(Json(json!({})))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_is_claimed_by_one_start_at_a_time() {
        let first = ProjectClaim::take(7, "thesis").unwrap();
        for (uid, project, is_free) in
            [(7, "thesis", false), (7, "thesis", false), (7, "other", true), (8, "thesis", true)]
        {
            assert_eq!(ProjectClaim::take(uid, project).is_ok(), is_free, "{uid} {project}");
        }
        drop(first);
        assert!(ProjectClaim::take(7, "thesis").is_ok());
    }

    #[test]
    fn a_project_is_one_visible_folder() {
        for name in ["thesis", "cs231n-hw_2.1", "2027", "Übung"] {
            assert!(is_project_name(name), "{name}");
        }
        for name in ["", ".", "..", ".ssh", "../x", "a/b", "-x", "a b", "a\n", "100%j", &"a".repeat(65)] {
            assert!(!is_project_name(name), "{name}");
        }
    }
}
