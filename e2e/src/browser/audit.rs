//! Checks a page with axe-core, photographs all of it, and measures how soon it shows something.

use std::fs;

use serde_json::{Value, json};

use super::{Browser, SCREENSHOTS_VARIABLE};
use crate::program;

/// How long a script may take. It is less than the limit of a request to the driver.
const SCRIPT_TIMEOUT_MS: u32 = 110_000;
/// How long a page may take to meet a condition. It is less than [`SCRIPT_TIMEOUT_MS`].
const CONDITION_TIMEOUT_MS: u32 = 100_000;

/// Evaluates to one line for each element that breaks a rule seriously or critically.
const FIND_VIOLATIONS: &str = "axe.run({resultTypes: ['violations']}).then(({violations}) => violations
    .flatMap(rule => rule.nodes.map(node => ({rule, node})))
    .filter(({node}) => ['serious', 'critical'].includes(node.impact))
    .map(({rule, node}) => `${rule.id} at ${node.target}: ${node.failureSummary}`))";

/// Evaluates to a promise that is kept once the page has been drawn.
const NEXT_PAINT: &str = "new Promise(done => requestAnimationFrame(() => setTimeout(done)))";

impl Browser {
    fn devtools(&self, command: &str, params: Value) {
        self.post("goog/cdp/execute", json!({"cmd": command, "params": params}));
    }

    /// Evaluates an expression like [`Browser::eval`], but allows for one that takes long on a busy machine.
    #[track_caller]
    fn eval_patiently(&self, expression: &str) -> Value {
        self.post("timeouts", json!({"script": SCRIPT_TIMEOUT_MS}));
        self.eval(expression)
    }

    /// Makes pages see the colour scheme `light` or `dark` as the user's preference.
    pub fn prefer_color_scheme(&self, scheme: &str) {
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.devtools("Emulation.setEmulatedMedia", json!({"features": features}));
    }

    /// Keeps pages from loading anything by HTTPS, which none of the tests' own servers speaks to a browser.
    pub fn block_other_sites(&self) {
        self.devtools("Network.enable", json!({}));
        self.devtools("Network.setBlockedURLs", json!({"urls": ["https://*"]}));
    }

    /// Accepts certificates that the test has signed itself.
    pub fn accept_any_certificate(&self) {
        self.devtools("Security.setIgnoreCertificateErrors", json!({"ignore": true}));
    }

    /// Presses a key while another, such as Shift, is held down.
    pub fn press_with(&self, modifier: &str, key: &str) {
        let strokes = [("keyDown", modifier), ("keyDown", key), ("keyUp", key), ("keyUp", modifier)];
        let actions = strokes.map(|(kind, value)| json!({"type": kind, "value": value}));
        self.post("actions", json!({"actions": [{"type": "key", "id": "keyboard", "actions": actions}]}));
    }

    /// Returns the serious and critical violations that axe-core finds on the page as it is now.
    #[track_caller]
    pub fn serious_violations(&self) -> Vec<String> {
        if self.eval("typeof axe") == "undefined" {
            // `xtask/src/axe.rs` has the same path.
            let path = program("gpun").with_file_name("../axe.min.js");
            let source = fs::read_to_string(path).expect("axe-core is missing: run `cargo xtask setup`");
            // The page's content security policy does not apply to the driver's scripts.
            self.post("execute/sync", json!({"script": source, "args": []}));
        }
        serde_json::from_value(self.eval_patiently(FIND_VIOLATIONS)).unwrap()
    }

    /// Takes a [screenshot](Browser::screenshot) that includes what one would have to scroll to.
    pub fn screenshot_whole_page(&self, name: &str) {
        if std::env::var_os(SCREENSHOTS_VARIABLE).is_none() {
            return;
        }
        let sizes = self.eval("[innerWidth, innerHeight, document.documentElement.scrollHeight]");
        let [width, height, page_height]: [u32; 3] = serde_json::from_value(sizes).unwrap();
        self.resize(width, page_height);
        self.eval(NEXT_PAINT);
        self.screenshot(name);
        self.resize(width, height);
    }

    /// Runs JavaScript statements, and waits until the expression `condition` holds and the page has been drawn.
    /// Returns the milliseconds since the page began to load, or since the time that the statements put in `begun`.
    #[track_caller]
    pub fn measure_ms(&self, statements: &str, condition: &str) -> f64 {
        let measured = self.eval_patiently(&format!(
            "(async () => {{
                let begun = 0;
                {statements};
                while (!({condition})) {{
                    if (performance.now() - begun > {CONDITION_TIMEOUT_MS}) return null;
                    await new Promise(done => setTimeout(done, 5));
                }}
                await {NEXT_PAINT};
                return performance.now() - begun;
            }})()"
        ));
        measured.as_f64().unwrap_or_else(|| panic!("not {condition} in:\n{}\n{:?}", self.text(), self.errors()))
    }
}
