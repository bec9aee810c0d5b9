//! She pastes a key into the dashboard, and works from her laptop with OpenSSH and rsync.

use std::path::Path;

use gpun_e2e::{Laptop, User, browser::Browser};

use crate::{
    PERSON,
    drain::{PROXY_ADDRESS, start_campus, start_login_proxy},
    sign_in, start_provider,
};

pub(crate) fn run(programs: &Path) {
    let campus = start_campus();
    let [home, lab, ..] = &campus.0;
    let _servers = [start_provider(programs), start_login_proxy(home, programs)];
    let laptop = Laptop::new(home);

    let browser = Browser::start(9515);
    browser.block_other_sites();
    browser.open(&format!("http://{PROXY_ADDRESS}/"));
    sign_in(&browser, PERSON);
    browser.until(&["carol on campus"]);
    browser.activate("SSH keys");
    browser.until(&["You have no key"]);
    for (text, answer) in [("ssh-ed25519 AAAA", "not a public key"), (laptop.public_key().trim(), "thinkpad")] {
        browser.fill("Public key", text);
        browser.activate("Add the key");
        browser.until(&[answer]);
    }
    assert_eq!(browser.serious_violations(), Vec::<String>::new());
    browser.screenshot("ssh-keys");
    laptop.configure(browser.eval("document.getElementById('ssh-config').textContent").as_str().unwrap());

    laptop.run_project(&lab.name);
    println!("works:   rsync, scp, sftp, sbatch, and ssh into her job on {}", lab.name);
    laptop.assert_all_else_is_refused();
    laptop.assert_later_links_lead_nowhere(&lab.name);
    let call = laptop.make_credentials(&lab.name);
    println!("works:   a key for her server, and a token");
    laptop.assert_shut_out_by("a barred person", || drop(home.sh(User::Root, "gpun bar carol")));
    let statuses = call();
    assert!(!statuses.contains(&200));
    println!("refused: her server's key and her token during the bar: {statuses:?}");
    home.sh(User::Root, "gpun bar --lift carol");
    browser.eval("location.reload()");
    browser.until(&["thinkpad"]);
    laptop.assert_shut_out_by("a removed key", || browser.activate("Remove"));
    assert_eq!(call(), [200, 401]);
}
