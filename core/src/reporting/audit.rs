//! The audit trail, and the periods in which nodes were out of service (ADR 0083).
//!
//! Both are in the mirror only. The leader describes a call in an [`AuditRecord`], and applying that stores an
//! [`AuditEntry`] for each of its actions.

use minicbor::{Decode, Encode};

use crate::{
    State, TimeMs,
    authz::{Call, Caller},
    job::Owner,
    node::{Liveness, Node, NodeMark},
};

/// The longest name, action or subject, in bytes. A longer one is cut.
const NAME_MAX_BYTES: usize = 200;
/// The longest change or reason.
const TEXT_MAX_BYTES: usize = 1000;
/// Stands for a person in the index, and leads to the changes of accounting. No person has this name.
pub const TRANSACTIONS: &str = "";

/// A person as she was known at the time. The entry outlasts her account.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct AuditPerson {
    /// The user id in digits if no name is known.
    #[n(0)]
    pub name: String,
    #[n(1)]
    pub uid: Option<u32>,
}

impl AuditPerson {
    pub fn new(name: &str, uid: Option<u32>) -> Self {
        Self { name: name.to_owned(), uid }
    }

    pub fn of_uid(state: &State, uid: u32) -> Self {
        match state.present_person(uid) {
            Some(person) => Self::new(&person.name, Some(uid)),
            None if uid == 0 => Self::new("root", Some(0)),
            None => Self::new(&uid.to_string(), Some(uid)),
        }
    }

    pub fn of_owner(owner: &Owner) -> Self {
        Self { name: owner.name().map_or_else(|| owner.uid.to_string(), str::to_owned), uid: Some(owner.uid) }
    }
}

/// Who made a call, and from where.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(map)]
pub struct Actor {
    /// `None` for a daemon, and for a caller who was not identified.
    #[n(0)]
    pub person: Option<AuditPerson>,
    /// The kind of caller, which says how far `person` can be believed.
    #[n(1)]
    pub via: String,
    /// A name or an address.
    #[n(2)]
    pub machine: String,
}

impl Actor {
    pub fn without_person(via: &str, machine: &str) -> Self {
        Self { person: None, via: via.to_owned(), machine: machine.to_owned() }
    }

    /// `origin` is where the connection comes from. It counts only if no machine vouches for the caller.
    pub fn of(state: &State, caller: &Caller, origin: &str) -> Self {
        let via = match caller {
            Caller::User(_) | Caller::LoginNode { .. } => "command",
            Caller::LentMachine { .. } => "lent machine",
            Caller::SealedJob { .. } => "sealed job",
            Caller::Token(_) => "token",
            Caller::DashboardLogin { lent_machine: None, .. } => "dashboard",
            Caller::DashboardLogin { lent_machine: Some(_), .. } => "dashboard of lent machine",
            Caller::Desk { .. } => "desk",
        };
        let person = match caller.desk_account() {
            // The account's name must not be taken for that of one of the cluster's people.
            Some(account) if caller.bound_account().is_none() => AuditPerson::new(&account.to_string(), None),
            _ => AuditPerson::of_uid(state, caller.uid()),
        };
        Self { person: Some(person), ..Self::without_person(via, caller.machine().unwrap_or(origin)) }
    }
}

/// What a call did, or would have done.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(map)]
pub struct Action {
    /// A verb and its object, such as `cancel job`.
    #[n(0)]
    pub name: String,
    /// Such as `job 7` or `node lab1`.
    #[n(1)]
    pub subject: String,
    /// The person whose job, account or credential the subject is.
    #[n(2)]
    pub person: Option<AuditPerson>,
    #[n(3)]
    pub change: String,
}

impl Action {
    pub fn new(name: &str, subject: impl Into<String>) -> Self {
        Self { name: name.to_owned(), subject: subject.into(), ..Self::default() }
    }

    #[must_use]
    pub fn about(self, person: impl Into<Option<AuditPerson>>) -> Self {
        Self { person: person.into(), ..self }
    }

