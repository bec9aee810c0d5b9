//! Submits the job of the dashboard's form.
//!
//! Sending a sealed job's folders can take longer than a page stays open. Such a submission therefore runs by itself,
//! and this controller remembers its outcome for the user's next visit.

use std::{collections::BTreeMap, path::Path};

use gpun_compat::rest::submit::{Job, advice, of_script, refusal_text};
use gpun_core::{JobId, RequestId, authz::Call, job::Owner};
use gpun_proto::pb;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Browser, Json, JsonBody, JsonResult, LoggedIn, submit_error, types};
use crate::{
    api::{Error, as_user::SENDING_MAX, blocking},
    log::propose::clock_now,
};

/// Most submissions of one user that are remembered.
const REMEMBERED_MAX: usize = 8;
/// How long a submission is remembered, in seconds.
const REMEMBERED_S: u64 = 86_400;

/// The recent submissions of each user id and name, newest first.
static SUBMISSIONS: Mutex<BTreeMap<(u32, String), Vec<Submission>>> = Mutex::new(BTreeMap::new());

/// A sealed job of the form. `GET submissions` lists the caller's of the last day, newest first.
#[derive(Clone, Default, Serialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
pub(super) struct Submission {
    pub number: u32,
    pub folder: String,
    pub since: u64,
    /// This and `error` are null while the folders are being sent.
    pub job: Option<u32>,
    pub error: Option<String>,
    pub warnings: Vec<String>,
}

impl Submission {
    fn is_sending(&self) -> bool {
        self.job.is_none() && self.error.is_none()
    }
}

#[derive(Deserialize)]
pub(super) struct SubmitRequest {
    script: String,
    directory: String,
}

/// Submits a script as `sbatch` would, with a minimal login environment.
pub(super) async fn submit(
    request: LoggedIn,
    JsonBody(SubmitRequest { script, directory }): JsonBody<SubmitRequest>,
) -> JsonResult {
    let browser = request.permit(Call::Submit)?;
    let owner = browser.service.owner(browser.caller.identity().clone()).await?;
    let render = browser.render_context();
    let login = [
        ("HOME", &*owner.home),
        ("USER", &owner.user),
        ("LOGNAME", &owner.user),
        ("PATH", "/usr/local/bin:/usr/bin:/bin"),
    ];
    let variables = login.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let directory = expand_home(directory.trim(), &owner.home);
    let folder = directory.clone();
    let job = blocking(move || of_script(script, &directory, variables, &render.option_context()))
        .await?
        .map_err(Error::Invalid)?;
    // The nodes may be private, and a refusal then has no figures.
    let nodes = browser.service.nodes(&browser.caller, &[]).await.unwrap_or_default();
    let excess = submit_error::excess(&job.spec, &nodes);
    let answer = if job.spec.is_sealed() {
        types::Submitted { id: None, submission: Some(begin_sealed(&browser, &owner, folder, job.script, excess)?) }
    } else {
        types::Submitted { id: Some(submit_plain(&browser, job, excess.as_deref()).await?.0), submission: None }
    };
    Ok(Json::of(&answer))
}

/// Replaces a leading `~` as a shell would.
fn expand_home(path: &str, home: &str) -> String {
    match path.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("{home}{rest}"),
        _ => path.to_owned(),
    }
}

async fn submit_plain(browser: &Browser, job: Job, excess: Option<&str>) -> Result<JobId, Error> {
    let mut messages = Vec::new();
    let id = RequestId(rand::random());
    let submitted = browser.service.submit_parsed(&browser.caller, id, job, Vec::new(), &mut messages).await;
    match submitted {
        Err(Error::Refused(refusal)) if excess.is_some() => {
            Err(Error::Invalid(submit_error::not_submitted(&refusal_text(&refusal, &messages), excess)))
        }
        Err(Error::Refused(refusal)) if advice(&refusal).is_some() || !messages.is_empty() => {
            Err(Error::Invalid(refusal_text(&refusal, &messages)))
        }
        submitted => submitted,
    }
}

