//! Records which apps are published, and which browsers may see them.
//!
//! An app is known by its *label*, the first part of its host name. Publishing adds a link, and redeeming the link adds
//! a cookie. Only the digests of their secrets are kept.

use std::collections::{BTreeMap, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// How long a link works, in seconds.
const LINK_LIFETIME_S: u64 = 60;

/// Most apps of a user, and most links and most browsers of an app. Beyond that, the oldest is removed.
const ENTRIES_MAX: usize = 64;

/// The longest name of an app, and of a user in a host name. Together they must fit into one label of the DNS.
const NAME_MAX: usize = 31;

/// The longest path of a Unix socket.
const TARGET_MAX: usize = 107;

/// The place at which an app listens, and the user as whom the proxy connects to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub uid: u32,
    pub gid: u32,
    pub job: u32,
    /// A port, or the path of a socket.
    pub target: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct App {
    #[serde(rename = "place")]
    endpoint: Endpoint,
    /// When a link was last made.
    since_s: u64,
    /// The unused links, oldest first.
    #[serde(skip)]
    links: VecDeque<Link>,
    /// The digests of the admitted browsers' cookies, oldest first.
    cookies: VecDeque<String>,
}

#[derive(Debug)]
struct Link {
    digest: String,
    /// The last second in which the link works.
    until_s: u64,
}

/// All apps, by their labels.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Apps(BTreeMap<String, App>);

pub fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn digest(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_string()
}

/// Appends an entry, and removes the oldest ones beyond [`ENTRIES_MAX`].
fn push_bounded<T>(list: &mut VecDeque<T>, new: T) {
    list.push_back(new);
    list.drain(..list.len().saturating_sub(ENTRIES_MAX));
}

/// Returns the label of a user's app: its name, a dash, and the user's name, or the uid if that name does not suit.
///
/// No two users may get the same label, because a browser keeps what a page has stored under its host name.
pub fn label(name: &str, uid: u32, user: Option<&str>) -> Result<String, String> {
    // The name must have no dash, or the app `a-b` of user `c` and the app `a` of user `b-c` would share a label.
    if !is_valid_name(name, "") {
        return Err(format!("the name of an app must be 1 to {NAME_MAX} letters and digits"));
    }
    match user {
        // A name of digits could be another user's uid.
        Some(user) if is_valid_name(user, "-") && !user.ends_with('-') && !user.chars().all(|c| c.is_ascii_digit()) => {
            Ok(format!("{name}-{user}"))
        }
        _ => Ok(format!("{name}-{uid}")),
    }
}

/// Returns whether a name has an allowed length, and only lower-case letters, digits and the `extra` characters.
fn is_valid_name(name: &str, extra: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || extra.contains(c))
}

impl Apps {
    /// Publishes an app if it is new, and adds a link to it. If the label stood for another endpoint, the browsers that
    /// were admitted there are shut out.
    pub fn publish(&mut self, label: &str, endpoint: Endpoint, link: &str, now_s: u64) -> Result<(), String> {
        let is_socket = endpoint.target.starts_with('/') && endpoint.target.len() <= TARGET_MAX;
        if !is_socket && endpoint.target.parse::<u16>().is_err() {
            return Err(format!("an app needs a port, or an absolute path of at most {TARGET_MAX} bytes"));
        }
        let uid = endpoint.uid;
        let mut app = match self.0.remove(label) {
            Some(app) if app.endpoint == endpoint => app,
            _ => App { endpoint, since_s: now_s, links: VecDeque::new(), cookies: VecDeque::new() },
        };
        app.since_s = now_s;
        push_bounded(&mut app.links, Link { digest: digest(link), until_s: now_s + LINK_LIFETIME_S });
        self.make_room_for(uid);
        self.0.insert(label.to_owned(), app);
        Ok(())
    }

    /// Removes the app that a user has published least recently, if the user is at the limit.
    fn make_room_for(&mut self, uid: u32) {
        let own = self.0.iter().filter(|(_, app)| app.endpoint.uid == uid);
        if own.clone().count() < ENTRIES_MAX {
            return;
        }
        if let Some(oldest) = own.min_by_key(|(_, app)| app.since_s).map(|(label, _)| label.clone()) {
            self.0.remove(&oldest);
        }
    }

    pub fn endpoint(&self, label: &str) -> Option<Endpoint> {
        self.0.get(label).map(|app| app.endpoint.clone())
    }

    /// Removes an app. Returns `false` if no app has this label.
    pub fn withdraw(&mut self, label: &str) -> bool {
        self.0.remove(label).is_some()
    }

