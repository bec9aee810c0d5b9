//! Simulates sealed jobs, whose states count only once they have passed a link into the depot.

use gpun_core::{MemoryMib, history::AttemptRecord, job::JobState};
use gpun_sim::{
    START,
    campus::{
        self, Absence, Arm, Campus, CampusJob, CampusOutcome, Depot, DepotOutcome, FileSaves, Machine, StateSizes,
    },
    dice::Dice,
    message::Ms,
};

const MINUTE: Ms = 60_000;
const HOUR: Ms = 60 * MINUTE;
const GB: u64 = 1_000_000_000;
/// A link of this rate needs a minute for each GB.
const GB_PER_MINUTE: u64 = GB / 60;

fn job(runs: Ms) -> CampusJob {
    let name = "lab".to_owned();
    CampusJob { user: name.clone(), lab: name, cpus: 1, gpus: 1, runs, save_takes: Some(1000), ..CampusJob::default() }
}

fn training(runs: Ms) -> CampusJob {
    let files = FileSaves { write_takes: 1000, resume_takes: 1000, own_interval: None, training_step: Some(1000) };
    CampusJob { files, ..job(runs) }
}

#[derive(Clone)]
struct Scenario {
    campus: Campus,
    depot: Depot,
}

struct Simulation {
    outcome: CampusOutcome,
    depot: DepotOutcome,
    /// The minutes of work from which jobs have resumed.
    resumed: Vec<Ms>,
    /// The minutes at which jobs have completed.
    completed: Vec<Ms>,
    /// The minutes at which those jobs got their last nodes.
    last_placed: Vec<Ms>,
}

fn minutes(ms: Ms) -> Ms {
    (ms + MINUTE / 2) / MINUTE
}

impl Scenario {
    /// Each state has 10 GB, and each link needs ten minutes for it.
    fn new(machines: usize, work: Vec<CampusJob>) -> Self {
        let depot = Depot {
            link_rate: GB_PER_MINUTE,
            disk_rate: 100 * GB,
            user_bytes: 100 * GB,
            node_link_rates: vec![GB_PER_MINUTE; machines],
            state_sizes: vec![StateSizes::new(10 * GB, 10 * GB); work.len()],
            ..Depot::default()
        };
        let machine = Machine { cpus: 4, memory: MemoryMib(64_000), gpus: 1, ..Machine::default() };
        let machines = (0..machines).map(|index| Machine { name: format!("n{index}"), ..machine.clone() }).collect();
        Self { campus: Campus { machines, work, length: 12 * HOUR, grace_s: 60, ..Campus::default() }, depot }
    }

    fn drain(mut self, machine: usize, from: Ms, until: Ms) -> Self {
        self.campus.machines[machine].absences.push(Absence { from, until, with_notice: true });
        self
    }

    fn simulate(&self, arm: Arm) -> Simulation {
        let mut completed = Vec::new();
        let mut last_placed = Vec::new();
        let mut on_record = |record: AttemptRecord| {
            let job = &record.view.job;
            if job.state == JobState::Completed {
                completed.push(minutes(job.ended.unwrap().0 - START.0));
                last_placed.push(minutes(job.run.as_ref().unwrap().placed.0 - START.0));
            }
        };
        let (outcome, restarts) =
            campus::run_with_depot(&self.campus, &self.depot, arm, &mut on_record, &mut |_| {}).unwrap();
        let resumed = restarts.iter().map(|restart| minutes(restart.resumed)).collect();
        Simulation { outcome, depot: outcome.depot.unwrap(), resumed, completed, last_placed }
    }
}

#[test]
fn a_free_node_downloads_a_state_while_the_source_uploads() {
    for work in [job(2 * HOUR), training(2 * HOUR)] {
        let run = Scenario::new(2, vec![work.clone()]).drain(0, HOUR, 9 * HOUR).simulate(Arm::Defaults);
        assert_eq!((run.resumed, run.completed), (vec![60], vec![130]), "{work:?}");
        assert_eq!(run.depot.longest_until_safe.map(minutes), Some(10));
        assert_eq!(minutes(run.depot.download_ms), 10);
    }
}

