//! Passes submissions and updates of jobs through the site's [`crate::filter`], if the settings name one.

use std::path::Path;

use gpun_compat::{submit::components, text::time};
use gpun_core::{
    Command, JobId, Outcome, Refusal, State, TimeLimit,
    authz::{Call, Caller, Subject, authorize, decide_submission},
    bounds::check_submission,
    command::{Act, Identity, JobChange, JobRef},
    mirror::Table,
};

use super::{Error, read::estimate::JobRequest, service::Service};
use crate::audit;
use crate::filter::{
    shown, update,
    verdict::{Component, FilterRefusal, JobFiles, apply_to_change},
    wire::{self, Datum, Verdict},
};

/// The priority by which Slurm shows a script that a job is released. A hold is shown as the priority 0.
const RELEASE_PRIORITY: u32 = u32::MAX;

impl Service {
    /// Lets the filter refuse or change a submission, one component after the other.
    pub(super) async fn filter_submission(
        &self,
        caller: &Caller,
        job: &mut JobRequest,
        files: &mut JobFiles,
        messages: &mut Vec<String>,
    ) -> Result<(), Error> {
        if !self.has_filter() {
            return Ok(());
        }
        let state = self.view();
        let is_heterogeneous = !job.components.is_empty();
        let mut specs = vec![&mut job.spec];
        specs.extend(job.components.iter_mut());
        // The filter must see the account that a component inherits, even if the client has not filled it in.
        components::share(specs.iter_mut().map(|spec| &mut **spec).collect());
        for (offset, spec) in specs.iter_mut().enumerate() {
            // The state machine cannot tell the user's values from the filter's, so the user's are checked here.
            decide_submission(&state, caller.uid(), spec)?;
            shown::check_constraint(spec.features_text.as_deref(), &spec.features, &spec.feature_sets)?;
            spec.is_filtered = true;
            let offset = is_heterogeneous.then_some(offset as u32);
            let asked_partitions = spec.partitions.clone();
            let mut component = Component { spec, offset, messages: Vec::new() };
            let request = component.description(&state, &job.owner, files);
            let call =
                self.script_call(&state, caller, request, Datum::Nil, shown::partition_names(&state, &job.owner));
            let verdict = self.run_script(&state, &call, &files.environment).await;
            let result = component.apply(files, verdict);
            // The client can name only the partitions that the user has asked for.
            for name in component.spec.partitions.iter().filter(|name| !asked_partitions.contains(name)) {
                if state.partition(name).is_none() {
                    component
                        .messages
                        .push(format!("job_submit.lua has set the partition {name}, which does not exist"));
                }
            }
            let prefix = offset.map(|offset| format!("{offset}: ")).unwrap_or_default();
            messages.extend(component.messages.iter().map(|message| format!("{prefix}{message}")));
            result.map_err(|refusal| with_messages(refusal, messages))?;
        }
        // An account or a quality of service that the filter has given to one component is not meant for the others.
        components::share_start(specs);
        let specs = std::iter::once(&job.spec).chain(&job.components);
        Ok(check_submission(specs, &files.script, &files.environment)?)
    }

    /// Proposes an act. As in Slurm, the filter first sees those that update, hold or release jobs.
    pub(super) async fn propose_filtered(
        &self,
        caller: &Caller,
        act: Act,
        messages: &mut Vec<String>,
    ) -> Result<Outcome, Error> {
        let commands = match asked_change(&act) {
            Some((jobs, asked)) if self.has_filter() => {
                let filtered = match self.filter_change(caller, &jobs, &asked, messages).await {
                    Err(Error::Refused(refusal)) => return Ok(Outcome::Refused(refusal)),
                    other => other?,
                };
                commands_for(caller.identity(), act, &jobs, &asked, filtered)
            }
            _ => vec![Command::Act { who: caller.identity().clone(), act }],
        };
        let mut first = None;
        for command in commands {
            let outcome = self.proposer.propose(command).await?;
            if matches!(outcome, Outcome::Refused(_)) {
                return Ok(outcome);
            }
            first.get_or_insert(outcome);
        }
        first.ok_or_else(|| Error::internal("an act has led to no command"))
    }

    /// Refuses `gpun extend` unless the filter accepts the time limit `wanted_s` as it is.
    pub(super) async fn filter_extension(&self, caller: &Caller, id: JobId, wanted_s: u64) -> Result<(), Error> {
        if !self.has_filter() {
            return Ok(());
        }
        let jobs = JobRef { job: id, tasks: None, component: None };
        let asked = JobChange { time_limit: Some(TimeLimit::Seconds(wanted_s)), ..JobChange::default() };
        let filtered = self.filter_change(caller, &jobs, &asked, &mut Vec::new()).await?;
        check_extension(wanted_s, &filtered).map_err(Error::Invalid)
    }

