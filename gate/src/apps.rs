//! Records which apps are published, and which browsers and programs may see them.
//!
//! An app is known by its *label*, the first part of its host name. Publishing adds a link, and redeeming the link adds
//! a cookie. Only the digests of their secrets are kept.

use std::collections::{BTreeMap, VecDeque};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::keys::{AppKeys, StoredKey};

/// How long a link works, in seconds.
const LINK_LIFETIME_S: u64 = 60;

/// Most apps of a user, and most links, browsers and keys of an app.
pub(crate) const ENTRIES_MAX: usize = 64;

/// The longest name of an app, and of a user in a host name. Together they must fit into one label of the DNS.
const NAME_MAX: usize = 31;

/// The longest path of a Unix socket.
const TARGET_MAX: usize = 107;

/// The place at which an app listens, and the user as whom the proxy connects to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Endpoint {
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
    /// When the app was last published, or called with a key.
    since_s: u64,
    /// The unused links, oldest first.
    #[serde(skip)]
    links: VecDeque<Link>,
    /// The digests of the admitted browsers' cookies, oldest first.
    cookies: VecDeque<String>,
    #[serde(default)]
    keys: AppKeys,
}

impl App {
    fn new(endpoint: Endpoint, since_s: u64) -> Self {
        Self { endpoint, since_s, links: VecDeque::new(), cookies: VecDeque::new(), keys: AppKeys::default() }
    }
}

#[derive(Debug)]
struct Link {
    digest: String,
    /// The last second in which the link works.
    until_s: u64,
}

/// All apps, by their labels.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Apps(BTreeMap<String, App>);

pub(crate) fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