#[test]
fn a_job_without_a_free_node_downloads_when_it_gets_one() {
    // A row has the minute at which the job is placed again. A training's save is fetched before that.
    for (work, placed) in [(job(2 * HOUR), 120), (training(2 * HOUR), 130)] {
        let run = Scenario::new(1, vec![work]).drain(0, HOUR, 2 * HOUR).simulate(Arm::Defaults);
        assert_eq!((run.resumed, run.last_placed, run.completed), (vec![60], vec![placed], vec![190]));
    }
}

#[test]
fn uploads_share_the_depots_link_and_its_disk() {
    let mut scenario = Scenario::new(2, vec![job(9 * HOUR); 2]).drain(0, HOUR, 20 * HOUR).drain(1, HOUR, 20 * HOUR);
    scenario.depot.state_sizes[1].dump = 30 * GB;
    let depot = scenario.simulate(Arm::Defaults).depot;
    assert_eq!((depot.sent_after_return, depot.longest_until_safe.map(minutes)), (2, Some(40)));
    assert_eq!([depot.upload_ms, depot.link_full_ms, depot.disk_full_ms].map(minutes), [40, 20, 0]);

    scenario.depot.disk_rate = GB_PER_MINUTE / 2;
    let depot = scenario.simulate(Arm::Defaults).depot;
    assert_eq!(depot.longest_until_safe.map(minutes), Some(80));
    assert_eq!([depot.upload_ms, depot.link_full_ms, depot.disk_full_ms].map(minutes), [40, 0, 80]);

    scenario.campus.length = HOUR + 30 * MINUTE;
    let depot = scenario.simulate(Arm::Defaults).depot;
    assert_eq!((depot.sent_after_return, depot.longest_until_safe), (2, Some(30 * MINUTE)));
}

#[test]
fn a_machine_that_shuts_down_sends_before_those_with_shorter_states() {
    // The depot's link needs 20 minutes for all states. The largest is on the machine that goes off after five.
    let mut scenario = Scenario::new(20, vec![job(9 * HOUR); 20]);
    scenario.depot.state_sizes = vec![StateSizes::new(GB, GB); 20];
    scenario.depot.state_sizes[0].dump = GB + GB / 20;
    for machine in 0..20 {
        scenario = scenario.drain(machine, HOUR, 20 * HOUR);
    }
    scenario.depot.shutdowns.insert((0, HOUR));
    for (skips_queue, given_up) in [(false, 0), (true, 1)] {
        scenario.depot.skips_queue = skips_queue;
        assert_eq!(scenario.simulate(Arm::Defaults).depot.given_up(), given_up);
    }
}

#[test]
fn a_job_that_a_node_expects_is_sent_first_and_downloaded_meanwhile() {
    // Only the first job fits the one machine that stays. Without the queue, its upload ends last, after 201 minutes.
    for work in [job(2 * HOUR), training(2 * HOUR)] {
        let mut jobs = vec![CampusJob { cpus: 4, ..job(9 * HOUR) }; 20];
        jobs[0] = work;
        let mut scenario = Scenario::new(21, jobs);
        scenario.depot.user_bytes = 1000 * GB;
        scenario.depot.state_sizes[0] = StateSizes::new(11 * GB, 11 * GB);
        scenario.campus.machines[20].cpus = 1;
        scenario = scenario.drain(20, 0, HOUR / 2);
        for machine in 0..20 {
            scenario = scenario.drain(machine, HOUR, 20 * HOUR);
        }
        // It shares the link with three others, or with four during a trial.
        let run = scenario.simulate(Arm::Defaults);
        assert!(matches!(run.completed[..], [164..=175]), "{:?}", run.completed);
        assert_eq!(minutes(run.depot.download_ms), 11);
    }
}

#[test]
fn a_shutdown_waits_five_minutes_and_then_the_job_goes_back_to_its_previous_state() {
    // The job moves from the first machine to the second, which is shut down. A row has the GB of its state.
    for (gb, is_lost) in [(4, false), (6, true)] {
        let mut scenario = Scenario::new(2, vec![job(4 * HOUR)]).drain(0, HOUR, 3 * HOUR).drain(1, 2 * HOUR, 9 * HOUR);
        scenario.depot.state_sizes[0].dump = gb * GB;
        scenario.depot.shutdowns.insert((1, 2 * HOUR));
        let run = scenario.simulate(Arm::Defaults);
        assert_eq!(run.resumed, [60, if is_lost { 60 } else { 120 - gb }]);
        assert_eq!([run.depot.given_up_at_power_off, run.depot.given_up()], [u64::from(is_lost); 2]);
    }
}

