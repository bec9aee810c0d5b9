//! Checks that a job never starts again from files that never existed together, and that its last files come home.
//!
//! The test's own process acts as a simulation. It keeps a trajectory open and a table mapped, and replaces a restart
//! file. It also writes in its home and its image, and goes on as soon as a round's pause is over.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs::{self, File},
    os::{fd::AsRawFd, unix::fs::FileExt},
    path::{Path, PathBuf},
    thread,
    time::{Duration, SystemTime},
};

use gpun_core::{TimeLimit, command::EndKind, spec::JobSpec};
use gpun_depot::{
    attempt::{RunningJob, SealedAttempt},
    sync_agent::PullScope,
};
use gpun_proto::pb::DepotOccasion;
use nix::libc;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{
    outliving::{lent_world, own_process},
    world::{World, write},
};
use crate::traffic::WITH_NODES;

const MIB: usize = 1 << 20;
const TABLE_BYTES: usize = 3 * MIB + 1;

/// A file that is mapped for writing, and not open.
struct Mapping(*mut u8);

#[expect(unsafe_code, reason = "the standard library cannot map a file")]
impl Mapping {
    fn of(path: &Path) -> Self {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap();
        file.set_len(TABLE_BYTES as u64).unwrap();
        let rights = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses the address, so nothing is replaced.
        let address =
            unsafe { libc::mmap(std::ptr::null_mut(), TABLE_BYTES, rights, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        assert_ne!(address, libc::MAP_FAILED);
        Self(address.cast())
    }

    fn set(&self, offset: usize, byte: u8) {
        assert!(offset < TABLE_BYTES);
        // SAFETY: the offset is inside the mapping, and nothing truncates the file.
        unsafe { self.0.add(offset).write_volatile(byte) }
    }
}

#[expect(unsafe_code, reason = "the standard library cannot map a file")]
impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no reference into it exists.
        unsafe { libc::munmap(self.0.cast(), TABLE_BYTES) };
    }
}

/// The hashes of the simulation's files, by their places in the job.
type Files = BTreeMap<&'static str, blake3::Hash>;

