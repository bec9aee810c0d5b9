//! Below `/slurmdb`: the history of jobs, and accounts.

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
    sacctmgr::{World, show::Controller},
    text::{hostlist, moment},
};
use gpun_core::{command::Act, job::JobState};
use gpun_proto::{encode, pb};
use serde_json::{Value, json};

use super::{Answered, Handler, UNSUPPORTED};
use crate::api::blocking;

/// Filters of Slurm that have no effect here.
const IGNORED: [&str; 7] =
    ["association", "constraints", "exit_code", "reason", "reservation", "reservation_id", "wckey"];

fn unserved() -> Problem {
    Problem::new(UNSUPPORTED, "This operation is not served")
}

impl Handler<'_> {
    pub(super) async fn records(&self, id: Option<&str>) -> Answered {
        let mut rest = Answer::default();
        let query = &self.request.query;
        for name in IGNORED.into_iter().filter(|name| query.text(name).is_some()) {
            rest = rest.warned(format!("The filter \"{name}\" is ignored"));
        }
        let clusters = query.list("cluster");
        let mut none = Answer { warnings: rest.warnings.clone(), ..Answer::of(json!({"jobs": []})) };
        none = none.warned("slurmdb_jobs_get(0x0) found nothing");
        if !clusters.is_empty() && !clusters.contains(&self.request.around.cluster) {
            return Ok(none.into());
        }
        let (slot, records) = self.service.records(&self.request.caller, self.records_request(id)?).await?.records();
        let around = self.request.around.clone();
        let skips_steps = query.flag("skip_steps");
        let jobs = records.flat_map(move |record| match record {
            Ok(record) => around.show(|shown| objects::record(&record, shown)).into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        let jobs = jobs.map(move |mut job| {
            job.iter_mut().filter(|_| skips_steps).for_each(|job| job["steps"] = json!([]));
            job
        });
        Ok(self.stream(slot, jobs, rest).await?.unwrap_or(none.into()))
    }

    /// With the defaults of `sacct --allusers`.
    fn records_request(&self, id: Option<&str>) -> Result<pb::ListRecordsRequest, Problem> {
        let query = &self.request.query;
        let now_s = self.request.around.now_s;
        let zone = &self.request.around.zone;
        let named = id.map_or_else(|| query.list("step"), |id| vec![id.to_owned()]);
        let named = named.iter().map(|id| selector(id)).collect::<Result<Vec<_>, _>>()?;
        let state = |name: &String| {
            job_state::find(name).map_err(|_| Problem::new(9207, format!("Unknown flag \"{name}\"")).at("#/state/"))
        };
        let asked = Options {
            jobs: Some(named).filter(|named| !named.is_empty()),
            states: query.list("state").iter().map(state).collect::<Result<_, _>>()?,
            start_s: query.time("start_time", now_s, zone)?,
            end_s: query.time("end_time", now_s, zone)?,
            ..Options::default()
        };
        let window = asked.window(now_s, moment::parse_past("today", now_s, zone).unwrap_or(now_s));
        let window = window.map_err(|_| Problem::invalid("start_time is after end_time"))?;
        let nodes = query.text("node").filter(|text| !text.is_empty()).map(hostlist::expand).transpose();
        let ms = |at_s: i64| u64::try_from(at_s).unwrap_or(0).saturating_mul(1000);
        Ok(pb::ListRecordsRequest {
            jobs: asked.jobs.iter().flatten().map(|job| encode(&job.reference())).collect(),
            users: query.list("users"),
            groups: query.list("groups"),
            accounts: query.list("account"),
            partitions: query.list("partition"),
            names: query.list("job_name"),
            qos: query.list("qos"),
            nodes: nodes.map_err(|error| Problem::invalid(error.to_string()))?.unwrap_or_default(),
            states: asked.states.iter().filter_map(job_state::named).map(JobState::number).collect(),
            requeued: asked.states.iter().any(|name| name.compact == "RQ"),
            from_ms: window.map_or(0, |window| ms(window.from_s)),
            until_ms: window.map_or(0, |window| ms(window.until_s)),
            duplicates: query.flag("show_duplicates"),
            long: true,
            ..Default::default()
        })
    }

    /// Works on the accounts off the runtime's threads.
    async fn with_book<T: Send + 'static>(
        &self,
        path: &[&str],
        work: impl FnOnce(&[&str], &World) -> Option<T> + Send + 'static,
    ) -> Result<T, Problem> {
        let view = self.service.accounting(&self.request.caller).await?;
        let path: Vec<String> = path.iter().map(|part| (*part).to_owned()).collect();
        blocking(move || work(&Vec::from_iter(path.iter().map(String::as_str)), &view.into()))
            .await?
            .ok_or_else(unserved)
    }

    pub(super) async fn read_book(&self, path: &[&str]) -> Answered {
        let state = self.service.view();
        let query = self.request.query.clone();
        let controller = Controller { host: self.service.about.host.clone(), port: 0 };
        let read = move |path: &[&str], world: &World| {
            let site = Site::new(controller, &Vec::from_iter(state.nodes().map(|node| &**node)));
            book::get(path, &query, world, &site)
        };
        Ok(self.with_book(path, read).await?.into())
    }

    /// A POST with its body, or a DELETE.
    pub(super) async fn change_book(&self, path: &[&str], body: Option<Value>) -> Answered {
        let query = self.request.query.clone();
        let propose = move |path: &[&str], world: &World| match body {
            Some(body) => accounts::post(path, &query, body, world),
            None => accounts::delete(path, &query, &book::associations(&query, world), world),
        };
        let Proposal { changes, done } = self.with_book(path, propose).await?;
        let acts = Vec::from_iter((!changes.is_empty()).then_some(Act::Account(changes)));
        Ok(match self.act(acts).await? {
            Some(refusal) => accounts::refused(done, &refusal).into(),
            None => done.into(),
        })
    }
}
