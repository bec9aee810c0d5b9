//! A private image stays with the users to whom its registry shows it, and a password with its registry.

use std::fs;

use gpun_core::Digest;

use super::{
    ALICE, BOB, CAROL, TestSite, assert_mentions, by_digest,
    mock::{ANONYMOUS, Answer, Ending, MockRegistry},
};
use crate::registry::{Cause, Login};

/// Returns a site that has fetched `private:1` for Alice. The site's own account could read it too.
fn site_with_private_image() -> (TestSite, Digest) {
    let site = TestSite::new();
    let image = site.registry.push("private:1", &[b"of alice"], &[]);
    site.registry.make_private("private", &["alice", "campus"]);
    site.fetch(ALICE, "private:1");
    (site, image.digest)
}

#[track_caller]
fn assert_closed_to_bob(site: &TestSite, image: Digest) {
    for name in ["private:1".to_owned(), by_digest("private", image), "own:1".to_owned(), by_digest("own", image)] {
        assert!(site.pin(BOB, &name).is_err(), "{name}");
    }
    assert!(site.images.open(BOB.uid, image).is_err());
}

#[test]
fn an_outage_opens_a_private_image_only_to_its_user() {
    let (site, image) = site_with_private_image();
    site.age_tags();
    site.registry.refuse("/", 429, "limit");
    assert_closed_to_bob(&site, image);
    assert!(site.pin(ALICE, "private:1").unwrap().warning.is_some());
}

#[test]
fn an_announced_digest_does_not_open_the_image_of_another_repository() {
    let (site, image) = site_with_private_image();
    site.registry.set_fault(move |request, right| {
        if request.method == "HEAD" && request.is_for("/own/") {
            return Answer::new(200, "").with_header("Docker-Content-Digest", format!("sha256:{image}"));
        }
        right
    });
    assert_closed_to_bob(&site, image);
}

#[test]
fn a_manifest_does_not_open_the_private_layer_that_it_names() {
    // Bob's image is first one of its own, and then has the same digest as Alice's.
    for env in [&["OTHER=1"][..], &[]] {
        let (site, private) = site_with_private_image();
        let own = site.registry.push("own:1", &[b"of alice"], env);
        let path = format!("/own/blobs/sha256:{}", own.layers[0]);
        site.registry.set_fault(
            move |request, right| {
                if request.is_for(&path) { Answer::error(404, "blob unknown") } else { right }
            },
        );
        assert!(!site.pin(BOB, "own:1").unwrap().image.is_there);
        assert_mentions(&site.wait_for_try(own.digest), &["blob unknown"]);
        assert!(site.images.open(BOB.uid, own.digest).is_err());
        assert!(site.images.open(ALICE.uid, private).is_ok());

        site.registry.refuse("/", 429, "limit");
        assert!(site.pin(BOB, &by_digest("private", private)).is_err());

        site.registry.mend();
        site.fetch(BOB, "own:1");
        assert!(site.images.open(BOB.uid, own.digest).is_ok());
    }
}

#[test]
fn a_repository_cannot_finish_the_layer_that_another_has_begun() {
    let site = TestSite::new();
    let private = site.registry.push("private:1", &[b"of alice"], &[]);
    site.registry.make_private("private", &["alice"]);
    let own = site.registry.push("own:1", &[b"of alice"], &["OTHER=1"]);
    let layer = own.layers[0].to_string();
    // Alice's repository sends only the beginning, and Bob's only the end.
    site.registry.set_fault(move |request, right| {
        if !request.is_for(&layer) || right.status == 401 {
            return right;
        }
        match (request.is_for("/private/"), request.offset) {
            (true, 0) => Answer { ending: Ending::CutAfter(7), ..right },
            (false, 1..) => right,
            _ => Answer::error(503, "later"),
        }
    });
    for (user, name, image) in [(ALICE, "private:1", private.digest), (BOB, "own:1", own.digest)] {
        site.pin(user, name).unwrap();
        assert_mentions(&site.wait_for_try(image), &["later"]);
    }
    assert!(site.images.open(BOB.uid, own.digest).is_err());
}

#[test]
fn a_public_layer_is_fetched_once_for_all_repositories() {
    let site = TestSite::new();
    let base = site.registry.push("base:1", &[b"base"], &[]).layers[0].to_string();
    site.registry.push("tool:1", &[b"base", b"tool"], &[]);
    site.fetch(ALICE, "base:1");
    site.registry.take_requests();
    site.fetch(BOB, "tool:1");
    assert!(site.registry.take_requests().iter().all(|request| request.method == "HEAD" || !request.is_for(&base)));
}

#[test]
fn an_image_of_a_released_version_needs_no_new_download() {
    let site = TestSite::new();
    let image = site.registry.push("tool:1", &[b"layer"], &[]).digest;
    site.fetch(BOB, "tool:1");
    for folder in ["deliveries", "tags"] {
        fs::remove_dir_all(site.images.store.images().join(folder)).unwrap();
    }
    fs::write(site.images.grant_path(image, BOB.uid), "").unwrap();
    assert!(site.images.open(BOB.uid, image).is_ok());
    assert!(site.pin(CAROL, "tool:1").unwrap().image.is_there);
}

#[test]
fn a_mirrors_word_does_not_open_a_private_image() {
    let (mut site, image) = site_with_private_image();
    let mirror = site.add_mirror();
    mirror
        .set_fault(move |_, _| Answer::new(200, "{}").with_header("Docker-Content-Digest", format!("sha256:{image}")));
    assert_closed_to_bob(&site, image);
}

