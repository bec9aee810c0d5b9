//! Tests the dashboard in a real browser, which is operated only by keyboard.

use std::{fs, ops::Range, process::Stdio, time::Instant};

use gpun_core::{RequestId, spec::JobSpec};
use gpun_e2e::{
    Account, Cluster, User,
    browser::Browser,
    dashboard::{MARKUP, ORIGIN, REST_TOML, assert_markup_is_text, fetch_json, fetch_status, login_link},
    gpus::{World, gpu},
    http::request,
    program, rounds, small_image, submit,
};
use gpun_proto::{CONTROLLER_SOCKET, quick::BlockingClient};
use serde_json::{Value, json};

/// Returns the hardware of a machine with four GPUs, whose minor numbers begin at `first_minor`.
fn four_gpus(first_minor: u32, model: &str) -> String {
    (first_minor..first_minor + 4).map(|minor| gpu(model, 128, minor, minor + 1)).collect()
}

/// Alice uses the browser `guest`, and root, as the machines' owner, uses the browser `owner`. Each step builds on the
/// jobs and pages that the steps before it have left.
#[test]
fn a_job_is_submitted_watched_moved_and_cancelled() {
    let machines =
        [("n1", "", four_gpus(0, "A100")), ("n2", "", four_gpus(4, "A100")), ("n3", "", four_gpus(8, "H100"))];
    let world = World::up(&machines, REST_TOML, "");
    let cluster = &world.cluster;
    let alice = Account::new(cluster, "alice", 61001);
    let bob = Account::new(cluster, "bob", 61002);
    let guest = Browser::start(9515);
    let owner = Browser::start(9516);

    log_in_once(&login_link(&alice.sh("gpun web")), &guest, &owner);
    submit_and_extend_job(cluster, &guest);

    // The machines n1 and n3 belong to a lab.
    cluster.sh(User::Root, "sacctmgr -iQ add account physics; echo \"lab = 'physics'\" > policy");
    cluster.sh(User::Root, "gpun policy --node n1 edit policy && gpun policy --node n3 edit policy");

    view_jobs_of_another_user(&world, &bob, &guest);
    take_machine_back(cluster, &guest, &owner);
    view_campus_with_failed_gpu(&world, &guest);
    set_hours_and_lend_again(cluster, &guest, &owner);

    // The owner sees what lending has earned, and how Bob's job uses its GPUs.
    cluster.wait("lending has earned priority", || {
        (fetch_json(&owner, "machines/n3")["earned"]["priority"] == 2500).then_some(())
    });
    owner.open(&format!("{ORIGIN}/#/jobs/2"));
    view_gpu_history(cluster, &owner);

    view_pages_on_phone(&guest);

    // The page reports that the controller is down, and reconnects by itself.
    cluster.kill("ctl.pid");
    guest.until(&["No controller answers", "gpun drain --now"]);
    cluster.start();
    cluster.wait("the page has reconnected", || (!guest.text().contains("No controller answers")).then_some(()));

    // Alice cancels her job and logs out. Bob's job still runs, and neither browser has logged an error.
    guest.activate("Cancel job");
    guest.activate("Yes, cancel it");
    guest.until(&["CANCELLED", "was cancelled"]);
    assert_eq!((cluster.state(2), guest.errors(), owner.errors()), ("RUNNING".to_owned(), vec![], vec![]));
    guest.activate("Log out");
    guest.until(&["You are logged out"]);
    bob.sh("scancel --me");
    cluster.wait_clean();

    // The history outlasts the job, and a restart of the controller.
    cluster.kill("ctl.pid");
    cluster.start();
    owner.open("about:blank");
    owner.open(&format!("{ORIGIN}/#/jobs/2"));
    owner.until(&["was cancelled"]);
    view_gpu_history(cluster, &owner);
    assert_eq!(owner.errors(), Vec::<String>::new());
}

/// Checks the charts on the page of Bob's job, whose program keeps its GPUs 90 % busy, and reads a value by keyboard.
fn view_gpu_history(cluster: &Cluster, browser: &Browser) {
    const ARROW_LEFT: &str = "\u{e012}";
    browser.until(&["% busy on average", " on one GPU"]);
    cluster.wait("a whole step is 90 % busy", || {
        fetch_json(browser, "jobs/2/gpus")["percent"].as_array()?.contains(&json!(90)).then_some(())
    });
    assert_eq!(browser.eval("document.querySelectorAll('.plot canvas').length"), 2);
    browser.eval("document.querySelector('.plot').focus()");
    browser.press(ARROW_LEFT);
    browser.until(&["Utilisation: "]);
    browser.screenshot("job-gpus");
}

