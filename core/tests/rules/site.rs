//! A site with two labs and enforced limits, which applies commands by the rules of a chosen entry version.

use gpun_core::{
    Command, Entry, JobId, Outcome, Refusal, TimeLimit,
    accounting::{
        AssociationChange, Change, Limit, QosChange, QosFlag, QosListChange, Rule, Tres, change::AssociationKey,
        limit::LimitEdit,
    },
    command::{Act, EndKind, Identity, JobEvent, JobReport},
    mirror::Discard,
    partition::Partition,
    settings::{Enforce, Settings},
    spec::JobSpec,
};

use crate::build::*;

pub(super) const NODES: [&str; 2] = ["n1", "n2"];

/// A cluster with the accounts `lab`, its child `team`, and `other`. Alice and Bob are in all three, and Alice
/// coordinates `lab`.
///
/// Commands reach only the state of the world, not its replica or mirror.
#[derive(Clone)]
pub(super) struct Site {
    pub world: World,
    /// The version of the entries that are applied.
    pub version: u16,
}

impl Site {
    pub(super) fn new(version: u16) -> Self {
        let mut site = Self { world: World::bare(), version };
        let enforce = Enforce { associations: true, limits: true, qos: true, safe: false };
        let partitions = vec![
            Partition::all_nodes("batch"),
            Partition { qos: Some("single".into()), is_default: false, ..Partition::all_nodes("debug") },
            Partition { root_only: true, is_default: false, ..Partition::all_nodes("admin") },
        ];
        site.apply(Command::Configure { settings: Box::new(Settings { enforce, ..settings() }), partitions }).unwrap();
        for name in NODES {
            site.apply(Command::RegisterNode { name: name.into(), inventory: Box::new(cpus(64)) }).unwrap();
        }
        site.act(&ROOT, Act::Account(initial_accounts())).unwrap();
        site
    }

    pub(super) fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        let entry = Entry { version: self.version, stamp: self.world.now, commands: vec![command] };
        match self.world.state.apply(entry, &mut Discard).remove(0) {
            Outcome::Refused(refusal) => Err(refusal),
            outcome => Ok(outcome),
        }
    }

    pub(super) fn act(&mut self, who: &Identity, act: Act) -> Result<(), Refusal> {
        let outcome = self.apply(Command::Act { who: who.clone(), act });
        self.world.state.check().unwrap();
        outcome.map(drop)
    }

    /// Makes one change to the accounting records.
    pub(super) fn manage(&mut self, who: &Identity, change: Change) -> Result<(), Refusal> {
        self.act(who, Act::Account(vec![change]))
    }

    pub(super) fn submit(&mut self, who: &Identity, spec: JobSpec) -> Result<JobId, Refusal> {
        let submission = self.world.submission(who, spec);
        submitted(self.apply(Command::Submit(Box::new(submission)))?)
    }

    /// Places a job on as many nodes as it needs.
    pub(super) fn start(&mut self, job: JobId) -> Result<(), Refusal> {
        let nodes = &NODES[..self.world.job(job).spec.nodes_min() as usize];
        self.apply(Command::Place(self.world.placement(job, None, nodes))).map(drop)
    }

    /// Reports an exit with 0 from each node that the job still holds.
    pub(super) fn end(&mut self, job: JobId) {
        let record = self.world.job(job).clone();
        for alloc in record.run.iter().flat_map(|run| run.held()) {
            let event = JobEvent::Ended(ended(self.world.now, EndKind::Exited, EXIT_OK));
            let reports = vec![JobReport { job, attempt: record.attempt, event }];
            self.apply(Command::Report { node: alloc.node, reports }).unwrap();
        }
    }
}

/// Returns the changes that set up the accounts, users and limits of a [`Site`].
fn initial_accounts() -> Vec<Change> {
    let mut changes = vec![add_account("lab", "root"), add_account("team", "lab"), add_account("other", "root")];
    changes.extend(["short", "single", "wide", "urgent"].map(|name| Change::AddQos { name: name.into() }));
    changes.extend([
        deny_over("normal", vec![limit_on(Rule::MaxTres, Tres::Cpu, 4)]),
        deny_over("short", vec![limit(Rule::MaxWallMin, Some(10)), limit(Rule::MaxJobsPerUser, Some(1))]),
        deny_over("single", vec![limit(Rule::MaxSubmitPerUser, Some(1))]),
        deny_over("wide", vec![limit_on(Rule::MinTres, Tres::Node, 2)]),
        modify("root", None, allow_qos(&["short", "single", "wide"])),
        modify("lab", None, set_limit(Rule::MaxWallMin, Some(60))),
        modify("lab", None, set_limit(Rule::GrpSubmit, Some(5))),
        modify("other", None, allow_qos(&["urgent"])),
    ]);
    for user in [&ALICE, &BOB] {
        changes.push(add_user(user));
        changes.extend(
            ["other", "lab", "team"].map(|account| Change::AddAssociation { place: association(account, Some(user)) }),
        );
    }
    changes.push(Change::AddCoordinator { account: "lab".into(), user: user_name(&ALICE) });
    changes
}

/// Returns a request for one task.
pub(super) fn request(account: &str, qos: &str, minutes: u64) -> JobSpec {
    let time_limit = Some(TimeLimit::Seconds(minutes * 60));
    JobSpec { account: Some(account.into()), qos: Some(qos.into()), time_limit, ..JobSpec::default() }
}

pub(super) fn user_name(user: &Identity) -> String {
    format!("u{}", user.uid)
}

pub(super) fn association(account: &str, user: Option<&Identity>) -> AssociationKey {
    AssociationKey { account: account.into(), user: user.map(user_name), partition: None }
}

pub(super) fn add_user(user: &Identity) -> Change {
    Change::AddUser { name: user_name(user), uid: Some(user.uid) }
}

pub(super) fn add_account(name: &str, parent: &str) -> Change {
    Change::AddAccount {
        name: name.into(),
        description: String::new(),
        organization: String::new(),
        parent: Some(parent.into()),
    }
}

pub(super) fn move_account(name: &str, parent: &str) -> Change {
    Change::ChangeAccount { name: name.into(), description: None, organization: None, parent: Some(parent.into()) }
}

pub(super) fn modify(account: &str, user: Option<&Identity>, change: AssociationChange) -> Change {
    Change::ChangeAssociation { place: association(account, user), change: Box::new(change) }
}

pub(super) fn set_limit(rule: Rule, value: Option<u64>) -> AssociationChange {
    AssociationChange { limits: vec![limit(rule, value)], ..AssociationChange::default() }
}

pub(super) fn allow_qos(names: &[&str]) -> AssociationChange {
    let add = names.iter().map(ToString::to_string).collect();
    AssociationChange { qos: QosListChange::Differ { add, remove: Vec::new() }, ..AssociationChange::default() }
}

fn limit(rule: Rule, value: Option<u64>) -> LimitEdit {
    LimitEdit { limit: Limit { rule, tres: None }, value }
}

fn limit_on(rule: Rule, tres: Tres, value: u64) -> LimitEdit {
    LimitEdit { limit: Limit { rule, tres: Some(tres) }, value: Some(value) }
}

/// Returns a change that gives a quality of service these limits, and makes it refuse jobs that exceed them.
fn deny_over(qos: &str, limits: Vec<LimitEdit>) -> Change {
    let change = QosChange { limits, flags_add: vec![QosFlag::DenyOnLimit], ..QosChange::default() };
    Change::ChangeQos { name: qos.into(), change: Box::new(change) }
}
