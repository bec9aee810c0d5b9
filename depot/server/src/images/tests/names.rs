//! How names are resolved, and what is used while the registry refuses.

use gpun_core::cuda::CudaVersion;

use super::{
    ALICE, BOB, CAROL, TestSite, assert_mentions, by_digest,
    mock::{ANONYMOUS, Answer, Request},
};
use crate::registry::Cause;

fn is_pull(request: &Request) -> bool {
    request.method == "GET" && request.is_for("/manifests/")
}

#[test]
fn a_known_image_costs_no_pull_and_a_moved_tag_is_noticed() {
    let mut site = TestSite::new();
    let first = site.registry.push("tool:1", &[b"first"], &[]);
    site.fetch(BOB, "tool:1");
    site.registry.take_requests();

    site.restart(|_| {});
    assert!(site.pin(BOB, "tool:1").unwrap().image.is_there);
    assert!(site.registry.take_requests().is_empty());

    site.age_tags();
    for user in [ALICE, BOB, CAROL] {
        for name in ["tool:1".to_owned(), by_digest("tool", first.digest)] {
            let outcome = site.pin(user, &name).unwrap();
            assert_eq!((outcome.image.digest, outcome.warning), (first.digest, None));
        }
    }
    let requests = site.registry.take_requests();
    assert!(requests.iter().all(|request| request.method == "HEAD" || request.is_for("/token")), "{requests:?}");

    let second = site.registry.push("tool:1", &[b"second"], &[]);
    site.age_tags();
    assert_eq!(site.fetch(BOB, "tool:1").image.digest, second.digest);
}

#[test]
fn an_image_in_the_depot_is_used_with_a_warning_while_its_registry_refuses() {
    let mut site = TestSite::new();
    let image = site.registry.push("tool:1", &[b"layer"], &[]);
    site.fetch(BOB, "tool:1");
    site.restart(|_| {});
    site.age_tags();
    site.registry.refuse("/manifests/", 429, "you have reached your pull rate limit");
    for user in [ALICE, BOB, CAROL] {
        for (name, words) in [("tool:1".to_owned(), "3 hours ago"), (by_digest("tool", image.digest), "depot's copy")] {
            let outcome = site.pin(user, &name).unwrap();
            assert!(outcome.image.is_there && outcome.image.digest == image.digest);
            assert_mentions(&outcome.warning.unwrap(), &[&site.registry.host, "429", "pull rate limit", words]);
        }
        assert!(site.images.open(user.uid, image.digest).is_ok());
    }
    assert_eq!(site.pin(BOB, "tool:2").unwrap_err().cause, Cause::Busy);

    // The tag has moved, and the limit applies only to GET.
    site.registry.push("tool:1", &[b"newer"], &[]);
    site.registry.set_fault(|request, right| if is_pull(request) { Answer::error(429, "limit") } else { right });
    let outcome = site.pin(BOB, "tool:1").unwrap();
    assert!(outcome.image.digest == image.digest && outcome.warning.is_some());

    site.restart(|settings| settings.registries.clear());
    assert_mentions(&site.pin(BOB, "tool:1").unwrap_err().text, &["does not allow"]);
}

#[test]
fn an_outage_does_not_bring_back_what_the_registry_has_withdrawn() {
    for status in [401, 404, 412] {
        let site = TestSite::new();
        site.registry.push("tool:1", &[b"layer"], &[]);
        site.fetch(BOB, "tool:1");
        site.age_tags();
        site.registry.refuse("/manifests/", status, "withdrawn");
        assert!(!site.pin(BOB, "tool:1").unwrap_err().is_outage());
        site.registry.refuse("/manifests/", 503, "maintenance");
        for user in [BOB, CAROL] {
            assert_eq!(site.pin(user, "tool:1").unwrap_err().cause, Cause::Busy, "{status}");
        }
    }
}