/// Logs Alice in with her link, and checks that the link does not work a second time in another browser.
fn log_in_once(link: &str, guest: &Browser, other: &Browser) {
    guest.open(link);
    guest.until(&["alice on gpus", "12 of 12"]);
    other.open(link);
    other.until(&["This link is used or has expired"]);
    assert_eq!(fetch_status(other, "GET", "campus"), 401);
    assert_eq!(
        guest.eval("fetch('/gpunion/v1/campus').then(answer => answer.status)"),
        401,
        "the cookie alone must not be enough"
    );
}

/// Submits job 1 through the form, with markup in its name and its output, and extends its time limit.
fn submit_and_extend_job(cluster: &Cluster, guest: &Browser) {
    guest.activate("My jobs");
    guest.activate("New job");
    guest.fill("Name", MARKUP);
    guest.fill("GPUs", "0");
    guest.fill("Commands", &format!("echo \"{MARKUP}\"; i=0; while sleep 0.2; do echo step $((i+=1)); done"));
    guest.until(&["#SBATCH --job-name='<img", "#SBATCH --time=1:00:00"]);
    guest.screenshot("submit");

    guest.activate("Submit job");
    guest.until(&["Job 1", "started on", &format!("{MARKUP}\nstep 1\nstep 2\n")]);
    assert_markup_is_text(guest);
    assert_eq!(cluster.field(1, "%u %j").unwrap(), format!("alice {MARKUP}"));

    guest.activate("Extend");
    guest.until(&["The job gets 01:00:00 more"]);
    assert_eq!(cluster.shown(1, "TimeLimit"), "02:00:00");
}

/// Submits Bob's jobs 2, which runs, and 3, which waits. Checks that Alice sees them, but has no rights over his job or
/// over a machine.
fn view_jobs_of_another_user(world: &World, bob: &Account<'_>, guest: &Browser) {
    let program = world.path("program").display().to_string();
    bob.sh(&format!("sbatch -J train -w n3 --gres=gpu:3 --comment=\"{MARKUP}\" --wrap '{program} 3'; sbatch -J sweep --gres=gpu:h100:2 --wrap true"));

    guest.open(&format!("{ORIGIN}/#/jobs/2"));
    guest.until(&["train", "RUNNING", "GPU use"]);
    assert_markup_is_text(guest);
    assert!(!guest.text().contains("Cancel job"), "{}", guest.text());
    for (method, path) in [
        ("POST", "jobs/2/cancel"),
        ("GET", "jobs/2/output"),
        ("GET", "jobs/2/script"),
        ("GET", "jobs/2/gpus"),
        ("POST", "jobs/2/notebook"),
        ("POST", "machines/n1/take-back"),
    ] {
        assert_eq!(fetch_status(guest, method, path), 403, "{path}");
    }

    guest.open(&format!("{ORIGIN}/#/jobs/3"));
    guest.until(&["With --gres=gpu:h100:1 it would start now"]);
}

/// Lets the owner take n1 back, while Alice watches her job move to n2.
fn take_machine_back(cluster: &Cluster, guest: &Browser, owner: &Browser) {
    guest.open(&format!("{ORIGIN}/#/jobs/1"));

    // The job runs on the first machine of the owner's page, whose controls the keyboard reaches first.
    assert_eq!(cluster.shown(1, "BatchHost"), "n1");
    owner.open(&login_link(&cluster.sh(User::Root, "gpun web")));
    owner.activate("My machine");
    owner.until(&["alice", "Running", "physics", "Taking it back now would take", " of 2,500"]);
    owner.activate("Take it back now");
    owner.until(&["Taken back", "1 of 1 guest has left"]);
    owner.screenshot("machine");

    // Alice's page reports the move, and keeps showing new output.
    guest.until(&["Last move: ", "It continue", "RUNNING"]);
    let lines_so_far = cluster.read("alice/slurm-1.out").lines().count();
    guest.until(&[&format!("step {}\n", lines_so_far + 2)]);
    assert_eq!(
        guest.eval("[...document.querySelectorAll('[data-name=Nodes]')].map(cell => cell.innerText)"),
        json!(["n1", "n2"])
    );
    guest.until(&["its machine was taken back by the owner;", "Run time saved", "while sleep 0.2; do echo step"]);
    assert_eq!(guest.eval("document.querySelectorAll('.timeline .stay').length"), 2);
    guest.screenshot("job");
}

