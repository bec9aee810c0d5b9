//! The two rules of sealed jobs, as a seeded property:
//!
//! 1. A job leaves its user's folder as it would be had the job run there. Its last lines name what differs.
//! 2. No last copy of a file is destroyed unannounced.
//!
//! Random operations run in the job and at home, with random ignore files and quotas, and all of them in a third folder
//! as the reference. The job may be pulled and evicted. The node, the porter and the depot are killed at random system
//! calls.
//!
//! `GPUN_DEPOT_SEEDS=FIRST..END` runs other seeds.

use std::{
    collections::BTreeSet,
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use gpun_core::{JobId, command::EndKind, spec::JobSpec};
use gpun_depot::{
    attempt::{DepositOutcome, SealedAttempt},
    porter::PullScope,
};
use gpun_proto::pb::DepotOccasion;
use rand::{Rng, SeedableRng, rngs::StdRng, seq::IndexedRandom};

use super::{
    kill::{ClientStep, become_victim_if_ordered, kill_client, kill_depot},
    operations::{FoundFile, Operation, OperationSource, files_in, lines_in},
    world::{World, write},
};
use crate::depot::quota::bytes_below;

const PATTERNS: [&str; 6] = ["done/", "out/", "*.pt", "data/raw", "b", "!last.pt"];

/// The user's activity at home while the job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HomeActivity {
    Nowhere,
    /// In a folder that the job does not touch, so the order of operations does not matter.
    Apart,
    /// On the job's paths. The folder then cannot equal the reference, and only contents are compared.
    Anywhere,
}

struct Trial {
    world: World,
    source: OperationSource,
    activity: HomeActivity,
    reference: PathBuf,
    attempt: SealedAttempt,
    /// The lines of the files that were at home and not sent. The job could not move or delete those.
    unsent_lines: BTreeSet<String>,
    /// The lines that the job or the user has removed from their own folder.
    removed_lines: BTreeSet<String>,
    /// The lines that a delivery must not destroy.
    home_lines: BTreeSet<String>,
    /// The lines that pulls have printed.
    printed: String,
    history: Vec<String>,
    kills: u32,
}

