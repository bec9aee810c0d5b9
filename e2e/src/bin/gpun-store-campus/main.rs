//! Runs sealed jobs on a campus whose depot is in an S3 service, and prints what has crossed which link.
//!
//! `cargo xtask survive "object store"` runs this program in `e2e/sandbox`, once for each row. It is not among the tests,
//! because each row takes minutes.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)] // Panicking is how a test fails.

mod seaweedfs;

use std::{
    any::Any,
    fs,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use gpun_e2e::{COUNT, Campus, LinkDirection, Network, Site, User, assert_counted, small_image, wait_for};
use gpun_testkit::garage::{BUCKET, Garage};

use self::seaweedfs::SeaweedFs;

const ALICE: User = User::Guest(61001);
const TOML: &str = "[cluster]\nnode_down_s = 120\ndef_mem_per_cpu = 150\n";

/// How long all jobs together may take for one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

const JOBS: usize = 20;
const SMALL_STATE_MIB: u64 = 16;

const LINK_MBIT: u32 = 50;
const LARGE_STATE_MIB: u64 = 64;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["garage"] => lose_each_controller(StoreKind::Garage),
        ["seaweedfs", program] => lose_each_controller(StoreKind::SeaweedFs(Path::new(program))),
        ["links"] => compare_moves(),
        _ => panic!("usage: gpun-store-campus garage | seaweedfs PATH_OF_WEED | links"),
    }
}

#[derive(Clone, Copy)]
enum StoreKind<'a> {
    Garage,
    SeaweedFs(&'a Path),
}

/// An S3 service on a machine of its own.
struct Store {
    /// The lines of `gpunion.toml` that put the depot into it.
    toml: String,
    _service: Box<dyn Any + Send>,
    site: Site,
}

impl Store {
    fn start(kind: StoreKind<'_>) -> Self {
        let site = Site::plug(&Network, 99);
        let (folder, host) = (site.work().join("store"), site.machine.address().parse().unwrap());
        let (options, service): (String, Box<dyn Any + Send>) = site.machine.within(|| match kind {
            StoreKind::Garage => {
                let garage = Garage::start(&folder, host).unwrap().expect("`cargo xtask setup` installs Garage");
                (garage.options(), Box::new(garage) as _)
            }
            StoreKind::SeaweedFs(program) => {
                let service = SeaweedFs::start(program, &folder, host);
                (service.options(), Box::new(service) as _)
            }
        });
        let file = site.work().join("store.toml");
        gpun_host::file::replace(&file, options.as_bytes(), 0o600).unwrap();
        let toml = format!("[depot]\nstore = 's3://{BUCKET}'\nstore_options_file = '{}'\n", file.display());
        Self { toml, _service: service, site }
    }
}

/// Lent machines that are apart, and stop when they are dropped.
struct Labs(Vec<Site>);

impl Labs {
    fn join(head: &Site, count: u8) -> Self {
        let labs = Self((11..11 + count).map(|number| Site::plug(&Network, number)).collect());
        for lab in &labs.0 {
            lab.join_with(head, "--apart", &format!("--cpus {JOBS} --mem 4000"));
        }
        labs
    }
}

impl Drop for Labs {
    fn drop(&mut self) {
        for lab in &self.0 {
            lab.try_gpun("down --keep-jobs");
            lab.power_off();
        }
    }
}

/// Submits a job that holds random bytes in its memory, and counts until it gets SIGUSR1. At SIGUSR2 it replaces them.
/// Its results are their hashes when they were new, and when they were dropped.
fn submit(home: &Site, state_mib: u64, excluded: &str) -> u32 {
    let script = format!(
        "#!/bin/sh\nfill() {{ dd if=/dev/urandom of=/dev/shm/state bs=1048576 count={state_mib} 2>/dev/null; hash_to before; }}\n\
         hash_to() {{ md5sum < /dev/shm/state >> $1; }}\n\
         trap ': > stop' USR1; trap 'hash_to after; fill; echo filled >&2' USR2; fill; {}; hash_to after\n",
        COUNT.replace("0.05", "0.5")
    );
    fs::write(home.work().join("script"), script).unwrap();
    let options = format!("--parsable --workspace=sync --container-image=../e.tar -o out -e err -x {excluded}");
    let line = format!("cd $(mktemp -d -p .); job=$(sbatch {options} ../script); ln -s $PWD ../$job; echo $job");
    home.sh(ALICE, &line).trim().parse().unwrap()
}

