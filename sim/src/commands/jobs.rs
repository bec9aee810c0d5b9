//! Draws submissions, tables of recurring jobs, steps and changes of jobs.

use gpun_core::{
    IndexSet, MemoryMib,
    bounds::check_spec,
    checkpoint::CheckpointOptions,
    client::Client,
    command::{Blob, Identity, JobChange, Submit},
    cron::{NewCronEntry, NewCrontab, Schedule},
    dependency::{Condition, Dependency, DependencyKind},
    depot::{DataAccess, DataFolder, PinnedImage, Workspace},
    job::{Job, Owner},
    mail::{MailEvent, MailOptions},
    spec::{ArrayRequest, GresRequest, JobSpec, LicenseRequest, MemoryRequest, WarnSignal},
    step::{NewStep, StepSpec},
    training::Resumption,
};

use super::{ACCOUNTS, Draw, NODES, PARTITIONS, QOS, RESERVATIONS};

impl Draw<'_> {
    pub(super) fn submission(&self, owner: Owner) -> Submit {
        let digests = [self.digest(), self.digest()];
        Submit {
            request: self.request_id(),
            owner,
            spec: self.valid_spec(),
            script: digests[0],
            environment: digests[1],
            blobs: digests.map(|digest| Blob { digest, bytes: digest.0.to_vec() }).into(),
            components: self.list(15, || self.maybe(40, || self.valid_spec()).unwrap_or_default()),
            submitter: self.maybe(5, || 0),
        }
    }

    fn valid_spec(&self) -> JobSpec {
        std::iter::repeat_with(|| self.spec()).find(|spec| check_spec(spec).is_ok()).unwrap_or_default()
    }

    fn spec(&self) -> JobSpec {
        let is_sealed = self.percent(20);
        // Some faults need several rare values in one request.
        let is_unusual = self.percent(25);
        let array =
            || ArrayRequest { tasks: IndexSet::first_n(self.below(5)), max_running: self.maybe(30, || self.count()) };
        JobSpec {
            name: self.name(["train", "test"]),
            work_dir: "/work".to_owned(),
            partitions: self.list(40, || self.name(PARTITIONS)),
            account: if is_unusual { Some(self.text()) } else { self.maybe(25, || self.name(ACCOUNTS)) },
            qos: self.maybe(15, || self.name(QOS)),
            time_limit: self.maybe(60, || self.time_limit()),
            time_min: self.maybe(5, || self.time_limit()),
            begin: self.maybe(5, || self.moment()),
            deadline: self.maybe(8, || self.moment()),
            nodes_min: self.maybe(25, || self.count()),
            ntasks: self.maybe(20, || self.count()),
            cpus_per_task: self.maybe(10, || self.count()),
            memory: self.maybe(15, || MemoryRequest::PerCpu(MemoryMib(self.amount()))).unwrap_or_default(),
            gres: self.gpus(20),
            node_list: self.list(5, || self.name(NODES)),
            exclusive: self.percent(8),
            exclusive_user: self.percent(3),
            hold: self.percent(5),
            priority: self.maybe(5, || self.below(3)),
            requeue: self.maybe(15, || self.percent(50)),
            no_kill: self.maybe(5, || true),
            warn: self.maybe(10, || WarnSignal { signal: 10, before_s: self.count(), batch_only: true }),
            array: self.maybe(15, array),
            reservation: self.maybe(4, || self.name(RESERVATIONS)),
            dependency: self.maybe(15, || self.dependency()),
            kill_on_invalid_dep: self.maybe(30, || true),
            licenses: self.licenses(8),
            client: self.maybe(10, || self.one_of([Client::Srun, Client::Salloc, Client::Nobody])),
            checkpoint: self.maybe(if is_unusual { 90 } else { 25 }, || self.checkpoint_options()),
            prefer_home: self.percent(10),
            mail: self.maybe(15, || self.mail()),
            image: is_sealed.then(|| Box::new(self.image())),
            container_image: is_sealed.then(|| "python".to_owned()),
            workspace: is_sealed.then(|| Box::new(self.workspace())),
            session: self.percent(8),
            resume: self.maybe(4, || Box::new(self.resumption())),
            is_rehearsal: self.percent(3),
            ..JobSpec::default()
        }
    }

    pub(super) fn job_change(&self) -> JobChange {
        JobChange {
            name: self.maybe(8, || self.name(["train", "test"])),
            time_limit: self.maybe(12, || self.time_limit()),
            time_min: self.maybe(4, || self.time_limit()),
            end_time: self.maybe(4, || self.moment()),
            begin: self.maybe(4, || self.moment()),
            deadline: self.maybe(4, || self.moment()),
            partitions: self.maybe(8, || self.list(90, || self.name(PARTITIONS))),
            priority: self.maybe(8, || self.below(3)),
            nice: self.maybe(4, || self.one_of([i32::MIN, -1, 1, i32::MAX])),
            node_list: self.maybe(4, || self.list(80, || self.name(NODES))),
            requeue: self.maybe(20, || self.percent(30)),
            array_max_running: self.maybe(4, || self.count()),
            nodes_min: self.maybe(10, || self.count()),
            ntasks: self.maybe(4, || self.count()),
            ntasks_per_node: self.maybe(4, || self.count()),
            cpus: self.maybe(4, || self.count()),
            memory_per_node: self.maybe(4, || MemoryMib(self.amount())),
            account: self.maybe(8, || self.name(ACCOUNTS)),
            qos: self.maybe(8, || self.name(QOS)),
            dependency: self.maybe(8, || self.dependency()),
            licenses: self.maybe(4, || self.licenses(70)),
            gres: self.maybe(4, || self.gpus(70)),
            reservation: self.maybe(4, || self.name(RESERVATIONS)),
            mail_events: self.maybe(4, || self.mail()),
            ..JobChange::default()
        }
    }

    pub(super) fn crontab(&self) -> NewCrontab {
        let owner = self.owner();
        let entry = || NewCronEntry {
            lines: vec![self.below(3)],
            digest: self.digest(),
            schedule: Schedule { minutes: self.maybe(20, || self.amount()), ..Schedule::default() },
            submit: self.submission(owner.clone()),
        };
        let who = Identity { uid: owner.uid, gid: owner.gid };
        NewCrontab { uid: owner.uid, who, text: self.text().into(), zone: self.zone(), entries: self.list(85, entry) }
    }

    pub(super) fn step(&self) -> NewStep {
        let spec = StepSpec {
            name: self.text(),
            ntasks: self.maybe(30, || self.count()),
            nodes: self.maybe(20, || self.count()),
            exact: self.percent(30),
            overlap: self.percent(30),
            gres: self.gpus(10),
            ends_job: self.maybe(15, || self.percent(50)),
            beside: self.maybe(10, || self.below(3)),
            ..StepSpec::default()
        };
        NewStep { job: self.job_id(Job::holds_resources), request: self.request_id(), spec, token: self.digest() }
    }

    pub(super) fn checkpoint_options(&self) -> CheckpointOptions {
        CheckpointOptions {
            every_s: self.amount(),
            training: self.percent(50),
            best: self.percent(25),
            total_s: self.maybe(20, || self.amount()).unwrap_or(0),
            ..CheckpointOptions::default()
        }
    }

    pub(super) fn data_folder(&self) -> DataFolder {
        DataFolder { path: "/data".to_owned(), list: self.digest(), bytes: self.amount(), access: DataAccess::ReadOnly }
    }

    fn workspace(&self) -> Workspace {
        Workspace {
            porter: self.name(NODES),
            location: self.maybe(80, || self.digest()),
            list: self.maybe(80, || self.digest()),
            folders: self.list(20, || self.data_folder()),
            ..Workspace::default()
        }
    }

    fn image(&self) -> PinnedImage {
        let is_there = self.percent(80);
        PinnedImage { digest: self.digest(), bytes: 1, architectures: Vec::new(), is_sent: false, is_there, cuda: None }
    }

    fn resumption(&self) -> Resumption {
        let job = self.job_id(|job| job.training.is_some());
        Resumption { seed: 1, was_interrupted: self.percent(50), ..Resumption::of(job) }
    }

    fn dependency(&self) -> Dependency {
        use DependencyKind::{After, AfterAny, AfterCorr, AfterNotOk, AfterOk, Singleton};
        let kind = || self.one_of([After, AfterAny, AfterOk, AfterNotOk, AfterCorr, Singleton]);
        let condition = || Condition { delay_min: self.below(2), ..Condition::new(kind(), self.job_id(|_| true)) };
        Dependency { conditions: self.list(90, condition), any: self.percent(30) }
    }

    fn gpus(&self, chance: u32) -> Vec<GresRequest> {
        self.list(chance, || GresRequest { name: "gpu".to_owned(), kind: None, count: self.count(), bare: false })
    }

    fn licenses(&self, chance: u32) -> Vec<LicenseRequest> {
        self.list(chance, || LicenseRequest { name: self.name(["matlab"]), count: self.maybe(50, || self.count()) })
    }

    fn mail(&self) -> MailOptions {
        let event = || self.one_of([MailEvent::Begin, MailEvent::End, MailEvent::Requeue, MailEvent::Time50]);
        MailOptions { on: self.list(90, event), each_task: self.percent(30), ..MailOptions::default() }
    }
}
