//! Why an image cannot be resolved or fetched, and how a server's answer is put into one line for the user.

use std::{
    io::{self, ErrorKind},
    time::Duration,
};

use gpun_compat::text::printable::printable;
use gpun_host::log::with_causes;
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use reqwest::StatusCode;
use serde_json::Value;

/// Most characters of a server's own words that are shown.
const WORDS_CHARS_MAX: usize = 300;

/// The cause decides whether the depot tries again, and whether it may use what it remembers instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// No answer came, or the connection broke.
    Unreachable,
    /// A server limits requests or is out of order.
    Busy,
    /// The registry refuses the login, or hides whether the image exists.
    Denied,
    /// The registry has no such image, tag or blob.
    Missing,
    /// The registry does not hand out the image for another reason, such as a policy.
    Refused,
    /// A blob does not match its digest or its size.
    Damaged,
    /// The depot's disk is full.
    NoRoom,
    /// Another try is unlikely to help, as after a malformed answer or a proxy's refusal.
    Other,
}

/// A failure to resolve or fetch an image. The text is for users.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub(crate) struct ImageError {
    pub cause: Cause,
    pub text: String,
    /// How long a busy server has asked to be left alone.
    pub retry_after: Option<Duration>,
}

/// The role of the server that has answered.
#[derive(Clone, Copy)]
pub(super) enum Responder {
    Registry,
    TokenService,
    /// A host to which the registry has redirected, or a proxy on the way there.
    OtherHost,
}

impl ImageError {
    pub(crate) fn new(cause: Cause, text: impl Into<String>) -> Self {
        Self { cause, text: text.into(), retry_after: None }
    }

    /// Adds the delay in a busy server's header `Retry-After`.
    pub(super) fn with_retry_after(mut self, header: Option<&str>) -> Self {
        if self.cause == Cause::Busy
            && let Some(delay) = header.and_then(|header| parse_retry_after(header, Timestamp::now()))
        {
            self.text += &format!(", and asks to wait {} s", delay.as_secs());
            self.retry_after = Some(delay);
        }
        self
    }

    /// Returns whether the registry has said nothing about the image itself.
    pub(crate) fn is_outage(&self) -> bool {
        matches!(self.cause, Cause::Unreachable | Cause::Busy)
    }

    pub(super) fn answered(responder: Responder, host: &str, status: StatusCode, body: &[u8]) -> Self {
        let cause = match (status.as_u16(), responder) {
            (408 | 429 | 500.., _) => Cause::Busy,
            (401 | 403, Responder::Registry | Responder::TokenService) => Cause::Denied,
            (404, Responder::Registry) => Cause::Missing,
            (_, Responder::Registry) => Cause::Refused,
            _ => Cause::Other,
        };
        let subject = match responder {
            Responder::Registry => host.to_owned(),
            Responder::TokenService => format!("the token service at {host}"),
            Responder::OtherHost => format!("the registry redirects to {host}, which"),
        };
        let mut text = format!("{subject} answered {}", status.as_u16());
        if let Some(reason) = status.canonical_reason() {
            text += &format!(" {reason}");
        }
        let words = words_of(body);
        if !words.is_empty() {
            text += &format!(" ({words})");
        }
        Self::new(cause, text)
    }

    pub(super) fn unreachable(host: &str, error: reqwest::Error) -> Self {
        let detail = one_line(without_preamble(&with_causes(&error.without_url())));
        // The libraries have no public types for these two causes. Only the advice depends on their texts.
        let advice = if detail.contains("tunnel error") {
            "; the operators must check the controller's HTTPS_PROXY, and that the proxy allows this host"
        } else if detail.contains("UnknownIssuer") {
            "; the operators must install its CA on the controller's machine, or name it in SSL_CERT_FILE"
        } else {
            ""
        };
        Self::new(Cause::Unreachable, format!("the depot cannot reach {host}: {detail}{advice}"))
    }

    pub(super) fn interrupted(host: &str, error: reqwest::Error) -> Self {
        let detail = one_line(&with_causes(&error.without_url()));
        Self::new(Cause::Unreachable, format!("the download from {host} was interrupted: {detail}"))
    }
}

impl From<io::Error> for ImageError {
    fn from(error: io::Error) -> Self {
        let cause = match error.kind() {
            ErrorKind::StorageFull => Cause::NoRoom,
            crate::files::OUTAGE => Cause::Busy,
            _ => Cause::Other,
        };
        Self::new(cause, error.to_string())
    }
}

/// Removes the words with which the HTTP client's layers only repeat that a connection has failed.
fn without_preamble(mut causes: &str) -> &str {
    for preamble in ["error sending request: ", "client error (Connect): ", "tcp connect error: "] {
        causes = causes.strip_prefix(preamble).unwrap_or(causes);
    }
    causes
}

