//! Tests budgets, and that limits count what jobs are really given.

use crate::build::*;
use gpun_core::{
    Command, Digest, Entry, JobId, Outcome, Refusal, RequestId, State, TimeLimit, TimeMs,
    accounting::{
        AssociationChange, Change, ExceededLimit, Limit, QosChange, QosFlag, Rule, Tres, UsageGroup,
        change::AssociationKey, limit::LimitEdit,
    },
    command::{Act, Blob, Identity, JobChange, JobRef, Submit},
    job::{JobState, Owner, Reason},
    mirror::Discard,
    node::{GresInventory, Inventory},
    partition::Partition,
    priority::{Billing, ONE, PriorityFlag, ResetPeriod, Weights},
    session::Obstacle,
    settings::{Enforce, Settings},
    spec::{JobSpec, WarnSignal},
    version,
};

const MINUTE: u64 = 60;
const DAY: u64 = 86_400;
const USER: Identity = Identity { uid: 1000, gid: 1000 };

#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Safe,
    Stopping,
}

fn gpu() -> Tres {
    Tres::Gres { name: "gpu".into(), kind: None }
}

fn edit(rule: Rule, tres: Option<Tres>, value: u64) -> LimitEdit {
    LimitEdit { limit: Limit { rule, tres }, value: Some(value) }
}

fn place_of(account: &str, user: Option<&str>) -> AssociationKey {
    AssociationKey { account: account.into(), user: user.map(Into::into), partition: None }
}

fn limit_account(cluster: &mut Cluster, account: &str, limit: LimitEdit) {
    let change = Box::new(AssociationChange { limits: vec![limit], ..AssociationChange::default() });
    cluster.act(Act::Account(vec![Change::ChangeAssociation { place: place_of(account, None), change }]));
}

/// Returns two nodes of 8 CPUs and 4 GPUs without decay. The users 1000 and 1001 are in `team`, which is below `lab`.
fn site(mode: Mode) -> Cluster {
    let mut cluster = Cluster::uniform(2, gpu_node(8, &[("a100", 4)]));
    cluster.configure(|settings| {
        settings.enforce = Enforce { associations: true, limits: true, qos: false, safe: mode == Mode::Safe };
    });
    set_weights(&mut cluster, no_decay());
    cluster.add_account("lab", 1, None, &[]);
    cluster.add_account("team", 1, Some("lab"), &[(1000, 1), (1001, 1)]);
    cluster
}

/// Returns a [`site`] whose account `lab` has a budget of GPU minutes.
fn site_with_budget(mode: Mode, minutes: u64) -> Cluster {
    let mut cluster = site(mode);
    limit_account(&mut cluster, "lab", edit(Rule::GrpTresMin, Some(gpu()), minutes));
    cluster
}

fn reset(account: &str, user: Option<&str>) -> Act {
    Act::Account(vec![Change::ResetAssociationUsage { place: place_of(account, user) }])
}

fn no_decay() -> Weights {
    Weights { half_life_s: 0, names_default_billing: true, ..Weights::default() }
}

fn set_weights(cluster: &mut Cluster, weights: Weights) {
    cluster.configure(|settings| settings.priority = Some(Box::new(weights)));
}

fn gpu_job(gpus: u32, minutes: u64) -> JobSpec {
    with_gpus(task_job(1, minutes * MINUTE), None, gpus)
}

fn start(cluster: &mut Cluster, spec: JobSpec) -> JobId {
    let job = cluster.submit(spec);
    cluster.run_plan();
    assert_eq!(cluster.job(job).state, JobState::Running, "{:?}", cluster.verdict(job));
    job
}

fn run_for(cluster: &mut Cluster, spec: JobSpec, seconds: u64) {
    let job = start(cluster, spec);
    cluster.advance(seconds);
    cluster.end(job);
}

/// Returns the rule for which a job waits, or `None` if it waits for no limit.
fn holding_rule(cluster: &Cluster, job: JobId) -> Option<Rule> {
    match cluster.verdict(job).reason {
        Reason::Policy(policy) => Some(policy.rule),
        _ => None,
    }
}

