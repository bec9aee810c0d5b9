//! HTTP requests, by curl.

use std::process::Command;

use serde_json::Value;

use crate::cluster::run;

/// An answer.
#[derive(Debug)]
pub struct Answered {
    /// Its status; 0 if nobody has answered.
    pub status: u16,
    /// Its body.
    pub text: String,
    /// The same as JSON; null if it is something else.
    pub json: Value,
}

/// Sends a request. `line` is a method and a URL; `options` are curl's.
pub fn request(line: &str, options: &[&str], body: Option<&Value>) -> Answered {
    let (method, url) = line.split_once(' ').expect("a method and a URL");
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--globoff", "--noproxy", "*", "--max-time", "120", "--write-out", "\n%{http_code}"]);
    curl.args(["--request", method, url]).args(options).args(body.iter().flat_map(|_| ["--json", "@-"]));
    let ran = run(curl, body.map(Value::to_string).as_deref().map(str::as_bytes));
    let (text, status) = ran.out.rsplit_once('\n').unwrap_or_else(|| panic!("{line}: {ran:?}"));
    Answered {
        status: status.parse().unwrap(),
        json: serde_json::from_str(text).unwrap_or_default(),
        text: text.to_owned(),
    }
}