    /// Calls `slurm_job_modify` for each record that the caller may change, and returns the change as it has left it.
    async fn filter_change(
        &self,
        caller: &Caller,
        jobs: &JobRef,
        asked: &JobChange,
        messages: &mut Vec<String>,
    ) -> Result<JobChange, Error> {
        shown::check_constraint(
            asked.features_text.as_deref(),
            asked.features.as_deref().unwrap_or_default(),
            asked.feature_sets.as_deref().unwrap_or_default(),
        )?;
        let state = self.fresh_view().await?;
        let user = self.owner(caller.identity().clone()).await?;
        let mut agreed: Option<JobChange> = None;
        for job in state.jobs_meant(std::slice::from_ref(jobs)) {
            let may_control = authorize(&state, caller, Call::ControlJob, Subject::Job(job)).is_ok();
            if !may_control && !gpun_core::authz::coordinates(&state, caller.identity(), job) {
                audit::refuse(Refusal::AccessDenied);
                return Err(Refusal::AccessDenied.into());
            }
            let request = Datum::record(&update::fields(&state, &user, asked));
            let record = shown::job(&state, job);
            let call = self.script_call(&state, caller, request, record, shown::partition_names(&state, &user));
            let verdict = self.run_script(&state, &call, &[]).await;
            let mut change = asked.clone();
            let mut lines = Vec::new();
            let applied = apply_to_change(&mut change, verdict, &mut lines);
            // The tasks of an array mostly get the same lines.
            lines.retain(|line| !messages.contains(line));
            messages.append(&mut lines);
            applied.map_err(|refusal| with_messages(refusal, messages))?;
            if agreed.as_ref().is_some_and(|earlier| *earlier != change) {
                let why = "the site's job_submit.lua changes these jobs in different ways: update them one by one";
                return Err(Error::Invalid(why.to_owned()));
            }
            agreed = Some(change);
        }
        // Without a record there is no proposal, because it could meet a job that the filter has not seen.
        Ok(agreed.ok_or(Refusal::UnknownJob)?)
    }

    /// A leader serves only after it has applied the log, so its view has the current settings.
    fn has_filter(&self) -> bool {
        self.store.view().view.settings().job_submit.is_some()
    }

    fn script_call(
        &self,
        state: &State,
        caller: &Caller,
        request: Datum,
        job: Datum,
        partitions: Vec<String>,
    ) -> wire::Call {
        let settings = state.settings();
        let path = Path::new(&self.about.cluster_dir).join(settings.job_submit.as_deref().unwrap_or_default());
        let path = path.to_string_lossy().into_owned();
        wire::Call { path, cluster: settings.cluster_name.clone(), request, job, partitions, uid: caller.uid() }
    }

    async fn run_script(&self, state: &State, call: &wire::Call, environment: &[u8]) -> Verdict {
        self.filter.call(call, &|topic: &str, key: &str| self.answer(state, environment, topic, key)).await
    }

    fn answer(&self, state: &State, environment: &[u8], topic: &str, key: &str) -> Datum {
        match topic {
            "environment" => shown::environment(environment),
            "script" => self.stored_script(state, key).map_or(Datum::Nil, Datum::Text),
            _ => shown::answer(state, topic, key),
        }
    }

    fn stored_script(&self, state: &State, id: &str) -> Option<Vec<u8>> {
        let job = state.job(JobId(id.parse().ok()?)).filter(|job| job.has_batch_script())?;
        self.store.mirror().get(Table::Blob as u8, &job.script.0).ok().flatten()
    }
}

fn with_messages(refusal: FilterRefusal, messages: &[String]) -> Error {
    Error::Filtered(FilterRefusal { messages: messages.to_vec(), ..refusal })
}

/// Says why an extension to `wanted_s` cannot be made as the filter has left it. An extension changes only the time
/// limit, so it would evade any other change. Only comments may be lost.
fn check_extension(wanted_s: u64, filtered: &JobChange) -> Result<(), String> {
    let rest = JobChange { time_limit: None, comment: None, admin_comment: None, extra: None, ..filtered.clone() };
    match filtered.time_limit {
        None => Err("the site's job_submit.lua leaves the time limit as it is".to_owned()),
        Some(TimeLimit::Seconds(most_s)) if most_s < wanted_s => {
            Err(format!("the site's job_submit.lua allows a time limit of at most {}", time::long(most_s)))
        }
        Some(_) if rest != JobChange::default() => {
            Err("the site's job_submit.lua changes more than the time limit: use `scontrol update`".to_owned())
        }
        Some(_) => Ok(()),
    }
}

