//! Visits every page of the dashboard on a busy campus: checks it with axe-core, takes its screenshot, and prints how
//! soon it shows. The soak has 200 GPUs and 10,000 waiting jobs.

use gpun_e2e::{
    Account, Cluster, User,
    browser::Browser,
    dashboard::{Client, ORIGIN, REST_TOML, fetch_json, login_link},
    gpus::{World, gpu},
    rounds,
};
use serde_json::json;

const GPUS_PER_NODE: usize = 8;
/// Each node's job has at least this many GPUs, and no waiting job fits beside it.
const RUNNING_GPUS_MIN: usize = 5;
const MODELS: [(&str, u32); 3] = [("A100", 40_960), ("H100", 81_920), ("L40S", 49_152)];

const PARTITIONS_AND_PRESET: &str = "[[partition]]\nname = 'short'\n[[partition]]\nname = 'long'\n\
    [[preset]]\nname = 'PyTorch on one GPU'\nimage = '/var/tmp/pytorch.tar'\ngpus = 1\nmem = '2G'\ntime = '4:00:00'\n";

/// The jobs that [`start_jobs`] submits first, in this order.
const ENDED_JOB: u32 = 1;
const RUNNING_JOB: u32 = 2;

/// A width, a height and a colour scheme.
type Screen = (u32, u32, &'static str);
const DESKTOP: Screen = (1440, 900, "light");
const SCREENS: [Screen; 3] = [DESKTOP, (390, 844, "light"), (1440, 900, "dark")];

/// Each filter's page, field and value.
const FILTERS: [(&str, &str, &str); 9] = [
    ("campus", "q", "fold"),
    ("campus", "state", "waiting"),
    ("campus", "user", "bob"),
    ("campus", "partition", "long"),
    ("campus", "sort", "-name"),
    ("jobs", "q", "sweep-1"),
    ("jobs", "state", "ended"),
    ("jobs", "partition", "long"),
    ("jobs", "sort", "-id"),
];

/// Evaluates to the first backtick or ISO time that a page shows, with the rest of its line.
const FIND_TERMINAL_NOTATION: &str = r"document.body.innerText.match(/(`|\d{4}-\d\d-\d\dT).*/)?.[0] ?? null";

/// Returns the number of GPUs that the job on a node has. Nodes count from 1.
fn running_gpus(node: usize) -> usize {
    RUNNING_GPUS_MIN + (node - 1) % 4
}

/// Returns the GPUs of a node. Those for a job that only sleeps report some use, so that the tiles look real.
fn hardware(node: usize, nodes: usize) -> String {
    let (model, memory_mib) = MODELS[node % MODELS.len()];
    let mut sections = String::new();
    for index in 0..GPUS_PER_NODE {
        let minor = u32::try_from((node - 1) * GPUS_PER_NODE + index).unwrap();
        sections += &gpu(model, memory_mib, minor, minor + 1);
        if node > 1 && node < nodes && index < running_gpus(node) {
            sections += &format!("utilisation = {}\nused_mib = {}\n", 60 + minor * 7 % 40, 12_000 + 1000 * node);
        }
    }
    sections
}

/// Starts a cluster whose machines all belong to the lab physics. Its owner has taken the last one back.
fn start_campus(nodes: usize) -> World {
    let names: Vec<String> = (1..=nodes).map(|node| format!("n{node}")).collect();
    let machines: Vec<_> =
        names.iter().zip(1..).map(|(name, node)| (name.as_str(), "", hardware(node, nodes))).collect();
    let world = World::up(&machines, &format!("{REST_TOML}{PARTITIONS_AND_PRESET}"), "");
    let cluster = &world.cluster;
    cluster.sh(User::Root, "sacctmgr -i add account physics; echo \"lab = 'physics'\" > policy");
    for name in &names {
        cluster.sh(User::Root, &format!("gpun policy --node {name} edit policy"));
    }
    cluster.sh(User::Root, &format!("gpun drain --now --node n{nodes}"));
    world
}

/// Adds a user and her lab. A lab that owns no machine gets a budget.
fn add_member<'a>(cluster: &'a Cluster, name: &'static str, uid: u32, lab: &str) -> Account<'a> {
    let account = Account::new(cluster, name, uid);
    if lab != "physics" {
        cluster.sh(User::Root, &format!("sacctmgr -i add account {lab} GrpTRESMins=gres/gpu=6000000"));
    }
    cluster.sh(User::Root, &format!("sacctmgr -i add user {name} account={lab}"));
    account
}

/// Lets one job of the first user end, and starts one on each node but the last. Only that on n1 really computes.
fn start_jobs(world: &World, users: &[Account<'_>], nodes: usize) {
    let sbatch = "sbatch -p short -t 8:00:00";
    users[0]
        .sh(&format!("mkdir digits; cd digits; {sbatch} -W -w n1 -J digits --wrap 'seq 20; seq 9999 > weights.pt'"));
    for node in 1..nodes {
        let gpus = running_gpus(node);
        let program = if node == 1 { format!("{} 1", world.path("program").display()) } else { "sleep 1d".to_owned() };
        let user = users[(node - 1) % users.len()];
        user.sh(&format!("{sbatch} -J train-{node} -w n{node} --gres=gpu:{gpus} --wrap '{program}'"));
    }
    world.cluster.wait("each node has its job", || {
        (world.cluster.sh(User::Root, "squeue -h -t R").lines().count() == nodes - 1).then_some(())
    });
}

/// Submits jobs that wait, each of which has a name of its own.
fn submit_waiting(user: Account<'_>, count: usize, name: &str, options: &str) {
    user.sh(&format!("seq {count} | xargs -P 8 -I N sbatch -J {name}-N -t 2:00:00 {options} --wrap true"));
}

/// Runs `gpun web` as the owner of one machine. All nodes run on this one, so the others' sockets are hidden meanwhile.
fn link_for_owner_of_n1(cluster: &Cluster) -> String {
    let sockets = cluster.dir().join(gpun_proto::step::SOCKET_FOLDER);
    let hide = "mkdir hidden; mv owner-*.sock hidden; mv hidden/owner-n1.sock .";
    cluster.sh(User::Root, &format!("cd {}; {hide}; gpun web; mv hidden/* .; rmdir hidden", sockets.display()))
}

/// Returns a JavaScript condition that holds when the page shows a text.
fn shows(text: &str) -> String {
    format!("document.body.innerText.includes({})", json!(text))
}

/// A browser that collects what is wrong with the pages, so that one run reports all of it and takes all screenshots.
struct PageAudit {
    browser: Browser,
    faults: Vec<String>,
}

impl PageAudit {
    /// Loads a page afresh, and returns the milliseconds until it shows `text`.
    #[track_caller]
    fn load(&self, screen: Screen, path: &str, text: &str) -> f64 {
        let (width, height, scheme) = screen;
        self.browser.open("about:blank");
        self.browser.resize(width, height);
        self.browser.prefer_color_scheme(scheme);
        self.browser.open(&format!("{ORIGIN}/#/{path}"));
        self.browser.measure_ms("", &shows(text))
    }

    /// Checks the page as it is now, and takes its screenshot.
    fn inspect(&mut self, screen: Screen, name: &str) {
        let (width, _, scheme) = screen;
        let name = format!("{name}-{width}-{scheme}");
        let mut faults = self.browser.serious_violations();
        faults.extend(self.browser.errors());
        if self.browser.eval("document.documentElement.scrollWidth <= innerWidth") != true {
            faults.push("it is wider than the screen".to_owned());
        }
        if let Some(found) = self.browser.eval(FIND_TERMINAL_NOTATION).as_str() {
            faults.push(format!("it shows {found}, which is meant for a terminal"));
        }
        self.faults.extend(faults.iter().map(|fault| format!("{name}: {fault}")));
        self.browser.screenshot_whole_page(&name);
    }

    /// Loads, times and inspects a page on each screen.
    #[track_caller]
    fn visit(&mut self, name: &str, path: &str, text: &str) {
        let mut times = Vec::new();
        for screen in SCREENS {
            times.push(format!("{:.0}", self.load(screen, path, text)));
            self.inspect(screen, name);
        }
        println!("soak: ms until the page {name} shows, on each of three screens = {}", times.join(", "));
    }

    /// Inspects the parts that show only after a key is pressed: the form of a sealed job, and a dialog.
    fn visit_hidden_parts(&mut self) {
        for screen in SCREENS {
            self.load(screen, "submit", "What to run");
            self.browser.tab_to("Runs on");
            self.browser.press("A");
            self.browser.until(&["The job gets a copy of its folder"]);
            self.inspect(screen, "submit-sealed");

            self.load(screen, &format!("jobs/{RUNNING_JOB}"), "Cancel job");
            self.browser.activate("Cancel job");
            self.browser.until(&["Yes, cancel it"]);
            self.inspect(screen, "job-cancel");
        }
    }

    /// Prints the time from a JavaScript statement that changes a page's list until that shows other jobs.
    fn report_list_time(&self, page: &str, what: &str, statement: &str) {
        let jobs = "[...document.querySelectorAll('.jobs [data-name=Job]')].map(cell => cell.textContent).join()";
        self.load(DESKTOP, page, "Sort by");
        let statements = format!("const before = {jobs}; begun = performance.now(); {statement}");
        let time_ms = self.browser.measure_ms(&statements, &format!("{jobs} !== before && {}", shows("Clear filters")));
        println!("soak: ms until #/{page} shows {what} = {time_ms:.0}");
    }

    fn report_filter_times(&self) {
        for (page, name, value) in FILTERS {
            let statement = format!(
                "const field = document.querySelector('.filters [name={name}]'); field.value = '{value}'; \
                 field.dispatchEvent(new Event('input', {{bubbles: true}}))"
            );
            self.report_list_time(page, &format!("{name}={value}"), &statement);
        }
        for page in ["campus", "jobs"] {
            self.report_list_time(page, "its next page", "document.querySelector('[data-key=Next]').click()");
        }
    }
}

/// Checks that axe-core reports a fault that is put into the page.
fn assert_axe_finds_a_fault(browser: &Browser) {
    browser.eval("document.querySelector('.brand img').removeAttribute('alt')");
    let found = browser.serious_violations();
    assert!(found.iter().any(|line| line.starts_with("image-alt ")), "{found:?}");
}

#[test]
fn soak_only_every_page_of_a_busy_campus_is_accessible() {
    // The doubles' minor numbers end at 255.
    let nodes = rounds(3, 25).clamp(3, 25);
    let waiting = rounds(50, 10_000).max(50);
    let world = start_campus(nodes);
    let cluster = &world.cluster;
    let alice = add_member(cluster, "alice", 61001, "chemistry");
    let bob = add_member(cluster, "bob", 61002, "biology");
    // Carol's jobs would displace the others, so none of hers waits.
    let carol = add_member(cluster, "carol", 61003, "physics");
    start_jobs(&world, &[alice, bob, carol], nodes);
    world.xid("n1", 7, 79);
    let notebook = alice.session("-p short -t 8:00:00 -J thesis --extra=gpunion-app=jupyter");
    alice.sh("sbatch -p short -J seeds --array=1-50 --gres=gpu:8 -t 2:00:00 --wrap true");
    submit_waiting(alice, waiting * 3 / 5, "sweep", "-p short --gres=gpu:4");
    submit_waiting(alice, waiting / 5, "finetune", "-p long --gres=gpu:8");
    submit_waiting(bob, waiting / 5, "fold", "-p long --gres=gpu:4");
    let last_job = alice.sh("sbatch --parsable -p long -J evaluate --gres=gpu:4 -t 1:00:00 --wrap true");
    println!("soak: GPUs and waiting jobs behind the pages = {}, {waiting}", nodes * GPUS_PER_NODE);

    let mut audit = PageAudit { browser: Browser::start(9515), faults: Vec::new() };
    audit.visit("login", "", "You are not logged in");
    assert_axe_finds_a_fault(&audit.browser);

    audit.browser.open(&login_link(&alice.sh("gpun web")));
    audit.browser.until(&["alice on gpus"]);
    cluster.wait("the running job has a history", || {
        let history = fetch_json(&audit.browser, &format!("jobs/{RUNNING_JOB}/gpus"));
        history["percent"].as_array()?.iter().any(|percent| percent.is_number()).then_some(())
    });
    // Each text is in the part of its page that loads last.
    let pages = [
        ("campus", "campus".to_owned(), "Sort by"),
        ("jobs", "jobs".to_owned(), "Sort by"),
        ("job-running", format!("jobs/{RUNNING_JOB}"), "% busy on average"),
        ("job-waiting", format!("jobs/{}", last_job.trim()), "Expected to start"),
        ("job-ended", format!("jobs/{ENDED_JOB}"), "Download this folder"),
        ("submit", "submit".to_owned(), "What to run"),
        ("notebooks", "notebooks".to_owned(), "Start a notebook"),
        ("notebook", format!("notebooks/{notebook}"), "~/projects/thesis"),
        ("usage", "usage".to_owned(), "Find a lab or user"),
        ("no-machine", "machine".to_owned(), "This login owns no machine"),
    ];
    for (name, path, text) in &pages {
        audit.visit(name, path, text);
    }
    audit.visit_hidden_parts();
    audit.report_filter_times();

    audit.browser.open(&login_link(&link_for_owner_of_n1(cluster)));
    audit.browser.until(&["root on gpus"]);
    audit.visit("machine", "machine", "Lending hours");
    audit.browser.open("about:blank");
    let clients = [alice, bob, carol].map(|user| Client::log_in(&user.sh("gpun web")));
    crate::interactive::dashboard_lists::report_open_dashboards(cluster, &clients, last_job.trim().parse().unwrap());

    // The waiting jobs are cancelled first, because they would take the place of the others.
    for options in ["--state=PENDING", ""] {
        for user in [alice, bob, carol] {
            user.sh(&format!("scancel --me {options}"));
        }
    }
    cluster.wait_clean();

    // These pages read the records of all jobs that have ended. Each period has a cache of its own.
    audit.browser.open(&login_link(&alice.sh("gpun web")));
    audit.browser.until(&["alice on gpus"]);
    audit.visit("jobs-ended", "jobs", "CANCELLED");
    audit.visit("usage-ended", "usage?period=week", "Find a lab or user");
    assert!(audit.faults.is_empty(), "{}", audit.faults.join("\n"));
}
