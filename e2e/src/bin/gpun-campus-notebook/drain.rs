//! The lab's machine that runs the notebook is taken back, and then the notebook sleeps.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use gpun_e2e::{
    Campus, Site, User,
    browser::{Browser, ENTER},
    dashboard::ORIGIN,
    http::request,
};
use serde_json::json;

use crate::{
    NOTEBOOK_FILE, PERSON, ROOT_PERSON, Server, assert_notebook_is_at_home, guide, run_cell, save_notebook, sign_in,
    start_provider, start_web_proxy, stop_notebook, write_first_cell,
};

pub(crate) const PROXY_ADDRESS: &str = "127.0.0.1:4180";
const PROXY_UID: u32 = 2000;
/// Holds the socket, the image, the proxy's files and the new home. The sandbox has a `/var/tmp` of its own.
const FOLDER: &str = "/var/tmp/login";
/// Starts a cluster on the first machine, and joins the next two as apart.
pub(crate) fn start_campus() -> Campus {
    fs::create_dir(FOLDER).unwrap();
    fs::write("/etc/default/useradd", format!("HOME={FOLDER}\n")).unwrap();
    let campus = Campus::empty();
    let home = &campus.0[0];
    let create = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/create-account");
    let toml = format!(
        "[cluster]\nname = 'campus'\nsession_idle_s = 20\n\
         [login]\nsocket = '{FOLDER}/login.sock'\nproxy_user = '{PROXY_UID}'\nheader = 'X-Forwarded-Email'\n\
         domain = 'example.edu'\ncreate = '{create}'\nlogout_url = '/oauth2/sign_out'\nssh_address = '{}'\n\
         [[preset]]\nname = 'JupyterLab'\nimage = '{FOLDER}/jupyterlab.tar'\nmem = 1500\ntime = '1:00:00'\n\
         options = ['--exclude={}']\n",
        home.machine.address(),
        home.name
    );
    let rest_address = ORIGIN.trim_start_matches("http://");
    home.begin_with(&toml, &format!("rest_address = '{rest_address}'\nrest_url = 'http://{PROXY_ADDRESS}'\n"));
    for lab in &campus.0[1..=2] {
        lab.join(home, "--apart");
    }
    home.wait("the proxy has its socket", || {
        fs::metadata(format!("{FOLDER}/login.sock")).ok().filter(|socket| socket.uid() == PROXY_UID)
    });
    campus
}

/// Returns the manual's configuration of oauth2-proxy, with this trial's addresses and secrets, and without TLS.
fn proxy_config() -> String {
    let guide = guide();
    let mut blocks = guide.split("```").filter_map(|block| block.strip_prefix("toml\n"));
    let example = blocks.find(|block| block.starts_with("provider = ")).expect("the manual has an example");
    let mut config = format!("http_address = '{PROXY_ADDRESS}'\ncookie_secure = false\nrequest_logging = false\n");
    for line in example.lines().filter(|line| !line.starts_with("tls_") && !line.starts_with("https_")) {
        config += &format!("{line}\n");
    }
    config
        .replace("https://gpunion.example.edu", &format!("http://{PROXY_ADDRESS}"))
        .replace("/etc/oauth2-proxy", FOLDER)
        .replace("/var/lib/gpunion", FOLDER)
}

pub(crate) fn start_login_proxy(home: &Site, programs: &Path) -> Server {
    let folder = Path::new(FOLDER);
    // The proxy's user runs a copy, because the target folder may be closed to it.
    fs::copy(programs.join("proxy/bin/oauth2-proxy"), folder.join("oauth2-proxy")).unwrap();
    fs::write(folder.join("client-secret"), "secret").unwrap();
    fs::write(folder.join("proxy.cfg"), proxy_config()).unwrap();
    let mut command = home.command_of(User::Guest(PROXY_UID), &folder.join("oauth2-proxy"));
    command.arg("--config").arg(folder.join("proxy.cfg"));
    Server::start_at(&mut command, &format!("http://{PROXY_ADDRESS}/ping"))
}

/// Checks that the provider's `root` is refused, and then logs in as a person who has no account yet.
fn log_in(home: &Site, browser: &Browser) {
    browser.open(&format!("http://{PROXY_ADDRESS}/"));
    sign_in(browser, ROOT_PERSON);
    browser.until(&["The login failed", "system account"]);
    assert_eq!(browser.serious_violations(), Vec::<String>::new());
    browser.screenshot("login-refused");

    assert_eq!(home.sh(User::Root, "getent passwd carol || true"), "");
    browser.activate("Log in as somebody else");
    sign_in(browser, PERSON);
    browser.until(&["carol on campus"]);
    let entry = home.sh(User::Root, "getent passwd carol");
    assert!(entry.ends_with(":/usr/sbin/nologin\n"), "{entry}");
}

