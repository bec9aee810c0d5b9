//! `sacctmgr show events`: when nodes were down or drained.

use gpun_core::{
    TimeMs,
    audit::{NodeEvent, Outage},
};

use super::{
    EarlyExit, passes_filter,
    period::Period,
    show::TableOptions,
    table::{self, ChosenColumn, Column},
    words::{Word, clauses, unknown_condition},
};
use crate::{
    option::Context,
    text::{hostlist::Hostlist, memory, moment, time},
};

#[derive(Clone, Copy)]
enum Field {
    Cluster,
    ClusterNodes,
    Duration,
    End,
    Event,
    EventRaw,
    Node,
    Reason,
    Start,
    State,
    StateRaw,
    Tres,
    User,
}

const COLUMNS: &[Column<Field>] = &[
    Column { name: "Clusters", least: 2, head: "Cluster", width: 10, key: Field::Cluster },
    Column { name: "ClusterNodes", least: 8, head: "Cluster Nodes", width: 20, key: Field::ClusterNodes },
    Column { name: "Duration", least: 2, head: "Duration", width: 13, key: Field::Duration },
    Column { name: "End", least: 2, head: "TimeEnd", width: 19, key: Field::End },
    Column { name: "TimeEnd", least: 5, head: "TimeEnd", width: 19, key: Field::End },
    Column { name: "Event", least: 2, head: "Event", width: 7, key: Field::Event },
    Column { name: "EventRaw", least: 6, head: "EventRaw", width: 8, key: Field::EventRaw },
    Column { name: "NodeName", least: 1, head: "NodeName", width: -15, key: Field::Node },
    Column { name: "Reason", least: 1, head: "Reason", width: 30, key: Field::Reason },
    Column { name: "Start", least: 3, head: "TimeStart", width: 19, key: Field::Start },
    Column { name: "TimeStart", least: 5, head: "TimeStart", width: 19, key: Field::Start },
    Column { name: "State", least: 4, head: "State", width: 6, key: Field::State },
    Column { name: "StateRaw", least: 6, head: "StateRaw", width: 8, key: Field::StateRaw },
    Column { name: "TRES", least: 2, head: "TRES", width: 20, key: Field::Tres },
    Column { name: "Users", least: 1, head: "User", width: 10, key: Field::User },
];

/// The conditions and the format of the command. An empty list lets every event pass.
#[derive(Default)]
pub struct EventQuery {
    pub period: Period,
    nodes: Option<Hostlist>,
    clusters: Vec<String>,
    kinds: Vec<String>,
    states: Vec<String>,
    users: Vec<String>,
    reasons: Vec<String>,
    is_only_open: bool,
    is_all_time: bool,
    format: Option<String>,
    columns: Vec<ChosenColumn<Field>>,
}

impl EventQuery {
    /// Parses the words after the entity. As in Slurm, the period begins yesterday unless they say otherwise.
    pub fn parse(words: &[String], context: &Context<'_>) -> Result<Self, EarlyExit> {
        let mut query = Self::default();
        for word in clauses(words).condition {
            query.read(&word, context)?;
        }
        if query.period.start.is_none() && !query.is_all_time {
            let today_s = moment::parse_past("today", context.now_s, context.zone).unwrap_or(context.now_s);
            query.period.start = Some(TimeMs(today_s.saturating_sub(86_400).max(0).cast_unsigned() * 1000));
        }
        let format = query.format.as_deref().unwrap_or("Cluster,NodeName,Start,End,State,Reason,User");
        query.columns = table::choose(COLUMNS, format)?;
        Ok(query)
    }

