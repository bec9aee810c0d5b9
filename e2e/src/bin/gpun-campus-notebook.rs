//! Takes a person without an account from her provider's login page to a notebook that is saved in her home, with the
//! real oauth2-proxy and JupyterLab. On the way, the lab's machine that runs the notebook is taken back.
//!
//! `cargo xtask survive notebook` installs those programs, and runs this one in `e2e/sandbox` with their folder as its
//! argument. It is not among the tests, because they do not download that much.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)] // Panicking is how a test fails.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use gpun_e2e::{
    Campus, Site, User,
    browser::{Browser, ENTER},
    dashboard::ORIGIN,
    http::request,
    program, wait_until,
};
use serde_json::{Value, json};

const PROVIDER_URL: &str = "http://127.0.0.1:9400";
const PROXY_ADDRESS: &str = "127.0.0.1:4180";
const PROXY_UID: u32 = 2000;
const PERSON: &str = "carol@example.edu";
const ROOT_PERSON: &str = "root@example.edu";

/// Holds the socket, the image, the proxy's files and the new home. The sandbox has a `/var/tmp` of its own.
const FOLDER: &str = "/var/tmp/login";
const NOTEBOOK_FILE: &str = "Untitled.ipynb";

/// WebDriver's codes for the keys Shift and Control.
const SHIFT: &str = "\u{e008}";
const CONTROL: &str = "\u{e009}";

/// A server that is killed on drop. Its messages go to this program's output.
struct Server(Child);

impl Server {
    fn start(command: &mut Command) -> Self {
        Self(command.stdin(Stdio::null()).spawn().unwrap_or_else(|error| panic!("{command:?}: {error}")))
    }

