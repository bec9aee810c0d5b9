//! Sets up three controllers with the commands of `docs/guides/campus.md`. The leader restarts, and then its machine is
//! lost together with the depot and the proxies that the student has used.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
};

use gpun_e2e::{
    User,
    browser::{Browser, ENTER},
    guide::{CLONE, GuideMachines},
    http::request,
    program, wait_until,
};

use crate::{
    PERSON, Server, assert_notebook_is_at_home, guide, run_cell, save_notebook, sign_in, start_provider, stop_notebook,
    write_first_cell,
};

const DASHBOARD: &str = "https://gpunion.example.edu";
const MACHINES: [&str; 4] = ["head1", "head2", "head3", "lab1"];
/// The lab's machine declares what it does not have.
const LAB_SIZE: &str = " --cpus 8 --mem 64000 --gres gpu:4";
/// Kills the processes in a simulated machine's network namespace.
const POWER_OFF: &str = "for pid in $(pgrep --ns $$ --nslist net); do [ $pid = $$ ] || kill -9 $pid; done; true";

/// The machines, whose logs are printed after a failure.
struct Campus(GuideMachines);

impl Campus {
    #[track_caller]
    fn follow(&mut self, text: &str) {
        assert_eq!(self.0.follow(text), Vec::<String>::new(), "these print something else than the guide shows");
    }

    #[track_caller]
    fn run(&self, machine: &str, line: &str) -> String {
        self.0.run(machine, "root", line)
    }

    fn wait_for_leader(&self, numbers: &str) {
        self.run("head2", &format!("until gpun controller list | grep '^ *{numbers} .* leader '; do sleep 1; done"));
    }

    /// Checks that the doctor fails, with exactly one finding for each of these beginnings.
    #[track_caller]
    fn assert_doctor_finds(&self, expected: &[&str]) {
        let report = self.run("head2", "! gpun doctor --campus");
        let failures: Vec<&str> = report.lines().filter_map(|line| line.strip_prefix("FAILED ")).collect();
        assert_eq!(failures.len(), expected.len(), "{report}");
        assert!(failures.iter().zip(expected).all(|(line, start)| line.starts_with(start)), "{report}");
    }

    fn lose(&mut self, machine: &str) {
        let lost = self.0.machines.remove(machine).unwrap();
        lost.cut();
        assert!(lost.command().args(["sh", "-c", POWER_OFF]).status().unwrap().success());
    }
}

impl Drop for Campus {
    fn drop(&mut self) {
        if std::thread::panicking() {
            print!("{}", self.0.folders.sh(User::Root, "tail -n 25 */lib/gpunion/log/*.log || true"));
        }
        // The lab comes first, because it needs a majority of the controllers to end its jobs.
        for machine in self.0.machines.keys().rev() {
            self.run(machine, "gpun down || gpun down --keep-jobs || true");
        }
    }
}

/// Serves the guide's names. Chromium takes only one address of a name from `/etc/hosts`.
fn start_name_server(programs: &Path, work: &Path) -> Server {
    let mut command = Command::new(programs.join("provider/bin/python"));
    command.args(["-m", "dnslib.zoneresolver", "--glob", "--zone=zone", "--address=10.77.0.1"]);
    Server::start(command.current_dir(work).stdout(Stdio::null()))
}

/// Logs in with a new browser.
fn log_in(driver_port: u16) -> Browser {
    let browser = Browser::start(driver_port);
    browser.accept_any_certificate();
    browser.open(DASHBOARD);
    sign_in(&browser, PERSON);
    browser.until(&["carol on "]);
    browser
}

fn start_notebook(browser: &Browser, project: &str, proxy: &str) {
    browser.activate("Notebooks");
    browser.fill("Project", project);
    browser.activate("Start a notebook");
    write_first_cell(browser);
    let host = browser.eval("location.host").to_string();
    assert!(host.contains(proxy), "{host}");
    println!("the notebook {project} runs at {host}");
}

fn show_page(browser: &Browser, page: &str) {
    browser.replace_tab();
    browser.accept_any_certificate();
    browser.open(&format!("{DASHBOARD}/#/{page}"));
}

fn reopen_first_notebook(browser: &Browser) {
    show_page(browser, "notebooks/1");
    browser.activate("Open");
    browser.until(&["42042"]);
}

