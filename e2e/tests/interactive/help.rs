//! Tests the dashboard's Help. `cargo xtask book` must have made the book.

use gpun_e2e::{
    Cluster,
    browser::Browser,
    dashboard::{ORIGIN, REST_TOML},
    http::request,
};

#[test]
fn help_opens_the_manual_whose_search_finds_a_page() {
    let cluster = Cluster::up(&[], REST_TOML);
    let browser = Browser::start(9515);
    browser.open(ORIGIN);
    browser.until(&["You are not logged in"]);
    browser.activate("Help");
    browser.until(&["Lend your machine"]);

    browser.open(&format!("{ORIGIN}/help/guides/pilot.html?search=scrontab"));
    let is_found = "document.querySelector('a[href*=\"users/scrontab.html?highlight\"]') !== null";
    cluster.wait("the search has a result", || (browser.eval(is_found) == true).then_some(()));
    assert_eq!(browser.errors(), [""; 0]);

    for path in ["../book/index.html", "..%2Fgpunctld", "users"] {
        assert_eq!(request(&format!("GET {ORIGIN}/help/{path}"), &["--path-as-is"], None).status, 404, "{path}");
    }
}
