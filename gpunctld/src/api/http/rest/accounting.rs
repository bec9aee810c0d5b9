//! The operations below `/slurmdb`: the history of jobs, and accounts.

use gpun_compat::{
    names::job_state,
    rest::{
        accounts::{self, Proposal},
        answer::{Answer, Problem},
        book::{self, Site},
        objects,
        update::selector,
    },
    sacct::options::Options,
    sacctmgr::{AccountingContext, show::ControllerAddress},
    text::{hostlist, moment},
};
use gpun_core::{command::Act, job::JobState};
use gpun_proto::{encode, pb};
use serde_json::{Value, json};

use super::{Handler, INVALID_FLAG, RestResult, not_served};
use crate::api::blocking;

/// Slurm's filters that have no effect here. Using one adds a warning to the answer.
const IGNORED_FILTERS: [&str; 4] = ["exit_code", "reason", "reservation", "reservation_id"];

fn parse_state(name: &str) -> Result<job_state::Name, Problem> {
    job_state::find(name).map_err(|_| Problem::new(INVALID_FLAG, format!("Unknown flag \"{name}\"")).at("#/state/"))
}

/// Converts seconds since 1970 to milliseconds. Earlier times become 0.
fn to_ms(time_s: i64) -> u64 {
    u64::try_from(time_s).unwrap_or(0).saturating_mul(1000)
}

impl Handler<'_> {
    pub(super) async fn records(&self, id: Option<&str>) -> RestResult {
        let mut rest = Answer::default();
        let query = &self.request.query;
        for name in IGNORED_FILTERS.into_iter().filter(|name| query.text(name).is_some()) {
            rest = rest.warned(format!("The filter \"{name}\" is ignored"));
        }
        let clusters = query.list("cluster");
        let mut empty = Answer { warnings: rest.warnings.clone(), ..Answer::of(json!({"jobs": []})) };
        empty = empty.warned("slurmdb_jobs_get(0x0) found nothing");
        if !clusters.is_empty() && !clusters.contains(&self.request.render.cluster) {
            return Ok(empty.into());
        }
        let associations: Result<Vec<u32>, _> = query.list("association").iter().map(|id| id.parse()).collect();
        let filters = Options {
            associations: associations.map_err(|_| Problem::invalid("association must be a list of numbers"))?,
            constraints: query.list("constraints"),
            wckeys: query.list("wckey"),
            ..Options::default()
        };
        let (slot, records) = self.service.records(&self.request.caller, self.records_request(id)?).await?.records();
        let render = self.request.render.clone();
        let skips_steps = query.flag("skip_steps");
        let jobs = records.flat_map(move |record| match record {
            Ok(record) if !filters.selects(&record.view.job) => Vec::new(),
            Ok(record) => render.show(|shown| objects::record(&record, shown)).into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        let jobs = jobs.map(move |mut job| {
            if skips_steps && let Ok(job) = &mut job {
                job["steps"] = json!([]);
            }
            job
        });
        Ok(self.stream_jobs(slot, jobs, rest).await?.unwrap_or(empty.into()))
    }

    /// Builds the request for records from the query, with the defaults of `sacct --allusers`.
    fn records_request(&self, id: Option<&str>) -> Result<pb::ListRecordsRequest, Problem> {
        let query = &self.request.query;
        let now_s = self.request.render.now_s;
        let zone = &self.request.render.zone;
        let named = id.map_or_else(|| query.list("step"), |id| vec![id.to_owned()]);
        let named = named.iter().map(|id| selector(id)).collect::<Result<Vec<_>, _>>()?;
        let options = Options {
            jobs: Some(named).filter(|named| !named.is_empty()),
            states: query.list("state").iter().map(|name| parse_state(name)).collect::<Result<_, _>>()?,
            start_s: query.time("start_time", now_s, zone)?,
            end_s: query.time("end_time", now_s, zone)?,
            ..Options::default()
        };
        let window = options.window(now_s, moment::parse_past("today", now_s, zone).unwrap_or(now_s));
        let window = window.map_err(|_| Problem::invalid("start_time is after end_time"))?;
        let nodes = query.text("node").filter(|text| !text.is_empty()).map(hostlist::expand).transpose();
        Ok(pb::ListRecordsRequest {
            jobs: options.jobs.iter().flatten().map(|job| encode(&job.reference())).collect(),
            users: query.list("users"),
            groups: query.list("groups"),
            accounts: query.list("account"),
            partitions: query.list("partition"),
            names: query.list("job_name"),
            qos: query.list("qos"),
            nodes: nodes.map_err(|error| Problem::invalid(error.to_string()))?.unwrap_or_default(),
            states: options.states.iter().filter_map(job_state::named).map(JobState::number).collect(),
            requeued: options.states.iter().any(|name| name.compact == "RQ"),
            from_ms: window.map_or(0, |window| to_ms(window.from_s)),
            until_ms: window.map_or(0, |window| to_ms(window.until_s)),
            duplicates: query.flag("show_duplicates"),
            only_eligible: true,
            long: true,
            ..Default::default()
        })
    }

    /// Runs `work` on the accounts outside the runtime's worker threads. It returns `None` for a path that is not
    /// served.
    async fn with_accounts<T: Send + 'static>(
        &self,
        path: &[&str],
        work: impl FnOnce(&[&str], &AccountingContext) -> Option<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let view = self.service.accounting(&self.request.caller).await?;
        let path: Vec<String> = path.iter().map(|part| (*part).to_owned()).collect();
        blocking(move || work(&Vec::from_iter(path.iter().map(String::as_str)), &view.into()))
            .await?
            .ok_or_else(not_served)
    }

    pub(super) async fn read_accounts(&self, path: &[&str]) -> RestResult {
        let state = self.service.view();
        let query = self.request.query.clone();
        let controller = ControllerAddress { host: self.service.about.host.clone(), port: 0 };
        let answer = self.with_accounts(path, move |path, world| {
            let site = Site::new(controller, &Vec::from_iter(state.nodes().map(|node| &**node)));
            book::get(path, &query, world, &site)
        });
        Ok(answer.await?.into())
    }

    /// Changes accounts. A POST has a body, and a DELETE has `None`.
    pub(super) async fn change_accounts(&self, path: &[&str], body: Option<Value>) -> RestResult {
        let query = self.request.query.clone();
        let proposal = self.with_accounts(path, move |path, world| match body {
            Some(body) => accounts::post(path, &query, body, world),
            None => accounts::delete(path, &query, &book::associations(&query, world), world),
        });
        let Proposal { changes, done } = proposal.await?;
        let acts = if changes.is_empty() { Vec::new() } else { vec![Act::Account(changes)] };
        Ok(match self.apply_acts(acts).await? {
            Some(refusal) => accounts::refused(done, &refusal).into(),
            None => done.into(),
        })
    }
}