    /// Removes all apps that a user has published in a job. Returns `false` if there were none.
    pub fn withdraw_job(&mut self, uid: u32, job: u32) -> bool {
        self.0.extract_if(.., |_, app| app.endpoint.uid == uid && app.endpoint.job == job).count() > 0
    }

    /// Shuts all browsers out of a user's notebooks. Other apps may have guests, who stay. Returns `false` if the user
    /// has no notebook.
    pub fn log_out(&mut self, uid: u32) -> bool {
        let mut has_notebook = false;
        for (label, app) in self.0.iter_mut().filter(|(_, app)| app.endpoint.uid == uid) {
            if label.split('-').next() == Some(&gpun_proto::gate::notebook_name(app.endpoint.job)) {
                app.links.clear();
                app.cookies.clear();
                has_notebook = true;
            }
        }
        has_notebook
    }

    /// Consumes a link, and admits the browser that gets `cookie`. Returns `false` if the link is unknown or has
    /// expired.
    pub fn redeem(&mut self, label: &str, link: &str, cookie: &str, now_s: u64) -> bool {
        let Some(app) = self.0.get_mut(label) else { return false };
        let wanted = digest(link);
        let Some(position) = app.links.iter().position(|link| link.digest == wanted && now_s <= link.until_s) else {
            return false;
        };
        app.links.remove(position);
        push_bounded(&mut app.cookies, digest(cookie));
        true
    }

    /// Returns the app's endpoint if the browser with this cookie is admitted.
    pub fn endpoint_for(&self, label: &str, cookie: &str) -> Option<&Endpoint> {
        self.0.get(label).filter(|app| app.cookies.contains(&digest(cookie))).map(|app| &app.endpoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(uid: u32, job: u32) -> Endpoint {
        Endpoint { uid, gid: uid, job, target: "80".to_owned() }
    }

    #[test]
    fn a_link_lets_one_browser_into_one_app_within_a_minute() {
        let mut apps = Apps::default();
        for (label, link) in [("a", "first"), ("a", "late"), ("b", "other")] {
            apps.publish(label, endpoint(1, 7), link, 100).unwrap();
        }
        let tries = [("b", "first", 100), ("a", "first", 160), ("a", "first", 160), ("a", "late", 161), ("a", "", 100)];
        assert_eq!(
            tries.map(|(label, link, now_s)| apps.redeem(label, link, "c", now_s)),
            [false, true, false, false, false]
        );
        let mut apps: Apps = serde_json::from_str(&serde_json::to_string(&apps).unwrap()).unwrap();
        let asked = [("a", "c"), ("a", "d"), ("b", "c"), ("a", "first")];
        assert_eq!(
            asked.map(|(label, cookie)| apps.endpoint_for(label, cookie).is_some()),
            [true, false, false, false]
        );
        apps.publish("a", endpoint(1, 7), "again", 200).unwrap();
        assert!(apps.endpoint_for("a", "c").is_some(), "the same app");
        apps.publish("a", endpoint(1, 8), "moved", 200).unwrap();
        assert!(apps.endpoint_for("a", "c").is_none(), "another one under its name");
    }

    #[test]
    fn a_user_takes_only_so_much_room() {
        let mut apps = Apps::default();
        apps.publish("bobs", endpoint(2, 1), "link", 0).unwrap();
        for number in 0..200 {
            apps.publish(&number.to_string(), endpoint(1, 7), "link", number).unwrap();
        }
        assert_eq!((apps.0.len(), apps.withdraw("0"), apps.withdraw("199")), (ENTRIES_MAX + 1, false, true));
        apps.withdraw_job(1, 7);
        assert_eq!(apps.0.keys().collect::<Vec<_>>(), ["bobs"]);
        assert!(apps.publish("a", Endpoint { target: "host:80".to_owned(), ..endpoint(1, 7) }, "link", 0).is_err());
    }

    #[test]
    fn no_two_users_get_one_label() {
        let rows = [
            ("demo", Some("alice"), Some("demo-alice")),
            ("a", Some("b-c"), Some("a-b-c")),
            ("a-b", Some("c"), None),
            ("", Some("alice"), None),
            ("demo", Some("Alice"), Some("demo-5")),
            ("demo", Some("a.b"), Some("demo-5")),
            ("demo", Some("6"), Some("demo-5")),
            ("demo", None, Some("demo-5")),
        ];
        for (name, user, expected) in rows {
            assert_eq!(label(name, 5, user).ok().as_deref(), expected, "{name} {user:?}");
        }
    }
}
