//! Draws the changes of `sacctmgr`.

use gpun_core::{
    Command,
    accounting::{
        AdminLevel, AssociationChange, Change, Edit, Fairshare, Limit, PreemptMode, QosChange, QosFlag, QosListChange,
        Rule, Tres, change::AssociationKey, limit::LimitEdit,
    },
    command::{Act, Identity},
};

use super::{ACCOUNTS, Draw, PARTITIONS, QOS, USERS};

/// Returns the command that adds a lab with two users, of whom one is its coordinator.
pub(super) fn first_accounts() -> Command {
    let lab = || ACCOUNTS[0].to_owned();
    let mut changes = vec![
        Change::Found,
        Change::AddQos { name: QOS[1].to_owned() },
        Change::AddAccount { name: lab(), description: lab(), organization: lab(), parent: None },
    ];
    for (name, uid) in [USERS[1], USERS[2]] {
        let place = AssociationKey { account: lab(), user: Some(name.to_owned()), partition: None };
        changes.extend([Change::AddUser { name: name.to_owned(), uid: Some(uid) }, Change::AddAssociation { place }]);
    }
    changes.push(Change::AddCoordinator { account: lab(), user: USERS[1].0.to_owned() });
    Command::Act { who: Identity::ROOT, act: Act::Account(changes) }
}

impl Draw<'_> {
    pub(super) fn accounting_change(&self) -> Change {
        let account = || self.name(ACCOUNTS);
        variant!(self, Change {
            1 Found => Change::Found,
            2 AddAccount => Change::AddAccount {
                name: account(),
                description: self.text(),
                organization: self.text(),
                parent: self.maybe(60, account),
            },
            3 AddUser => Change::AddUser { name: self.user(), uid: self.maybe(80, || self.uid()) },
            4 AddAssociation => Change::AddAssociation { place: self.association() },
            2 AddQos => Change::AddQos { name: self.name(QOS) },
            1 AddCoordinator => Change::AddCoordinator { account: account(), user: self.user() },
            1 RemoveCoordinator => Change::RemoveCoordinator { account: account(), user: self.user() },
            4 ChangeAssociation => Change::ChangeAssociation {
                place: self.association(),
                change: Box::new(self.association_change()),
            },
            1 ChangeAccount => Change::ChangeAccount {
                name: account(),
                description: self.maybe(30, || self.text()),
                organization: None,
                parent: self.maybe(70, account),
            },
            2 ChangeUser => Change::ChangeUser {
                name: self.user(),
                uid: self.maybe(80, || self.uid()),
                default_account: self.maybe(40, account),
                admin: self.maybe(40, || self.one_of([AdminLevel::None, AdminLevel::Operator])),
                default_wckey: self.maybe(10, || self.text()),
            },
            3 ChangeQos => Change::ChangeQos { name: self.name(QOS), change: Box::new(self.qos_change()) },
            1 RemoveAssociation => Change::RemoveAssociation { place: self.association() },
            1 RemoveUser => Change::RemoveUser { name: self.user() },
            1 RemoveAccount => Change::RemoveAccount { name: account() },
            1 RemoveQos => Change::RemoveQos { name: self.name(QOS) },
            1 ResetAssociationUsage => Change::ResetAssociationUsage { place: self.association() },
            1 ResetQosUsage => Change::ResetQosUsage { name: self.name(QOS) },
        })
    }

    fn association(&self) -> AssociationKey {
        AssociationKey {
            account: self.name(ACCOUNTS),
            user: self.maybe(70, || self.user()),
            partition: self.maybe(10, || self.name(PARTITIONS)),
        }
    }

    fn association_change(&self) -> AssociationChange {
        AssociationChange {
            fairshare: self.maybe(30, || self.one_of([Fairshare::Parent, Fairshare::Shares(self.count())])),
            priority: self.edit(self.count()),
            limits: self.list(60, || self.limit()),
            qos: self.qos_list(),
            default_qos: self.edit(self.name(QOS)),
        }
    }

    fn qos_change(&self) -> QosChange {
        let flag =
            || self.one_of([QosFlag::DenyOnLimit, QosFlag::NoDecay, QosFlag::OverPartQos, QosFlag::UsageFactorSafe]);
        QosChange {
            priority: self.maybe(30, || self.count()),
            grace_s: self.maybe(30, || self.count()),
            preempt: self.qos_list(),
            preempt_mode: self.maybe(30, || self.preempt_mode()),
            flags_add: self.list(30, flag),
            flags_remove: self.list(20, flag),
            usage_factor_millionths: self.maybe(20, || self.amount().saturating_mul(10_000)),
            limits: self.list(50, || self.limit()),
            ..QosChange::default()
        }
    }

    pub(super) fn preempt_mode(&self) -> PreemptMode {
        self.one_of([PreemptMode::Cancel, PreemptMode::Requeue, PreemptMode::Suspend, PreemptMode::Checkpoint])
    }

    fn edit<T: Clone>(&self, value: T) -> Edit<T> {
        self.one_of([Edit::Keep, Edit::Keep, Edit::Clear, Edit::To(value)])
    }

    fn qos_list(&self) -> QosListChange {
        let names = || self.list(70, || self.name(QOS));
        variant!(self, QosListChange {
            3 Keep => QosListChange::Keep,
            1 Exactly => QosListChange::Exactly(names()),
            1 Differ => QosListChange::Differ { add: names(), remove: names() },
        })
    }

    fn limit(&self) -> LimitEdit {
        let tres = self.maybe(60, || self.one_of([Tres::Cpu, Tres::Node, Tres::Billing]));
        let rule = match tres {
            Some(_) => self.one_of([Rule::GrpTres, Rule::GrpTresMin, Rule::GrpTresRunMin, Rule::MaxTres]),
            None => self.one_of([Rule::GrpJobs, Rule::GrpWallMin, Rule::MaxSubmit, Rule::MaxWallMin]),
        };
        LimitEdit { limit: Limit { rule, tres }, value: self.maybe(80, || u64::from(self.count()) * 3) }
    }
}