/// Waits until all these jobs run on other machines than `left`, and count there.
fn wait_until_counting(home: &Site, jobs: &[u32], left: &[&Site]) {
    let runs_elsewhere = |job: &u32| {
        let shown = home.field(*job, "%T %N").unwrap_or_default();
        shown.strip_prefix("RUNNING ").is_some_and(|node| left.iter().all(|site| site.name != node))
    };
    let counted = |job: u32| home.read_if(&format!("{job}/out")).unwrap_or_default().lines().count();
    for job in jobs {
        wait_for("the job runs", STEP_TIMEOUT, || runs_elsewhere(job).then_some(()));
    }
    let before: Vec<usize> = jobs.iter().map(|job| counted(*job)).collect();
    for (job, before) in jobs.iter().zip(before) {
        wait_for("the job counts", STEP_TIMEOUT, || (counted(*job) > before).then_some(()));
    }
}

fn stop(home: &Site, job: u32) {
    home.sh(ALICE, &format!("scancel -b -s USR1 {job}"));
}

/// Checks that a job has never gone back, and has kept its memory.
fn assert_delivered(home: &Site, job: u32) {
    assert_eq!(home.wait_over(job), "COMPLETED", "job {job}");
    assert_counted(&home.read(&format!("{job}/out")));
    assert_eq!(home.read(&format!("{job}/after")), home.read(&format!("{job}/before")), "job {job}");
}

fn link_bytes(site: &Site) -> u64 {
    site.link_bytes(LinkDirection::Sent) + site.link_bytes(LinkDirection::Received)
}

/// Three times, some jobs end and the others move, while the leader is killed and its disk wiped.
fn lose_each_controller(kind: StoreKind<'_>) {
    let campus = Campus::empty();
    let store = Store::start(kind);
    campus.start(&format!("{TOML}{}", store.toml));
    campus.wait_whole(3);
    let [controllers @ .., login] = &campus.0;
    let labs = Labs::join(&controllers[0], 2);
    login.wait("the depot is in the store", || login.try_gpun("status").out.find("its files are in"));
    let report = login.try_gpun("doctor --campus").out;
    assert_eq!(report.matches("does what that relies on").count(), controllers.len(), "{report}");
    small_image(login);
    labs.0[1].gpun("drain --now");
    let all: Vec<u32> = (0..JOBS).map(|_| submit(login, SMALL_STATE_MIB, "m[1-4]")).collect();
    wait_until_counting(login, &all, &[]);

    println!(
        "\n| controller that is lost | jobs that end | jobs that move | until all run again |\n| --- | --- | --- | --- |"
    );
    let crossed = || controllers.iter().map(|site| site.link_bytes(LinkDirection::Received)).sum::<u64>();
    let (crossed_before, stored_before, mut running) = (crossed(), link_bytes(&store.site), all.as_slice());
    for (round, lost) in controllers.iter().enumerate() {
        let (from, to) = (&labs.0[round % 2], &labs.0[1 - round % 2]);
        let number = lost.number();
        login.gpun(&format!("controller lead {number}"));
        to.gpun("resume");
        let (ending, moving) = running.split_at(2);
        // A checkpoint sends only what has changed.
        for job in moving {
            login.sh(ALICE, &format!("scancel -b -s USR2 {job}"));
        }
        for job in moving {
            login.wait("the state is new", || login.read(&format!("{job}/err")).matches("filled").nth(round).map(drop));
        }
        let (begun, sent_before) = (Instant::now(), link_bytes(from));
        ending.iter().for_each(|job| stop(login, *job));
        thread::scope(|scope| {
            scope.spawn(|| from.gpun("drain --now --grace 10m"));
            let is_under_way = || (link_bytes(from) - sent_before > SMALL_STATE_MIB << 21).then_some(());
            login.wait("two states are on their way", is_under_way);
            lost.kill("ctl.pid");
            for folder in ["state", "depot"].map(|name| lost.dir().join(name)).iter().filter(|path| path.exists()) {
                fs::remove_dir_all(folder).unwrap();
            }
        });
        wait_until_counting(login, moving, &[from]);
        println!("| {number} | {} | {} | {:.0} s |", ending.len(), moving.len(), begun.elapsed().as_secs_f64());
        lost.gpun(&format!("controller replace {number}"));
        running = moving;
    }
    let state_bytes = link_bytes(&store.site) - stored_before;
    let share = 100.0 * (crossed() - crossed_before) as f64 / state_bytes as f64;
    running.iter().for_each(|job| stop(login, *job));
    all.iter().for_each(|job| assert_delivered(login, *job));
    println!("\nAll {JOBS} results have arrived, and no job has gone back.");
    println!(
        "All that the controllers have received is {share:.2} % of the {} MiB on the store's link.",
        state_bytes >> 20
    );
    assert!(share < 2.0);
}