    fn read(&mut self, word: &Word, context: &Context<'_>) -> Result<(), EarlyExit> {
        let flag = if word.key.is_empty() { word.value.to_lowercase() } else { String::new() };
        if flag == "all_time" || flag == "all_clusters" {
            self.is_all_time |= flag == "all_time";
        } else if word.key.is_empty() || word.is("events", 2) {
            for name in word.names() {
                let kind = ["cluster", "node"].into_iter().find(|kind| kind.starts_with(&name));
                let unknown = format!(" Unknown event type: '{name}'  Valid events are Cluster and Node.\n");
                self.kinds.push(kind.ok_or_else(|| EarlyExit::err(unknown))?.to_owned());
            }
        } else if word.is("format", 1) {
            self.format = Some(word.value.clone());
        } else if word.is("nodes", 1) {
            self.nodes = Some(Hostlist::parse(&word.value).map_err(|_| unknown_condition(word))?);
        } else if word.is("condflags", 2) && word.value.eq_ignore_ascii_case("open") {
            self.is_only_open = true;
        } else if word.is("clusters", 1) {
            self.clusters.extend(word.names());
        } else if word.is("states", 5) {
            self.states.extend(word.names());
            if let Some(state) = self.states.iter().find(|state| !["down", "drain", "fail"].contains(&state.as_str())) {
                return Err(EarlyExit::err(format!(
                    "Invalid state: {state}\nValid node states are: DRAIN FAIL DOWN\n"
                )));
            }
        } else if word.is("users", 1) {
            self.users.extend(word.names());
        } else if word.is("reason", 1) {
            self.reasons.extend(word.names());
        } else if !self.period.read(word, context)? {
            return Err(unknown_condition(word));
        }
        Ok(())
    }

    fn selects(&self, event: &NodeEvent, cluster: &str) -> bool {
        let user = event.person.as_ref().map(|person| person.name.to_lowercase()).unwrap_or_default();
        let reason = event.reason.to_lowercase();
        self.nodes.as_ref().is_none_or(|nodes| nodes.contains(&event.node))
            && passes_filter(&self.clusters, &cluster.to_lowercase())
            && passes_filter(&self.kinds, "node")
            && passes_filter(&self.states, &state(event).0.to_lowercase())
            && passes_filter(&self.users, &user)
            && (self.reasons.is_empty() || self.reasons.iter().any(|part| reason.contains(part)))
            && !(self.is_only_open && event.end.is_some())
    }

    pub fn print(&self, events: &[NodeEvent], cluster: &str, look: TableOptions, context: &Context<'_>) -> String {
        let mut selected: Vec<_> = events.iter().filter(|event| self.selects(event, cluster)).collect();
        selected.sort_by_key(|event| event.start);
        let now = TimeMs(context.now_s.cast_unsigned() * 1000);
        table::print(&self.columns, selected, look.style, !look.bare, |event, field| match field {
            Field::Cluster => cluster.to_owned(),
            Field::ClusterNodes => String::new(),
            Field::Duration => time::long(event.end.unwrap_or(now).since_s(event.start)),
            Field::Start => Period::show(event.start, context),
            Field::End => event.end.map_or_else(|| "Unknown".to_owned(), |end| Period::show(end, context)),
            Field::Event => "Node".to_owned(),
            Field::EventRaw => "2".to_owned(),
            Field::Node => event.node.clone(),
            Field::Reason => event.reason.clone(),
            Field::State => state(event).0.to_owned(),
            Field::StateRaw => state(event).1.to_string(),
            Field::Tres => {
                let gpus = if event.gpus > 0 { format!("gres/gpu={},", event.gpus) } else { String::new() };
                format!("billing={0},cpu={0},{gpus}mem={1}", event.cpus, memory::exact(event.memory_mib))
            }
            Field::User => match &event.person {
                Some(person) => format!("{}({})", person.name, person.uid.unwrap_or_default()),
                None => "owner".to_owned(),
            },
        })
    }
}

/// Returns Slurm's name and number for the node's state.
fn state(event: &NodeEvent) -> (&'static str, u32) {
    match event.outage {
        Outage::Down => ("DOWN", 1),
        Outage::Fail => ("FAIL", 8194),
        _ => ("DRAIN", 514),
    }
}