impl Trial {
    fn begin(world: World, seed: u64) -> Self {
        let mut source = OperationSource::new(StdRng::seed_from_u64(seed));
        let reference = world.path("reference");
        let mut files = Vec::new();
        for prefix in ["", "", "", "", "", "", "", "mine", "mine"] {
            files.push((source.file(prefix), source.line()));
        }
        for name in [".gitignore", ".gpunignore"] {
            let count = source.random.random_range(0..3);
            let patterns: Vec<&str> = PATTERNS.choose_multiple(&mut source.random, count).copied().collect();
            files.push((name.into(), patterns.join("\n")));
        }
        for (path, contents) in &files {
            for root in [&world.workspace(), &reference] {
                write(root, path.to_str().unwrap(), contents);
                // As from an archive: files of one size and time differ only in their contents.
                fs::File::open(root.join(path)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
            }
        }
        world.submit(JobSpec::default());
        let attempt = world.start();
        let home_lines = lines_in(&world.workspace());
        Self {
            activity: [HomeActivity::Nowhere, HomeActivity::Apart, HomeActivity::Anywhere][(seed % 3) as usize],
            unsent_lines: &home_lines - &lines_in(&attempt.files.workspace),
            history: files
                .iter()
                .map(|(path, contents)| format!("{path:?} is {:?}", &contents[..contents.len().min(24)]))
                .collect(),
            world,
            source,
            reference,
            attempt,
            removed_lines: BTreeSet::new(),
            home_lines,
            printed: String::new(),
            kills: 0,
        }
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.source.random.random_bool(probability)
    }

    fn operate(&mut self, count: u32) {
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
                self.activity = HomeActivity::Anywhere;
            }
            let after = lines_in(&root);
            self.removed_lines.extend(&before - &after);
            if is_at_home {
                self.home_lines = &(&self.home_lines | &(&after - &before)) - &(&before - &after);
            }
            let text = format!("{}: {operation:?}", if is_at_home { "home" } else { "job" });
            self.history.push(text.replace("xx", ""));
        }
    }

    /// Takes a step up to three times with a kill in it. The caller then takes it undisturbed.
    fn disturb(&mut self, step: ClientStep) {
        for _ in 0..self.source.random.random_range(0..=3) {
            let system_calls = self.source.random.random_range(1..500);
            let is_depot = self.chance(0.35);
            let kill = if is_depot { kill_depot } else { kill_client };
            let is_killed = kill(&self.world, &self.attempt, step, system_calls);
            self.kills += u32::from(is_killed);
            self.history.push(format!("{step:?}: killed {is_killed}, the depot {is_depot}, after {system_calls}"));
        }
    }

    fn pull(&mut self, scope: PullScope) -> bool {
        self.disturb(ClientStep::Pull { all: scope == PullScope::All });
        let report = self.world.with_depot(|| self.world.pull(&self.attempt, scope)).unwrap();
        let status = report.status.unwrap();
        self.printed += &[report.notes, status.notes, status.lines].concat().join("\n");
        self.history.push(format!("pulled {scope:?}"));
        !status.is_incomplete
    }

    fn evict(&mut self) {
        self.disturb(ClientStep::Deposit(DepotOccasion::Evicted.into()));
        let outcome = self.world.with_depot(|| self.attempt.deposit(DepotOccasion::Evicted)).unwrap();
        assert_eq!(outcome, DepositOutcome::Complete);
        self.world.end(&self.attempt, EndKind::Released);
        let left = [&self.attempt.files.workspace, &self.attempt.files.home].map(|folder| files_in(folder));
        self.attempt = self.world.start();
        assert_eq!([&self.attempt.files.workspace, &self.attempt.files.home].map(|folder| files_in(folder)), left);
        // Hard links have become copies, which the reference does not model.
        if self.history.iter().any(|step| step.contains("HardLink")) {
            self.activity = HomeActivity::Anywhere;
        }
        self.history.push("evicted".to_owned());
    }

    fn run(&mut self) {
        if self.chance(0.2) {
            let best = Operation::Write("results/best.pt".into(), self.source.line());
            best.apply(&self.attempt.files.home).unwrap();
        }
        self.operate(7);
        if self.chance(0.3) {
            self.pull(PullScope::Results);
        }
        if self.chance(0.2) {
            self.evict();
        }
        self.operate(7);
        fs::write(&self.attempt.files.streams[0], "the job's output\n").unwrap();
        if self.chance(0.4) {
            let quota = bytes_below(&self.world.path("depot")) + self.source.random.random_range(20_000..60_000);
            self.world.set_quota(quota);
            self.history.push(format!("quota {quota}"));
        }
        self.world.end(&self.attempt, EndKind::Exited);
        self.disturb(ClientStep::Deposit(DepotOccasion::Ended.into()));
        self.world.with_depot(|| self.attempt.deposit(DepotOccasion::Ended)).unwrap();
        self.disturb(ClientStep::Porter);
        self.world.deliver(&self.attempt);
        self.check_at_the_end();

        self.world.set_quota(1 << 30);
        assert!(self.pull(PullScope::All), "{}", self.printed);
        self.check_after_the_pull();
    }

    /// Everything that the user has been told.
    fn told(&self) -> String {
        self.world.output() + &self.printed
    }

    /// True if a line names this path or a folder above it.
    fn is_named(&self, path: &Path) -> bool {
        let told = self.told();
        path.ancestors().any(|part| part != Path::new("") && told.contains(&format!("{part:?}")))
    }

    /// Returns the lines in the workspace, and in those folders of copies that the user has been told of.
    fn lines_at_home(&self) -> BTreeSet<String> {
        let mut lines = lines_in(&self.world.workspace());
        for kept in crate::depot::store::entries(&self.world.path("home/.local/state/gpunion/kept")) {
            if self.told().contains(&format!("{kept:?}")) {
                lines.extend(lines_in(&kept));
            }
        }
        lines
    }

    /// Returns the paths at which the folder differs from the reference, although the job knew what was there.
    fn differences(&self) -> Vec<(PathBuf, Option<FoundFile>, Option<FoundFile>)> {
        let home = files_in(&self.world.workspace());
        let reference = files_in(&self.reference);
        let mut differences = Vec::new();
        for path in home.keys().chain(reference.keys()).collect::<BTreeSet<_>>() {
            let versions = [home.get(path), reference.get(path)];
            let is_unsent =
                versions.iter().flatten().flat_map(|file| file.lines()).any(|line| self.unsent_lines.contains(line));
            if versions[0] != versions[1] && !is_unsent {
                differences.push((path.clone(), versions[0].cloned(), versions[1].cloned()));
            }
        }
        differences
    }

    fn check_at_the_end(&self) {
        let job = self.world.job(JobId(self.attempt.job_id));
        let output = self.world.output();
        assert!(job.is_over(), "it is still completing: {:?}", job.undelivered);
        assert!(output.starts_with("the job's output\n"), "{output}");
        let at_home = self.lines_at_home();
        assert_eq!(&self.home_lines - &at_home, BTreeSet::new(), "rule 2: these are destroyed");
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
        if self.activity == HomeActivity::Anywhere {
            return;
        }
        let may_not_delete = output.contains("nothing is deleted here") || output.contains("is still on lab");
        for (path, at_home, in_reference) in self.differences() {
            let is_postponed = in_reference.is_none() && may_not_delete;
            let is_aside = path.to_string_lossy().contains(".job-1");
            assert!(
                is_postponed || is_aside || self.is_named(&path),
                "rule 1: {path:?} is {at_home:?}, not {in_reference:?}"
            );
        }
    }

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
        let merged = self
            .told()
            .lines()
            .filter(|line| !line.contains("did not come home") && !line.contains("still on"))
            .collect::<String>();
        for (path, at_home, in_reference) in self.differences() {
            let is_renamed = ["job-1", ".git/"].iter().any(|part| path.to_string_lossy().contains(part));
            let is_named = path.ancestors().any(|part| merged.contains(&format!("{part:?}")));
            assert!(is_renamed || is_named, "rule 1, after a pull: {path:?} is {at_home:?}, not {in_reference:?}");
        }
    }
}

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("GPUN_DEPOT_SEEDS") else { return 0..60 };
    let (first, end) = text.split_once("..").unwrap();
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn a_job_leaves_the_folder_as_if_it_had_run_there_and_destroys_nothing() {
    become_victim_if_ordered();
    let mut kills = 0;
    for seed in seeds() {
        let (_temp, world) = World::create();
        let mut trial = Trial::begin(world, seed);
        if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| trial.run())) {
            eprintln!("seed {seed}\n{}\n{}", trial.history.join("\n"), trial.told());
            std::panic::resume_unwind(panic);
        }
        kills += trial.kills;
    }
    println!("{kills} kills");
    assert!(u64::from(kills) >= (seeds().end - seeds().start) / 2, "the kills come too late to hit anything");
}
