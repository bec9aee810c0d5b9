//! Tests the dashboard's lists of jobs in a browser, and measures what open dashboards cost the controller.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread,
    time::{Duration, Instant},
};

use gpun_e2e::{
    Account, Cluster, DEADLINE, Stop, User,
    browser::Browser,
    dashboard::{Client, MARKUP, ORIGIN, REST_TOML, assert_markup_is_text, login_link},
    rounds,
};
use serde_json::json;

/// WebDriver's code for the Home key, which chooses the first option of a list.
const HOME: &str = "\u{e011}";

/// Waits until the first column of the table has exactly these texts.
#[track_caller]
fn until_rows(cluster: &Cluster, browser: &Browser, labels: &[&str]) {
    let cells = "[...document.querySelectorAll('.jobs [data-name=Job]')].map(cell => cell.innerText)";
    cluster.wait(&format!("the rows are {labels:?}"), || (browser.eval(cells) == json!(labels)).then_some(()));
}

#[test]
fn soak_only_a_queue_is_folded_filtered_and_sorted_by_its_address() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], REST_TOML);
    let alice = Account::new(&cluster, "alice", 61001);
    let bob = Account::new(&cluster, "bob", 61002);
    bob.sh("sbatch --hold -J alpha --wrap true");
    alice.sh("sbatch -J sweep --array=1-59%1 --mem=100 -o /dev/null --wrap 'sleep 1000'");
    let browser = Browser::start(9515);
    browser.open(&login_link(&alice.sh("gpun web")));

    // The array is one row, and comes first because a task runs. Each of its tasks counts as a job.
    browser.until(&["1 running", "58 waiting", "60 jobs", "held by its user"]);
    until_rows(&cluster, &browser, &["Array 2", "1"]);
    browser.activate("Array 2");
    until_rows(&cluster, &browser, &["2_1", "2_[2-59]"]);
    browser.until(&["its array's limit of running tasks", "59 of 60 jobs"]);
    browser.activate("Fold array 2");
    until_rows(&cluster, &browser, &["Array 2", "1"]);

    // The order and the search are kept in the address, and a new page reads them from there.
    browser.activate("Name");
    until_rows(&cluster, &browser, &["1", "Array 2"]);
    browser.fill("Search", "BOB");
    until_rows(&cluster, &browser, &["1"]);
    assert_eq!(browser.eval("location.hash"), "#/campus?q=BOB&sort=name");
    browser.open("about:blank");
    browser.open(&format!("{ORIGIN}/#/campus?sort=name&q=BOB"));
    until_rows(&cluster, &browser, &["1"]);
    assert_eq!(browser.eval("document.querySelector('[name=q]').value"), "BOB");

    for page in ["campus", "jobs"] {
        correct_an_invalid_address(&cluster, &browser, page);
    }

    // Her own list also has the jobs that have ended, and a long list has pages.
    alice.sh("scancel --me; for i in $(seq 30); do sbatch --hold -J later --wrap true; done");
    browser.open(&format!("{ORIGIN}/#/jobs"));
    browser.until(&["Page 1 of 2"]);
    browser.activate("Next");
    browser.until(&["Page 2 of 2", "59 ended"]);
    assert_eq!(browser.errors(), Vec::<String>::new());
    cluster.sh(User::Root, "scancel -u alice; scancel -u bob");
    cluster.wait_clean();
}

/// Loads a page afresh with invalid filters, and checks that the controls can correct them.
fn correct_an_invalid_address(cluster: &Cluster, browser: &Browser, page: &str) {
    browser.open("about:blank");
    let markup = MARKUP.replace(' ', "%20");
    let long_search = "x".repeat(20_000);
    browser.open(&format!("{ORIGIN}/#/{page}?state=asleep&sort={markup}&page=x&q={long_search}"));
    browser.until(&["\"asleep\" is not one of running", "is not a page's number", "at most 100 characters", "sweep"]);
    assert_markup_is_text(browser);

    browser.fill("Search", "n1");
    until_rows(cluster, browser, &["2_1"]);
    browser.tab_to("State");
    browser.press(HOME);
    cluster.wait("the state is corrected", || (!browser.text().contains("\"asleep\" is not")).then_some(()));
    browser.activate("Clear filters");
    cluster.wait("nothing is invalid", || (!browser.text().contains("invalid")).then_some(()));
    assert_eq!(browser.eval("location.hash"), format!("#/{page}"));
}

