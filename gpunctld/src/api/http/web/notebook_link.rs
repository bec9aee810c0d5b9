//! Lets a browser into a job's notebook through a web proxy, and shuts it out again.
//!
//! Each time that a notebook of a preset is opened, a process of the job's user starts the app unless it runs, and the
//! leader publishes it. Any other notebook has been published by its user, and is only looked up.

use std::{sync::LazyLock, time::Duration};

use axum::extract::Path;
use gpun_core::{JobId, authz::Call, job::Job};
use gpun_proto::{
    gate,
    pb::{self, as_user::Task},
};

use super::{
    Browser, Json, JsonResult, LoggedIn,
    cache::Cache,
    notebook::{NotebookStage, stage_of},
    slow_work::SlowWork,
    types,
};
use crate::{
    api::{
        Error,
        service::Service,
        web_proxies::{ProxyHost, WebProxy, submitted_on},
    },
    config::preset::NotebookApp,
};

/// How long an app may take to start. The process that starts it gives up a little earlier.
const START_TIMEOUT: Duration = Duration::from_secs(330);
const PROXIES_CACHE_TIME: Duration = Duration::from_secs(30);

/// The apps that are starting. The result is the path of the app's socket.
static APP_STARTS: SlowWork<JobId, String> = SlowWork::new();
/// Keeps each refresh of a job's page from asking all login nodes.
static RECENT_PROXIES: LazyLock<Cache<(), Vec<WebProxy>>> = LazyLock::new(Cache::default);

pub(super) async fn choose_proxy(service: &Service) -> Result<ProxyHost, Error> {
    let why = "No notebook can be opened, because no web proxy answers. Try again in a minute, and tell the cluster's \
        operators if that does not help.";
    service.web_proxies().await.first().map(|proxy| proxy.host).ok_or_else(|| Error::Invalid(why.to_owned()))
}

fn about_notebook(job: &Job, again: pb::PublishAgain) -> pb::Publish {
    let again = Some(pb::PublishAgain { uid: job.owner.uid, ..again });
    pb::Publish { name: gate::notebook_name(job.id.0), job_id: job.id.0, again, ..Default::default() }
}

impl Browser {
    /// Shuts all browsers out of the user's notebooks.
    pub(super) async fn log_out_of_notebooks(&self) {
        let uid = self.caller.uid();
        for why in self.service.shut_out(pb::PublishAgain { uid, ..Default::default() }).await {
            tracing::info!(uid, why, "a logout has not reached a machine that may have a web proxy");
        }
    }

    /// Returns the machine at whose web proxy a job's notebook is published. The caller must have the right to
    /// read its output.
    pub(super) async fn find_notebook(&self, job: &Job) -> Result<Option<ProxyHost>, Error> {
        let proxies =
            RECENT_PROXIES.get((), PROXIES_CACHE_TIME, async { Ok(self.service.web_proxies().await) }).await?;
        let mut hosts = vec![ProxyHost::Own];
        hosts.extend(proxies.iter().map(|proxy| proxy.host));
        hosts.extend(submitted_on(&self.service.view(), job).map(|node| ProxyHost::Node(node.id)));
        let found = self.service.ask_proxies(hosts, &about_notebook(job, pb::PublishAgain::default())).await;
        Ok(found.first().map(|(host, _)| *host))
    }

    /// Starts the app unless it runs, and publishes it. Returns `None` while it is starting.
    async fn start_and_publish(&self, job: &Job, app: NotebookApp) -> Result<Option<pb::Published>, Error> {
        let host = choose_proxy(&self.service).await?;
        let task = Task::OpenApp(pb::OpenApp { job_id: job.id.0, app: app.name().to_owned(), only_starts: true });
        let runner = self.service.user_runner(&job.owner);
        let start = async move {
            let (socket, _) = runner.run(task, START_TIMEOUT).await?;
            // The job has printed the path. The proxy refuses one of this length.
            Ok(format!("{:.200}", String::from_utf8_lossy(&socket)))
        };
        let Some(target) = APP_STARTS.wait(job.id, start).await? else { return Ok(None) };
        let request = about_notebook(job, pb::PublishAgain { gid: Some(job.owner.gid), ..Default::default() });
        self.service.ask_proxy(host, pb::Publish { target, ..request }).await.map(Some)
    }

    async fn link_to_published(&self, job: &Job) -> Result<pb::Published, Error> {
        let Some(host) = self.find_notebook(job).await? else {
            let id = job.id;
            return Err(Error::NotFound(match NotebookApp::of(&job.spec) {
                Some(_) => {
                    format!("Notebook {id} is not ready to be opened. Its page under Notebooks shows its state.")
                }
                None => format!("Job {id} has no notebook."),
            }));
        };
        let request = about_notebook(job, pb::PublishAgain { wants_link: true, ..Default::default() });
        self.service.ask_proxy(host, request).await
    }
}

/// Returns a one-time link to a job's notebook.
pub(super) async fn open(request: LoggedIn, Path(id): Path<u32>) -> JsonResult {
    let browser = request.permit(Call::ReadOutput)?;
    let (_, view) = browser.find_attempts(id).await?;
    let job = &*view.job;
    browser.require_output_of(job)?;
    let published = match NotebookApp::of(&job.spec) {
        Some(app)
            if browser.service.view().owns(browser.caller.uid(), job) && stage_of(job) == NotebookStage::Ready =>
        {
            browser.start_and_publish(job, app).await?
        }
        _ => Some(browser.link_to_published(job).await?),
    };
    if published.is_some() {
        crate::audit::note(gpun_compat::audit::describe::on_job("issue link to notebook", job));
    }
    Ok(Json::of(&types::Notebook { link: published.as_ref().map(|published| published.link.as_str()) }))
}
