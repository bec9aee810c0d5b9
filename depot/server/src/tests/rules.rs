//! Checks the two rules of sealed jobs in random trials, one for each seed:
//!
//! 1. A job leaves its user's folder as it would be had the job run there. Its last lines name what differs.
//! 2. No last copy of a file is destroyed unannounced.
//!
//! A trial applies random operations in the job and at home, with random ignore files and quotas. It applies all of
//! them to a third folder too, the *reference*, which shows what running the job at home would have left. The job may
//! be pulled and evicted. The node, the sync agent and the depot are killed at random system calls.
//! Some trials have the depot in a store.
//!
//! The user then submits a second and a third job by hand. Each must get what git tracks and what the jobs before it
//! have returned, and nothing else that is ignored (see [`super::sent`]).
//!
//! Contents are followed by their *lines*, each of which is written only once (see [`super::operations`]).
//!
//! `GPUN_DEPOT_SEEDS=FIRST..END` runs other seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
};

use gpun_core::{JobId, command::EndKind, spec::JobSpec};
use gpun_depot::{
    attempt::{DepositOutcome, SealedAttempt},
    sync_agent::PullScope,
};
use gpun_proto::pb::DepotOccasion;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{
    kill::{ClientStep, become_victim_if_ordered, kill_client, kill_depot},
    operations::{FoundFile, Operation, OperationSource, files_in, lines_in},
    sent::ExemptPaths,
    world::{World, write},
};

const IGNORE_PATTERNS: [&str; 6] = ["done/", "out/", "*.pt", "data/raw", "b", "!last.pt"];

/// The user's activity at home while the job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HomeActivity {
    Nowhere,
    /// The user works in a folder that the job does not touch, so the order of operations does not matter.
    Apart,
    /// The user works on the job's paths. The folder then cannot equal the reference, and only contents are compared.
    Anywhere,
}

/// A path at which the user's folder differs from the reference. `None` means that a folder has nothing there.
struct Difference {
    path: PathBuf,
    at_home: Option<FoundFile>,
    in_reference: Option<FoundFile>,
}

/// The life of a folder's jobs, each from its submission to the last pull.
struct Trial {
    world: World,
    source: OperationSource,
    activity: HomeActivity,
    reference: PathBuf,
    attempt: SealedAttempt,
    job_with_kills: u32,
    exempt: ExemptPaths,
    /// The lines of the files that were at home and not sent. The job could not move or delete those.
    unsent_lines: BTreeSet<String>,
    /// The same for links, which have no lines. They keep their names if their folder is moved.
    unsent_links: BTreeMap<PathBuf, FoundFile>,
    /// The lines that the job or the user has removed from their own folder.
    removed_lines: BTreeSet<String>,
    /// The lines that a delivery must not destroy.
    home_lines: BTreeSet<String>,
    /// The lines that pulls have printed.
    printed: String,
    /// The steps so far, which a failed trial prints.
    history: Vec<String>,
    counts: Counts,
}

/// How often trials have met the cases that they are for.
#[derive(Debug, Default)]
struct Counts {
    /// The kills that hit a process before it had finished.
    kills: u64,
    /// The files that were sent although a pattern names them.
    sent_as_tracked: u64,
    sent_as_returned: u64,
}

