//! The operations on nodes, partitions, reservations and the controller itself.

use gpun_compat::{
    names::error::Operation,
    rest::{
        answer::{Answer, Problem},
        objects, reservation, update,
    },
};
use gpun_core::{
    Outcome,
    authz::{Call, Subject, is_operator},
    command::Act,
};
use serde_json::{Value, json};

use super::{ACCESS_DENIED, Handler, RestResult};
use crate::api::blocking;

/// Returns the names to ask the service for, where an empty list means all.
fn name_filter(name: Option<&str>) -> Vec<String> {
    name.into_iter().map(str::to_owned).collect()
}

impl Handler<'_> {
    /// Answers a ping. It always describes the leader, whichever controller was asked.
    pub(super) fn ping(&self, root: &str) -> Answer {
        let mut ping = json!({"hostname": self.service.about.host, "responding": true, "latency": 0, "primary": true});
        if root == "slurm" {
            ping["pinged"] = json!("UP");
            ping["mode"] = json!("primary");
            ping["status"] = json!("No error");
        }
        Answer::of(json!({"pings": [ping]}))
    }

    pub(super) async fn diag(&self, root: &str) -> RestResult {
        let stats = self.service.stats(&self.request.caller, false)?;
        if root == "slurm" {
            return self.build_answer(move |shown| json!({"statistics": objects::diag(&stats, shown)})).await;
        }
        if crate::audit::check(&self.service.view(), &self.request.caller, Call::ManageStats, Subject::Any).is_err() {
            return Ok(Answer::of(json!({"statistics": {}}))
                .failed(Problem::new(ACCESS_DENIED, "stats query failed"))
                .into());
        }
        Ok(Answer::of(json!({"statistics": objects::db_diag(&stats)})).into())
    }

    pub(super) async fn conf(&self) -> RestResult {
        let cluster = self.service.cluster(&self.request.caller, true).await?;
        self.build_answer(move |shown| objects::conf(&cluster, shown).into()).await
    }

    pub(super) async fn licenses(&self) -> RestResult {
        let all: Value =
            self.service.cluster(&self.request.caller, false).await?.licenses.iter().map(objects::license).collect();
        Ok(Answer::of(json!({"licenses": all, "last_update": self.last_update()})).into())
    }

    pub(super) async fn shares(&self) -> RestResult {
        let book = self.service.accounting(&self.request.caller).await?;
        let (_slot, views) = self.service.shares(&self.request.caller).await?.entries(|chunk| Ok(chunk.shares));
        let views = blocking(move || views.collect::<Result<Vec<_>, _>>()).await??;
        self.build_answer(move |_| json!({"shares": objects::shares(&views, &book)})).await
    }

    pub(super) async fn nodes(&self, name: Option<&str>) -> RestResult {
        if self.is_unchanged()? {
            return Ok(Answer::unchanged().into());
        }
        let nodes = self.service.nodes(&self.request.caller, &name_filter(name)).await?;
        let now = self.last_update();
        if let Some(name) = name
            && nodes.is_empty()
        {
            // Slurm-web looks for these words, with the status 200.
            return Err(Problem::new(0, format!("Failure to query node {name}")));
        }
        self.build_answer(move |shown| {
            json!({"nodes": nodes.iter().map(|view| objects::node(view, shown)).collect::<Value>(), "last_update": now})
        })
        .await
    }

    pub(super) async fn update_nodes(&mut self, name: Option<&str>, body: Value) -> RestResult {
        let failure = format!("Failure to update node {}", name.unwrap_or("list"));
        let name = name.map(str::to_owned);
        let acts =
            self.parse_body(move |context, warnings| update::nodes(name.as_deref(), body, context, warnings)).await?;
        self.apply_or_fail(acts, failure).await
    }

    /// Carries out acts, and reports a refusal with the description `failure`.
    async fn apply_or_fail(&self, acts: Vec<Act>, failure: String) -> RestResult {
        match self.apply_acts(acts).await? {
            Some(refusal) => Err(Problem::refused(&refusal, Operation::Change, failure)),
            None => Ok(Answer::default().into()),
        }
    }

    pub(super) async fn partitions(&self, name: Option<&str>) -> RestResult {
        if self.is_unchanged()? {
            return Ok(Answer::unchanged().into());
        }
        let mut all = self.service.partitions(&self.request.caller, &name_filter(name)).await?;
        let now = self.last_update();
        if let Some(name) = name
            && all.is_empty()
        {
            return Err(Problem::invalid(format!("Unable to find partition {name}")));
        }
        let sees_hidden =
            name.is_some() || self.wants_all()? || is_operator(&self.service.view(), self.request.caller.identity());
        all.retain(|view| sees_hidden || !view.partition.hidden);
        let nodes = self.service.nodes(&self.request.caller, &[]).await?;
        self.build_answer(move |_| {
            let partitions: Value = all.iter().map(|view| objects::partition(view, &nodes)).collect();
            json!({"partitions": partitions, "last_update": now})
        })
        .await
    }

    pub(super) async fn reservations(&self, name: Option<&str>) -> RestResult {
        let mut all = self.service.reservations(&self.request.caller).await?;
        all.retain(|view| name.is_none_or(|name| view.reservation.name == name));
        if let Some(name) = name
            && all.is_empty()
        {
            return Err(Problem::invalid(format!("Unable to find reservation {name}")));
        }
        let all: Value = all.iter().map(objects::reservation).collect();
        Ok(Answer::of(json!({"reservations": all, "last_update": self.last_update()})).into())
    }

    /// Creates or updates reservations up to the first refusal, and answers with those that succeeded.
    pub(super) async fn reserve(&mut self, body: Value) -> RestResult {
        let existing = self.service.reservations(&self.request.caller).await?;
        let acts =
            self.parse_body(move |context, warnings| reservation::acts(body, &existing, context, warnings)).await?;
        let mut names = Vec::new();
        let mut answer = Answer::default();
        for act in acts {
            let changed = if let Act::UpdateReservation { name, .. } = &act { Some(name.clone()) } else { None };
            match self.service.act(&self.request.caller, act).await? {
                Outcome::Refused(refusal) => {
                    answer.errors.push(Problem::refused(
                        &refusal,
                        Operation::Change,
                        "Error creating or updating reservation",
                    ));
                    break;
                }
                Outcome::Reserved { name } => names.push(name),
                _ => names.extend(changed),
            }
        }
        let all = self.service.reservations(&self.request.caller).await?;
        let made = all.iter().map(|view| &view.reservation).filter(|reservation| names.contains(&reservation.name));
        answer.fields.insert("reservations".to_owned(), made.map(objects::reservation_description).collect());
        Ok(answer.into())
    }

    pub(super) async fn delete_reservation(&self, name: &str) -> RestResult {
        self.apply_or_fail(
            vec![Act::DeleteReservation { name: name.to_owned() }],
            format!("Error deleting reservation {name}"),
        )
        .await
    }
}