/// Checks that the header which has logged her in counts for nothing on the controller's TCP port.
fn assert_header_is_ignored_on_tcp(home: &Site) {
    let header = format!("X-Forwarded-Email: {PERSON}");
    let line = format!("POST {ORIGIN}/gpunion/v1/login");
    let answer = home.machine.within(|| request(&line, &["--header", &header], Some(&json!({"campus": true}))));
    assert_eq!(answer.status, 401, "{}", answer.text);
}

/// Starts a notebook while no lab lends its machine, so that the page that waits is seen too.
fn start_notebook(labs: &[Site], browser: &Browser) {
    for lab in labs {
        lab.sh(User::Root, "gpun drain --now");
    }
    browser.activate("Notebooks");
    browser.fill("Project", "thesis");
    browser.activate("Start a notebook");
    browser.until(&["It opens here as soon as it is ready", "Expected to start"]);
    assert_eq!(browser.serious_violations(), Vec::<String>::new());
    browser.screenshot("notebook-waits-for-a-lab");
    for lab in labs {
        lab.sh(User::Root, "gpun resume");
    }
}

/// Takes back the lab's machine that runs the notebook, and waits until that runs on the other.
fn take_machine_back(home: &Site, labs: &[Site]) {
    let first = home.shown(1, "BatchHost");
    let lab = labs.iter().find(|lab| lab.name == first).expect("the notebook runs on a lab's machine");
    let said = lab.sh(User::Root, "gpun drain --now");
    print!("{said}");
    assert!(!said.contains("starts again") && !said.contains(", but "), "{said}");
    home.wait("the notebook runs on the other machine", || {
        (home.state(1) == "RUNNING" && home.shown(1, "BatchHost") != first).then_some(())
    });
}

/// Submits a job with the form that reads the notebook's file on a lab's machine, and finds its result on the job's page.
fn submit_job_to_a_lab(home: &Site, browser: &Browser) {
    browser.activate("My jobs");
    browser.activate("New job");
    browser.tab_to("Runs on");
    browser.press("A");
    browser.fill("Folder", &format!("{FOLDER}/carol/projects/thesis"));
    browser.fill("Image", &format!("{FOLDER}/jupyterlab.tar"));
    let script = format!("#!/bin/sh{ENTER}#SBATCH --exclude={}{ENTER}cat {NOTEBOOK_FILE} > copy.ipynb", home.name);
    browser.fill("Commands", &script);
    browser.activate("Submit job");
    browser.until(&["COMPLETED", "copy.ipynb", "during the job"]);
    assert_ne!(home.shown(2, "BatchHost"), home.name);
}

pub(crate) fn run(programs: &Path) {
    let campus = start_campus();
    fs::copy(programs.join("jupyterlab.tar"), format!("{FOLDER}/jupyterlab.tar")).unwrap();
    let home = &campus.0[0];
    let labs = &campus.0[1..=2];
    let _servers = [start_provider(programs), start_login_proxy(home, programs), start_web_proxy(home)];
    let browser = Browser::start(9515);
    // The provider's page names a style sheet on the internet.
    browser.block_other_sites();

    log_in(home, &browser);
    assert_header_is_ignored_on_tcp(home);
    start_notebook(labs, &browser);

    write_first_cell(&browser);

    // The tab is not reloaded, and only the same kernel knows the variable.
    take_machine_back(home, labs);
    run_cell(&browser, 1, "number * 1002", "42084");
    save_notebook(&browser, "42084");
    assert!(!browser.text().contains("readonly database"), "{}", browser.text());
    browser.screenshot("jupyterlab");

    // Without an open tab the notebook falls asleep, and the same kernel answers once it is opened again.
    let notebook_page = format!("http://{PROXY_ADDRESS}/#/notebooks/1");
    browser.replace_tab();
    browser.open(&notebook_page);
    browser.until(&["Asleep"]);
    browser.activate("Open");
    browser.until(&["42084"]);
    run_cell(&browser, 2, "number * 1003", "42126");
    save_notebook(&browser, "42126");

    browser.open(&notebook_page);
    stop_notebook(&browser);
    assert_notebook_is_at_home(Path::new(FOLDER), &["42042", "42084", "42126"]);
    submit_job_to_a_lab(home, &browser);

    // Logging out also ends the session at the proxy.
    browser.activate("Log out");
    browser.until(&["Sign in with OpenID Connect"]);
    println!("the notebook has kept its kernel through a drain and a sleep, and is at home");
}