/// Returns an act as the change that the filter sees, or `None` if the filter does not see it.
fn asked_change(act: &Act) -> Option<(JobRef, JobChange)> {
    match act {
        Act::UpdateJob { jobs, change } => Some((jobs.clone(), JobChange::clone(change))),
        Act::Hold { jobs, .. } => Some((jobs.clone(), with_priority(0))),
        Act::Release(jobs) => Some((jobs.clone(), with_priority(RELEASE_PRIORITY))),
        _ => None,
    }
}

fn with_priority(priority: u32) -> JobChange {
    JobChange { priority: Some(priority), ..JobChange::default() }
}

fn update_of(jobs: &JobRef, change: JobChange) -> Act {
    Act::UpdateJob { jobs: jobs.clone(), change: Box::new(change) }
}

/// Returns the commands that carry out `act`, which the filter has seen as `asked` and has left as `filtered`.
fn commands_for(who: &Identity, act: Act, jobs: &JobRef, asked: &JobChange, mut filtered: JobChange) -> Vec<Command> {
    // A user's own value stays in the user's command, which is then refused.
    let admin_comment = filtered.admin_comment.clone().filter(|text| Some(text) != asked.admin_comment.as_ref());
    if admin_comment.is_some() {
        filtered.admin_comment.clone_from(&asked.admin_comment);
    }
    let mut commands = Vec::new();
    if !matches!(act, Act::UpdateJob { .. }) && filtered.priority == asked.priority {
        commands.push(Command::Act { who: who.clone(), act });
        filtered.priority = None;
    }
    if commands.is_empty() || filtered != JobChange::default() {
        commands.push(Command::Act { who: who.clone(), act: update_of(jobs, filtered) });
    }
    if admin_comment.is_some() {
        let act = update_of(jobs, JobChange { admin_comment, ..JobChange::default() });
        commands.push(Command::Act { who: Identity::ROOT, act });
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(priority: Option<u32>, admin_comment: Option<&str>) -> JobChange {
        JobChange { priority, admin_comment: admin_comment.map(str::to_owned), ..JobChange::default() }
    }

    #[test]
    fn an_extension_is_refused_if_the_filter_shortens_it_or_changes_more() {
        fn limit(seconds: u64) -> JobChange {
            JobChange { time_limit: Some(TimeLimit::Seconds(seconds)), ..JobChange::default() }
        }
        let cases = [
            (limit(600), None),
            (JobChange { comment: Some("seen".to_owned()), ..limit(660) }, None),
            (limit(300), Some("at most 00:05:00")),
            (JobChange::default(), Some("as it is")),
            (JobChange { qos: Some("long".to_owned()), ..limit(600) }, Some("scontrol update")),
        ];
        for (filtered, wanted) in cases {
            let refusal = check_extension(600, &filtered).err();
            assert_eq!(refusal.is_some(), wanted.is_some(), "{filtered:?}");
            assert!(refusal.unwrap_or_default().contains(wanted.unwrap_or_default()), "{filtered:?}");
        }
    }

    #[test]
    fn only_the_filters_own_admin_comment_is_proposed_as_root() {
        let jobs = JobRef { job: JobId(1), tasks: None, component: None };
        let hold = Act::Hold { jobs: jobs.clone(), as_user: false };
        let noted = update_of(&jobs, change(None, Some("noted")));
        let user = Identity::NOBODY;
        // Each row has the act, the change as the filter leaves it, and the uids and acts of the commands.
        let cases = [
            (hold.clone(), change(Some(0), None), vec![(user.uid, hold.clone())]),
            (hold.clone(), change(Some(0), Some("noted")), vec![(user.uid, hold), (0, noted.clone())]),
            (Act::Release(jobs.clone()), change(None, None), vec![(user.uid, update_of(&jobs, change(None, None)))]),
            (noted.clone(), change(None, Some("noted")), vec![(user.uid, noted)]),
        ];
        for (act, filtered, wanted) in cases {
            let (_, asked) = asked_change(&act).unwrap();
            let mut found = Vec::new();
            for command in commands_for(&user, act, &jobs, &asked, filtered) {
                let Command::Act { who, act } = command else { panic!("{command:?}") };
                found.push((who.uid, act));
            }
            assert_eq!(found, wanted);
        }
    }
}