fn places(attempt: &SealedAttempt) -> [(&'static str, PathBuf); 5] {
    let files = &attempt.files;
    [
        ("trajectory", files.workspace.join("trajectory")),
        ("table", files.workspace.join("table")),
        ("restart", files.workspace.join("restart")),
        ("job-1.home/state", files.home.join("state")),
        ("job-1.image/scratch/score", files.image_layer().join("scratch/score")),
    ]
}

fn hash_files(paths: impl IntoIterator<Item = (&'static str, PathBuf)>) -> Files {
    paths.into_iter().filter_map(|(name, path)| Some((name, blake3::hash(&fs::read(path).ok()?)))).collect()
}

struct Simulation {
    attempt: SealedAttempt,
    trajectory: File,
    table: Mapping,
    random: RefCell<StdRng>,
    /// The files as they were during the last pause.
    paused_with: RefCell<Files>,
}

impl Simulation {
    fn on(attempt: SealedAttempt, seed: u64) -> Self {
        // By default a job may save a training, whether its program is one or not.
        attempt.files.note_training(Path::new("/w/.gpun-training/1"), Path::new("/w"), Path::new("/home")).unwrap();
        let mut options = File::options();
        let trajectory =
            options.write(true).create(true).truncate(false).open(attempt.files.workspace.join("trajectory")).unwrap();
        let table = Mapping::of(&attempt.files.workspace.join("table"));
        Self { attempt, trajectory, table, random: StdRng::seed_from_u64(seed).into(), paused_with: RefCell::default() }
    }

    fn add_frame(&self, bytes: usize, value: u8) {
        let end = self.trajectory.metadata().unwrap().len();
        self.trajectory.write_all_at(&vec![value; bytes], end).unwrap();
        self.trajectory.write_all_at(&end.to_le_bytes(), 0).unwrap();
    }

    fn step(&self) {
        let mut random = self.random.borrow_mut();
        let value: u8 = random.random();
        self.add_frame(random.random_range(100..MIB / 2), value);
        self.table.set([0, MIB, 3 * MIB][random.random_range(0..3)], value);
        let files = &self.attempt.files;
        for (folder, name) in
            [(&files.workspace, "restart"), (&files.home, "state"), (&files.image_layer(), "scratch/score")]
        {
            write(folder, name, [value, 0]);
        }
    }

    fn files(&self) -> Files {
        hash_files(places(&self.attempt))
    }

    /// Returns true if the round was complete.
    fn round(&self, world: &World) -> bool {
        world.with_depot(|| self.attempt.deposit_instant(self)).unwrap();
        world.with_depot(|| world.run_sync_agent()).unwrap();
        !self.attempt.files.is_round_incomplete()
    }
}

impl RunningJob for Simulation {
    fn processes(&self) -> Vec<i32> {
        own_process()
    }

    fn while_paused(&self, read: &mut dyn FnMut()) -> bool {
        self.step();
        read();
        self.paused_with.replace(self.files());
        self.step();
        true
    }
}

fn submit(every_s: Option<u64>) -> (tempfile::TempDir, World) {
    let (temp, world) = lent_world(every_s);
    world.submit(JobSpec { time_limit: Some(TimeLimit::Seconds(600)), ..JobSpec::default() });
    (temp, world)
}

/// Runs a job through random rounds and pulls and two power cuts. Returns how often it has started from a round.
fn run_trial(seed: u64) -> u32 {
    let (_temp, world) = submit([None, Some(60)][seed as usize % 2]);
    let mut random = StdRng::seed_from_u64(seed);
    let mut starts_from_rounds = 0;
    let mut job = Simulation::on(world.start(), seed);
    let mut whole = Files::new();
    for _ in 0..2 {
        for _ in 0..random.random_range(1..7) {
            job.step();
            if random.random_bool(0.25) {
                world.with_depot(|| world.pull(&job.attempt, PullScope::Results)).unwrap();
            } else if job.round(&world) {
                whole = job.paused_with.take();
            }
        }
        let lost = job.attempt.clone();
        drop(job);
        world.end(&lost, EndKind::Lost);
        world.with_depot(|| lost.deposit(DepotOccasion::Rescued)).unwrap();
        let next = world.start();
        assert_eq!(hash_files(places(&next)), whole, "seed {seed}");
        starts_from_rounds += u32::from(!whole.is_empty());
        job = Simulation::on(next, random.random());
    }

    job.step();
    let attempt = job.attempt.clone();
    let last = job.files();
    drop(job);
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    world.with_depot(|| world.pull(&attempt, PullScope::All)).unwrap();
    let at_home = places(&attempt).map(|(name, _)| (name, world.workspace().join(name)));
    assert_eq!(hash_files(at_home), last, "seed {seed}: {}", world.output());
    starts_from_rounds
}

#[test]
fn a_job_starts_again_from_the_files_of_one_instant() {
    let starts_from_rounds: u32 = (0..5).map(run_trial).sum();
    assert!(starts_from_rounds >= 3, "too few rounds are complete");
}

#[test]
fn only_the_changed_blocks_of_a_growing_file_are_sent() {
    let (_temp, world) = submit(Some(60));
    let attempt = world.start();
    let path = attempt.files.workspace.join("trajectory");
    let trajectory = File::options().append(true).create(true).open(&path).unwrap();
    let header = File::options().read(true).write(true).open(&path).unwrap();
    let mut sent_bytes = Vec::new();
    for (number, frame_bytes) in [10 * MIB, 100, 100].into_iter().enumerate() {
        trajectory.write_all_at(&vec![number as u8; frame_bytes], 0).unwrap();
        header.write_all_at(&[9, number as u8], 0).unwrap();
        let before = WITH_NODES.received_bytes();
        world.with_depot(|| attempt.deposit_round(&own_process)).unwrap();
        sent_bytes.push((WITH_NODES.received_bytes() - before) as usize / MIB);
    }
    assert_eq!(sent_bytes, [0, 10, 1], "the first round cannot tell the file from one that is being saved");
    world.with_depot(|| world.run_sync_agent()).unwrap();
    assert!(fs::read(world.workspace().join("trajectory")).unwrap() == fs::read(path).unwrap());
}

#[test]
fn what_is_written_through_a_mapping_after_a_pull_comes_home() {
    let (_temp, world) = submit(None);
    let attempt = world.start();
    let path = attempt.files.workspace.join("table");
    let table = Mapping::of(&path);
    table.set(0, 1);
    // The node trusts a file's times only once they are some seconds old.
    while fs::metadata(&path).unwrap().modified().unwrap() + Duration::from_secs(3) > SystemTime::now() {
        thread::sleep(Duration::from_millis(100));
    }
    world.with_depot(|| world.pull(&attempt, PullScope::Results)).unwrap();
    table.set(0, 2);
    drop(table);
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert_eq!(fs::read(world.workspace().join("table")).unwrap()[0], 2);
}

#[test]
fn a_job_without_system_packages_keeps_what_it_wrote_into_usr_share() {
    let (_temp, world) = submit(None);
    let attempt = world.start();
    write(&attempt.files.image_layer(), "usr/local/bin/tool", "1");
    write(&attempt.files.image_layer(), "usr/share/model/best.pt", "1");
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    assert!(world.output().contains("\"/usr/share/model/best.pt\""), "{}", world.output());
}

#[test]
fn results_in_the_image_are_named_and_kept_and_what_was_installed_is_not() {
    let (_temp, world) = submit(None);
    let attempt = world.start();
    attempt.files.note_no_results(&[Path::new("/scratch/hf/")]).unwrap();
    let rows = [
        ("scratch/ana/run/score", true),
        ("srv/ana/score", true),
        ("usr/src/app/score", true),
        ("root/score", true),
        ("var/lib/ana/score", true),
        ("var/log/dpkg.log", false),
        ("scratch/hf/model", false),
        ("scratch/ana/.cache/a", false),
        ("scratch/env/pyvenv.cfg", false),
        ("opt/conda/pkgs/urls", false),
        ("opt/venv/bin/tool", false),
        ("opt/venv/lib/python3.12/site-packages/a.py", false),
        ("usr/local/bin/tool", false),
        ("usr/local/lib/python3.12/site-packages/a.py", false),
        ("usr/local/app/model.pt", true),
        ("var/tmp/home/score", true),
        ("var/tmp/home/.nv/kernel", false),
        ("var/tmp/other", true),
        ("usr/local/share/man/tool.1", false),
        ("usr/local/share/model/best.pt", true),
        ("usr/share/tool/words", false),
        ("var/lib/dpkg/status", false),
        ("root/.cargo/a", false),
        ("etc/ld.so.cache", false),
    ];
    for (path, _) in rows {
        write(&attempt.files.image_layer(), path, path);
    }
    std::os::unix::fs::symlink("/w", attempt.files.image_layer().join("data")).unwrap();
    world.end(&attempt, EndKind::Exited);
    world.deliver(&attempt);
    let output = world.output();
    assert!(output.contains("puts it into job-1.image") && !output.contains("/data"), "{output}");
    world.with_depot(|| world.pull(&attempt, PullScope::All)).unwrap();
    for (path, is_result) in rows {
        assert_eq!(output.contains(&format!("\"/{path}\"")), is_result, "{path}: {output}");
        assert_eq!(world.workspace().join("job-1.image").join(path).exists(), is_result, "{path}");
    }
}