fn used_gpu_s(cluster: &Cluster, group: &UsageGroup) -> u64 {
    let reports = cluster.state.usage_reports(cluster.now);
    let mut used = reports.iter().filter(|report| report.group == *group).flat_map(|report| &report.used_s);
    used.find(|(measure, _)| *measure == Some(gpu())).map_or(0, |(_, seconds)| *seconds)
}

fn lab_gpu_s(cluster: &Cluster) -> u64 {
    let lab = cluster.state.book().at(&place_of("lab", None)).unwrap().id;
    used_gpu_s(cluster, &UsageGroup::Association(lab))
}

fn qos_gpu_s(cluster: &Cluster, name: &str) -> u64 {
    used_gpu_s(cluster, &UsageGroup::Qos(cluster.state.book().qos_named(name).unwrap().id))
}

#[test]
fn each_budget_lets_as_many_jobs_start_as_fit() {
    // Each row has a limit, and how many of three jobs start. Each has 1 CPU and 2 GPUs for 10 minutes.
    let rows = [
        (Mode::Stopping, edit(Rule::GrpTresMin, Some(gpu()), 0), 0),
        (Mode::Stopping, edit(Rule::GrpTresMin, Some(gpu()), 1), 3),
        (Mode::Safe, edit(Rule::GrpTresMin, Some(gpu()), 19), 0),
        (Mode::Safe, edit(Rule::GrpTresMin, Some(gpu()), 40), 2),
        (Mode::Stopping, edit(Rule::GrpWallMin, None, 0), 0),
        (Mode::Safe, edit(Rule::GrpWallMin, None, 15), 1),
        (Mode::Stopping, edit(Rule::GrpTresRunMin, Some(gpu()), 19), 0),
        (Mode::Stopping, edit(Rule::GrpTresRunMin, Some(Tres::Cpu), 20), 2),
        // A GPU weighs 8 CPUs, so each job is billed 17 units.
        (Mode::Safe, edit(Rule::GrpTresMin, Some(Tres::Billing), 339), 1),
        (Mode::Stopping, edit(Rule::GrpTres, Some(Tres::Billing), 16), 0),
        (Mode::Stopping, edit(Rule::GrpTres, Some(Tres::Billing), 34), 2),
        // The jobs take none of this resource.
        (Mode::Safe, edit(Rule::GrpTresMin, Some(Tres::License("x".into())), 0), 3),
    ];
    for (mode, limit, starting) in rows {
        for of_qos in [false, true] {
            let mut cluster = site(mode);
            if of_qos {
                cluster.add_qos("q", QosChange { limits: vec![limit.clone()], ..QosChange::default() });
            } else {
                cluster.add_qos("q", QosChange::default());
                limit_account(&mut cluster, "lab", limit.clone());
            }
            let jobs = [(); 3].map(|()| cluster.submit(in_qos("q", gpu_job(2, 10))));
            assert_eq!(cluster.run_plan().placements.len(), starting, "{limit:?}");
            let tres = limit.limit.tres.as_ref().map(Tres::class);
            let reason = Reason::Policy(ExceededLimit { of_qos, rule: limit.limit.rule, tres });
            for job in &jobs[starting..] {
                assert_eq!(cluster.verdict(*job).reason, reason, "{limit:?}");
            }
        }
    }
}

