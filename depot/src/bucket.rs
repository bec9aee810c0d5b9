//! Opens a bucket of an S3 service, for the nodes' vault and for the depot.

use std::{collections::BTreeMap, error::Error as _, io, sync::Arc, time::Duration};

use object_store::{
    ClientOptions, ObjectStore, RetryConfig,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey},
    prefix::PrefixStore,
};

pub const S3_SCHEME: &str = "s3://";

/// How long an S3 service may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an S3 service may take for one object.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a request is repeated while the service refuses it or is unreachable. It is short, because a machine's
/// owner or a job is waiting.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);

/// Checks the address `s3://BUCKET/PREFIX` and the options, which have the keys of `object_store`. The service is not
/// contacted yet. `options_name` says in an error where the options are from.
pub fn open(address: &str, options: &BTreeMap<String, String>, options_name: &str) -> io::Result<Arc<dyn ObjectStore>> {
    Ok(Arc::new(open_signing(address, options, options_name)?))
}

pub(crate) fn install_tls_provider() {
    #[expect(deprecated, reason = "the other one needs cmake")]
    let provider = rustls::crypto::ring::default_provider();
    #[expect(clippy::let_underscore_must_use, reason = "this fails only if a provider is installed already")]
    let _ = provider.install_default();
}

/// Works like [`open`], for a caller that also presigns URLs.
pub fn open_signing(
    address: &str,
    options: &BTreeMap<String, String>,
    options_name: &str,
) -> io::Result<PrefixStore<AmazonS3>> {
    install_tls_provider();
    let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    let client = ClientOptions::new().with_connect_timeout(CONNECT_TIMEOUT).with_timeout(OBJECT_TIMEOUT);
    let mut builder = AmazonS3Builder::new().with_client_options(client).with_retry(retry).with_url(address);
    for (name, value) in options {
        let key: AmazonS3ConfigKey = name.parse().map_err(|_| {
            io::Error::new(io::ErrorKind::InvalidInput, format!("unknown key `{name}` in {options_name}"))
        })?;
        builder = builder.with_config(key, value);
    }
    let prefix = address.strip_prefix(S3_SCHEME).and_then(|rest| rest.split_once('/')).map_or("", |(_, prefix)| prefix);
    let bucket = builder.build().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, describe(&error)))?;
    Ok(PrefixStore::new(bucket, prefix))
}

/// Returns the text of an error with all its causes, because the last one says what to do.
pub fn describe(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let more = next.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = next.source();
    }
    let text = without_xml(&text).unwrap_or(text);
    match ADVICE.iter().find(|(symptom, _)| text.contains(symptom)) {
        Some((_, advice)) => format!("{text}; {advice}"),
        None => text,
    }
}

/// Words of an error that a wrong option causes, and what to do about it.
const ADVICE: [(&str, &str); 3] = [
    ("URL scheme is not allowed", "an endpoint without HTTPS needs `allow_http = true`"),
    ("Invalid URI", "`endpoint` must be a URL, such as https://s3.example.edu"),
    ("AuthorizationHeaderMalformed", "check `region`"),
];

/// Replaces the document with which an S3 service refuses a request by its code and its message.
fn without_xml(text: &str) -> Option<String> {
    let (before, document) = text.split_once("<?xml").or_else(|| text.split_once("<Error>"))?;
    let element = |name: &str| Some(document.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let parts: Vec<&str> = [Some(element("Code")?), element("Message")].into_iter().flatten().collect();
    Some(format!("{before}{}", parts.join(": ").trim_end_matches(": ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_shown_without_its_xml() {
        let declaration = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";
        let rows = [
            (
                declaration,
                "<Code>AccessDenied</Code><Message>No such key</Message><Region>r</Region>",
                Some("403: AccessDenied: No such key"),
            ),
            ("", "<Code>QuotaExceeded</Code><Message></Message>", Some("403: QuotaExceeded")),
            (declaration, "<Other>text</Other>", None),
        ];
        for (start, elements, shown) in rows {
            assert_eq!(without_xml(&format!("403: {start}<Error>{elements}</Error>")).as_deref(), shown);
        }
    }
}