fn submit_with_the_forms_defaults(browser: &Browser) {
    show_page(browser, "submit");
    browser.fill("Commands", &format!("#!/bin/sh{ENTER}echo $((6 * 7007))"));
    browser.activate("Submit job");
    browser.until(&["COMPLETED", "42042", "lab1"]);
}

pub(crate) fn run(programs: &Path) {
    let guide = guide().replace("registry.example.edu/notebook:1", "/srv/gpunion/jupyterlab.tar");
    let (setup, rest) = guide.split_once("## 5. Check it").unwrap();
    let (check, removal) = rest.split_once("## When a machine fails").unwrap();
    let mut campus = Campus(GuideMachines::new(&MACHINES, LAB_SIZE));
    let prepare = format!("'{CLONE}/e2e/guides/prepare-campus' '{CLONE}' {:?} {programs:?}", program("."));
    campus.0.folders.sh(User::Root, &prepare);
    let homes = campus.0.folders.work().join("home");
    let name_server = start_name_server(programs, campus.0.folders.work());
    let _provider = start_provider(programs);
    campus.follow(setup);
    for head in &MACHINES[..3] {
        let ping = format!("GET https://{head}/ping");
        wait_until(&ping, || (request(&ping, &["--insecure"], None).status == 200).then_some(()));
    }
    campus.run("head1", "gpun controller lead 1");
    let browser = log_in(9515);
    campus.follow(check);
    campus.run("head2", "sed -i s/login.sock/other.sock/ /var/lib/gpunion/gpunion.toml");
    campus.assert_doctor_finds(&["gpunion.toml on controller 2: the change of [login] socket"]);
    campus.run("head2", "sed -i s/other.sock/login.sock/ /var/lib/gpunion/gpunion.toml");
    start_notebook(&browser, "thesis", "head1");

    campus.run("head1", "gpun down --keep-jobs");
    campus.wait_for_leader("[23]");
    campus.run("head1", "gpun up");
    // Her login is still valid, although the new leader's machine has no account for her yet.
    reopen_first_notebook(&browser);
    drop(browser);
    let browser = log_in(9516);
    start_notebook(&browser, "slow-start", "head1");
    show_page(&browser, "notebooks/2");
    stop_notebook(&browser);
    drop(browser);

    campus.run("head1", "gpun controller lead 1");
    // The other machines must also deliver for a student who has never logged in while one of them led.
    for head in ["head2", "head3"] {
        campus.run(head, "sed -i /^carol:/d /etc/{passwd,shadow,group,gshadow}");
    }
    campus.lose("head1");
    campus.wait_for_leader("[23]");
    campus.assert_doctor_finds(&[
        "login proxy: cannot open https://gpunion.example.edu at 10.77.1.2",
        "daemon on controller 1",
    ]);
    campus.follow(removal);
    campus.run("head2", "until gpun logs 1 | grep 'another machine has its folder'; do sleep 1; done");
    let browser = log_in(9517);
    start_notebook(&browser, "after-loss", "head2");
    show_page(&browser, "notebooks/3");
    stop_notebook(&browser);

    // Only the first notebook's kernel knows the variable, and this result cannot have come home through head1.
    reopen_first_notebook(&browser);
    run_cell(&browser, 1, "number * 1002", "42084");
    save_notebook(&browser, "42084");
    show_page(&browser, "notebooks/1");
    stop_notebook(&browser);
    assert_notebook_is_at_home(&homes, &["42042", "42084"]);
    for project in ["slow-start", "after-loss"] {
        let saved = fs::read_to_string(homes.join("carol/projects").join(project).join(crate::NOTEBOOK_FILE)).unwrap();
        assert!(saved.contains("42042"), "{saved}");
    }

    browser.activate("Files and details");
    browser.until(&[crate::NOTEBOOK_FILE]);
    let page = browser.text();
    assert!(["Still in the depot", "~/.", "gpun "].iter().all(|words| !page.contains(words)), "{page}");
    submit_with_the_forms_defaults(&browser);
    drop(name_server);
    campus.0.folders.sh(User::Root, "sed -i /10.77.1.2/d zone");
    let _name_server = start_name_server(programs, campus.0.folders.work());
    campus.run("head3", "until getent hosts gpunion.example.edu; do sleep 1; done");
    campus.run("head3", "gpun doctor --campus carol");
    println!(
        "notebooks have started after the leader's restart and after its loss, and the first one's file is at home"
    );
}