fn compare_moves() {
    println!("| depot | one move | four at once | ratio |\n| --- | --- | --- | --- |");
    for (name, kind) in [("in a bucket", Some(StoreKind::Garage)), ("in its folder", None)] {
        // Each campus moves its thread into a network of its own.
        let [one, four] = thread::scope(|scope| scope.spawn(|| time_moves(kind)).join().unwrap());
        println!("| {name} | {one:.1} s | {four:.1} s | {:.2} |", four / one);
    }
}

/// Returns the seconds from a drain until its job counts on another machine, and the same for four drains at once.
fn time_moves(kind: Option<StoreKind<'_>>) -> [f64; 2] {
    let campus = Campus::empty();
    let store = kind.map(Store::start);
    let head = &campus.0[0];
    head.begin(&format!("{TOML}{}", store.as_ref().map_or("", |store| &store.toml)));
    let labs = Labs::join(head, 8);
    small_image(head);
    for site in labs.0.iter().chain([head]) {
        site.machine.limit_link(LINK_MBIT);
    }
    let (sources, targets) = labs.0.split_at(4);
    let all_but = |wanted: &[&Site]| {
        let others = labs.0.iter().chain([head]).filter(|site| wanted.iter().all(|one| one.name != site.name));
        others.map(|site| site.name.as_str()).collect::<Vec<_>>().join(",")
    };
    // This brings the image to each machine.
    for lab in &labs.0 {
        let job = submit(head, 0, &all_but(&[lab]));
        wait_until_counting(head, &[job], &[]);
        stop(head, job);
        assert_delivered(head, job);
    }
    [1, 4].map(|count| {
        let pairs: Vec<[&Site; 2]> = sources.iter().zip(targets).take(count).map(Into::into).collect();
        let mut jobs = Vec::new();
        for pair @ [source, target] in &pairs {
            source.gpun("resume");
            target.gpun("drain --now");
            jobs.push(submit(head, LARGE_STATE_MIB, &all_but(pair)));
            wait_until_counting(head, &jobs, &[]);
            target.gpun("resume");
        }
        let left: Vec<&Site> = pairs.iter().map(|[source, _]| *source).collect();
        let begun = Instant::now();
        let seconds = thread::scope(|scope| {
            for source in &left {
                scope.spawn(|| source.gpun("drain --now --grace 10m"));
            }
            wait_until_counting(head, &jobs, &left);
            begun.elapsed().as_secs_f64()
        });
        for job in jobs {
            stop(head, job);
            assert_delivered(head, job);
        }
        seconds
    })
}