#[test]
fn without_safe_the_jobs_that_use_a_spent_budget_are_stopped() {
    let mut cluster = site_with_budget(Mode::Stopping, 30);
    let on_gpus = [start(&mut cluster, gpu_job(1, 60)), start(&mut cluster, gpu_job(2, 60))];
    let on_cpu = start(&mut cluster, task_job(1, 3600));
    assert_eq!(cluster.state.next_due(), Some(cluster.now.plus_s(10 * MINUTE)));
    let (end, owner) = cluster.state.budget_stop(cluster.job(on_gpus[0]), cluster.now).unwrap();
    assert_eq!((end, owner.to_string().as_str()), (cluster.now.plus_s(10 * MINUTE), "account lab"));
    assert_eq!(cluster.state.budget_stop(cluster.job(on_cpu), cluster.now), None);

    cluster.advance(10 * MINUTE - 1);
    assert_eq!(cluster.job(on_gpus[0]).state, JobState::Running);
    cluster.advance(1);
    for job in on_gpus {
        assert_eq!(cluster.job(job).state, JobState::Timeout);
        assert_eq!(cluster.job(job).reason_text.as_deref(), Some("the budget of account lab is spent"));
        let node = cluster.job(job).run.as_ref().unwrap().allocs[0].node;
        let orders = gpun_core::desired::desired(&cluster.state, node).jobs;
        assert!(orders.iter().all(|order| order.is_over_budget == (order.job != on_cpu)), "{orders:?}");
    }
    assert_eq!(cluster.job(on_cpu).state, JobState::Running);

    cluster.advance(30);
    assert_eq!(lab_gpu_s(&cluster), 30 * MINUTE, "the time that the jobs take to end is not counted");
    let next = cluster.submit(gpu_job(1, 1));
    assert_eq!(holding_rule(&cluster, next), Some(Rule::GrpTresMin));
}

#[test]
fn a_job_is_warned_before_its_budget_ends_and_again_if_that_was_raised() {
    let mut cluster = site_with_budget(Mode::Stopping, 20);
    let warn = WarnSignal { signal: 10, before_s: 120, batch_only: true };
    let job = start(&mut cluster, JobSpec { warn: Some(warn), ..gpu_job(2, 60) });
    assert_eq!(cluster.state.next_due(), Some(cluster.now.plus_s(8 * MINUTE)));
    cluster.advance(8 * MINUTE);
    cluster.advance(MINUTE);
    assert_eq!(cluster.job(job).signals.len(), 1);

    limit_account(&mut cluster, "lab", edit(Rule::GrpTresMin, Some(gpu()), 40));
    cluster.advance(9 * MINUTE);
    assert_eq!(cluster.job(job).signals.len(), 2);
    assert_eq!(cluster.job(job).state, JobState::Running);
    cluster.advance(2 * MINUTE);
    cluster.end(job);
    assert!(cluster.job(job).is_stopped_for_budget());
}

#[test]
fn decay_does_not_feed_the_queue_to_a_spent_budget() {
    let mut cluster = site_with_budget(Mode::Stopping, 60);
    // Usage decays in 256 steps during a half-life, so here every 84 seconds.
    set_weights(&mut cluster, Weights { half_life_s: DAY / 4, ..Weights::default() });
    run_for(&mut cluster, gpu_job(4, 15), 15 * MINUTE);
    let next = cluster.submit(gpu_job(1, 60));
    cluster.advance(2 * MINUTE);
    assert!(lab_gpu_s(&cluster) < 60 * MINUTE);
    assert_eq!(holding_rule(&cluster, next), Some(Rule::GrpTresMin));
    cluster.advance(10 * MINUTE);
    assert_eq!(placed_jobs(&cluster.run_plan()), [next]);
}

#[test]
fn billing_in_a_limit_counts_cpus_until_the_site_sets_weights() {
    for (names_default_billing, units) in [(false, 1), (true, 9)] {
        let mut cluster = site(Mode::Stopping);
        set_weights(&mut cluster, Weights { names_default_billing, ..Weights::default() });
        limit_account(&mut cluster, "lab", edit(Rule::GrpTres, Some(Tres::Billing), units));
        let job = start(&mut cluster, gpu_job(1, 1));
        assert_eq!(cluster.job(job).meter().unwrap().billing, units);
    }
}

#[test]
fn a_node_counts_once_against_a_groups_limit() {
    let mut cluster = site(Mode::Stopping);
    limit_account(&mut cluster, "lab", edit(Rule::GrpTres, Some(Tres::Node), 1));
    let first = cluster.submit(on_nodes(task_job(3, 60), &["n2"]));
    let same_plan = cluster.submit(task_job(3, 60));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{first}=n2:3"), format!("{same_plan}=n2:3")]);

    let later = cluster.submit(task_job(2, 60));
    let too_many = cluster.submit(task_job(2, 60));
    let plan = cluster.run_plan();
    assert_eq!(cluster.starts(&plan), [format!("{later}=n2:2")]);
    assert!(matches!(cluster.verdict(too_many).reason, Reason::Policy(ExceededLimit { rule: Rule::GrpTres, .. })));
}

