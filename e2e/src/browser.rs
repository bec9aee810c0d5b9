//! Drives a headless Chromium through WebDriver. Controls are used by keyboard, which also tests that they can be.

mod audit;

use std::{
    fs,
    os::unix::process::CommandExt,
    path::Path,
    process::{Child, Command, Stdio},
};

use base64::Engine;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde_json::{Value, json};

use crate::{DEADLINE, http::request, poll, wait_until};

/// WebDriver's code for the Enter key.
pub const ENTER: &str = "\u{e007}";
/// WebDriver's code for the Tab key.
pub(crate) const TAB: &str = "\u{e004}";

const SCREENSHOTS_VARIABLE: &str = "GPUN_SCREENSHOTS";

/// A browser with one tab and a profile of its own. It is killed on drop.
pub struct Browser {
    driver: Child,
    /// The URL of the WebDriver session.
    session: String,
    _home: tempfile::TempDir,
}

impl Browser {
    /// Starts a browser whose driver listens on `port`.
    pub fn start(port: u16) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={port}")).env_clear().env("PATH", "/usr/bin:/bin").env("TZ", "UTC");
        // With a process group of its own, the driver can be killed together with its Chromium.
        driver.env("HOME", home.path()).env("TMPDIR", home.path()).process_group(0);
        let driver = driver.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("run `cargo xtask setup`");
        let mut browser = Self { driver, session: format!("http://127.0.0.1:{port}"), _home: home };
        wait_until("chromedriver", || {
            (request(&format!("GET {}/status", browser.session), &[], None).status == 200).then_some(())
        });
        // Chromium's sandbox does not work for root.
        let options = json!({"args": ["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--no-proxy-server"]});
        let capabilities = json!({"goog:chromeOptions": options, "goog:loggingPrefs": {"browser": "ALL"}});
        let created = browser.post("session", json!({"capabilities": {"alwaysMatch": capabilities}}));
        browser.session += &format!("/session/{}", created["sessionId"].as_str().unwrap());
        browser.resize(1280, 900);
        browser
    }

    /// Sends a WebDriver command that must succeed, and returns its value.
    #[track_caller]
    fn post(&self, path: &str, body: Value) -> Value {
        let response = request(&format!("POST {}/{path}", self.session), &[], Some(&body));
        assert_eq!(response.status, 200, "{path} {body}: {}", response.text);
        response.json["value"].clone()
    }

    /// Sets the size of the page.
    pub fn resize(&self, width: u32, height: u32) {
        let params = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.post("goog/cdp/execute", json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": params}));
    }

    /// Closes the tab, and continues in an empty one. A page that is merely left may keep its connections open.
    pub fn replace_tab(&self) {
        let handle = self.post("window/new", json!({"type": "tab"}))["handle"].clone();
        assert_eq!(request(&format!("DELETE {}/window", self.session), &[], None).status, 200);
        self.post("window", json!({"handle": handle}));
    }

    /// Navigates to a URL.
    pub fn open(&self, url: &str) {
        self.post("url", json!({"url": url}));
    }

    /// Evaluates a JavaScript expression in the page, and returns its value. A promise is awaited.
    #[track_caller]
    pub fn eval(&self, expression: &str) -> Value {
        self.post("execute/sync", json!({"script": format!("return ({expression})"), "args": []}))
    }

    /// Returns the visible text of the page.
    pub fn text(&self) -> String {
        self.eval("document.body.innerText").as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the page shows all these texts.
    #[track_caller]
    pub fn until(&self, texts: &[&str]) {
        let shown = poll(DEADLINE, || Some(self.text()).filter(|all| texts.iter().all(|text| all.contains(text))));
        assert!(shown.is_some(), "not {texts:?} in:\n{}\n{:?}", self.text(), self.errors());
    }

    /// Presses and releases keys, one after the other.
    pub fn press(&self, keys: &str) {
        let mut actions = Vec::new();
        for key in keys.chars() {
            for kind in ["keyDown", "keyUp"] {
                actions.push(json!({"type": kind, "value": key.to_string()}));
            }
        }
        self.post("actions", json!({"actions": [{"type": "key", "id": "keyboard", "actions": actions}]}));
    }

    /// Presses Tab until the control of that name has the focus.
    #[track_caller]
    pub fn tab_to(&self, name: &str) {
        let found = poll(DEADLINE, || {
            let focused = self.eval("(document.activeElement.labels?.[0] ?? document.activeElement).innerText");
            if focused == name {
                return Some(());
            }
            self.press(TAB);
            None
        });
        assert!(found.is_some(), "the keyboard does not reach {name:?} in:\n{}", self.text());
    }

    /// Activates a link or a button by keyboard.
    #[track_caller]
    pub fn activate(&self, name: &str) {
        self.tab_to(name);
        self.press(ENTER);
    }

    /// Replaces the text of a field, by keyboard.
    #[track_caller]
    pub fn fill(&self, name: &str, text: &str) {
        self.tab_to(name);
        self.eval("document.activeElement.select()");
        self.press(text);
    }

    /// Returns the errors of scripts and of the content security policy since the last call. Failed requests are left
    /// out.
    pub fn errors(&self) -> Vec<String> {
        let log = self.post("se/log", json!({"type": "browser"}));
        let errors = log
            .as_array()
            .into_iter()
            .flatten()
            .filter(|entry| entry["level"] == "SEVERE" && entry["source"] != "network");
        errors.map(|entry| entry["message"].to_string()).collect()
    }

    /// Writes `NAME.png` into the folder that `GPUN_SCREENSHOTS` names, if any.
    pub fn screenshot(&self, name: &str) {
        let Some(folder) = std::env::var_os(SCREENSHOTS_VARIABLE) else { return };
        let response = request(&format!("GET {}/screenshot", self.session), &[], None);
        let png = base64::engine::general_purpose::STANDARD.decode(response.json["value"].as_str().unwrap()).unwrap();
        fs::write(Path::new(&folder).join(format!("{name}.png")), png).unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        request(&format!("DELETE {}", self.session), &[], None);
        let _ = killpg(Pid::from_raw(self.driver.id().cast_signed()), Signal::SIGKILL);
        let _ = self.driver.wait();
    }
}
