//! The dashboard in a real browser, used by keyboard only.

use std::{fs, process::Stdio, time::Instant};

use gpun_core::{RequestId, spec::JobSpec};
use gpun_e2e::{
    Account, Cluster, User, assert_safe, assert_safe_eq,
    browser::Browser,
    gpus::{World, gpu},
    http::request,
    program, rounds, small_image, submit,
};
use gpun_proto::{CONTROLLER_SOCKET, quick::BlockingClient};
use serde_json::{Value, json};

const ORIGIN: &str = "http://127.0.0.1:6820";
const SERVED: &str = "[controller]\nrest_address = \"127.0.0.1:6820\"\n";
const MARKUP: &str = "<img src=x onerror=document.title='run'>";

fn link(said: &str) -> String {
    said.lines().find(|line| line.contains("#login=")).expect(said).trim().to_owned()
}

/// A request that the page sends by itself, past its buttons; `part` is what is wanted of its answer.
fn fetch(browser: &Browser, method: &str, path: &str, part: &str) -> Value {
    let options =
        format!("{{method: '{method}', headers: {{'X-Gpunion-Proof': localStorage.getItem('gpunion-proof')}}}}");
    browser.eval(&format!("fetch('/gpunion/v1/{path}', {options}).then(answer => answer.{part})"))
}

fn status(browser: &Browser, method: &str, path: &str) -> Value {
    fetch(browser, method, path, "status")
}

fn get(browser: &Browser, path: &str) -> Value {
    fetch(browser, "GET", path, "json()")
}

#[track_caller]
fn assert_only_text(browser: &Browser) {
    browser.until(&[MARKUP]);
    assert_safe_eq!(browser.eval("document.querySelectorAll('main img').length"), 0);
}