#[test]
fn a_job_takes_other_nodes_if_the_first_choice_exceeds_a_limit() {
    let a100 = Tres::Gres { name: "gpu".into(), kind: Some("a100".into()) };
    let flexible = JobSpec { nodes_min: Some(1), nodes_max: Some(3), ntasks: None, ..node_job(1, 1, 60) };
    // Each row has a request, a limit on a resource, and the CPUs of the nodes that the job gets.
    let rows = [
        (gpu_job(1, 1), a100.clone(), 0, vec![4]),
        (with_gpus(node_job(2, 1, 60), None, 1), a100, 0, vec![4, 2]),
        (JobSpec { exclusive: true, ..task_job(1, 60) }, Tres::Cpu, 3, vec![2]),
        (flexible, Tres::Node, 1, vec![8]),
    ];
    for (spec, tres, most, expected) in rows {
        let mut cluster = Cluster::with_nodes(vec![
            ("n1", gpu_node(8, &[("a100", 1)])),
            ("n2", gpu_node(4, &[("t4", 1)])),
            ("n3", gpu_node(2, &[("l4", 1)])),
        ]);
        cluster.configure(|settings| {
            settings.enforce = Enforce { associations: true, limits: true, qos: false, safe: false };
        });
        cluster.add_account("lab", 1, None, &[(1000, 1)]);
        limit_account(&mut cluster, "lab", edit(Rule::GrpTres, Some(tres.clone()), most));
        let job = start(&mut cluster, spec);
        let allocs = &cluster.job(job).run.as_ref().unwrap().allocs;
        let cpus: Vec<u32> =
            allocs.iter().map(|alloc| cluster.state.node(alloc.node).unwrap().inventory.cpus).collect();
        assert_eq!(cpus, expected, "{tres:?}");
    }
}

#[test]
fn with_safe_a_job_outlives_a_lowered_budget_and_is_charged_its_limit_and_kill_wait_at_most() {
    let mut cluster = site_with_budget(Mode::Safe, 10);
    let job = start(&mut cluster, gpu_job(1, 10));
    limit_account(&mut cluster, "lab", edit(Rule::GrpTresMin, Some(gpu()), 1));
    cluster.advance(11 * MINUTE);
    assert_eq!(cluster.job(job).state, JobState::Running);
    cluster.end(job);
    assert_eq!(lab_gpu_s(&cluster), 10 * MINUTE + cluster.state.settings().kill_wait_s);
}

#[test]
fn a_quality_of_service_replaces_the_budget_of_an_account() {
    let mut cluster = site_with_budget(Mode::Stopping, 1);
    let limits = vec![edit(Rule::GrpTresMin, Some(gpu()), 100)];
    cluster.add_qos("grant", QosChange { limits, ..QosChange::default() });
    let job = start(&mut cluster, in_qos("grant", gpu_job(1, 10)));
    cluster.advance(5 * MINUTE);
    assert_eq!(cluster.job(job).state, JobState::Running);
    assert!(cluster.state.next_due().is_some_and(|due| due > cluster.now), "the leader would tick without end");
}

#[test]
fn the_minutes_of_running_jobs_come_back_as_time_passes_without_any_entry() {
    let mut cluster = site(Mode::Stopping);
    let limits = vec![edit(Rule::MaxTresRunMinPerUser, Some(gpu()), 15)];
    cluster.add_qos("q", QosChange { limits, ..QosChange::default() });
    start(&mut cluster, in_qos("q", gpu_job(1, 10)));
    let second = cluster.submit(in_qos("q", gpu_job(1, 10)));
    let of_other_user = cluster.submit_as(1001, in_qos("q", gpu_job(1, 10)));
    assert_eq!(placed_jobs(&cluster.run_plan()), [of_other_user]);
    cluster.now = cluster.now.plus_s(5 * MINUTE);
    assert_eq!(placed_jobs(&cluster.run_plan()), [second]);
}

