//! An error names the host, its status and its words, and no answer is read without a bound.

use std::{collections::BTreeSet, env, fs, path::Path, process::Command};

use base64::{Engine, prelude::BASE64_STANDARD};
use gpun_depot::name::Name;
use rustls::{ServerConfig, pki_types::PrivateKeyDer};

use super::{
    BOB, TestSite, assert_mentions,
    mock::{Answer, Ending, MockRegistry},
};
use crate::registry::Cause;

#[test]
fn a_refusal_is_reported_in_the_registrys_words() {
    let rows = [
        ("/token", 503, "the database is down", "the token service at ", Cause::Busy),
        ("/manifests/", 412, "the image has 3 critical vulnerabilities", "412 Precondition Failed", Cause::Refused),
        ("/manifests/", 429, "you have reached your limit", "429 Too Many Requests", Cause::Busy),
        ("/manifests/", 403, "access is denied", "gpun login", Cause::Denied),
        ("/manifests/", 404, "manifest unknown", "no such image or tag", Cause::Missing),
    ];
    let site = TestSite::new();
    site.registry.push("tool:1", &[b"layer"], &[]);
    for (part, status, words, own_words, cause) in rows {
        site.registry.refuse(part, status, words);
        let error = site.pin(BOB, "tool:1").unwrap_err();
        assert_mentions(&error.text, &[&site.registry.host, &status.to_string(), words, own_words]);
        assert_eq!(error.cause, cause, "{error}");
        assert_eq!(error.text.contains("no such image"), matches!(cause, Cause::Denied | Cause::Missing), "{error}");
    }
}

#[test]
fn a_refusal_on_the_blobs_host_names_that_host_and_is_not_waited_for() {
    let site = TestSite::new();
    let storage = MockRegistry::start();
    storage.set_fault(|_, _| Answer::new(403, "<html><h1>Blocked by the campus proxy</h1></html>"));
    let image = site.registry.push("tool:1", &[b"layer"], &[]);
    let layer = image.layers[0].to_string();
    let target = format!("http://{}/blob?signature=hidden", storage.host);
    site.registry.set_fault(move |request, right| {
        if request.is_for(&layer) { Answer::new(307, "").with_header("Location", target.clone()) } else { right }
    });
    site.pin(BOB, "tool:1").unwrap();
    let problem = site.wait_for_try(image.digest);
    assert_mentions(&problem, &[&storage.host, "403", "Blocked by the campus proxy"]);
    assert!(!problem.contains("gpun login") && !problem.contains("hidden"), "{problem}");
    assert_eq!(site.images.transient.lock().downloads[&site.source("tool", image.digest)].hard_failures, 1);
}

#[test]
fn a_busy_registry_may_say_how_long_to_wait() {
    let site = TestSite::new();
    site.registry.set_fault(|_, _| Answer::error(429, "limit").with_header("Retry-After", "120".to_owned()));
    let error = site.pin(BOB, "tool:1").unwrap_err();
    assert_mentions(&error.text, &["asks to wait 120 s"]);
    assert_eq!(error.retry_after.map(|delay| delay.as_secs()), Some(120));
}

#[test]
fn no_answer_is_read_without_a_bound() {
    let rows = [
        ("/manifests/", 200, "a manifest of more than 4.0 MiB"),
        ("/blobs/", 200, "a configuration of more than 8.0 MiB"),
        ("/token", 200, "a token of more than 256.0 KiB"),
        ("/manifests/", 500, "(first words)"),
        ("/token", 500, "(first words)"),
    ];
    let site = TestSite::new();
    site.registry.push("tool:1", &[b"layer"], &[]);
    for (part, status, expected) in rows {
        site.registry.set_fault(move |request, right| {
            if !request.is_for(part) {
                return right;
            }
            Answer { ending: Ending::Endless, ..Answer::new(status, "first words") }
        });
        assert_mentions(&site.pin(BOB, "tool:1").unwrap_err().text, &[expected]);
    }
    site.registry.set_fault(|_, _| Answer::new(302, "").with_header("Location", "/again".to_owned()));
    assert_mentions(&site.pin(BOB, "tool:1").unwrap_err().text, &["redirects more than"]);
}

#[test]
fn a_manifest_may_have_exactly_the_limit() {
    let site = TestSite::new();
    site.registry.push("tool:1", &[b"layer"], &[]);
    for (length, is_accepted) in [((4 << 20) + 1, false), (4 << 20, true)] {
        site.registry.set_fault(move |request, mut right| {
            if right.status == 200 && request.is_for("/manifests/1") {
                right.headers.clear();
                right.body.resize(length, b' ');
            }
            right
        });
        let pinned = site.pin(BOB, "tool:1");
        assert_eq!(pinned.is_ok(), is_accepted, "{pinned:?}");
        if let Ok(outcome) = pinned {
            site.wait_for_download(outcome.image.digest);
        }
    }
}

/// These variables tell the test's child process which registry to ask, and which words to expect in the result.
const CHILD_HOST: &str = "GPUN_TEST_PROXIED_HOST";
const CHILD_EXPECTS: &str = "GPUN_TEST_PROXIED_RESULT";

/// The environment belongs to the whole process, so this test runs itself as a child for each case.
#[test]
fn a_proxy_and_a_private_ca_come_from_the_environment() {
    if let Ok(host) = env::var(CHILD_HOST) {
        return assert_mentions(&pin_with_tls(&host), &[&env::var(CHILD_EXPECTS).unwrap()]);
    }
    let registry = MockRegistry::start();
    let image = registry.push("tool:1", &[], &[]);
    run_child(&registry, None, "HTTPS_PROXY");

    let folder = tempfile::tempdir().unwrap();
    let ca_file = folder.path().join("ca.pem");
    registry.accept_tunnels(make_certificate(&ca_file));
    run_child(&registry, None, "SSL_CERT_FILE");
    run_child(&registry, Some(&ca_file), &image.digest.to_string());
}

/// Returns the digest of `tool:1`, or the error.
fn pin_with_tls(host: &str) -> String {
    let mut site = TestSite::new();
    site.restart(|settings| settings.registries = vec![host.to_owned()]);
    let name = Name::parse(&format!("{host}#tool:1")).unwrap();
    match site.images.pin(BOB.uid, &name, BOB.login(), &BTreeSet::from(["x86_64".to_owned()])) {
        Ok(outcome) => outcome.image.digest.to_string(),
        Err(error) => error.text,
    }
}

fn run_child(registry: &MockRegistry, ca_file: Option<&Path>, expected: &str) {
    let mut child = Command::new(env::current_exe().unwrap());
    child.arg("a_proxy_and_a_private_ca_come_from_the_environment").env_clear();
    child.env("HTTPS_PROXY", format!("http://{}", registry.host));
    child.env(CHILD_HOST, &registry.host).env(CHILD_EXPECTS, expected);
    if let Some(ca_file) = ca_file {
        child.env("SSL_CERT_FILE", ca_file);
    }
    assert_mentions(&String::from_utf8_lossy(&child.output().unwrap().stdout), &["ok. 1 passed"]);
}

/// Writes a self-signed certificate for the loopback address to `ca_file`, and returns a server that presents it.
fn make_certificate(ca_file: &Path) -> ServerConfig {
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let encoded = BASE64_STANDARD.encode(made.cert.der());
    fs::write(ca_file, format!("-----BEGIN CERTIFICATE-----\n{encoded}\n-----END CERTIFICATE-----\n")).unwrap();
    #[expect(deprecated, reason = "the other provider needs cmake")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = ServerConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions().unwrap();
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    builder.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key).unwrap()
}