#[test]
fn a_registry_need_not_support_head() {
    for status in [200, 405] {
        let site = TestSite::new();
        let image = site.registry.push("tool:1", &[b"layer"], &[]);
        site.registry
            .set_fault(move |request, right| if request.method == "HEAD" { Answer::new(status, "") } else { right });
        assert_eq!(site.fetch(BOB, "tool:1").image.digest, image.digest);
    }
}

#[test]
fn a_registry_may_send_its_challenge_only_at_its_root() {
    let site = TestSite::new();
    let image = site.registry.push("tool:1", &[b"layer"], &[]);
    let host = site.registry.host.clone();
    site.registry.set_fault(move |request, right| match right.status {
        _ if request.path == "/v2/" => Answer::challenge(&host),
        401 => Answer::error(404, "not found"),
        _ => right,
    });
    assert_eq!(site.fetch(ALICE, "tool:1").image.digest, image.digest);
}

#[test]
fn an_image_states_its_cuda_version_and_size_when_it_is_pinned() {
    let mut site = TestSite::new();
    let env = ["NVIDIA_REQUIRE_CUDA=cuda>=13.0 brand=tesla,driver>=535,driver<536"];
    let pushed = site.registry.push("cuda:13", &[b"one", b"two"], &env);
    site.registry.push("plain:1", &[b"one"], &[]);
    let expected = (Some(CudaVersion { major: 13, minor: 0 }), pushed.bytes);
    let image = site.fetch(BOB, "cuda:13").image;
    assert_eq!((image.cuda, image.bytes), expected);
    assert_eq!(site.fetch(BOB, "plain:1").image.cuda, None);

    site.restart(|_| {});
    site.registry.refuse("/", 503, "maintenance");
    let image = site.pin(CAROL, "cuda:13").unwrap().image;
    assert_eq!((image.cuda, image.bytes), expected);
}

#[test]
fn a_mirror_is_asked_first_and_the_registry_for_what_it_lacks() {
    let mut site = TestSite::new();
    let mirror = site.add_mirror();
    let mirrored = mirror.push("hub/tool:1", &[b"mirrored"], &[]);
    assert_eq!(site.fetch(ALICE, "tool:1").image.digest, mirrored.digest);
    assert!(site.registry.take_requests().is_empty());

    let other = site.registry.push("other:1", &[b"other"], &[]);
    assert_eq!(site.fetch(ALICE, "other:1").image.digest, other.digest);
    assert!(mirror.take_requests().iter().all(|request| request.user != ALICE.account));

    // The mirror has the manifests, but a damaged layer.
    site.registry.push("damaged:1", &[b"good"], &[]);
    let layer = mirror.push("hub/damaged:1", &[b"good"], &[]).layers[0].to_string();
    mirror.set_fault(move |request, right| if request.is_for(&layer) { Answer::new(200, "evil") } else { right });
    site.fetch(BOB, "damaged:1");

    mirror.refuse("/", 502, "no upstream");
    let error = site.pin(BOB, "none:1").unwrap_err();
    assert_mentions(&error.text, &[&mirror.host, "no upstream", &site.registry.host, "no such image or tag"]);
}

#[test]
fn the_sites_login_fetches_public_images_when_anonymous_pulls_are_used_up() {
    let mut site = TestSite::new();
    site.add_site_login(site.registry.host.clone(), &[]);
    let image = site.registry.push("tool:1", &[b"layer"], &[]);
    site.registry.set_fault(|request, right| {
        let is_limited = request.is_for("/manifests/") && request.user == ANONYMOUS;
        if is_limited { Answer::error(429, "limit") } else { right }
    });
    let outcome = site.fetch(BOB, "tool:1");
    assert_eq!((outcome.image.digest, outcome.warning), (image.digest, None));

    // A wrong or missing password of the site stops nobody.
    site.registry.mend();
    let password_file = site.folder.path().join("password");
    std::fs::write(&password_file, "wrong").unwrap();
    assert_eq!(site.fetch(CAROL, "tool:1").warning, None);
    std::fs::remove_file(password_file).unwrap();
    assert_eq!(site.fetch(ALICE, "tool:1").warning, None);
}