#[test]
fn suspended_time_is_free_and_a_shorter_limit_refunds_nothing() {
    let mut cluster = site_with_budget(Mode::Safe, 60);
    let job = start(&mut cluster, gpu_job(1, 60));
    cluster.advance(10 * MINUTE);
    cluster.act(Act::Suspend(job_ref(job)));
    cluster.advance(DAY);
    let other = cluster.submit(gpu_job(1, 1));
    assert_eq!(holding_rule(&cluster, other), Some(Rule::GrpTresMin), "a suspended job keeps its part");
    cluster.act(Act::Resume(job_ref(job)));
    cluster.advance(10 * MINUTE);

    let change = Box::new(JobChange { time_limit: Some(TimeLimit::Seconds(MINUTE)), ..JobChange::default() });
    cluster.apply_ok(Command::Act { who: USER, act: Act::UpdateJob { jobs: job_ref(job), change } });
    cluster.end(job);
    assert_eq!(lab_gpu_s(&cluster), 20 * MINUTE);
}

#[test]
fn a_moved_job_needs_the_rest_of_its_time_and_a_requeued_one_all_of_it() {
    let mut cluster = site_with_budget(Mode::Safe, 10);
    let job = start(&mut cluster, gpu_job(1, 10));
    cluster.launch(job);
    // The checkpoint holds one second of work.
    cluster.advance(1);
    cluster.end_with_checkpoint(job, &[]);
    assert_eq!(placed_jobs(&cluster.run_plan()), [job]);

    cluster.advance(MINUTE - 1);
    cluster.act(Act::Requeue { jobs: job_ref(job), hold: false });
    cluster.end(job);
    assert_eq!(lab_gpu_s(&cluster), MINUTE);
    let Reason::Policy(policy) = cluster.verdict(job).reason else { panic!("the job waits for no limit") };
    let standing = cluster.state.budget_standings(cluster.job(job), policy, cluster.now).remove(0);
    assert_eq!(standing.used_s, Some(MINUTE));
    assert_eq!(standing.needed_s, Some(10 * MINUTE));
    assert_eq!(standing.fitting_limit_s, Some(9 * MINUTE));
}

#[test]
fn an_extension_has_to_fit_into_the_budget() {
    let mut cluster = site_with_budget(Mode::Safe, 30);
    let job = start(&mut cluster, gpu_job(2, 10));
    cluster.advance(5 * MINUTE);
    let (limit, obstacle) = gpun_sched::extension(&cluster.state, &cluster.plan(), cluster.job(job), 3600, cluster.now);
    assert_eq!(limit, TimeLimit::Seconds(15 * MINUTE));
    assert!(matches!(obstacle, Some(Obstacle::Policy(policy)) if policy.rule == Rule::GrpTresMin), "{obstacle:?}");
}

#[test]
fn the_usage_factor_scales_what_is_used_and_needed() {
    let mut cluster = site_with_budget(Mode::Safe, 5);
    cluster.add_qos("half", QosChange { usage_factor_millionths: Some(ONE / 2), ..QosChange::default() });
    cluster.add_qos("free", QosChange { usage_factor_millionths: Some(0), ..QosChange::default() });
    run_for(&mut cluster, in_qos("half", gpu_job(1, 10)), 10 * MINUTE);
    run_for(&mut cluster, in_qos("free", gpu_job(4, 600)), 10 * MINUTE);
    assert_eq!(lab_gpu_s(&cluster), 5 * MINUTE);
}

