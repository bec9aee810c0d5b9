//! Draws commands of every kind, with odd texts and shared user ids.
//!
//! Names and ids come from small sets or from the state, so that most commands find their records. Nodes lie, as a
//! lent one may. Only what the controller itself checks before it proposes, such as a request's size, is always valid.

/// Draws a variant of an enum by weight. A variant without a row does not compile.
macro_rules! variant {
    ($draw:ident, $enum:ident { $($weight:literal $variant:ident => $value:expr,)* }) => {{
        let _has_all_variants = |value: &$enum| match value { $($enum::$variant { .. })|* => {} };
        let mut rest = $draw.below(0 $(+ $weight)*);
        'drawn: loop {
            $(match rest.checked_sub($weight) {
                Some(left) => rest = left,
                None => break 'drawn $value,
            })*
        }
    }};
}

mod accounting;
mod acts;
mod cluster;
mod jobs;
mod reports;

use std::cell::RefCell;

use gpun_core::{
    Command, Digest, JobId, NodeId, RequestId, State, TimeLimit, TimeMs,
    arrival::{Arrival, ExpectedMove},
    audit::{Action, Actor, AuditPerson, AuditRecord, AuditedCall},
    authz::Caller,
    command::Identity,
    cron::{CronUser, ZoneOffsets},
    desks::{Binding, DeskAccount, LabJoin, SignIn},
    gpu_use::{Day, GpuUse, GpuUseByDay},
    history::{RecordDeletion, RecordKey},
    job::{Job, Owner},
    logins::{LoginId, LoginOwner},
};
use gpun_sched::PlanLimits;

use crate::dice::Dice;

/// The first two names have one user id, as after a rename.
const USERS: [(&str, u32); 4] = [("amy", 61001), ("zoe", 61001), ("bob", 61002), ("root", 0)];
const ACCOUNTS: [&str; 3] = ["lab", "course", "root"];
const QOS: [&str; 3] = ["normal", "high", "low"];
const NODES: [&str; 3] = ["n1", "n2", "n3"];
const PARTITIONS: [&str; 2] = ["batch", "side"];
const RESERVATIONS: [&str; 2] = ["exam", "repair"];

/// Returns a random command for a cluster in `state`.
pub fn draw(state: &State, dice: &mut Dice) -> Command {
    Draw { state, dice: RefCell::new(dice) }.command()
}

/// Returns the commands that give an empty state its settings, nodes and first accounts.
pub fn draw_cluster(dice: &mut Dice) -> Vec<Command> {
    let draw = Draw { state: &State::default(), dice: RefCell::new(dice) };
    let nodes = NODES.map(|name| draw.registration(name.to_owned()));
    [draw.configuration()].into_iter().chain(nodes).chain(draw.maybe(70, accounting::first_accounts)).collect()
}

struct Draw<'a> {
    state: &'a State,
    /// The cell lets draws be each other's arguments.
    dice: RefCell<&'a mut Dice>,
}

