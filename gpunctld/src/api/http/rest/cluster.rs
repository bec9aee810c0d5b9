//! Nodes, partitions, reservations, and the controller itself.

use gpun_compat::{
    names::error::Doing,
    rest::{
        answer::{Answer, Problem},
        objects, reservation, update,
    },
};
use gpun_core::{
    Outcome,
    authz::{Call, Subject, authorize, is_operator},
    command::Act,
};
use serde_json::{Value, json};

use super::{Answered, Handler};
use crate::api::blocking;

fn listed(name: Option<&str>) -> Vec<String> {
    name.into_iter().map(str::to_owned).collect()
}

impl Handler<'_> {
    /// The leader has answered, whichever controller was asked.
    pub(super) fn ping(&self, root: &str) -> Answer {
        let mut ping = json!({"hostname": self.service.about.host, "responding": true, "latency": 0, "primary": true});
        if root == "slurm" {
            (ping["pinged"], ping["mode"], ping["status"]) = (json!("UP"), json!("primary"), json!("No error"));
        }
        Answer::of(json!({"pings": [ping]}))
    }

    pub(super) async fn diag(&self, root: &str) -> Answered {
        let stats = self.service.stats(&self.request.caller, false)?;
        if root == "slurm" {
            return self.write(move |shown| json!({"statistics": objects::diag(&stats, shown)})).await;
        }
        if authorize(&self.service.view(), &self.request.caller, Call::ManageStats, Subject::Any).is_err() {
            return Ok(Answer::of(json!({"statistics": {}})).failed(Problem::new(2002, "stats query failed")).into());
        }
        Ok(Answer::of(json!({"statistics": objects::db_diag(&stats)})).into())
    }

    pub(super) async fn conf(&self) -> Answered {
        let cluster = self.service.cluster(false).await?;
        self.write(move |shown| objects::conf(&cluster, shown).into()).await
    }

    pub(super) async fn licenses(&self) -> Answered {
        let all: Value = self.service.cluster(false).await?.licenses.iter().map(objects::license).collect();
        Ok(Answer::of(json!({"licenses": all, "last_update": self.now()})).into())
    }

    pub(super) async fn shares(&self) -> Answered {
        let book = self.service.accounting(&self.request.caller).await?;
        let (_slot, views) = self.service.shares(&self.request.caller).await?.entries(|chunk| Ok(chunk.shares));
        let views = blocking(move || views.collect::<Result<Vec<_>, _>>()).await??;
        self.write(move |_| json!({"shares": objects::shares(&views, &book)})).await
    }

    pub(super) async fn nodes(&self, name: Option<&str>) -> Answered {
        if self.is_unchanged()? {
            return Ok(Answer::unchanged().into());
        }
        let (nodes, now) = (self.service.nodes(&listed(name)).await?, self.now());
        if let Some(name) = name.filter(|_| nodes.is_empty()) {
            // Slurm-web looks for these words, with the status 200.
            return Err(Problem::new(0, format!("Failure to query node {name}")));
        }
        self.write(move |shown| {
            json!({"nodes": nodes.iter().map(|view| objects::node(view, shown)).collect::<Value>(), "last_update": now})
        })
        .await
    }

    pub(super) async fn update_nodes(&mut self, name: Option<&str>, body: Value) -> Answered {
        let (failure, name) = (format!("Failure to update node {}", name.unwrap_or("list")), name.map(str::to_owned));
        let acts = self.read(move |context, warnings| update::nodes(name.as_deref(), body, context, warnings)).await?;
        self.change(acts, failure).await
    }

    async fn change(&self, acts: Vec<Act>, failure: String) -> Answered {
        match self.act(acts).await? {
            Some(refusal) => Err(Problem::refused(&refusal, Doing::Change, failure)),
            None => Ok(Answer::default().into()),
        }
    }

    pub(super) async fn partitions(&self, name: Option<&str>) -> Answered {
        if self.is_unchanged()? {
            return Ok(Answer::unchanged().into());
        }
        let (mut all, now) = (self.service.partitions(&listed(name)).await?, self.now());
        if let Some(name) = name.filter(|_| all.is_empty()) {
            return Err(Problem::invalid(format!("Unable to find partition {name}")));
        }
        let sees_hidden =
            name.is_some() || self.wants_all()? || is_operator(&self.service.view(), self.request.caller.identity());
        all.retain(|view| sees_hidden || !view.partition.hidden);
        let nodes = self.service.nodes(&[]).await?;
        self.write(move |_| {
            json!({"partitions": all.iter().map(|view| objects::partition(view, &nodes)).collect::<Value>(), "last_update": now})
        })
        .await
    }

    pub(super) async fn reservations(&self, name: Option<&str>) -> Answered {
        let mut all = self.service.reservations().await?;
        all.retain(|view| name.is_none_or(|name| view.reservation.name == name));
        if let Some(name) = name.filter(|_| all.is_empty()) {
            return Err(Problem::invalid(format!("Unable to find reservation {name}")));
        }
        let all: Value = all.iter().map(objects::reservation).collect();
        Ok(Answer::of(json!({"reservations": all, "last_update": self.now()})).into())
    }

    pub(super) async fn reserve(&mut self, body: Value) -> Answered {
        let existing = self.service.reservations().await?;
        let acts = self.read(move |context, warnings| reservation::acts(body, &existing, context, warnings)).await?;
        let (mut names, mut answer) = (Vec::new(), Answer::default());
        for act in acts {
            let changed = if let Act::UpdateReservation { name, .. } = &act { Some(name.clone()) } else { None };
            match self.service.act(&self.request.caller, act).await? {
                Outcome::Refused(refusal) => {
                    answer.errors.push(Problem::refused(
                        &refusal,
                        Doing::Change,
                        "Error creating or updating reservation",
                    ));
                    break;
                }
                Outcome::Reserved { name } => names.push(name),
                _ => names.extend(changed),
            }
        }
        let all = self.service.reservations().await?;
        let made = all.iter().map(|view| &view.reservation).filter(|one| names.contains(&one.name));
        answer.fields.insert("reservations".to_owned(), made.map(objects::reservation_description).collect());
        Ok(answer.into())
    }

    pub(super) async fn delete_reservation(&self, name: &str) -> Answered {
        self.change(
            vec![Act::DeleteReservation { name: name.to_owned() }],
            format!("Error deleting reservation {name}"),
        )
        .await
    }
}