#[test]
fn usage_decays_and_is_reset_with_a_period_except_under_no_decay() {
    let halves = Weights { half_life_s: DAY * 32, ..Weights::default() };
    let resets = Weights { usage_reset: Some(ResetPeriod::Monthly), ..no_decay() };
    for (weights, left_s) in [(halves, 300), (resets, 0)] {
        let mut cluster = site(Mode::Stopping);
        set_weights(&mut cluster, weights);
        cluster.add_qos("grant", QosChange { flags_add: vec![QosFlag::NoDecay], ..QosChange::default() });
        run_for(&mut cluster, in_qos("grant", gpu_job(1, 10)), 10 * MINUTE);
        cluster.advance(DAY * 32);
        assert_eq!(lab_gpu_s(&cluster), left_s);
        assert_eq!(qos_gpu_s(&cluster, "grant"), 10 * MINUTE);
    }
}

#[test]
fn a_new_period_also_clears_fair_share_and_what_running_jobs_have_used() {
    let mut cluster = site(Mode::Stopping);
    set_weights(&mut cluster, Weights { usage_reset: Some(ResetPeriod::Daily), ..no_decay() });
    let midnight = TimeMs(cluster.now.0.next_multiple_of(DAY * 1000));
    assert_eq!(cluster.state.next_due(), Some(midnight));
    start(&mut cluster, gpu_job(1, 2 * 24 * 60));
    cluster.advance(midnight.since_s(cluster.now));
    assert!(cluster.state.spending(cluster.now).values().all(|spending| spending.used == 0));
    cluster.advance(MINUTE);
    assert_eq!(lab_gpu_s(&cluster), MINUTE);
}

#[test]
fn a_reset_gives_usage_back_and_is_for_operators() {
    let mut cluster = site(Mode::Stopping);
    run_for(&mut cluster, gpu_job(1, 10), MINUTE);
    cluster.uid = 1001;
    start(&mut cluster, gpu_job(1, 10));
    cluster.advance(2 * MINUTE);

    cluster.act(Act::Account(vec![Change::AddCoordinator { account: "lab".into(), user: "u1000".into() }]));
    let by_coordinator = cluster.apply(Command::Act { who: USER, act: reset("team", Some("u1001")) });
    assert_eq!(by_coordinator, Outcome::Refused(Refusal::AccessDenied));

    cluster.act(reset("team", Some("u1001")));
    assert_eq!(lab_gpu_s(&cluster), MINUTE);
    cluster.act(Act::Account(vec![Change::RemoveUser { name: "u1000".into() }]));
    assert_eq!(lab_gpu_s(&cluster), MINUTE, "the account keeps what a removed user has used");
    cluster.act(reset("lab", None));
    assert_eq!(lab_gpu_s(&cluster), 0);

    assert_eq!(qos_gpu_s(&cluster, "normal"), 3 * MINUTE);
    cluster.act(Act::Account(vec![Change::ResetQosUsage { name: "normal".into() }]));
    cluster.advance(MINUTE);
    assert_eq!(qos_gpu_s(&cluster, "normal"), MINUTE);
    assert_eq!(lab_gpu_s(&cluster), MINUTE);
}

#[test]
fn limits_count_what_is_allocated() {
    let a100 = Tres::Gres { name: "gpu".into(), kind: Some("a100".into()) };
    // Each row has a request, a resource, and how much of it the job is given.
    let rows = [
        (JobSpec { exclusive: true, ..task_job(1, 60) }, Tres::Cpu, 8),
        (JobSpec { exclusive: true, ..gpu_job(1, 1) }, gpu(), 4),
        (JobSpec { mincpus: Some(5), ..task_job(1, 60) }, Tres::Cpu, 5),
        (JobSpec { cpus_per_gpu: Some(3), ..gpu_job(2, 1) }, Tres::Cpu, 6),
        // Only the placement tells these two.
        (with_memory(task_job(1, 60), 0), Tres::Memory, 8),
        (gpu_job(2, 1), a100, 2),
    ];
    for (spec, tres, given) in rows {
        for rule in [Rule::GrpTres, Rule::MaxTres, Rule::GrpTresMin] {
            let mut cluster = site(Mode::Safe);
            limit_account(&mut cluster, "lab", edit(rule, Some(tres.clone()), given - 1));
            let job = cluster.submit(spec.clone());
            assert!(cluster.run_plan().placements.is_empty(), "{rule:?} {tres:?}");
            assert_eq!(holding_rule(&cluster, job), Some(rule), "{tres:?}");

            limit_account(&mut cluster, "lab", edit(rule, Some(tres.clone()), given));
            cluster.submit(spec.clone());
            let starting = if rule == Rule::MaxTres { 2 } else { 1 };
            assert_eq!(cluster.run_plan().placements.len(), starting, "{rule:?} {tres:?}");
        }
    }
}