impl Draw<'_> {
    fn command(&self) -> Command {
        variant!(self, Command {
            30 Submit => Command::Submit(Box::new(self.submission(self.owner()))),
            70 Act => Command::Act { who: self.caller(), act: self.act() },
            30 Place => self.planned(|_| true),
            5 PlaceTogether => self.planned(|command| matches!(command, Command::PlaceTogether(_))),
            5 Preempt => self.planned(|command| matches!(command, Command::Preempt(_))),
            40 Report => self.report(),
            8 CreateStep => Command::CreateStep { who: self.caller(), new: Box::new(self.step()) },
            8 Tick => Command::Tick,
            5 RegisterNode => self.registration(self.name(NODES)),
            1 NodeLost => Command::NodeLost { node: self.node() },
            2 Configure => self.configuration(),
            3 SetCrontab => Command::SetCrontab(Box::new(self.crontab())),
            1 RefreshCrontab => Command::RefreshCrontab {
                user: Box::new(CronUser { owner: self.owner(), is_gone: self.percent(30) }),
                zone: self.zone(),
            },
            1 ForgetHistory => Command::ForgetHistory(self.job(Job::is_over).map(deletion_of).into_iter().collect()),
            1 Join => Command::Join { secret: self.digest(), name: self.name(NODES), key: self.digest() },
            1 TurnBack => Command::TurnBack { to: self.moment() },
            1 TakeLetters => Command::TakeLetters { job: self.job_id(|_| true), through: self.below(4) },
            1 UseControllerNumber => Command::UseControllerNumber { number: self.below(9).into() },
            1 SkipJobNumbers => Command::SkipJobNumbers { count: self.below(9) },
            1 EndLogin => Command::EndLogin { owner: LoginOwner::User(self.uid()), login: self.login() },
            1 ExpectJobs => Command::ExpectJobs { node: self.node(), arrivals: self.arrival().into_iter().collect() },
            1 SignIn => Command::SignIn(Box::new(self.sign_in())),
            1 GoBack => Command::GoBack(self.go_back()),
            1 FetchImage => Command::FetchImage { job: self.job_id(|job| job.spec.image.is_some()), node: self.node() },
            1 RecordGpuUse => Command::RecordGpuUse { node: self.node(), days: self.gpu_use() },
            1 ForgetGpuUse => Command::ForgetGpuUse(vec![(Day::of(self.moment()), self.name(NODES))]),
            1 CompareReplicas => Command::CompareReplicas,
            1 HoldBrokenJob => Command::HoldBrokenJob { job: self.job_id(|_| true), fault: self.text() },
            1 SetUserId => Command::SetUserId { name: self.user(), uid: self.maybe(70, || self.uid()) },
            1 RevokeToken => Command::RevokeToken { user: self.user(), token: self.login() },
            1 Audit => Command::Audit(Box::new(self.audit_record())),
            1 ForgetAudit => Command::ForgetAudit(Box::default()),
        })
    }

    fn audit_record(&self) -> AuditRecord {
        let actor = Actor::of(self.state, &Caller::User(self.caller()), &self.text());
        let action = Action::new(&self.text(), self.text()).about(AuditPerson::new(&self.user(), None));
        let mut record = AuditRecord::new(AuditedCall::new(actor, None), vec![action]);
        record.is_of_previous_command = self.percent(50);
        record
    }

    fn sign_in(&self) -> SignIn {
        let account = DeskAccount::new(&self.name(NODES), self.below(3), "ubuntu");
        match self.below(4) {
            0 => SignIn::AsNewPerson(account, self.user()),
            1 => SignIn::Bind(Binding::new(account, self.uid(), &self.user(), self.maybe(50, || self.moment()))),
            2 => {
                let lab = self.name(ACCOUNTS);
                let mut join = LabJoin::new(self.digest(), &account.machine, self.digest(), &lab, self.digest());
                join.accounts = vec![(account.uid, account.name, self.user())];
                SignIn::WithLab(join)
            }
            _ => SignIn::End(account),
        }
    }

    fn go_back(&self) -> gpun_core::spare::GoBack {
        let job = self.job_id(|job| job.spare().is_some());
        let attempt = self.state.job(job).map(|job| job.attempt).unwrap_or_default();
        gpun_core::spare::GoBack::new(job, attempt, self.node())
    }

    /// Returns a command of the real planner, or a tick if it has none that is wanted.
    fn planned(&self, is_wanted: fn(&Command) -> bool) -> Command {
        let commands = gpun_sched::plan(self.state, self.state.now(), &PlanLimits::default()).take_commands();
        self.among(commands.iter().filter(|command| is_wanted(command))).cloned().unwrap_or(Command::Tick)
    }

    fn gpu_use(&self) -> GpuUseByDay {
        let [measured_ms, owners_ms, guests_ms, metered_ms, energy_mj, guests_mj] = [(); 6].map(|()| self.amount());
        let used = GpuUse { measured_ms, owners_ms, guests_ms, metered_ms, energy_mj, guests_mj };
        [(Day::of(self.moment()), used)].into()
    }

    fn arrival(&self) -> Option<Arrival> {
        let job = self.job(Job::holds_resources)?;
        let expected = ExpectedMove { job: job.id, attempt: job.attempt, since: self.moment() };
        Some(Arrival { expected, source: self.node(), bytes_max: 1000, is_sealed: job.spec.is_sealed() })
    }

    fn below(&self, end: u32) -> u32 {
        (self.dice.borrow_mut().number() % u64::from(end)) as u32
    }

    fn percent(&self, chance: u32) -> bool {
        self.below(100) < chance
    }

    fn maybe<T>(&self, chance: u32, value: impl FnOnce() -> T) -> Option<T> {
        self.percent(chance).then(value)
    }

    /// Returns one or two values with a probability of `chance` percent, and none otherwise.
    fn list<T>(&self, chance: u32, value: impl Fn() -> T) -> Vec<T> {
        (0..self.maybe(chance, || self.one_of([1, 1, 2])).unwrap_or(0)).map(|_| value()).collect()
    }

    fn one_of<T: Clone, const N: usize>(&self, values: [T; N]) -> T {
        values[self.below(N as u32) as usize].clone()
    }

    fn among<T: Copy>(&self, values: impl Iterator<Item = T>) -> Option<T> {
        self.dice.borrow_mut().choose(&values.collect::<Vec<_>>())
    }

    /// Returns a small number, and now and then one at the end of its range.
    fn count(&self) -> u32 {
        if self.percent(4) { self.one_of([0, 1 << 24, u32::MAX]) } else { self.one_of([1, 1, 2, 2, 3]) }
    }

    fn amount(&self) -> u64 {
        if self.percent(4) { self.one_of([0, u64::MAX]) } else { self.below(300).into() }
    }

    fn text(&self) -> String {
        // This letter takes more bytes in lower case.
        let growing = "İ".repeat(400);
        self.one_of(["", " ", "Lab", "a,b\n", "61001", "\0", &growing, &growing]).to_owned()
    }

    fn name<const N: usize>(&self, names: [&str; N]) -> String {
        if self.percent(6) { self.text() } else { self.one_of(names).to_owned() }
    }

    fn user(&self) -> String {
        self.name(USERS.map(|(name, _)| name))
    }

    fn uid(&self) -> u32 {
        self.one_of(USERS).1
    }

    fn owner(&self) -> Owner {
        let (name, uid) = self.one_of(USERS);
        Owner { uid, gid: uid, user: name.to_owned(), ..Owner::default() }
    }

    fn caller(&self) -> Identity {
        let uid = self.maybe(50, || self.uid()).unwrap_or(0);
        Identity { uid, gid: uid }
    }

    /// Returns a job, which is usually one that is wanted.
    fn job(&self, is_wanted: fn(&Job) -> bool) -> Option<&Job> {
        let takes_any = self.percent(10);
        self.among(self.state.jobs().map(|job| &**job).filter(|job| takes_any || is_wanted(job)))
    }

    fn job_id(&self, is_wanted: fn(&Job) -> bool) -> JobId {
        self.job(is_wanted).map_or(JobId(1), |job| job.id)
    }

    fn node(&self) -> NodeId {
        NodeId(self.below(5))
    }

    fn digest(&self) -> Digest {
        Digest([self.below(3) as u8; 32])
    }

    fn request_id(&self) -> RequestId {
        RequestId(u128::from(self.below(self.one_of([8, u32::MAX, u32::MAX, u32::MAX]))).to_be_bytes())
    }

    fn moment(&self) -> TimeMs {
        TimeMs(self.state.now().0.saturating_sub(60_000) + u64::from(self.below(600_000)))
    }

    fn time_limit(&self) -> TimeLimit {
        self.maybe(90, || TimeLimit::Seconds(self.amount())).unwrap_or(TimeLimit::Infinite)
    }

    fn zone(&self) -> ZoneOffsets {
        ZoneOffsets { first_minutes: self.one_of([0, 330, -600]), changes: Vec::new() }
    }

    fn login(&self) -> LoginId {
        LoginId { expires: self.moment(), number: self.amount() }
    }
}

fn deletion_of(job: &Job) -> RecordDeletion {
    RecordDeletion {
        record: RecordKey { job: job.id, ended: job.ended.unwrap_or_default(), restarts: job.restarts },
        uid: job.owner.uid,
        uses: vec![job.script],
        last_uses: vec![job.script],
        array: job.array_id(),
        step_places: 1,
        id_round: job.id_round,
    }
}
