//! Sends HTTP requests with curl.

use std::process::Command;

use serde_json::Value;

use crate::cluster::run;

/// An HTTP response.
#[derive(Debug)]
pub struct Answered {
    /// The status code, or 0 if there was no response.
    pub status: u16,
    /// The body as text.
    pub text: String,
    /// The body as JSON, or null if it is not valid JSON.
    pub json: Value,
}

/// Sends a request. `line` is a method and a URL, separated by a space. `options` are passed to curl.
pub fn request(line: &str, options: &[&str], body: Option<&Value>) -> Answered {
    let (method, url) = line.split_once(' ').expect("a method and a URL");
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--globoff", "--noproxy", "*", "--max-time", "120", "--write-out", "\n%{http_code}"]);
    curl.args(["--request", method, url]).args(options);
    if body.is_some() {
        curl.args(["--json", "@-"]);
    }
    let ran = run(curl, body.map(Value::to_string).as_deref().map(str::as_bytes));
    let (text, status) = ran.out.rsplit_once('\n').unwrap_or_else(|| panic!("{line}: {ran:?}"));
    Answered {
        status: status.parse().unwrap(),
        json: serde_json::from_str(text).unwrap_or_default(),
        text: text.to_owned(),
    }
}