#[test]
fn billing_is_the_sum_or_the_dearest_resource_rounded_down() {
    let billing = Billing(vec![(Tres::Cpu, ONE), (gpu(), 16 * ONE + ONE / 2)]);
    for (flags, units) in [(Vec::new(), 17), (vec![PriorityFlag::MaxTres], 16)] {
        let mut cluster = site(Mode::Stopping);
        set_weights(&mut cluster, Weights { billing: billing.clone(), flags, ..no_decay() });
        let job = start(&mut cluster, gpu_job(1, 1));
        assert_eq!(cluster.job(job).meter().unwrap().billing, units);
    }
}

#[test]
fn a_job_over_another_limit_cannot_shrink_below_the_minimum() {
    let mut cluster = site(Mode::Stopping);
    let limits = vec![edit(Rule::MinTres, Some(Tres::Node), 2)];
    cluster.add_qos("wide", QosChange { limits, flags_add: vec![QosFlag::DenyOnLimit], ..QosChange::default() });
    let job = start(&mut cluster, in_qos("wide", node_job(2, 1, 3600)));
    limit_account(&mut cluster, "lab", edit(Rule::MaxWallMin, None, 1));

    let change = Box::new(JobChange { nodes_min: Some(1), ..JobChange::default() });
    let act = Act::UpdateJob { jobs: job_ref(job), change };
    let outcome = cluster.apply(Command::Act { who: USER, act: act.clone() });
    assert!(matches!(outcome, Outcome::Refused(Refusal::Policy(policy)) if policy.rule == Rule::MinTres));

    cluster.act(act);
    assert_eq!(cluster.job(job).meter().unwrap().billing, 1, "the released node is no longer billed");
}

#[test]
fn a_budget_that_was_stored_before_it_had_an_effect_counts_from_the_upgrade() {
    let mut cluster = Cluster::with_nodes(Vec::new());
    let settings = cluster.state.settings().clone();
    let enforce = Enforce { associations: true, limits: true, qos: false, safe: false };
    let limits = vec![edit(Rule::GrpTresMin, Some(gpu()), 0)];
    let change = Box::new(QosChange { limits, ..QosChange::default() });
    let node = gpu_node(8, &[("a100", 4)]);
    let digest = Digest([1; 32]);
    let commands = vec![
        Command::Configure {
            settings: Box::new(Settings { enforce, ..settings }),
            partitions: vec![Partition::all_nodes("batch")],
        },
        Command::RegisterNode { name: "n1".into(), inventory: Box::new(node) },
        Command::Act {
            who: ROOT,
            act: Act::Account(vec![Change::Found, Change::ChangeQos { name: "normal".into(), change }]),
        },
        Command::Submit(Box::new(Submit {
            request: RequestId([9; 16]),
            owner: Owner { uid: 0, gid: 0, user: "root".into(), ..Owner::default() },
            spec: gpu_job(1, 60),
            script: digest,
            environment: digest,
            blobs: vec![Blob { digest, bytes: b"#!/bin/sh".to_vec() }],
            components: Vec::new(),
            submitter: None,
        })),
    ];
    cluster.state = State::default();
    cluster.state.apply(Entry { version: version::SHORTAGES, stamp: cluster.now, commands }, &mut Discard);
    let commands = cluster.plan().take_commands();
    cluster.state.apply(Entry { version: version::SHORTAGES, stamp: cluster.now, commands }, &mut Discard);

    cluster.advance(10 * MINUTE);
    assert_eq!(cluster.job(JobId(1)).state, JobState::Running);
    assert_eq!(qos_gpu_s(&cluster, "normal"), 0);
    cluster.add_account("lab", 1, None, &[(1000, 1)]);
    let job = cluster.submit(gpu_job(1, 1));
    assert_eq!(holding_rule(&cluster, job), Some(Rule::GrpTresMin));
}