/// A connection that stays open between requests, as a browser's does.
struct DashboardConnection<'a> {
    client: &'a Client,
    stream: BufReader<TcpStream>,
}

impl<'a> DashboardConnection<'a> {
    fn open(client: &'a Client) -> Self {
        let stream = TcpStream::connect(ORIGIN.trim_start_matches("http://")).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        Self { client, stream: BufReader::new(stream) }
    }

    fn read_line(&mut self) -> String {
        let mut line = String::new();
        assert!(self.stream.read_line(&mut line).unwrap() > 0, "the controller has closed the connection");
        line.trim_end().to_owned()
    }

    /// Sends a request that must succeed, and reads its body unless that is a stream.
    fn get(&mut self, path: &str) {
        let Client { cookie, proof, .. } = self.client;
        let request = format!("GET /gpunion/v1/{path} HTTP/1.1\r\nHost: localhost\r\n{cookie}\r\n{proof}\r\n\r\n");
        self.stream.get_mut().write_all(request.as_bytes()).unwrap();
        assert_eq!(self.read_line(), "HTTP/1.1 200 OK", "{path}");
        let mut length = 0;
        loop {
            let header = self.read_line();
            if header.is_empty() {
                break;
            }
            if let Some(value) = header.strip_prefix("content-length: ") {
                length = value.parse().unwrap();
            }
        }
        self.stream.read_exact(&mut vec![0; length]).unwrap();
    }
}

/// Does what an open page does, until `stop` is set: it asks for `path` after each line of the stream of changes.
fn keep_page_open(client: &Client, path: &str, refreshes: &AtomicUsize, stop: &AtomicBool) {
    let mut changes = DashboardConnection::open(client);
    let mut requests = DashboardConnection::open(client);
    changes.get("changes");
    while !stop.load(Ordering::Relaxed) {
        if changes.read_line().starts_with("change") {
            requests.get(path);
            refreshes.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns the processor time that the controller has used, in seconds.
fn controller_cpu_s(cluster: &Cluster) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", cluster.pid("ctl.pid"))).unwrap();
    // The program's name ends with `) `. `utime` and `stime` are the 12th and 13th fields after it, in 1/100 s.
    let fields = stat.rsplit(") ").next().unwrap().split(' ');
    fields.skip(11).take(2).map(|ticks| ticks.parse::<f64>().unwrap()).sum::<f64>() / 100.0
}

/// Prints the share of a core that the controller uses with one open dashboard, and with many.
pub(crate) fn report_open_dashboards(cluster: &Cluster, clients: &[Client], last_job: usize) {
    // The second measurement outlasts the longest cache, which is that of a waiting job's explanation.
    for (dashboards, refreshes) in [(1, rounds(1, 6)), (rounds(5, 200), rounds(1, 13))] {
        let percent = measure_open_dashboards(cluster, clients, last_job, dashboards, refreshes);
        println!("soak: % of a core that the controller uses with {dashboards} open dashboards = {percent:.1}");
    }
}

/// Keeps dashboards open until each has refreshed `refreshes_each` times, and returns the percentage of a core that the
/// controller has used. Of each five, two show the campus, one a search of its own, one the user's jobs, and one a
/// different waiting job up to `last_job`.
fn measure_open_dashboards(
    cluster: &Cluster,
    clients: &[Client],
    last_job: usize,
    dashboards: usize,
    refreshes_each: usize,
) -> f64 {
    let refreshes = &AtomicUsize::new(0);
    let stop = &AtomicBool::new(false);
    thread::scope(|scope| {
        let _stop = Stop(stop);
        for number in 0..dashboards {
            let path = match number % 5 {
                0 => "jobs".to_owned(),
                1 => format!("campus?q=sweep+{number}&sort=name"),
                2 => format!("jobs/{}", last_job - number),
                _ => "campus".to_owned(),
            };
            let client = &clients[number % clients.len()];
            scope.spawn(move || keep_page_open(client, &path, refreshes, stop));
            // Dashboards that were opened together would refresh together, and share more work than real ones do.
            thread::sleep(Duration::from_millis(25));
        }
        let first = refreshes.load(Ordering::Relaxed);
        let begun = Instant::now();
        let cpu_before_s = controller_cpu_s(cluster);
        let last = first + dashboards * refreshes_each;
        cluster.wait("the dashboards have refreshed", || (refreshes.load(Ordering::Relaxed) >= last).then_some(()));
        (controller_cpu_s(cluster) - cpu_before_s) / begun.elapsed().as_secs_f64() * 100.0
    })
}
