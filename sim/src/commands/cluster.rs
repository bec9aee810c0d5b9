//! Draws settings, nodes, partitions and reservations, and changes of them.

use gpun_core::{
    Command, IndexSet, MemoryMib,
    accounting::Tres,
    checkpoint::{CheckpointOptions, EvictionNotice},
    command::{NodeChange, NodeSettings, PartitionChange},
    node::{GresInventory, Inventory},
    partition::{Partition, PartitionState},
    preempt::{PreemptRules, PreemptType},
    priority::{Billing, ResetPeriod, Weights},
    reboot::RebootRequest,
    reservation::{Reservation, ReservationChange, ReservationFlag},
    settings::{Enforce, License, PrivateData, Settings},
};

use super::{ACCOUNTS, Draw, NODES, PARTITIONS, QOS, RESERVATIONS};

impl Draw<'_> {
    pub(super) fn configuration(&self) -> Command {
        let weights = || Weights { usage_reset: self.maybe(40, || ResetPeriod::Daily), ..Weights::default() };
        let by = self.one_of([PreemptType::Qos, PreemptType::Partition]);
        let settings = Settings {
            config_digest: Some(self.digest()),
            min_job_age_s: self.below(600).into(),
            def_mem_per_cpu: Some(MemoryMib(100)),
            operators: self.list(10, || self.uid()),
            launch_faults_max: 2,
            max_job_id: if self.percent(30) { 25 } else { Settings::default().max_job_id },
            licenses: self.maybe(80, || License { name: "matlab".to_owned(), total: 3 }).into_iter().collect(),
            enforce: Enforce {
                associations: self.percent(20),
                limits: self.percent(70),
                qos: self.percent(20),
                safe: self.percent(10),
            },
            user_saved_max: self.maybe(20, || self.amount()),
            mail: true,
            requeue_exit: self.list(20, || 1).into_iter().collect(),
            requeue_exit_hold: self.list(20, || 2).into_iter().collect(),
            no_requeue: self.percent(15),
            priority: self.maybe(50, weights).map(Box::new),
            preempt: self.maybe(70, || PreemptRules { by, mode: self.preempt_mode(), exempt_s: 0 }),
            private_data: self.list(10, || PrivateData::Jobs),
            ..Settings::default()
        };
        let default = self.one_of(PARTITIONS);
        let partitions = PARTITIONS.map(|name| Partition {
            is_default: name == default,
            priority_tier: Some(self.below(3)),
            qos: self.maybe(20, || self.name(QOS)),
            ..Partition::all_nodes(name)
        });
        Command::Configure { settings: Box::new(settings), partitions: partitions.into() }
    }

    pub(super) fn registration(&self, name: String) -> Command {
        let cpus = self.one_of([2, 4, 4, 8]);
        let eviction = || EvictionNotice {
            since: self.moment(),
            until: self.maybe(50, || self.moment()),
            uid: self.uid(),
            reason: self.text(),
            gpus: IndexSet::new(),
        };
        let inventory = Inventory {
            cpus,
            boards: 1,
            sockets: 1,
            cores_per_socket: cpus,
            threads_per_core: 1,
            memory: MemoryMib(2000),
            gres: vec![GresInventory { name: "gpu".to_owned(), kind: None, count: self.below(4), files: Vec::new() }],
            taken_back: self.maybe(10, eviction).map(Box::new),
            lab: self.maybe(20, || self.name(ACCOUNTS)),
            boot: Some(self.below(2).into()),
            has_depot: true,
            seals: true,
            fetches_ahead: self.percent(50),
            runs_projects: true,
            saves_trainings: true,
            resumes_trainings: true,
            expects_jobs: true,
            fetches_saves: true,
            ..Inventory::default()
        };
        Command::RegisterNode { name, inventory: Box::new(inventory) }
    }

    pub(super) fn node_change(&self) -> NodeChange {
        let reason = self.text();
        variant!(self, NodeChange {
            1 Drain => NodeChange::Drain { reason },
            12 Resume => NodeChange::Resume,
            1 Down => NodeChange::Down { reason },
            1 Undrain => NodeChange::Undrain,
            1 Fail => NodeChange::Fail { reason },
            1 Reason => NodeChange::Reason { reason },
            1 Set => NodeChange::Set(Box::new(NodeSettings { weight: Some(self.count()), ..NodeSettings::default() })),
            1 Idle => NodeChange::Idle,
            1 Reboot => NodeChange::Reboot(Box::new(RebootRequest { is_asap: self.percent(50), ..Default::default() })),
            1 CancelReboot => NodeChange::CancelReboot,
        })
    }

    pub(super) fn partition_change(&self) -> PartitionChange {
        use PartitionState::{Down, Drain, Inactive, Up};
        PartitionChange {
            state: self.maybe(30, || self.one_of([Up, Up, Up, Down, Drain, Inactive])),
            max_time: self.maybe(10, || self.time_limit()),
            default_time: self.maybe(20, || self.time_limit()),
            is_default: self.maybe(20, || self.percent(80)),
            nodes_add: self.list(20, || self.name(NODES)),
            nodes_remove: self.list(10, || self.name(NODES)),
            priority_tier: self.maybe(20, || self.count()),
            deny_accounts: self.maybe(10, || self.list(50, || self.name(ACCOUNTS))),
            preempt_mode: self.maybe(20, || self.preempt_mode()),
            grace_s: self.maybe(20, || self.count()),
            billing: self.maybe(20, || Billing(vec![(Tres::Cpu, self.amount())])),
            qos: self.maybe(20, || self.name(QOS)),
            checkpoint: self.maybe(20, || CheckpointOptions {
                training: false,
                total_s: 0,
                ..self.checkpoint_options()
            }),
            ..PartitionChange::default()
        }
    }

    pub(super) fn reservation(&self) -> Reservation {
        let (users, uids) = self.list(95, || (self.user(), self.uid())).into_iter().unzip();
        let start = self.moment();
        Reservation {
            name: self.name(RESERVATIONS),
            start,
            end: if self.percent(80) { start.plus_s(3600) } else { self.moment() },
            nodes: self.list(80, || self.name(NODES)),
            users,
            uids,
            accounts: self.list(20, || self.name(ACCOUNTS)),
            flags: self
                .list(70, || self.one_of([ReservationFlag::Maint, ReservationFlag::Daily, ReservationFlag::Flex])),
            node_count: self.maybe(10, || self.count()),
            ..Reservation::default()
        }
    }

    pub(super) fn reservation_change(&self) -> ReservationChange {
        let Reservation { start, end, nodes, users, uids, accounts, flags, .. } = self.reservation();
        ReservationChange {
            start: self.maybe(30, || start),
            end: self.maybe(30, || end),
            duration_s: self.maybe(30, || self.amount()),
            nodes: self.maybe(30, || nodes),
            users: self.maybe(30, || users.into_iter().zip(uids).collect()),
            accounts: self.maybe(30, || accounts),
            flags: self.maybe(30, || flags),
        }
    }
}