/// Parses a number of seconds or a date. Returns `None` for a date that has passed.
fn parse_retry_after(header: &str, now: Timestamp) -> Option<Duration> {
    if let Ok(seconds) = header.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = DateTimeParser::new().parse_timestamp(header).ok()?;
    u64::try_from(date.as_second() - now.as_second()).ok().map(Duration::from_secs)
}

/// Returns the explanation in the body of an error, which may be JSON, a web page or plain text.
fn words_of(body: &[u8]) -> String {
    if let Ok(json) = serde_json::from_slice::<Value>(body)
        && let Some(words) = words_of_json(&json)
    {
        return one_line(&words);
    }
    let text = String::from_utf8_lossy(body);
    if text.trim_start().starts_with('<') { one_line(&words_of_markup(&text)) } else { one_line(&text) }
}

/// Registries list their errors in `errors`. Token services have several conventions.
fn words_of_json(json: &Value) -> Option<String> {
    let mut messages = Vec::new();
    for error in json["errors"].as_array().into_iter().flatten() {
        let message = error["message"].as_str().filter(|message| !message.is_empty());
        messages.extend(message.or(error["code"].as_str()));
        messages.extend(error["detail"].as_str().filter(|detail| !detail.is_empty()));
    }
    if messages.is_empty() {
        let keys = ["details", "message", "error_description", "error"];
        messages.push(keys.into_iter().find_map(|key| json[key].as_str())?);
    }
    Some(messages.join("; "))
}

/// Returns the text of HTML or XML without tags, style sheets and scripts.
fn words_of_markup(markup: &str) -> String {
    let mut words = Vec::new();
    for part in markup.split('<') {
        let Some((tag, text)) = part.split_once('>') else { continue };
        let tag = tag.to_ascii_lowercase();
        if !tag.starts_with("style") && !tag.starts_with("script") && !tag.starts_with("!--") {
            words.push(text);
        }
    }
    words.join(" ")
}

/// Shortens a stranger's text, and makes it safe for a terminal and a log.
pub(crate) fn one_line(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    let shortened: String = words.join(" ").chars().take(WORDS_CHARS_MAX).collect();
    printable(&shortened).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_connection_is_described_by_its_cause() {
        let rows = [
            ("error sending request: client error (Connect): tcp connect error: refused", "refused"),
            ("error sending request: client error (Connect): tunnel error: refused", "tunnel error: refused"),
            ("error sending request", "error sending request"),
        ];
        for (causes, expected) in rows {
            assert_eq!(without_preamble(causes), expected);
        }
    }

    #[test]
    fn a_servers_words_are_found_in_each_form() {
        let rows = [
            (
                r#"{"errors": [{"code": "DENIED", "message": "no", "detail": "ask Bob"}, {"code": "X"}]}"#,
                "no; ask Bob; X",
            ),
            (r#"{"errors": [{"message": "manifest unknown", "detail": {"Tag": "a"}}]}"#, "manifest unknown"),
            (r#"{"details": "incorrect username or password"}"#, "incorrect username or password"),
            (r#"{"other": 1}"#, r#"{"other": 1}"#),
            ("<html><STYLE>p {}</STYLE><h1>Blocked</h1>\n<p>by policy</p></html>", "Blocked by policy"),
            ("<?xml?><Error><Code>AccessDenied</Code></Error>", "AccessDenied"),
            ("slow\r\ndown \u{1b}[2J", "slow down \\u001b[2J"),
            ("", ""),
        ];
        for (body, expected) in rows {
            assert_eq!(words_of(body.as_bytes()), expected);
        }
        assert_eq!(words_of("é".repeat(1000).as_bytes()).chars().count(), WORDS_CHARS_MAX);
    }

    #[test]
    fn retry_after_is_a_delay_or_a_date() {
        let now: Timestamp = "2015-10-21T07:28:00Z".parse().unwrap();
        let rows = [
            ("120", Some(120)),
            ("Wed, 21 Oct 2015 07:29:30 GMT", Some(90)),
            ("Wed, 21 Oct 2015 07:00:00 GMT", None),
            ("-1", None),
            ("soon", None),
        ];
        for (header, expected) in rows {
            assert_eq!(parse_retry_after(header, now), expected.map(Duration::from_secs), "{header}");
        }
    }

    #[test]
    fn a_status_means_what_its_sender_can_know() {
        let rows = [
            (Responder::Registry, 401, Cause::Denied),
            (Responder::Registry, 404, Cause::Missing),
            (Responder::Registry, 412, Cause::Refused),
            (Responder::Registry, 429, Cause::Busy),
            (Responder::TokenService, 403, Cause::Denied),
            (Responder::TokenService, 404, Cause::Other),
            (Responder::TokenService, 503, Cause::Busy),
            (Responder::OtherHost, 403, Cause::Other),
            (Responder::OtherHost, 502, Cause::Busy),
        ];
        for (responder, status, cause) in rows {
            let error = ImageError::answered(responder, "hub", StatusCode::from_u16(status).unwrap(), b"");
            assert_eq!(error.cause, cause, "{error}");
        }
    }
}
