//! Takes a person without an account from her provider's login page to a notebook that is saved in her home, with the
//! real oauth2-proxy and JupyterLab.
//!
//! `cargo xtask survive notebook` installs those programs, and runs this one in `e2e/sandbox`. The arguments are their
//! folder and the name of a module below. It is not among the tests, because they do not download that much.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used)] // Panicking is how a test fails.

mod drain;
mod failover;
mod idle;
mod key;

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use gpun_e2e::{
    Cluster, User,
    browser::{Browser, ENTER},
    http::request,
    program, wait_until,
};
use serde_json::Value;

const PROVIDER_URL: &str = "http://10.77.0.1:9400";
const PERSON: &str = "carol@example.edu";
const ROOT_PERSON: &str = "root@example.edu";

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

fn start_provider(programs: &Path) -> Server {
    let mut command = Command::new(programs.join("provider/bin/oidc-provider-mock"));
    command.env("AUTHLIB_INSECURE_TRANSPORT", "1");
    command.args(["--host=10.77.0.1", "--port=9400", "--user", PERSON, "--user", ROOT_PERSON]);
    Server::start_at(&mut command, &format!("{PROVIDER_URL}/.well-known/openid-configuration"))
}

fn start_web_proxy(cluster: &Cluster) -> Server {
    let mut command = cluster.command_of(User::Root, &program("gpun-gate"));
    let server = Server::start(command.args(["--url=http://*.localhost", "--listen=127.0.0.1:80"]));
    cluster.wait("the web proxy listens", || cluster.dir().join("gate.sock").exists().then_some(()));
    server
}

/// Goes from the proxy's page to the provider's, and logs in there.
fn sign_in(browser: &Browser, person: &str) {
    browser.until(&["Sign in with OpenID Connect"]);
    browser.activate("Sign in with OpenID Connect");
    browser.until(&[person]);
    browser.activate(person);
}

/// Waits until the page has `index + 1` elements that match a selector, and calls a method of the last of them.
fn call_on(browser: &Browser, selector: &str, index: usize, method: &str) {
    let element = format!("document.querySelectorAll('{selector}')[{index}]");
    browser.measure_ms("begun = performance.now()", &element);
    browser.eval(&format!("{element}.{method}()"));
}

/// Types a line into a cell of the open notebook, runs it, and waits for its result.
fn run_cell(browser: &Browser, index: usize, line: &str, result: &str) {
    start_cell(browser, index, line);
    browser.until(&[result]);
}

fn start_cell(browser: &Browser, index: usize, line: &str) {
    call_on(browser, ".jp-Notebook .cm-content", index, "focus");
    browser.press(line);
    // JupyterLab skips a cell while its kernel starts. The status bar shows the kernel only after a key was pressed.
    browser.until(&["| Idle"]);
    browser.press_with(SHIFT, ENTER);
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

fn assert_notebook_is_at_home(homes: &Path, results: &[&str]) {
    let home = homes.join("carol");
    let path = home.join("projects/thesis").join(NOTEBOOK_FILE);
    let saved = outputs(&serde_json::from_slice(&fs::read(&path).unwrap()).unwrap());
    assert!(results.iter().all(|result| saved.contains(result)), "{saved}");
    assert_eq!(fs::metadata(path).unwrap().uid(), fs::metadata(home).unwrap().uid());
}

/// Returns the guide, with this trial's provider and secret.
fn guide() -> String {
    let page = fs::read_to_string(format!("{}/docs/guides/campus.md", gpun_e2e::guide::CLONE)).unwrap();
    page.replace("https://login.example.edu", PROVIDER_URL).replace("SECRET", &"0".repeat(32))
}

/// Waits for JupyterLab, and saves a new notebook that has set the variable `number`.
fn write_first_cell(browser: &Browser) {
    browser.until(&["Python 3 (ipykernel)"]);
    call_on(browser, ".jp-LauncherCard[data-category=Notebook]", 0, "click");
    run_cell(browser, 0, "number = 6 * 7; number * 1001", "42042");
    save_notebook(browser, "42042");
}

/// Stops the notebook whose page is shown, and waits until its files are at home.
fn stop_notebook(browser: &Browser) {
    browser.activate("Stop");
    browser.activate("Yes, stop it");
    browser.until(&["Start another on the same project"]);
}

fn main() {
    let programs = PathBuf::from(std::env::args_os().nth(1).expect("the folder of the programs"));
    match std::env::args().nth(2).as_deref() {
        Some("drain") => drain::run(&programs),
        Some("failover") => failover::run(&programs),
        Some("idle") => idle::run(&programs),
        Some("key") => key::run(&programs),
        other => panic!("{other:?} is not drain, failover, idle or key"),
    }
}