#[test]
fn a_job_is_charged_until_it_has_left_its_nodes() {
    // The order to end, the seconds until the node reports the end, and the seconds that are charged.
    let requeue: fn(JobRef) -> Act = |jobs| Act::Requeue { jobs, hold: false };
    for (order, seconds, charged_s) in
        [(Some(requeue), 25, 25), (Some(Act::Cancel), 25, 25), (None, 80, 80), (None, DAY, 90)]
    {
        let mut cluster = site_with_budget(Mode::Safe, 100);
        let job = start(&mut cluster, gpu_job(2, 1));
        if let Some(order) = order {
            cluster.act(order(JobRef { job, tasks: None, component: None }));
        }
        cluster.now = cluster.now.plus_s(seconds);
        cluster.end(job);
        assert_eq!(lab_gpu_s(&cluster), 2 * charged_s);
    }
}

/// Returns a [`site`] whose GPUs have four shards each, and belong to another lab.
fn site_with_shards() -> Cluster {
    let mut cluster = site(Mode::Safe);
    let mut node = Inventory { lab: Some("lender".into()), ..gpu_node(8, &[("a100", 4)]) };
    node.gres.push(GresInventory { name: "shard".into(), kind: None, count: 16, files: Vec::new() });
    for name in ["n1", "n2"] {
        cluster.register_node(name, node.clone());
    }
    cluster
}

fn shard_job(shards: u32, minutes: u64) -> JobSpec {
    JobSpec { gres: vec![gres_request("shard", None, shards)], ..task_job(1, minutes * MINUTE) }
}

#[test]
fn a_shard_counts_as_its_part_of_a_gpu_in_each_limit() {
    let a100 = Tres::Gres { name: "gpu".into(), kind: Some("a100".into()) };
    // The limit, and the shards of each of eight jobs of ten minutes → how many start.
    let rows = [
        (edit(Rule::GrpTres, Some(gpu()), 1), 4, 1),
        (edit(Rule::GrpTres, Some(gpu()), 1), 1, 4),
        (edit(Rule::GrpTres, Some(gpu()), 2), 3, 2),
        (edit(Rule::GrpTres, Some(a100), 1), 2, 2),
        (edit(Rule::MaxTres, Some(gpu()), 0), 1, 0),
        (edit(Rule::MaxTresMin, Some(gpu()), 5), 2, 8),
        (edit(Rule::MaxTresMin, Some(gpu()), 5), 3, 0),
        (edit(Rule::GrpTresMin, Some(gpu()), 15), 2, 3),
    ];
    for (row, (limit, shards, started)) in rows.into_iter().enumerate() {
        let mut cluster = site_with_shards();
        limit_account(&mut cluster, "lab", limit);
        cluster.submit(as_array(shard_job(shards, 10), 1, 8, None));
        assert_eq!(cluster.run_plan().placements.len(), started, "row {row}");
    }

    let mut cluster = site_with_shards();
    limit_account(&mut cluster, "lab", edit(Rule::GrpTres, Some(gpu()), 1));
    start(&mut cluster, shard_job(1, 10));
    let whole = cluster.submit(gpu_job(1, 10));
    assert_eq!(holding_rule(&cluster, whole), Some(Rule::GrpTres));
}

#[test]
fn shards_cost_and_earn_what_their_part_of_a_gpu_does() {
    let usage = |spec, seconds| {
        let mut cluster = site_with_shards();
        set_weights(&mut cluster, Weights { billing: Billing(vec![(gpu(), ONE)]), ..no_decay() });
        run_for(&mut cluster, spec, seconds);
        (lab_gpu_s(&cluster), cluster.state.spending(cluster.now))
    };
    let whole = usage(gpu_job(1, 10), 100);
    assert_eq!((whole.0, whole.1.len()), (100, 2));
    assert_eq!([usage(shard_job(4, 10), 100), usage(shard_job(1, 10), 400)], [whole.clone(), whole]);
}