#[test]
fn a_job_is_submitted_watched_moved_and_cancelled() {
    let gpus = |first: u32, name| (first..first + 4).map(|minor| gpu(name, 128, minor, minor + 1)).collect::<String>();
    let machines = [("n1", "", gpus(0, "A100")), ("n2", "", gpus(4, "A100")), ("n3", "", gpus(8, "H100"))];
    let world = World::up(&machines, SERVED, "");
    let cluster = &world.cluster;
    let (alice, bob) = (Account::new(cluster, "alice", 61001), Account::new(cluster, "bob", 61002));
    let (guest, owner, first) = (Browser::start(9515), Browser::start(9516), link(&alice.sh("gpun web")));
    guest.open(&first);
    guest.until(&["alice on gpus", "12 of 12"]);
    owner.open(&first);
    owner.until(&["This link is used or has expired"]);
    assert_safe_eq!(status(&owner, "GET", "campus"), 401);
    assert_safe_eq!(guest.eval("fetch('/gpunion/v1/campus').then(answer => answer.status)"), 401, "the cookie alone");

    guest.activate("My jobs");
    guest.activate("New job");
    guest.fill("Name", MARKUP);
    guest.fill("GPUs", "0");
    guest.fill("Commands", &format!("echo \"{MARKUP}\"; i=0; while sleep 0.2; do echo step $((i+=1)); done"));
    guest.until(&["#SBATCH --job-name='<img", "#SBATCH --time=1:00:00"]);
    guest.screenshot("submit");
    guest.activate("Submit job");
    guest.until(&["Job 1", "started on", &format!("{MARKUP}\nstep 1\nstep 2\n")]);
    assert_only_text(&guest);
    assert_safe_eq!(cluster.field(1, "%u %j").unwrap(), format!("alice {MARKUP}"));
    guest.activate("Extend");
    guest.until(&["The job gets 01:00:00 more"]);
    assert_eq!(cluster.shown(1, "TimeLimit"), "02:00:00");

    // Another user's job is shown, and nothing can be done to it.
    cluster.sh(User::Root, "sacctmgr -iQ add account physics; echo \"lab = 'physics'\" > policy");
    cluster.sh(User::Root, "gpun policy --node n1 edit policy && gpun policy --node n3 edit policy");
    let program = world.path("program").display().to_string();
    bob.sh(&format!("sbatch -J train -w n3 --gres=gpu:3 --comment=\"{MARKUP}\" --wrap '{program} 3'; sbatch -J sweep --gres=gpu:h100:2 --wrap true"));
    guest.open(&format!("{ORIGIN}/#/jobs/2"));
    guest.until(&["train", "RUNNING", "GPU use"]);
    assert_only_text(&guest);
    assert_safe!(!guest.text().contains("Cancel job"), "{}", guest.text());
    for (method, path) in [
        ("POST", "jobs/2/cancel"),
        ("GET", "jobs/2/output"),
        ("POST", "jobs/2/notebook"),
        ("POST", "machines/n1/take-back"),
    ] {
        assert_safe_eq!(status(&guest, method, path), 403, "{path}");
    }
    guest.open(&format!("{ORIGIN}/#/jobs/3"));
    guest.until(&["With --gres=gpu:h100:1 it would start now"]);
    guest.open(&format!("{ORIGIN}/#/jobs/1"));

    // The first machine of the page is the job's.
    assert_eq!(cluster.shown(1, "BatchHost"), "n1");
    owner.open(&link(&cluster.sh(User::Root, "gpun web")));
    owner.activate("My machine");
    owner.until(&["alice", "Running", "physics"]);
    owner.activate("Take it back now");
    owner.until(&["Taken back", "1 of 1 guest has left"]);
    owner.screenshot("machine");
    guest.until(&["Last move: ", "From there it continue", "RUNNING"]);
    let last = cluster.read("alice/slurm-1.out").lines().count();
    guest.until(&[&format!("step {}\n", last + 2)]);
    assert_eq!(
        guest.eval("[...document.querySelectorAll('[data-name=Nodes]')].map(cell => cell.innerText)"),
        json!(["n1", "n2"])
    );
    guest.screenshot("job");
    world.xid("n2", 7, 79);
    guest.activate("Campus");
    guest.until(&["Taken back", "Lent · 90%", "to bob", "GPU 3: ", "sweep", "Utilisation"]);
    assert_eq!(guest.eval("document.querySelectorAll('.tile.ill').length"), 1);
    assert_only_text(&guest);
    guest.screenshot("campus");

    owner.fill("Lending hours", "never");
    owner.activate("Save hours");
    owner.until(&["write days, times or both"]);
    owner.eval("document.querySelector('h1').focus()");
    owner.fill("Lending hours", "Mon-Sun");
    owner.activate("Save hours");
    owner.until(&["The lending hours are saved"]);
    let policy = cluster.sh(User::Root, "gpun policy --node n1 show");
    assert!(policy.contains("hours = [\"Mon-Sun\"]\nlab = 'physics'"), "{policy}");
    owner.eval("document.querySelector('h1').focus()");
    owner.activate("Lend again");
    guest.until(&["8 of 12"]);

    cluster.wait("lending has earned", || (get(&owner, "machines/n3")["earned"]["priority"] == 2500).then_some(()));
    owner.open(&format!("{ORIGIN}/#/jobs/2"));
    owner.until(&["90%", "GiB"]);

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
    cluster.kill("ctl.pid");
    guest.until(&["No controller answers", "gpun drain --now"]);
    cluster.start();
    cluster.wait("the page has reconnected", || (!guest.text().contains("No controller answers")).then_some(()));
    guest.activate("Cancel job");
    guest.activate("Yes, cancel it");
    guest.until(&["CANCELLED", "was cancelled"]);
    assert_safe_eq!((cluster.state(2), guest.errors(), owner.errors()), ("RUNNING".to_owned(), vec![], vec![]));
    guest.activate("Log out");
    guest.until(&["You are logged out"]);
    bob.sh("scancel --me");
    cluster.wait_clean();
}

#[test]
fn a_notebook_is_opened_and_output_is_read_only_from_the_users_own_files() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], SERVED);
    let alice = Account::new(&cluster, "alice", 61001);
    let mut gate = cluster.command_of(User::Root, &program("gpun-gate"));
    let mut gate =
        gate.args(["--url=http://*.localhost", "--listen=127.0.0.1:80"]).stdout(Stdio::null()).spawn().unwrap();
    let job = alice.session("-o out");
    alice.sh(&format!("echo cells > index.html; ssh gpun-{job} 'python3 -m http.server 7000 &> /dev/null & until curl -s localhost:7000; do sleep 0.1; done'"));
    cluster.wait("the proxy listens", || cluster.dir().join("gate.sock").exists().then_some(()));
    let browser = Browser::start(9515);
    browser.open(&link(&alice.sh("gpun web")));
    browser.activate("My jobs");
    browser.activate("1");
    browser.until(&["out is empty"]);
    assert!(!browser.text().contains("Open notebook"));
    alice.sh(&format!("gpun publish {job} 7000 --name lab{job}"));
    browser.until(&["Open notebook"]);
    // A tab that it opened would use the link up.
    browser.eval("void (window.open = link => { window.opened = link })");
    browser.activate("Open notebook");
    let opened = cluster.wait("a link", || browser.eval("window.opened").as_str().map(str::to_owned));

    alice.sh("ln -sf /etc/passwd out");
    browser.until(&["it is not a regular file of the job's user"]);
    browser.open(&opened);
    browser.until(&["cells"]);
    gate.kill().and_then(|()| gate.wait()).unwrap();
    alice.sh("gpun session stop");
    cluster.wait_clean();
}