#[test]
fn a_state_without_room_is_given_up_and_a_jobs_end_frees_its_room() {
    for work in [job(2 * HOUR), training(2 * HOUR)] {
        let later = CampusJob { submitted: 8 * HOUR, ..work.clone() };
        let mut scenario = Scenario::new(2, vec![work.clone(), work, later]);
        scenario.depot.user_bytes = 12 * GB;
        for machine in [0, 1] {
            scenario = scenario.drain(machine, HOUR, 2 * HOUR).drain(machine, 9 * HOUR, 10 * HOUR);
        }
        let mut run = scenario.simulate(Arm::Defaults);
        run.resumed.sort_unstable();
        assert_eq!(run.resumed, [0, 60, 60]);
        assert_eq!((run.depot.given_up_for_quota, run.depot.given_up(), run.depot.sent_after_return), (1, 1, 2));
    }
}

#[test]
fn a_state_that_is_not_written_within_the_grace_is_given_up() {
    let slow_dump = CampusJob { save_takes: Some(2 * MINUTE), ..job(2 * HOUR) };
    let mut slow_save = CampusJob { save_takes: None, ..training(2 * HOUR) };
    slow_save.files.write_takes = 2 * MINUTE;
    for work in [slow_dump, slow_save] {
        let depot = Scenario::new(1, vec![work]).drain(0, HOUR, 2 * HOUR).simulate(Arm::Defaults).depot;
        assert_eq!((depot.given_up_after_grace, depot.given_up()), (1, 1));
    }
}

#[test]
fn a_periodic_state_counts_once_it_has_arrived_and_none_is_taken_meanwhile() {
    // The first state is taken after five minutes, and needs 100. A row has the minute of a power cut, and the work kept.
    for (work, arm) in [(job(9 * HOUR), Arm::Gpunion), (training(9 * HOUR), Arm::Defaults)] {
        for (cut, kept) in [(100, 0), (110, 5)] {
            let mut scenario = Scenario::new(1, vec![work.clone()]);
            scenario.depot.state_sizes[0] = StateSizes::new(100 * GB, 100 * GB);
            scenario.depot.user_bytes = 200 * GB;
            let machine = &mut scenario.campus.machines[0];
            machine.lab = Some("lab".to_owned());
            machine.absences.push(Absence { from: cut * MINUTE, until: 20 * HOUR, with_notice: false });
            let run = scenario.simulate(arm);
            assert_eq!((run.resumed, run.depot.given_up()), (vec![kept], 0), "{arm:?} {cut}");
            assert_eq!(minutes(run.outcome.computed_ms), cut, "the job runs while it sends");
            assert!(run.outcome.saving_ms <= 2000, "{arm:?} {cut}: {}", run.outcome.saving_ms);
        }
    }
}

#[test]
fn a_job_on_several_nodes_saves_into_a_shared_folder() {
    let work = CampusJob { cpus: 2, gpus: 2, ..training(2 * HOUR) };
    let run = Scenario::new(2, vec![work]).drain(0, HOUR, 2 * HOUR).simulate(Arm::Defaults);
    assert_eq!((run.resumed, run.depot), (vec![60], DepotOutcome::default()));
}

/// Returns 200 machines at 1 Gbit/s, whose jobs have states of 10 to 60 GB. A third are trainings, which are sending
/// periodic saves when the owners begin to return.
fn morning(returns_within: Ms, disk_rate: u64) -> Scenario {
    const GBIT_PER_S: u64 = GB / 8;
    let mut dice = Dice::new(1);
    let work = (0..200).map(|number| if number % 3 == 0 { training(20 * HOUR) } else { job(20 * HOUR) });
    let mut scenario = Scenario::new(200, work.collect());
    scenario.campus.length = 5 * HOUR;
    scenario.depot.link_rate = 10 * GBIT_PER_S;
    scenario.depot.node_link_rates.fill(GBIT_PER_S);
    scenario.depot.disk_rate = disk_rate;
    scenario.depot.user_bytes = 20_000 * GB;
    for index in 0..200 {
        let bytes = dice.range(10, 60) * GB;
        scenario.depot.state_sizes[index] = StateSizes::new(bytes, bytes);
        scenario = scenario.drain(index, 20 * MINUTE + dice.range(0, returns_within), 20 * HOUR);
    }
    scenario
}

