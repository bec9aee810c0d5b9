//! What is published, and which browsers may see it. Only digests of links and cookies are kept.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

/// For how long a link works, in seconds.
const LINK_S: u64 = 60;

/// Most apps of a user, and most links and browsers of an app. The oldest make room.
const MOST: usize = 64;

/// The longest name of an app, and of a user in a host name: together they have to fit into a label of the DNS.
const NAME_MAX: usize = 31;

/// The longest path of a Unix socket.
const TARGET_MAX: usize = 107;

/// Where an app is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    pub uid: u32,
    pub gid: u32,
    pub job: u32,
    /// A port, or the path of a socket.
    pub target: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct App {
    place: Place,
    /// When a link was last made.
    since_s: u64,
    /// With their last second.
    #[serde(skip)]
    links: VecDeque<(String, u64)>,
    cookies: VecDeque<String>,
}

/// All apps, by their labels.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Apps(BTreeMap<String, App>);

fn digest(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_string()
}

fn push<T>(list: &mut VecDeque<T>, new: T) {
    list.push_back(new);
    list.drain(..list.len().saturating_sub(MOST));
}

/// The first part of an app's host name. No two users can get the same: a browser keeps what a page has stored under it.
pub fn label(name: &str, uid: u32, user: Option<&str>) -> Result<String, String> {
    let is_plain = |text: &str, more: &str| {
        (1..=NAME_MAX).contains(&text.len())
            && text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || more.contains(c))
    };
    if !is_plain(name, "") {
        return Err(format!("the name of an app has 1 to {NAME_MAX} letters and digits, and nothing else"));
    }
    let user =
        user.filter(|user| is_plain(user, "-") && !user.ends_with('-') && !user.chars().all(|c| c.is_ascii_digit()));
    Ok(format!("{name}-{}", user.map_or(uid.to_string(), str::to_owned)))
}

impl Apps {
    /// Adds a link to an app. If its label stood for another place, the browsers that were let in there are shut out.
    pub fn publish(&mut self, label: &str, place: Place, link: &str, now_s: u64) -> Result<(), String> {
        let is_socket = place.target.starts_with('/') && place.target.len() <= TARGET_MAX;
        if !is_socket && place.target.parse::<u16>().is_err() {
            return Err(format!("an app is at a port, or at an absolute path of at most {TARGET_MAX} bytes"));
        }
        let uid = place.uid;
        let mut app = match self.0.remove(label) {
            Some(app) if app.place == place => app,
            _ => App { place, since_s: now_s, links: VecDeque::new(), cookies: VecDeque::new() },
        };
        app.since_s = now_s;
        push(&mut app.links, (digest(link), now_s + LINK_S));
        let own: Vec<_> = self
            .0
            .iter()
            .filter(|(_, app)| app.place.uid == uid)
            .map(|(label, app)| (app.since_s, label.clone()))
            .collect();
        if let Some((_, oldest)) = own.iter().min().filter(|_| own.len() >= MOST) {
            self.0.remove(oldest);
        }
        self.0.insert(label.to_owned(), app);
        Ok(())
    }

    pub fn place(&self, label: &str) -> Option<Place> {
        self.0.get(label).map(|app| app.place.clone())
    }

    /// False: there is no such app.
    pub fn withdraw(&mut self, label: &str) -> bool {
        self.0.remove(label).is_some()
    }

    /// Withdraws what a user has published of a job. False: that is nothing.
    pub fn job_ended(&mut self, uid: u32, job: u32) -> bool {
        self.0.extract_if(.., |_, app| (app.place.uid, app.place.job) == (uid, job)).count() > 0
    }

    /// Uses a link up, and lets the browser with that cookie in. False: the link is not good.
    pub fn redeem(&mut self, label: &str, link: &str, cookie: &str, now_s: u64) -> bool {
        let (Some(app), link) = (self.0.get_mut(label), digest(link)) else { return false };
        let found = app.links.iter().position(|(known, until_s)| *known == link && now_s <= *until_s);
        found.and_then(|at| app.links.remove(at)).map(|_| push(&mut app.cookies, digest(cookie))).is_some()
    }

    /// Where the app is, for a browser that was let in.
    pub fn admit(&self, label: &str, cookie: &str) -> Option<&Place> {
        self.0.get(label).filter(|app| app.cookies.contains(&digest(cookie))).map(|app| &app.place)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(uid: u32, job: u32) -> Place {
        Place { uid, gid: uid, job, target: "80".to_owned() }
    }

    #[test]
    fn a_link_lets_one_browser_into_one_app_within_a_minute() {
        let mut apps = Apps::default();
        for (label, link) in [("a", "first"), ("a", "late"), ("b", "other")] {
            apps.publish(label, place(1, 7), link, 100).unwrap();
        }
        let tries = [("b", "first", 100), ("a", "first", 160), ("a", "first", 160), ("a", "late", 161), ("a", "", 100)];
        assert_eq!(
            tries.map(|(label, link, now_s)| apps.redeem(label, link, "c", now_s)),
            [false, true, false, false, false]
        );
        let mut apps: Apps = serde_json::from_str(&serde_json::to_string(&apps).unwrap()).unwrap();
        let asked = [("a", "c"), ("a", "d"), ("b", "c"), ("a", "first")];
        assert_eq!(asked.map(|(label, cookie)| apps.admit(label, cookie).is_some()), [true, false, false, false]);
        apps.publish("a", place(1, 7), "again", 200).unwrap();
        assert!(apps.admit("a", "c").is_some(), "the same app");
        apps.publish("a", place(1, 8), "moved", 200).unwrap();
        assert!(apps.admit("a", "c").is_none(), "another one under its name");
    }

    #[test]
    fn a_user_takes_only_so_much_room() {
        let mut apps = Apps::default();
        apps.publish("bobs", place(2, 1), "link", 0).unwrap();
        (0..200).for_each(|number| apps.publish(&number.to_string(), place(1, 7), "link", number).unwrap());
        assert_eq!((apps.0.len(), apps.withdraw("0"), apps.withdraw("199")), (MOST + 1, false, true));
        apps.job_ended(1, 7);
        assert_eq!(apps.0.keys().collect::<Vec<_>>(), ["bobs"]);
        assert!(apps.publish("a", Place { target: "host:80".to_owned(), ..place(1, 7) }, "link", 0).is_err());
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
        for (name, user, right) in rows {
            assert_eq!(label(name, 5, user).ok().as_deref(), right, "{name} {user:?}");
        }
    }
}