#[test]
fn a_sealed_job_that_has_left_the_queue_is_still_shown_with_its_output() {
    let toml = format!("[cluster]\nmin_job_age_s = 1\n{SERVED}");
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], &toml);
    let (alice, image) = (Account::new(&cluster, "alice", 61001), small_image(&cluster));
    alice.sh(&format!(
        "mkdir p; cd p; sbatch -W -J past --workspace=sync --container-image={image} --wrap 'sleep 1; echo result'"
    ));
    cluster.wait("it has left the queue", || alice.sh("squeue -h -t all").is_empty().then_some(()));
    let browser = Browser::start(9515);
    browser.open(&link(&alice.sh("gpun web")));
    browser.activate("My jobs");
    browser.until(&["past", "COMPLETED"]);
    browser.activate("1");
    browser.until(&["of alice completed at", "result"]);
    assert!(get(&browser, "usage")["cpus"][95].as_f64().unwrap() > 0.0);
}

/// The controller's peak of memory since this was last called, and what it has now; in MiB.
fn memory_mib(cluster: &Cluster) -> [u64; 2] {
    let folder = format!("/proc/{}", cluster.pid("ctl.pid"));
    let status = fs::read_to_string(format!("{folder}/status")).unwrap();
    fs::write(format!("{folder}/clear_refs"), "5").unwrap();
    let kib =
        |name| status.lines().find_map(|line| line.strip_prefix(name)?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    ["VmHWM:", "VmRSS:"].map(|name| kib(name).unwrap() >> 10)
}

#[test]
fn soak_a_long_queue_in_the_browser_and_by_rest() {
    let cluster = Cluster::up(
        &["--nodes", "1", "--cpus", "2", "--mem", "2000"],
        &format!("[cluster]\nmax_job_count = 100000\n{SERVED}"),
    );
    let (browser, token) = (Browser::start(9515), cluster.sh(User::Root, "gpun token"));
    browser.open(&link(&cluster.sh(User::Root, "gpun web")));
    browser.until(&["No job runs or waits"]);
    let spec = JobSpec { cpus_per_task: Some(2), name: "sweep".into(), work_dir: "/".into(), ..JobSpec::default() };
    cluster.sh(User::Root, "scontrol update nodename=n1 state=drain reason=test");
    let mut submitted = 0;
    for jobs in [rounds(30, 1000), rounds(300, 10_000)] {
        std::thread::scope(|scope| {
            for part in 0..10 {
                let (spec, mut quick) =
                    (&spec, BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET)).unwrap());
                let ids =
                    (submitted + part..jobs).step_by(10).map(|number| RequestId((number as u128 + 1).to_be_bytes()));
                scope.spawn(move || ids.for_each(|id| assert!(submit(&mut quick, id, spec).unwrap().is_ok())));
            }
        });
        submitted = jobs;
        for page in ["campus", "jobs"] {
            browser.open("about:blank");
            browser.open(&format!("{ORIGIN}/#/{page}"));
            let rows = "document.querySelector('tbody tr')?.offsetHeight";
            let wait = format!(
                "new Promise(done => {{ const look = () => {rows} ? done(performance.now()) : setTimeout(look, 5); look() }})"
            );
            println!("soak: ms until #/{page} shows {jobs} jobs = {:.0}", browser.eval(&wait).as_f64().unwrap());
        }
        browser.open("about:blank");
        let (file, [_, before], begun) = (cluster.work().join("jobs.json"), memory_mib(&cluster), Instant::now());
        let options = ["--oauth2-bearer", token.trim(), "--output", file.to_str().unwrap()];
        assert_eq!(request(&format!("GET {ORIGIN}/slurm/v0.0.44/jobs"), &options, None).status, 200);
        println!("soak: ms for GET jobs with {jobs} = {}", begun.elapsed().as_millis());
        println!(
            "soak: MiB that the controller grows by for it, with {jobs} = {}",
            memory_mib(&cluster)[0].saturating_sub(before)
        );
        let bytes = fs::read(file).unwrap();
        println!("soak: MiB of that answer, with {jobs} = {}", bytes.len() >> 20);
        assert_eq!(serde_json::from_slice::<Value>(&bytes).unwrap()["jobs"].as_array().unwrap().len(), jobs);
    }
}