impl Trial {
    /// Fills the user's folder and the reference with the same random files, and starts a job on them.
    fn begin(world: World, seed: u64) -> Self {
        let mut source = OperationSource::new(StdRng::seed_from_u64(seed));
        let reference = world.path("reference");
        if seed % 5 == 1 {
            world.use_shared_folder();
        }
        let mut files = Vec::new();
        for prefix in ["", "", "", "", "", "", "", "mine", "mine"] {
            files.push((source.file(prefix), source.line()));
        }
        for name in [".gitignore", ".gpunignore"] {
            let count = source.random.random_range(0..3);
            let patterns: Vec<&str> = IGNORE_PATTERNS.sample(&mut source.random, count).copied().collect();
            files.push((name.into(), patterns.join("\n")));
        }
        for (path, contents) in &files {
            for root in [&world.workspace(), &reference] {
                write(root, path.to_str().unwrap(), contents);
                // All files have the same time, as if from an archive. So those of one size differ only in contents.
                fs::File::open(root.join(path)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            }
        }

        let in_git = files.iter().step_by(3).map(|(path, _)| path.clone());
        let exempt =
            ExemptPaths::track(&world, in_git.filter(|path| !path.iter().any(|name| name == ".git")).collect());
        world.submit(JobSpec::default());
        let attempt = world.start();
        let mut history = Vec::new();
        for (path, contents) in &files {
            history.push(format!("{path:?} is {:?}", &contents[..contents.len().min(24)]));
        }
        Self {
            activity: [HomeActivity::Nowhere, HomeActivity::Apart, HomeActivity::Anywhere][(seed % 3) as usize],
            job_with_kills: [1, 2, 1, 3][(seed % 4) as usize],
            history,
            world,
            source,
            reference,
            attempt,
            exempt,
            unsent_lines: BTreeSet::new(),
            unsent_links: BTreeMap::new(),
            removed_lines: BTreeSet::new(),
            home_lines: BTreeSet::new(),
            printed: String::new(),
            counts: Counts::default(),
        }
    }

    /// Lets the user work in the folder and start another job there. The reference begins anew as a copy of the folder.
    fn submit_again(&mut self) {
        let home = self.world.workspace();
        for _ in 0..3 {
            let operation = self.source.draw(&home, "");
            if !matches!(operation, Operation::HardLink(..)) && operation.apply(&home).is_ok() {
                self.history.push(format!("between jobs: {operation:?}").replace("xx", ""));
            }
        }
        fs::remove_dir_all(&self.reference).unwrap();
        let mut copy = Command::new("cp");
        assert!(copy.args(["-RP", "--preserve=mode"]).arg(&home).arg(&self.reference).status().unwrap().success());
        // The copy has no hard links.
        if self.history.iter().any(|step| step.starts_with("home: HardLink")) {
            self.activity = HomeActivity::Anywhere;
        }
        self.removed_lines.clear();
        self.printed.clear();
        self.world.submit(JobSpec::default());
        self.attempt = self.world.start();
        self.history.push(format!("job {} starts", self.attempt.job_id));
    }

    /// Checks which files a new job has got, and notes what is at home.
    fn check_start(&mut self) {
        let at_home = files_in(&self.world.workspace());
        let sent = files_in(&self.attempt.files.workspace);
        for path in self.exempt.check_sent(&self.world, &at_home, &sent) {
            if self.exempt.is_tracked(path) {
                self.counts.sent_as_tracked += 1;
            } else {
                self.counts.sent_as_returned += 1;
            }
        }
        self.home_lines = lines_in(&self.world.workspace());
        let mut unsent = at_home;
        unsent.retain(|path, _| !sent.contains_key(path));
        self.unsent_lines = unsent.values().flat_map(FoundFile::lines).cloned().collect();
        unsent.retain(|_, file| matches!(file, FoundFile::Link(_)));
        self.unsent_links = unsent;
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.source.random.random_bool(probability)
    }

    /// Draws `count` operations, and applies each in the job or at home, and also to the reference.
    fn apply_random_operations(&mut self, count: u32) {
        for _ in 0..count {
            let is_at_home = self.activity != HomeActivity::Nowhere && self.chance(0.3);
            let root = if is_at_home { self.world.workspace() } else { self.attempt.files.workspace.clone() };
            let prefix = if is_at_home && self.activity == HomeActivity::Apart { "mine" } else { "" };
            let operation = self.source.draw(&root, prefix);
            let before = lines_in(&root);
            if operation.apply(&root).is_err() {
                continue;
            }
            if operation.apply(&self.reference).is_err() {
                // The reference has diverged, so from here on only contents can be compared.
                self.activity = HomeActivity::Anywhere;
            }

            let after = lines_in(&root);
            let removed = &before - &after;
            if is_at_home {
                self.home_lines.extend(&after - &before);
                self.home_lines.retain(|line| !removed.contains(line));
            }
            self.removed_lines.extend(removed);
            let text = format!("{}: {operation:?}", if is_at_home { "home" } else { "job" });
            // The padding of long lines would flood the history.
            self.history.push(text.replace("xx", ""));
        }
    }

    /// Takes a step up to three times, and kills its client or the depot each time. The caller then takes it
    /// undisturbed.
    fn attempt_with_kills(&mut self, step: ClientStep) {
        // Kills take most of a trial's time, so only one of its jobs has them.
        if self.attempt.job_id != self.job_with_kills {
            return;
        }
        for _ in 0..self.source.random.random_range(0..=3) {
            let system_calls = self.source.random.random_range(1..500);
            let is_depot = self.chance(0.35);
            let kill = if is_depot { kill_depot } else { kill_client };
            let is_killed = kill(&self.world, &self.attempt, step, system_calls);
            if is_killed {
                self.counts.kills += 1;
            }
            self.history.push(format!("{step:?}: killed {is_killed}, the depot {is_depot}, after {system_calls}"));
        }
    }

    /// Pulls the job's files, and returns true if the pull says that it is complete.
    fn pull(&mut self, scope: PullScope) -> bool {
        let before = files_in(&self.world.workspace());
        self.attempt_with_kills(ClientStep::Pull { all: scope == PullScope::All });
        let report = self.world.with_depot(|| self.world.pull(&self.attempt, scope)).unwrap();
        self.note_delivery(&before);
        let status = report.status.unwrap();
        self.printed += &[report.notes, status.notes, status.lines].concat().join("\n");
        self.history.push(format!("pulled {scope:?}"));
        !status.is_incomplete
    }

    fn note_delivery(&mut self, before: &BTreeMap<PathBuf, FoundFile>) {
        self.exempt.note_delivery(before, &files_in(&self.world.workspace()), &files_in(&self.attempt.files.workspace));
    }

    /// Evicts the job, and checks that its next attempt starts with exactly the files that this one left.
    fn evict(&mut self) {
        self.attempt_with_kills(ClientStep::Deposit(DepotOccasion::Evicted.into()));
        let outcome = self.world.with_depot(|| self.attempt.deposit(DepotOccasion::Evicted)).unwrap();
        assert_eq!(outcome, DepositOutcome::Complete);
        self.world.end(&self.attempt, EndKind::Released);
        let left = self.files_on_node();
        self.attempt = self.world.start();
        assert_eq!(self.files_on_node(), left);
        // Hard links have become copies, which the reference does not model.
        if self.history.iter().any(|step| step.contains("HardLink")) {
            self.activity = HomeActivity::Anywhere;
        }
        self.history.push("evicted".to_owned());
    }

    /// Returns the files in the attempt's workspace, and those in its own home.
    fn files_on_node(&self) -> [BTreeMap<PathBuf, FoundFile>; 2] {
        [files_in(&self.attempt.files.workspace), files_in(&self.attempt.files.home)]
    }

    fn run(&mut self) {
        self.check_start();
        self.run_job();
        for _ in 0..2 {
            self.submit_again();
            self.check_start();
            self.run_job();
        }
    }

    fn run_job(&mut self) {
        // The job runs, and may be pulled and evicted halfway.
        if self.chance(0.2) {
            let best = Operation::Write("results/best.pt".into(), self.source.line());
            best.apply(&self.attempt.files.home).unwrap();
        }
        self.apply_random_operations(7);
        if self.chance(0.3) {
            self.pull(PullScope::Results);
        }
        if self.chance(0.2) {
            self.evict();
        }
        self.apply_random_operations(7);
        fs::write(&self.attempt.files.streams[0], "the job's output\n").unwrap();

        // The job ends, possibly with a quota that leaves little room, and its files come home.
        if self.chance(0.4) {
            let quota = self.world.depot_bytes() + self.source.random.random_range(20_000..60_000);
            self.world.set_quota(quota);
            self.history.push(format!("quota {quota}"));
        }
        self.world.end(&self.attempt, EndKind::Exited);
        self.attempt_with_kills(ClientStep::Deposit(DepotOccasion::Ended.into()));
        self.world.with_depot(|| self.attempt.deposit(DepotOccasion::Ended)).unwrap();
        let before = files_in(&self.world.workspace());
        self.attempt_with_kills(ClientStep::SyncAgent);
        self.world.deliver(&self.attempt);
        self.note_delivery(&before);
        self.check_after_delivery();

        // With enough quota, a pull must fetch whatever is still missing.
        self.world.set_quota(1 << 30);
        assert!(self.pull(PullScope::All), "{}", self.printed);
        self.check_after_the_pull();
    }

    /// Returns everything that the user has been told, in the job's output and by pulls.
    fn messages(&self) -> String {
        self.world.output() + &self.printed
    }

    /// Returns true if a message names this path or a folder above it.
    fn is_named(&self, path: &Path) -> bool {
        let messages = self.messages();
        path.ancestors().any(|part| part != Path::new("") && messages.contains(&format!("{part:?}")))
    }

    /// Returns the lines in the workspace, and in those folders of copies that the user has been told of.
    fn lines_at_home(&self) -> BTreeSet<String> {
        let mut lines = lines_in(&self.world.workspace());
        for kept in crate::store::entries(&self.world.path("home/.local/state/gpunion/kept")) {
            if self.messages().contains(&format!("{kept:?}")) {
                lines.extend(lines_in(&kept));
            }
        }
        lines
    }

    /// Returns the paths at which the folder differs from the reference, although the job knew what was there.
    fn differences(&self) -> Vec<Difference> {
        let home = files_in(&self.world.workspace());
        let reference = files_in(&self.reference);
        let mut differences = Vec::new();
        for path in home.keys().chain(reference.keys()).collect::<BTreeSet<_>>() {
            let at_home = home.get(path);
            let in_reference = reference.get(path);
            if at_home != in_reference && !self.was_unsent(path, at_home) && !self.was_unsent(path, in_reference) {
                differences.push(Difference {
                    path: path.clone(),
                    at_home: at_home.cloned(),
                    in_reference: in_reference.cloned(),
                });
            }
        }
        differences
    }

    fn was_unsent(&self, path: &Path, file: Option<&FoundFile>) -> bool {
        let Some(file) = file else { return false };
        file.lines().iter().any(|line| self.unsent_lines.contains(line))
            || self.unsent_links.iter().any(|(unsent, link)| unsent.file_name() == path.file_name() && link == file)
    }

    /// Checks both rules after the automatic delivery, which may leave files out if it names them.
    fn check_after_delivery(&self) {
        let job = self.world.job(JobId(self.attempt.job_id));
        let output = self.world.output();
        assert!(job.is_over(), "the job is still completing: {:?}", job.undelivered);
        assert!(output.starts_with("the job's output\n"), "{output}");

        let at_home = self.lines_at_home();
        assert_eq!(&self.home_lines - &at_home, BTreeSet::new(), "rule 2: these are destroyed");

        // Every file of the job has come home, or a message names it.
        for (folder, shown) in [(&self.attempt.files.workspace, ""), (&self.attempt.files.home, "~")] {
            for (path, file) in files_in(folder) {
                let is_missing = file.lines().iter().any(|line| {
                    line.starts_with("line-") && !at_home.contains(line) && !self.removed_lines.contains(line)
                });
                assert!(
                    !is_missing || self.is_named(&Path::new(shown).join(&path)),
                    "rule 1: {path:?} is missing, and not named"
                );
            }
        }

        // The folder equals the reference, except for postponed deletions, copies set aside, and named paths.
        if self.activity == HomeActivity::Anywhere {
            return;
        }
        let may_not_delete = output.contains("nothing is deleted here") || output.contains("is still on lab");
        for Difference { path, at_home, in_reference } in self.differences() {
            let is_postponed = in_reference.is_none() && may_not_delete;
            let is_aside = path.to_string_lossy().contains(&format!(".job-{}", self.attempt.job_id));
            assert!(
                is_postponed || is_aside || self.is_named(&path),
                "rule 1: {path:?} is {at_home:?}, not {in_reference:?}"
            );
        }
    }

    /// Checks both rules after a pull of everything, when no file may be missing any more.
    fn check_after_the_pull(&self) {
        let at_home = self.lines_at_home();
        assert_eq!(&self.home_lines - &at_home, BTreeSet::new(), "rule 2: these are destroyed");
        let expected = &(&lines_in(&self.reference) | &lines_in(&self.attempt.files.home)) - &self.removed_lines;
        assert_eq!(&expected - &at_home, BTreeSet::new(), "rule 1: these cannot be pulled");

        for (path, file) in files_in(&self.world.workspace()) {
            assert!(!path.to_string_lossy().contains(".gpun-"), "{path:?} is left");
            let lines: BTreeSet<&String> = file.lines().iter().collect();
            assert_eq!(lines.len(), file.lines().len(), "{path:?} has a line twice");
        }
        if self.activity == HomeActivity::Anywhere {
            return;
        }

        // Messages about files that had not come home are outdated by the pull, and explain no difference.
        let messages = self.messages();
        let still_valid: String =
            messages.lines().filter(|line| !line.contains("did not come home") && !line.contains("still on")).collect();
        for Difference { path, at_home, in_reference } in self.differences() {
            let is_renamed = [&format!("job-{}", self.attempt.job_id), ".git/"]
                .iter()
                .any(|part| path.to_string_lossy().contains(part));
            let is_named = path.ancestors().any(|part| still_valid.contains(&format!("{part:?}")));
            assert!(is_renamed || is_named, "rule 1, after a pull: {path:?} is {at_home:?}, not {in_reference:?}");
        }
    }
}

/// Runs a trial for each seed. If one fails, prints its steps and what the user was told.
fn run_trials(seeds: Range<u64>) {
    let mut counts = Counts::default();
    for seed in seeds.clone() {
        let (_temp, world) = World::create();
        let mut trial = Trial::begin(world, seed);
        if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| trial.run())) {
            eprintln!("seed {seed}\n{}\n{}", trial.history.join("\n"), trial.messages());
            std::panic::resume_unwind(panic);
        }
        counts.kills += trial.counts.kills;
        counts.sent_as_tracked += trial.counts.sent_as_tracked;
        counts.sent_as_returned += trial.counts.sent_as_returned;
    }
    println!("{counts:?}");
    let trials = seeds.end - seeds.start;
    assert!(counts.kills >= trials / 2, "the kills come too late to hit anything");
    assert!(counts.sent_as_tracked.min(counts.sent_as_returned) >= trials / 8, "too few files are ignored");
}

#[test]
fn a_job_leaves_the_folder_as_if_it_had_run_there_and_destroys_nothing() {
    become_victim_if_ordered();
    let seeds = match std::env::var("GPUN_DEPOT_SEEDS") {
        Ok(text) => {
            let (first, end) = text.split_once("..").unwrap();
            first.parse().unwrap()..end.parse().unwrap()
        }
        Err(_) => 0..24,
    };
    run_trials(seeds);
}

#[test]
fn soak_the_rules_hold_for_more_seeds() {
    become_victim_if_ordered();
    let count = if std::env::var_os("GPUN_SOAK").is_some() {
        std::env::var("GPUN_SOAK_ROUNDS").map_or(60, |rounds| rounds.parse().unwrap())
    } else {
        1
    };
    run_trials(0..count);
}
