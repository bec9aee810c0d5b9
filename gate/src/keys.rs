//! The bearer keys with which programs call an app (ADR 0057).
//!
//! A key is `gpunkey_ID_SECRET`. The prefix tells it from an app's own tokens, and the id names it in public.

use hyper::header::HeaderMap;
use serde::{Deserialize, Serialize};

use crate::apps::{ENTRIES_MAX, digest};

const PREFIX: &str = "gpunkey_";
const ID_DIGITS: usize = 8;
const LIFETIME_MAX_DAYS: u64 = 365;

/// The second header leaves `Authorization` free for an app that has tokens of its own.
const KEY_HEADERS: [&str; 2] = ["authorization", "x-api-key"];

/// A key without its secret.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredKey {
    pub id: String,
    digest: String,
    /// The first second in which the key is refused.
    pub expires_s: u64,
}

impl StoredKey {
    /// Makes a key, and returns its text too.
    pub(crate) fn generate(lifetime_s: u64, now_s: u64) -> Result<(Self, String), String> {
        if !(1..=LIFETIME_MAX_DAYS * 86_400).contains(&lifetime_s) {
            return Err(format!("a key can be valid for 1s to {LIFETIME_MAX_DAYS}d: change --for"));
        }
        let id = gpun_proto::token::random_secret()[..ID_DIGITS].to_owned();
        let text = format!("{PREFIX}{id}_{}", gpun_proto::token::random_secret());
        Ok((Self { id, digest: digest(&text), expires_s: now_s + lifetime_s }, text))
    }
}

/// The keys of one app, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct AppKeys(Vec<StoredKey>);

impl AppKeys {
    /// Refuses a key beyond the limit, because a program may depend on the oldest one.
    pub(crate) fn add(&mut self, key: StoredKey, now_s: u64) -> Result<(), String> {
        self.0.retain(|key| now_s < key.expires_s);
        if self.0.len() >= ENTRIES_MAX {
            return Err(format!("an address can have {ENTRIES_MAX} keys: list them with --keys, and --revoke one"));
        }
        self.0.push(key);
        Ok(())
    }

    /// Returns `false` if no key has this id.
    pub(crate) fn revoke(&mut self, id: &str) -> bool {
        self.0.extract_if(.., |key| key.id == id).count() > 0
    }

    pub(crate) fn valid(&self, now_s: u64) -> impl Iterator<Item = &StoredKey> {
        self.0.iter().filter(move |key| now_s < key.expires_s)
    }

    pub(crate) fn admits(&self, text: &str, now_s: u64) -> bool {
        let wanted = digest(text);
        self.valid(now_s).any(|key| key.digest == wanted)
    }
}

/// Returns a request's key, if it has one. Every header with a key in it is then removed, since some clients send
/// theirs under several names.
pub(crate) fn take_key(headers: &mut HeaderMap) -> Option<String> {
    let values = KEY_HEADERS.iter().flat_map(|name| headers.get_all(*name));
    let key = values.filter_map(|value| find_key(value.as_bytes())).next()?;
    let with_keys = headers.iter().filter(|(_, value)| find_key(value.as_bytes()).is_some());
    let names: Vec<_> = with_keys.map(|(name, _)| name.clone()).collect();
    for name in names {
        headers.remove(name);
    }
    Some(key)
}

fn find_key(value: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(value);
    text.find(PREFIX).map(|start| text[start..].to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::headers::tests::headers;

    #[test]
    fn no_header_takes_a_key_to_the_app() {
        let ours = ("authorization", "Bearer gpunkey_1_a");
        let apps_own = ("authorization", "Bearer sk-1");
        let rows: [(&[_], bool, &[_]); 6] = [
            (&[ours, ("accept", "*/*")], true, &[("accept", "*/*")]),
            (&[("authorization", "bearer  gpunkey_1_a")], true, &[]),
            (&[ours, ("api-key", "gpunkey_1_a"), ("x-api-key", "gpunkey_2_b")], true, &[]),
            (&[apps_own, ours], true, &[]),
            (&[apps_own, ("x-api-key", "gpunkey_1_a")], true, &[apps_own]),
            (&[apps_own], false, &[apps_own]),
        ];
        for (sent, has_key, forwarded) in rows {
            let mut all = headers(sent);
            assert_eq!(take_key(&mut all).as_deref(), has_key.then_some("gpunkey_1_a"), "{sent:?}");
            assert_eq!(all, headers(forwarded), "{sent:?}");
        }
    }

    #[test]
    fn keys_are_limited_in_number_and_time_and_none_displaces_another() {
        let lifetimes = [0, 1, 365 * 86_400, 365 * 86_400 + 1, u64::MAX];
        assert_eq!(lifetimes.map(|span| StoredKey::generate(span, 9).is_ok()), [false, true, true, false, false]);
        let mut keys = AppKeys::default();
        let mut add_at = |now_s| keys.add(StoredKey::generate(10, now_s).unwrap().0, now_s).is_ok();
        assert!((0..ENTRIES_MAX).all(|_| add_at(0)));
        assert_eq!([9, 10].map(add_at), [false, true]);
    }
}