#[test]
fn soak_only_the_queue_halves_the_median_time_until_the_jobs_of_a_morning_are_safe() {
    for (returns_within, disk_rate) in [(0, 2 * GB), (HOUR, 2 * GB), (0, GB / 2), (HOUR, GB / 2)] {
        let mut scenario = morning(returns_within, disk_rate);
        let queued = scenario.simulate(Arm::Defaults).depot;
        scenario.depot.skips_queue = true;
        let unqueued = scenario.simulate(Arm::Defaults).depot;
        let both = format!("{returns_within} {disk_rate}: {queued:?} {unqueued:?}");
        let all_bytes: u64 = scenario.depot.state_sizes.iter().map(|sizes| sizes.dump).sum();
        assert!(queued.upload_ms * scenario.depot.link_rate / 1000 > all_bytes + 300 * GB, "no periodic saves: {both}");
        assert_eq!((queued.sent_after_return, queued.given_up()), (200, 0), "{both}");
        assert!(queued.median_until_safe.unwrap() * 2 <= unqueued.median_until_safe.unwrap(), "{both}");
        // The last job would be much later if the queue left the depot idle.
        assert!(queued.longest_until_safe.unwrap() <= unqueued.longest_until_safe.unwrap() * 6 / 5, "{both}");
    }
}

/// Returns a campus whose machines often leave during its first day, and whose links and quotas are small.
fn troubled_scenario(seed: u64) -> Scenario {
    let mut dice = Dice::new(seed);
    let mut work = Vec::new();
    for number in 0..12 {
        let runs = dice.range(HOUR, 6 * HOUR);
        let job = if dice.percent(50) { training(runs) } else { job(runs) };
        let lab = format!("lab{}", number % 2);
        let save_takes = dice.choose(&[Some(1000), Some(40_000), Some(90_000), None]).unwrap();
        work.push(CampusJob { submitted: number * HOUR, user: lab.clone(), lab, save_takes, ..job });
    }
    let mut scenario = Scenario::new(3, work);
    scenario.campus.length = 96 * HOUR;
    scenario.depot.user_bytes = dice.range(10, 100) * GB;
    scenario.depot.disk_rate = dice.range(GB_PER_MINUTE, 3 * GB_PER_MINUTE);
    for sizes in &mut scenario.depot.state_sizes {
        let bytes = dice.choose(&[0, GB, 8 * GB, 30 * GB]).unwrap();
        *sizes = StateSizes::new(bytes, bytes);
    }
    for (index, machine) in scenario.campus.machines.iter_mut().enumerate() {
        machine.gpus = 2;
        machine.lab = Some(format!("lab{}", index % 2));
        let mut until = 0;
        while until < 24 * HOUR {
            let from = until + dice.range(1000, 4 * HOUR);
            until = from + dice.range(MINUTE, HOUR);
            machine.absences.push(Absence { from, until, with_notice: dice.percent(70) });
            if dice.percent(30) {
                scenario.depot.shutdowns.insert((index, from));
            }
        }
    }
    scenario
}

#[test]
fn every_job_completes_whatever_happens_to_its_transfers() {
    let seeds: u64 = std::env::var("GPUN_SIM_SEEDS").map_or(6, |count| count.parse().unwrap());
    for seed in 1..=seeds {
        let scenario = troubled_scenario(seed);
        let work: Ms = scenario.campus.work.iter().map(|job| job.runs).sum();
        for arm in [Arm::Gpunion, Arm::Training, Arm::Defaults] {
            let run = scenario.simulate(arm);
            assert_eq!(run.completed.len(), scenario.campus.work.len(), "seed {seed}, {arm:?}");
            assert_eq!(run.outcome.computed_ms - run.outcome.lost_ms, work, "seed {seed}, {arm:?}");
        }
    }
}