#[test]
fn the_sites_login_opens_only_the_private_images_that_it_shares() {
    let (mut site, image) = site_with_private_image();
    site.add_site_login(site.registry.host.clone(), &["lab/*"]);
    assert_closed_to_bob(&site, image);
    assert_mentions(&site.pin(BOB, "private:1").unwrap_err().text, &["gpun login"]);

    // The limit of anonymous pulls hides whether the image is public.
    site.registry.set_fault(|request, right| {
        let is_limited = request.is_for("/manifests/") && request.user == ANONYMOUS;
        if is_limited { Answer::error(429, "limit") } else { right }
    });
    assert_closed_to_bob(&site, image);

    site.registry.mend();
    let shared = site.registry.push("lab/tool:1", &[b"for all"], &[]);
    site.registry.make_private("lab/tool", &["campus"]);
    for user in [BOB, ALICE] {
        assert_eq!(site.fetch(user, "lab/tool:1").image.digest, shared.digest);
    }
}

#[test]
fn the_sites_login_at_a_mirror_opens_only_what_it_shares() {
    let (mut site, image) = site_with_private_image();
    let mirror = site.add_mirror();
    site.add_site_login(mirror.host.clone(), &["hub/library/*"]);
    for (name, layer) in [("hub/private", b"of alice"), ("hub/library/base", b"everyone")] {
        mirror.push(&format!("{name}:1"), &[layer], &[]);
        mirror.make_private(name, &["campus"]);
    }
    assert_closed_to_bob(&site, image);
    site.fetch(BOB, "library/base:1");
}

#[test]
fn a_host_that_a_registry_redirects_to_gets_neither_token_nor_password() {
    let site = TestSite::new();
    let storage = MockRegistry::start();
    let layer = site.registry.push("tool:1", &[b"layer"], &[]).layers[0].to_string();
    let target = format!("http://{}/signed", storage.host);
    site.registry.set_fault(move |request, right| {
        if right.status == 200 && request.is_for(&layer) {
            return Answer::new(307, "").with_header("Location", target.clone());
        }
        right
    });
    // The storage first asks for a login of its own.
    storage.refuse("/token", 401, "a login is needed");
    let image = site.pin(ALICE, "tool:1").unwrap().image.digest;
    assert_mentions(&site.wait_for_try(image), &[&storage.host, "401"]);
    storage.set_fault(|_, _| Answer::new(200, "layer"));
    site.fetch(ALICE, "tool:1");
    let requests = storage.take_requests();
    assert!(
        requests
            .iter()
            .all(|request| (request.path == "/signed" || request.is_for("/token?")) && request.user.is_empty()),
        "{requests:?}"
    );
}

#[test]
fn a_registry_that_another_redirects_to_is_asked_anonymously() {
    let site = TestSite::new();
    let other = MockRegistry::start();
    let image = other.push("tool:1", &[b"layer"], &[]);
    other.push("secret:1", &[b"secret"], &[]);
    other.make_private("secret", &[ALICE.account]);
    let host = other.host.clone();
    site.registry.set_fault(move |request, right| match right.status {
        404 => Answer::new(307, "").with_header("Location", format!("http://{host}{}", request.path)),
        _ => right,
    });
    assert_eq!(site.fetch(ALICE, "tool:1").image.digest, image.digest);
    assert_mentions(&site.pin(ALICE, "secret:1").unwrap_err().text, &[&other.host, "401"]);
    assert!(site.registry.take_requests().iter().any(|request| request.user == ALICE.account));
    assert!(other.take_requests().iter().all(|request| request.user != ALICE.account));
}

#[test]
fn a_password_does_not_follow_an_image_to_another_registry() {
    let mut site = TestSite::new();
    let other = MockRegistry::start();
    site.restart(|settings| settings.registries.push(format!("http://{}", other.host)));
    for (registry, user) in [(&site.registry, ALICE), (&other, BOB)] {
        let image = registry.push("tool:1", &[b"layer"], &[]);
        let layer = image.layers[0].to_string();
        registry
            .set_fault(move |request, right| if request.is_for(&layer) { Answer::error(503, "later") } else { right });
        site.pin_from(registry, user, "tool:1").unwrap();
        assert_mentions(&site.wait_for_try(image.digest), &["503"]);
    }
    site.registry.mend();
    other.mend();
    let image = site.pin(ALICE, "tool:1").unwrap().image.digest;
    site.wait_for_try(image);
    assert!(site.images.progress(ALICE.uid, image).done);
    assert!(other.take_requests().iter().all(|request| request.user != ALICE.account));
}

#[test]
fn a_login_is_checked_although_the_registrys_root_is_open() {
    let site = TestSite::new();
    let host = &site.registry.host;
    site.images.log_in(ALICE.uid, host, &ALICE.login()).unwrap();
    let wrong = Login { password: "wrong".to_owned(), ..ALICE.login() };
    let error = site.images.log_in(ALICE.uid, host, &wrong).unwrap_err();
    assert_mentions(&error.text, &["rejected this name and password", "incorrect password"]);

    // Like Harbor, the registry issues an anonymous token for a wrong password.
    let own_host = host.clone();
    site.registry.set_fault(move |request, right| match request.path.as_str() {
        "/v2/" if request.user != ALICE.account => Answer::challenge(&own_host),
        _ if request.is_for("scope=") => Answer::error(403, "no such repository"),
        _ if request.has_wrong_password => Answer::new(200, r#"{"token": "anonymous"}"#),
        _ => right,
    });
    site.images.log_in(ALICE.uid, host, &ALICE.login()).unwrap();
    assert_eq!(site.images.log_in(ALICE.uid, host, &wrong).unwrap_err().cause, Cause::Denied);

    site.registry.refuse("/token", 503, "maintenance");
    assert_eq!(site.images.log_in(ALICE.uid, host, &ALICE.login()).unwrap_err().cause, Cause::Busy);
}