    #[must_use]
    pub fn with_change(self, change: impl Into<String>) -> Self {
        Self { change: change.into(), ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(index_only)]
pub enum AuditOutcome {
    #[default]
    #[n(0)]
    Done,
    /// The caller lacked the right, or was not identified.
    #[n(1)]
    Refused,
    /// The caller had the right, and the call ended with an error.
    #[n(2)]
    Failed,
}

impl AuditOutcome {
    pub fn name(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Refused => "refused",
            Self::Failed => "failed",
        }
    }
}

/// What the entries of one call have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default, Encode, Decode)]
#[cbor(map)]
pub struct AuditedCall {
    #[n(0)]
    pub actor: Actor,
    /// The [`Call::name`] of its row in the table of rights. It is empty if no row applies.
    #[n(1)]
    pub row: String,
    #[n(2)]
    pub outcome: AuditOutcome,
    #[n(3)]
    pub reason: String,
    /// If this is not 0, the entry stands for so many calls that have no entry of their own.
    #[n(4)]
    pub repeats: u64,
}

impl AuditedCall {
    pub fn new(actor: Actor, call: Option<Call>) -> Self {
        Self { actor, row: call.map(Call::name).unwrap_or_default().to_owned(), ..Self::default() }
    }
}

/// A call that the leader adds to the trail.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(map)]
pub struct AuditRecord {
    #[n(0)]
    pub call: AuditedCall,
    #[n(1)]
    pub actions: Vec<Action>,
    /// The record describes the command before it in the same entry, and is dropped if that is refused.
    #[n(2)]
    pub is_of_previous_command: bool,
}

impl AuditRecord {
    /// Returns a record whose texts are within their limits.
    pub fn new(mut call: AuditedCall, mut actions: Vec<Action>) -> Self {
        cut(&mut call.reason, TEXT_MAX_BYTES);
        let mut names = vec![&mut call.row, &mut call.actor.via, &mut call.actor.machine];
        names.extend(call.actor.person.as_mut().map(|person| &mut person.name));
        for action in &mut actions {
            cut(&mut action.change, TEXT_MAX_BYTES);
            names.extend([&mut action.name, &mut action.subject]);
            names.extend(action.person.as_mut().map(|person| &mut person.name));
        }
        for name in names {
            cut(name, NAME_MAX_BYTES);
        }
        Self { call, actions, is_of_previous_command: false }
    }
}

fn cut(text: &mut String, max_bytes: usize) {
    if text.len() > max_bytes {
        text.truncate(text.floor_char_boundary(max_bytes - '…'.len_utf8()));
        text.push('…');
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct AuditEntry {
    /// Entries are numbered from 1, without gaps.
    #[n(0)]
    pub number: u64,
    #[n(1)]
    pub time: TimeMs,
    #[n(2)]
    pub call: AuditedCall,
    #[n(3)]
    pub action: Action,
}

impl AuditEntry {
    /// Returns whether the entry is a change of accounts, users, associations or qualities of service.
    pub fn is_transaction(&self) -> bool {
        self.call.row == Call::ChangeAccounts.name()
            && self.call.outcome == AuditOutcome::Done
            && self.call.repeats == 0
    }

    /// Returns the person who acted, and the one whom that concerned.
    pub fn people(&self) -> impl Iterator<Item = &AuditPerson> {
        self.call.actor.person.iter().chain(&self.action.person)
    }

    pub fn keys(&self) -> AuditKeys {
        let mut names: Vec<_> = self.people().map(|person| person.name.clone()).collect();
        names.retain(|name| name != TRANSACTIONS);
        names.extend(self.is_transaction().then(|| TRANSACTIONS.to_owned()));
        AuditKeys { number: self.number, time: self.time, names }
    }
}

/// The parts of an entry from which its keys in the mirror are made.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AuditKeys {
    #[n(0)]
    pub(crate) number: u64,
    #[n(1)]
    pub(crate) time: TimeMs,
    #[n(2)]
    pub(crate) names: Vec<String>,
}

/// Returns a key of [`crate::mirror::Table::AuditByTime`] without a `name`, and else one of
/// [`crate::mirror::Table::AuditByPerson`]. It ends with the entry's key. Accounting has names in lower case.
pub fn index_key(name: Option<&str>, time: TimeMs, number: u64) -> Vec<u8> {
    // No UTF-8 text has this byte, so one name's keys never lie among another's.
    let name = name.map(|name| [name.to_lowercase().as_bytes(), &[0xff]].concat()).unwrap_or_default();
    [&name[..], &time.key(), &number.to_be_bytes()].concat()
}

/// What the leader has found to be past its retention time.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, Decode)]
#[cbor(map)]
pub struct AuditDeletion {
    #[n(0)]
    pub entries: Vec<AuditKeys>,
    #[n(1)]
    pub node_events: Vec<NodeEventKey>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Outage {
    #[n(0)]
    Down,
    #[n(1)]
    Drain,
    /// A drain of a node that is about to fail.
    #[n(2)]
    Fail,
    /// The owner has taken the whole machine back.
    #[n(3)]
    TakenBack,
}

/// A period in which a node was down or drained. Those of different kinds can overlap.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub struct NodeEvent {
    #[n(0)]
    pub node: String,
    #[n(1)]
    pub outage: Outage,
    #[n(2)]
    pub reason: String,
    /// `None` for the owner, whose user id means nothing in the cluster.
    #[n(3)]
    pub person: Option<AuditPerson>,
    #[n(4)]
    pub start: TimeMs,
    /// `None` while it lasts.
    #[n(5)]
    pub end: Option<TimeMs>,
    #[n(6)]
    pub cpus: u32,
    #[n(7)]
    pub memory_mib: u64,
    #[n(8)]
    pub gpus: u32,
}

/// A key of [`crate::mirror::Table::NodeEvent`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct NodeEventKey(#[cbor(n(0), with = "minicbor::bytes")] pub(crate) Vec<u8>);

impl NodeEvent {
    /// The key begins with the second of the end. So a machine that changes its mind all the time stores little.
    pub fn key(&self) -> NodeEventKey {
        let second = TimeMs(self.end.unwrap_or(self.start).as_s() * 1000);
        NodeEventKey([&second.key()[..], &[self.outage as u8], self.node.as_bytes()].concat())
    }

    pub(crate) fn is_same_period(&self, other: &Self) -> bool {
        self.outage == other.outage && self.start == other.start && self.reason == other.reason
    }
}

impl State {
    /// Returns the number of the trail's latest entry, or 0.
    pub fn last_audit_number(&self) -> u64 {
        self.meta.last_audit_number.unwrap_or(0)
    }

    /// Returns the events of a node that still last.
    pub fn open_events(&self, node: &Node) -> Vec<NodeEvent> {
        let down = node.down.clone().filter(|_| node.liveness == Liveness::Down);
        let drain = if node.failing { Outage::Fail } else { Outage::Drain };
        let marks = [(Outage::Down, down), (drain, node.drain.clone()), (Outage::TakenBack, node.owners_mark())];
        let mut events = Vec::new();
        for (outage, mark) in marks {
            let Some(NodeMark { mut reason, uid, since }) = mark.filter(|_| !node.dismissed) else { continue };
            cut(&mut reason, NAME_MAX_BYTES);
            let gpus = node.inventory.gres.iter().filter(|gres| gres.name == crate::layout::GPU);
            events.push(NodeEvent {
                node: node.name.clone(),
                outage,
                reason,
                person: (outage != Outage::TakenBack).then(|| AuditPerson::of_uid(self, uid)),
                start: since,
                end: None,
                cpus: node.inventory.cpus,
                memory_mib: node.inventory.memory.0,
                gpus: gpus.fold(0, |sum, gres| gres.count.saturating_add(sum)),
            });
        }
        events
    }

    /// Returns the names that the person called `name` has had, or only that name if the cluster has no record of her.
    pub fn names_of_person(&self, name: &str) -> Vec<String> {
        let mut people = self.recorded_user_ids().flat_map(|uid| self.people_of(uid));
        match people.find(|person| person.name == name) {
            Some(person) => person.earlier_names.iter().chain([&person.name]).cloned().collect(),
            None => vec![name.to_owned()],
        }
    }
}