pub(crate) fn digest(secret: &str) -> String {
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
pub(crate) fn label(name: &str, uid: u32, user: Option<&str>) -> Result<String, String> {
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
    /// Publishes an app if it is new, and adds a link to it.
    pub(crate) fn publish(&mut self, label: &str, endpoint: Endpoint, link: &str, now_s: u64) -> Result<(), String> {
        let app = self.assign(label, endpoint, now_s)?;
        push_bounded(&mut app.links, Link { digest: digest(link), until_s: now_s + LINK_LIFETIME_S });
        Ok(())
    }

    /// Publishes an app if it is new, and adds a key to it.
    pub(crate) fn add_key(
        &mut self,
        label: &str,
        endpoint: Endpoint,
        key: StoredKey,
        now_s: u64,
    ) -> Result<(), String> {
        self.assign(label, endpoint, now_s)?.keys.add(key, now_s)
    }

    /// Lets a label stand for an endpoint. If it stood for another, all who were admitted there are shut out.
    fn assign(&mut self, label: &str, endpoint: Endpoint, now_s: u64) -> Result<&mut App, String> {
        let is_socket = endpoint.target.starts_with('/') && endpoint.target.len() <= TARGET_MAX;
        if !is_socket && endpoint.target.parse::<u16>().is_err() {
            return Err(format!("an app needs a port, or an absolute path of at most {TARGET_MAX} bytes"));
        }
        let uid = endpoint.uid;
        if let Some(App { endpoint: old, keys, .. }) = self.0.get(label)
            && (old.uid, old.job) == (uid, endpoint.job)
            && old.target != endpoint.target
            && keys.valid(now_s).next().is_some()
        {
            return Err(format!("this name has keys for {}: choose another --name, or --stop it first", old.target));
        }
        let mut app = match self.0.remove(label) {
            Some(app) if app.endpoint == endpoint => app,
            _ => App::new(endpoint, now_s),
        };
        app.since_s = now_s;
        self.make_room_for(uid);
        Ok(self.0.entry(label.to_owned()).or_insert(app))
    }

    /// Removes the user's app with the oldest `since_s`, if the user is at the limit.
    fn make_room_for(&mut self, uid: u32) {
        let own = self.0.iter().filter(|(_, app)| app.endpoint.uid == uid);
        if own.clone().count() < ENTRIES_MAX {
            return;
        }
        if let Some(oldest) = own.min_by_key(|(_, app)| app.since_s).map(|(label, _)| label.clone()) {
            self.0.remove(&oldest);
        }
    }

    pub(crate) fn endpoint(&self, label: &str) -> Option<Endpoint> {
        self.0.get(label).map(|app| app.endpoint.clone())
    }

    /// Returns the names under which a user has published apps.
    pub(crate) fn names_of(&self, uid: u32) -> Vec<&str> {
        let own = self.0.iter().filter(|(_, app)| app.endpoint.uid == uid);
        own.filter_map(|(label, _)| label.split('-').next()).collect()
    }

    /// Returns the label of the app that a user has published under a name.
    pub(crate) fn label_in_use(&self, name: &str, uid: u32) -> Option<&str> {
        let mut own = self.0.iter().filter(|(_, app)| app.endpoint.uid == uid).map(|(label, _)| label.as_str());
        own.find(|label| label.split('-').next() == Some(name))
    }

    pub(crate) fn first_label(&self) -> Option<String> {
        self.0.keys().next().cloned()
    }

    pub(crate) fn keys(&mut self, label: &str) -> Option<&mut AppKeys> {
        self.0.get_mut(label).map(|app| &mut app.keys)
    }

    /// Returns the app's endpoint if the key is valid there. Records the use, so that newer apps do not displace a
    /// server that is still called.
    pub(crate) fn use_key(&mut self, label: &str, key: &str, now_s: u64) -> Option<Endpoint> {
        let app = self.0.get_mut(label).filter(|app| app.keys.admits(key, now_s))?;
        app.since_s = now_s;
        Some(app.endpoint.clone())
    }

    /// Removes an app. Returns `false` if no app has this label.
    pub(crate) fn withdraw(&mut self, label: &str) -> bool {
        self.0.remove(label).is_some()
    }

    /// Removes all apps that a user has published in a job. Returns `false` if there were none.
    pub(crate) fn withdraw_job(&mut self, uid: u32, job: u32) -> bool {
        self.0.extract_if(.., |_, app| app.endpoint.uid == uid && app.endpoint.job == job).count() > 0
    }

    /// Shuts all browsers out of a user's notebooks. Other apps may have guests, who stay. Returns `false` if the user
    /// has no notebook.
    pub(crate) fn log_out(&mut self, uid: u32) -> bool {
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

    /// Shuts all browsers and programs out of a user's apps. Returns `false` if the user has none.
    pub(crate) fn revoke_all(&mut self, uid: u32) -> bool {
        let mut has_app = false;
        for app in self.0.values_mut().filter(|app| app.endpoint.uid == uid) {
            *app = App::new(app.endpoint.clone(), app.since_s);
            has_app = true;
        }
        has_app
    }

    /// Consumes a link, and admits the browser that gets `cookie`. Returns `false` if the link is unknown or has
    /// expired.
    pub(crate) fn redeem(&mut self, label: &str, link: &str, cookie: &str, now_s: u64) -> bool {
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
    pub(crate) fn endpoint_for(&self, label: &str, cookie: &str) -> Option<&Endpoint> {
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
    fn a_key_opens_one_app_until_it_expires_or_is_revoked() {
        let without_keys = r#"{"b":{"place":{"uid":1,"gid":1,"job":7,"target":"80"},"since_s":0,"cookies":[]}}"#;
        let mut apps: Apps = serde_json::from_str(without_keys).unwrap();
        let [(id, kept), (revoked_id, revoked)] = [(); 2].map(|()| {
            let (key, text) = StoredKey::generate(1000, 0).unwrap();
            let id = key.id.clone();
            apps.add_key("a", endpoint(1, 7), key, 0).unwrap();
            (id, text)
        });
        assert_eq!(["b", "a", "a"].map(|label| apps.keys(label).unwrap().revoke(&revoked_id)), [false, true, false]);
        let stored = serde_json::to_string(&apps).unwrap();
        assert!(stored.contains(&id) && !stored.contains(kept.rsplit('_').next().unwrap()));
        let mut apps: Apps = serde_json::from_str(&stored).unwrap();
        let tries = [("a", &kept, 999), ("a", &kept, 1000), ("b", &kept, 0), ("a", &revoked, 0), ("a", &id, 0)];
        assert_eq!(
            tries.map(|(label, key, now_s)| apps.use_key(label, key, now_s).is_some()),
            [true, false, false, false, false]
        );
        for now_s in 0..200 {
            apps.publish(&now_s.to_string(), endpoint(1, 9), "link", now_s).unwrap();
            assert!(apps.use_key("a", &kept, now_s).is_some(), "an app in use is not displaced");
        }
        for (job, is_valid) in [(7, true), (8, false)] {
            apps.publish("a", endpoint(1, job), "link", 200).unwrap();
            assert_eq!(apps.use_key("a", &kept, 200).is_some(), is_valid);
        }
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
    fn an_app_is_found_by_its_name_whatever_its_user_was_called() {
        let mut apps = Apps::default();
        apps.publish("demo-former-name", endpoint(1, 7), "link", 0).unwrap();
        let found = [("demo", 1), ("demo", 2), ("dem", 1)].map(|(name, uid)| apps.label_in_use(name, uid));
        assert_eq!(found, [Some("demo-former-name"), None, None]);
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