/// Makes one GPU fail, and checks that the campus page shows this and the use of the others.
fn view_campus_with_failed_gpu(world: &World, guest: &Browser) {
    world.xid("n2", 7, 79);
    guest.activate("Campus");
    guest.until(&["Taken back", "Guest 90%", "GiB", "bob", "GPU 3: ", "sweep", "Utilisation"]);
    assert_eq!(guest.eval("document.querySelectorAll('.tile.ill').length"), 1);
    assert_markup_is_text(guest);
    guest.screenshot("campus");
}

/// Lets the owner enter invalid and then valid lending hours for n1, and lend it again.
fn set_hours_and_lend_again(cluster: &Cluster, guest: &Browser, owner: &Browser) {
    owner.fill("Lending hours", "never");
    owner.activate("Save hours");
    owner.until(&["expected days, times or both"]);

    focus_heading(owner);
    owner.fill("Lending hours", "Mon-Sun");
    owner.activate("Save hours");
    owner.until(&["The lending hours are saved"]);
    let policy = cluster.sh(User::Root, "gpun policy --node n1 show");
    assert!(policy.contains("hours = [\"Mon-Sun\"]\nlab = 'physics'"), "{policy}");

    focus_heading(owner);
    owner.activate("Lend again");
    guest.until(&["8 of 12"]);
}

/// Moves the keyboard's focus to the top of the page, so that Tab reaches the first machine's controls next.
fn focus_heading(browser: &Browser) {
    browser.eval("document.querySelector('h1').focus()");
}

/// Checks that each page fits the width of a phone. The page of job 1 stays open.
fn view_pages_on_phone(guest: &Browser) {
    guest.resize(360, 740);
    for (page, text) in [("campus", "Utilisation"), ("jobs", "RUNNING"), ("submit", "Script"), ("jobs/1", "step ")] {
        guest.open(&format!("{ORIGIN}/#/{page}"));
        guest.until(&[text]);
        assert_eq!(
            guest.eval("document.documentElement.scrollWidth <= innerWidth"),
            true,
            "{page} is wider than a phone"
        );
        guest.screenshot(&format!("phone-{}", page.replace('/', "-")));
    }
}

#[test]
fn a_notebook_is_opened_and_output_is_read_only_from_the_users_own_files() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], REST_TOML);
    let alice = Account::new(&cluster, "alice", 61001);

    // Start the web proxy, and a session with a web server that stands in for a notebook.
    let mut gate_command = cluster.command_of(User::Root, &program("gpun-gate"));
    gate_command.args(["--url=http://*.localhost", "--listen=127.0.0.1:80"]).stdout(Stdio::null());
    let mut gate = gate_command.spawn().unwrap();
    let job = alice.session("-o out");
    alice.sh(&format!("echo cells > index.html; ssh gpun-{job} 'python3 -m http.server 7000 &> /dev/null & until curl -s localhost:7000; do sleep 0.1; done'"));
    cluster.wait("the proxy listens", || cluster.dir().join("gate.sock").exists().then_some(()));

    // The job's page offers the notebook only once its port is published.
    let browser = Browser::start(9515);
    browser.open(&login_link(&alice.sh("gpun web")));
    browser.activate("My jobs");
    browser.activate("1");
    browser.until(&["out is empty"]);
    assert!(!browser.text().contains("Open notebook"));
    alice.sh(&format!("gpun publish {job} 7000 --name lab{job}"));
    browser.until(&["Open notebook"]);

    // The notebook's link works only once, so catch it instead of letting the page open a tab.
    browser.eval("void (window.open = link => { window.opened = link })");
    browser.activate("Open notebook");
    let notebook_link =
        cluster.wait("the page opens a link", || browser.eval("window.opened").as_str().map(str::to_owned));

    // The page does not show another user's file as the job's output.
    alice.sh("ln -sf /etc/passwd out");
    browser.until(&["it is not a regular file owned by the job's user"]);

    browser.open(&notebook_link);
    browser.until(&["cells"]);

    gate.kill().unwrap();
    gate.wait().unwrap();
    alice.sh("gpun session stop");
    cluster.wait_clean();
}