/// Returns the folder that holds a user's projects.
pub(super) fn projects_folder(owner: &Owner) -> String {
    format!("{}/projects", owner.home.trim_end_matches('/'))
}

/// Starts the submission of a sealed job, and returns its number.
fn begin_sealed(
    browser: &Browser,
    owner: &Owner,
    folder: String,
    script: Vec<u8>,
    excess: Option<String>,
) -> Result<u32, Error> {
    let user = (owner.uid, owner.user.clone());
    // The number is random, so that a page does not take another controller's submission for its own.
    let number = rand::random();
    let submission = Submission { number, folder: folder.clone(), since: clock_now().as_s(), ..Submission::default() };
    remember(SUBMISSIONS.lock().entry(user.clone()).or_default(), submission)?;
    // A user without a shell has no other way to make a folder. Elsewhere, a missing one is more likely a mistake.
    let creates_folder = Path::new(&folder).parent() == Some(Path::new(&projects_folder(owner)));
    let job = pb::SealedSubmission { folder, creates_folder, script, ..Default::default() };
    let runner = browser.service.user_runner(owner);
    tokio::spawn(async move {
        let outcome = runner.submit(job).await.map_err(|error| submit_error::of_sealed_job(&error, excess.as_deref()));
        record_outcome(&user, number, outcome);
    });
    Ok(number)
}

/// Adds a submission to those of its user, and forgets the oldest finished one if they are too many.
fn remember(own: &mut Vec<Submission>, new: Submission) -> Result<(), Error> {
    if own.iter().filter(|submission| submission.is_sending()).count() >= SENDING_MAX {
        return Err(Error::Full(format!("{SENDING_MAX} of your jobs are still being sent; wait for one of them")));
    }
    if own.len() >= REMEMBERED_MAX
        && let Some(oldest) = own.iter().rposition(|submission| !submission.is_sending())
    {
        own.remove(oldest);
    }
    own.insert(0, new);
    Ok(())
}

fn record_outcome(user: &(u32, String), number: u32, outcome: Result<(JobId, Vec<String>), String>) {
    let mut all = SUBMISSIONS.lock();
    let Some(own) = all.get_mut(user) else { return };
    let Some(submission) = own.iter_mut().find(|submission| submission.number == number) else { return };
    match outcome {
        Ok((job, warnings)) => {
            submission.job = Some(job.0);
            submission.warnings = warnings;
        }
        Err(error) => submission.error = Some(error),
    }
}

pub(super) async fn list(request: LoggedIn) -> JsonResult {
    let browser = request.permit(Call::Submit)?;
    let owner = browser.service.owner(browser.caller.identity().clone()).await?;
    let mut own = SUBMISSIONS.lock().get(&(owner.uid, owner.user)).cloned().unwrap_or_default();
    own.retain(|submission| submission.since + REMEMBERED_S > clock_now().as_s());
    Ok(Json::of(&own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_may_begin_with_the_home() {
        for (typed, meant) in
            [("~", "/h/a"), ("~/projects/x", "/h/a/projects/x"), ("~bob/x", "~bob/x"), ("/x/~", "/x/~")]
        {
            assert_eq!(expand_home(typed, "/h/a"), meant);
        }
    }

    #[test]
    fn submissions_are_bounded_and_none_is_forgotten_while_it_is_sent() {
        let sending = |number| Submission { number, ..Submission::default() };
        let mut own = vec![sending(0)];
        for number in 1..20 {
            remember(&mut own, Submission { job: Some(number), ..sending(number) }).unwrap();
        }
        let accepted = [20, 21, 22, 23].map(|number| remember(&mut own, sending(number)).is_ok());
        assert_eq!(accepted, [true, true, true, false]);
        let numbers: Vec<u32> = own.iter().map(|submission| submission.number).collect();
        assert_eq!(numbers, [22, 21, 20, 19, 18, 17, 16, 0]);
    }
}