    /// Starts a server, and waits until it answers at `url`.
    fn start_at(command: &mut Command, url: &str) -> Self {
        let mut server = Self::start(command);
        wait_until(url, || {
            assert_eq!(server.0.try_wait().unwrap(), None, "{command:?} has ended");
            (request(&format!("GET {url}"), &[], None).status == 200).then_some(())
        });
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a cluster on the first machine, and joins the next two as apart.
fn start_campus(programs: &Path) -> Campus {
    fs::create_dir(FOLDER).unwrap();
    fs::write("/etc/default/useradd", format!("HOME={FOLDER}\n")).unwrap();
    fs::copy(programs.join("jupyterlab.tar"), format!("{FOLDER}/jupyterlab.tar")).unwrap();
    let campus = Campus::empty();
    let home = &campus.0[0];
    let create = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/create-account");
    let toml = format!(
        "[cluster]\nname = 'campus'\nsession_idle_s = 20\n\
         [login]\nsocket = '{FOLDER}/login.sock'\nproxy_user = '{PROXY_UID}'\nheader = 'X-Forwarded-Email'\n\
         domain = 'example.edu'\ncreate = '{create}'\nlogout_url = '/oauth2/sign_out'\n\
         [[preset]]\nname = 'JupyterLab'\nimage = '{FOLDER}/jupyterlab.tar'\nmem = 1500\ntime = '1:00:00'\n\
         options = ['--exclude={}']\n",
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

fn start_provider(programs: &Path) -> Server {
    let mut command = Command::new(programs.join("provider/bin/oidc-provider-mock"));
    command.args(["--host=127.0.0.1", "--port=9400", "--user", PERSON, "--user", ROOT_PERSON]);
    Server::start_at(&mut command, &format!("{PROVIDER_URL}/.well-known/openid-configuration"))
}

/// Returns the manual's configuration of oauth2-proxy, with this trial's addresses and secrets, and without TLS.
fn proxy_config() -> String {
    let mut blocks = include_str!("../../../docs/operators/web.md").split("```\n");
    let example = blocks.find(|block| block.starts_with("provider = ")).expect("the manual has an example");
    let mut config = format!("http_address = '{PROXY_ADDRESS}'\ncookie_secure = false\nrequest_logging = false\n");
    for line in example.lines().filter(|line| !line.starts_with("tls_") && !line.starts_with("https_")) {
        config += &format!("{line}\n");
    }
    config
        .replace("https://login.example.edu", PROVIDER_URL)
        .replace("https://gpunion.example.edu", &format!("http://{PROXY_ADDRESS}"))
        .replace("/etc/oauth2-proxy", FOLDER)
        .replace("/var/lib/gpunion", FOLDER)
        .replace("...", &"0".repeat(32))
}

fn start_login_proxy(home: &Site, programs: &Path) -> Server {
    let folder = Path::new(FOLDER);
    // The proxy's user runs a copy, because the target folder may be closed to it.
    fs::copy(programs.join("proxy/bin/oauth2-proxy"), folder.join("oauth2-proxy")).unwrap();
    fs::write(folder.join("client-secret"), "secret").unwrap();
    fs::write(folder.join("proxy.cfg"), proxy_config()).unwrap();
    let mut command = home.command_of(User::Guest(PROXY_UID), &folder.join("oauth2-proxy"));
    command.arg("--config").arg(folder.join("proxy.cfg"));
    Server::start_at(&mut command, &format!("http://{PROXY_ADDRESS}/ping"))
}

fn start_web_proxy(home: &Site) -> Server {
    let mut command = home.command_of(User::Root, &program("gpun-gate"));
    let server = Server::start(command.args(["--url=http://*.localhost", "--listen=127.0.0.1:80"]));
    home.wait("the web proxy listens", || home.dir().join("gate.sock").exists().then_some(()));
    server
}

/// Goes from the proxy's page to the provider's, and logs in there.
fn sign_in(browser: &Browser, person: &str) {
    browser.until(&["Sign in with OpenID Connect"]);
    browser.activate("Sign in with OpenID Connect");
    browser.until(&[person]);
    browser.activate(person);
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

/// Waits until the page has `index + 1` elements that match a selector, and calls a method of the last of them.
fn call_on(browser: &Browser, selector: &str, index: usize, method: &str) {
    let element = format!("document.querySelectorAll('{selector}')[{index}]");
    browser.measure_ms("begun = performance.now()", &element);
    browser.eval(&format!("{element}.{method}()"));
}

/// Types a line into a cell of the open notebook, runs it, and waits for its result.
fn run_cell(browser: &Browser, index: usize, line: &str, result: &str) {
    call_on(browser, ".jp-Notebook .cm-content", index, "focus");
    browser.press(line);
    // JupyterLab skips a cell while its kernel starts. The status bar shows the kernel only after a key was pressed.
    browser.until(&["| Idle"]);
    browser.press_with(SHIFT, ENTER);
    browser.until(&[result]);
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

/// Saves the open notebook, and waits until its server has a file with `result`.
fn save_notebook(browser: &Browser, result: &str) {
    browser.press_with(CONTROL, "s");
    let read = format!("fetch('/api/contents/{NOTEBOOK_FILE}').then(answer => answer.json())");
    wait_until("the notebook is saved", || outputs(&browser.eval(&read)["content"]).contains(result).then_some(()));
}

/// Returns the outputs of a notebook's cells, as JSON.
fn outputs(notebook: &Value) -> String {
    notebook["cells"].as_array().into_iter().flatten().map(|cell| cell["outputs"].to_string()).collect()
}

fn assert_notebook_is_at_home(results: &[&str]) {
    let home = Path::new(FOLDER).join("carol");
    let path = home.join("projects/thesis").join(NOTEBOOK_FILE);
    let saved = outputs(&serde_json::from_slice(&fs::read(&path).unwrap()).unwrap());
    assert!(results.iter().all(|result| saved.contains(result)), "{saved}");
    assert_eq!(fs::metadata(path).unwrap().uid(), fs::metadata(home).unwrap().uid());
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

fn main() {
    let programs = PathBuf::from(std::env::args_os().nth(1).expect("the folder of the programs"));
    let campus = start_campus(&programs);
    let home = &campus.0[0];
    let labs = &campus.0[1..=2];
    let _servers = [start_provider(&programs), start_login_proxy(home, &programs), start_web_proxy(home)];
    let browser = Browser::start(9515);
    // The provider's page names a style sheet on the internet.
    browser.block_other_sites();

    log_in(home, &browser);
    assert_header_is_ignored_on_tcp(home);
    start_notebook(labs, &browser);

    browser.until(&["Python 3 (ipykernel)"]);
    call_on(&browser, ".jp-LauncherCard[data-category=Notebook]", 0, "click");
    run_cell(&browser, 0, "number = 6 * 7; number * 1001", "42042");
    save_notebook(&browser, "42042");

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
    browser.activate("Stop");
    browser.activate("Yes, stop it");
    browser.until(&["Start another on the same project"]);
    assert_notebook_is_at_home(&["42042", "42084", "42126"]);
    submit_job_to_a_lab(home, &browser);

    // Logging out also ends the session at the proxy.
    browser.activate("Log out");
    browser.until(&["Sign in with OpenID Connect"]);
    println!("the notebook has kept its kernel through a drain and a sleep, and is at home");
}