#[test]
fn a_sealed_job_that_has_left_the_queue_is_still_shown_with_its_output() {
    let toml = format!("[cluster]\nmin_job_age_s = 1\n{REST_TOML}");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], &toml);
    let alice = Account::new(&cluster, "alice", 61001);
    let image = small_image(&cluster);
    alice.sh(&format!(
        "mkdir p; cd p; sbatch -W -J past --workspace=sync --container-image={image} --wrap 'sleep 1; echo result'"
    ));
    cluster.wait("the job has left the queue", || alice.sh("squeue -h -t all").is_empty().then_some(()));

    let browser = Browser::start(9515);
    browser.open(&login_link(&alice.sh("gpun web")));
    browser.activate("My jobs");
    browser.until(&["past", "COMPLETED"]);
    browser.activate("1");
    browser.until(&["of alice completed at", "result", "Sealed, on a copy of", "sha256:", "sleep 1; echo result"]);

    // The job also counts in the latest of the usage chart's 96 steps.
    assert!(fetch_json(&browser, "usage")["cpus"][95].as_f64().unwrap() > 0.0);
}

/// The controller's resident memory.
struct ControllerMemory {
    /// The peak since the previous measurement.
    peak_mib: u64,
    current_mib: u64,
}

/// Measures the controller's memory, and resets its peak.
fn measure_memory(cluster: &Cluster) -> ControllerMemory {
    let folder = format!("/proc/{}", cluster.pid("ctl.pid"));
    let status = fs::read_to_string(format!("{folder}/status")).unwrap();
    fs::write(format!("{folder}/clear_refs"), "5").unwrap();
    ControllerMemory { peak_mib: status_mib(&status, "VmHWM:"), current_mib: status_mib(&status, "VmRSS:") }
}

/// Returns a size from the text of `/proc/PID/status`, in MiB.
fn status_mib(status: &str, key: &str) -> u64 {
    let value = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let kib: u64 = value.trim().strip_suffix(" kB").unwrap().parse().unwrap();
    kib >> 10
}

/// Submits one job for each of `numbers`, from ten threads. A job's number determines its request id.
fn submit_in_parallel(cluster: &Cluster, numbers: Range<usize>) {
    const THREADS: usize = 10;
    let spec = &JobSpec { cpus_per_task: Some(2), name: "sweep".into(), work_dir: "/".into(), ..JobSpec::default() };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let mut connection = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET)).unwrap();
            let own_numbers = (numbers.start + thread..numbers.end).step_by(THREADS);
            scope.spawn(move || {
                for number in own_numbers {
                    let id = RequestId((number as u128 + 1).to_be_bytes());
                    assert!(submit(&mut connection, id, spec).unwrap().is_ok());
                }
            });
        }
    });
}

/// Lists all jobs by REST and checks their number. Prints the time, the controller's memory and the answer's size.
fn report_rest_listing(cluster: &Cluster, token: &str, jobs: usize) {
    let file = cluster.work().join("jobs.json");
    let before_mib = measure_memory(cluster).current_mib;
    let begun = Instant::now();
    let options = ["--oauth2-bearer", token, "--output", file.to_str().unwrap()];
    assert_eq!(request(&format!("GET {ORIGIN}/slurm/v0.0.44/jobs"), &options, None).status, 200);
    println!("soak: ms for GET jobs with {jobs} = {}", begun.elapsed().as_millis());
    let growth_mib = measure_memory(cluster).peak_mib.saturating_sub(before_mib);
    println!("soak: MiB that the controller grows by for it, with {jobs} = {growth_mib}");

    let bytes = fs::read(file).unwrap();
    println!("soak: MiB of that answer, with {jobs} = {}", bytes.len() >> 20);
    let listing: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(listing["jobs"].as_array().unwrap().len(), jobs);
}

#[test]
fn soak_only_a_long_queue_by_rest() {
    let toml = format!("[cluster]\nmax_job_count = 100000\n{REST_TOML}");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], &toml);
    let token = cluster.sh(User::Root, "gpun token");

    // With the only node drained, all jobs stay in the queue.
    cluster.sh(User::Root, "scontrol update nodename=n1 state=drain reason=test");
    let mut submitted = 0;
    for jobs in [rounds(30, 1000), rounds(300, 10_000)] {
        submit_in_parallel(&cluster, submitted..jobs);
        submitted = jobs;
        report_rest_listing(&cluster, token.trim(), jobs);
    }
}
