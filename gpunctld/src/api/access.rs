//! Tokens of the REST interface, and logins of the dashboard (ADR 0018).

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::Path,
    sync::{Mutex, PoisonError},
};

use gpun_core::{Refusal, command::Identity};
use gpun_proto::{known::User, pb, token};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Error, service::Service};
use crate::{config::rest::Rest, log::propose::clock_now, network::identity::Caller, users::Users};

/// How long a link can be used, in seconds.
const LINK_S: u64 = 300;
/// How long a login lasts, in seconds.
pub const LOGIN_S: u64 = 12 * 3600;
/// Unused links of one user or lent machine. One more replaces the oldest.
const LINKS_MAX: usize = 16;
/// Most bytes of a login's tickets: a cookie has at most 4,096.
const TICKETS_MAX_BYTES: usize = 2500;
/// The shortest key of tokens, in bytes.
const KEY_MIN_BYTES: usize = 16;

/// Whom a browser acts for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Login {
    uid: u32,
    gid: u32,
    /// The lent machine on which the link was made.
    lent: Option<String>,
    /// By the name of each node that the user has shown to own.
    pub tickets: BTreeMap<String, String>,
    /// The digest of the proof. Cookies go to all ports of a host, and so to other users' servers; the proof does not.
    proof: String,
    exp: u64,
}

/// The settings, and the links that were not used yet. A new leader knows none of them.
#[derive(Default)]
pub struct Access {
    settings: Rest,
    /// By the lent machine that they were made on, else by user.
    links: Mutex<BTreeMap<Result<u32, String>, VecDeque<(blake3::Hash, Login)>>>,
}

impl Access {
    /// Without links.
    pub fn new(settings: Rest) -> Self {
        Self { settings, links: Mutex::default() }
    }

    fn check_lifespan(&self, lifespan_s: u64) -> Result<(), String> {
        match self.settings.token_max_s {
            Some(max_s) if lifespan_s > max_s => Err(format!(
                "a token may last at most {max_s} seconds here, not {lifespan_s}: use `scontrol token lifespan={max_s}`"
            )),
            _ => Ok(()),
        }
    }

    fn add(&self, secret: &str, login: Login, now_s: u64) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|_, own| own.back().is_some_and(|(_, newest)| newest.exp > now_s));
        let own = links.entry(login.lent.clone().map_or(Ok(login.uid), Err)).or_default();
        own.drain(..own.len().saturating_sub(LINKS_MAX - 1));
        own.push_back((blake3::hash(secret.as_bytes()), login));
    }

    fn take(&self, secret: &str, now_s: u64) -> Option<Login> {
        let (mut links, digest) = (self.links.lock().ok()?, blake3::hash(secret.as_bytes()));
        let found = links.values_mut().find_map(|own| own.remove(own.iter().position(|(one, _)| *one == digest)?));
        found.map(|(_, login)| login).filter(|login| login.exp > now_s)
    }
}

/// Reads the file of `rest_jwt_key`. As with Slurm, all its bytes are the key.
///
/// # Errors
/// It cannot be read, or is too short.
pub fn read_key(path: &Path) -> io::Result<Vec<u8>> {
    let wrong = |why: String| io::Error::other(format!("rest_jwt_key {} cannot be used: {why}", path.display()));
    let key = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
    if key.len() < KEY_MIN_BYTES { Err(wrong(format!("it has fewer than {KEY_MIN_BYTES} bytes"))) } else { Ok(key) }
}

/// Returns the lifespan of a token. Without a time of issue in the past, it counts from now.
fn lifespan_s(claims: &serde_json::Value, now_s: u64) -> u64 {
    let issued_s = claims["iat"].as_f64().map_or(now_s, |seconds| now_s.min(seconds as u64));
    let expires_s = claims["exp"].as_f64().map_or(u64::MAX, |seconds| seconds as u64);
    expires_s.saturating_sub(issued_s)
}

fn secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}

fn user_named(users: &Users, name: &str) -> Option<Identity> {
    let uid = users.uid_of_name(name)?;
    Some(Identity { uid, gid: users.gid(uid)? })
}

impl Service {
    /// The file is read each time, so that to replace it revokes all tokens.
    async fn token_key(&self) -> Result<Vec<u8>, Error> {
        let Some(path) = self.access.settings.jwt_key.clone() else { return Ok(self.keys.authority().token_key()) };
        super::blocking(move || read_key(&path)).await?.map_err(Error::internal)
    }

    /// The key that signs tokens.
    ///
    /// # Errors
    /// The caller is not root.
    pub async fn show_token_key(&self, caller: &Caller) -> Result<Vec<u8>, Error> {
        if caller.uid() != 0 {
            return Err(Error::Denied("only root may have the key: with it, one can act as any user".to_owned()));
        }
        self.token_key().await
    }

    /// A token of the caller, or of the user that root names.
    ///
    /// # Errors
    /// The user is not known, or is another.
    pub async fn make_token(&self, caller: &Caller, request: pb::MakeTokenRequest) -> Result<String, Error> {
        let own = self.owner(caller.identity().clone()).await?.user;
        let name = if request.user.is_empty() { own.clone() } else { request.user };
        if name != own && caller.uid() != 0 {
            return Err(Refusal::AccessDenied.into());
        }
        let uid = self.identity_of(&name).await?.uid;
        // Else the token would be that of whoever has this name.
        if uid != caller.uid() && caller.uid() != 0 {
            return Err(Refusal::AccessDenied.into());
        }
        self.access.check_lifespan(request.lifespan_s).map_err(Error::Invalid)?;
        let now_s = clock_now().as_s();
        let claims = json!({"exp": now_s + request.lifespan_s.min(u32::MAX.into()), "iat": now_s, "sun": name});
        Ok(token::sign(&self.token_key().await?, &claims))
    }

    async fn identity_of(&self, name: &str) -> Result<Identity, Error> {
        let asked = name.to_owned();
        let found = self.ask_users(move |users| user_named(users, &asked)).await?;
        found.ok_or_else(|| Error::Nobody(format!("the controller knows no user {name:.80}")))
    }

    /// Whose token it is.
    ///
    /// # Errors
    /// [`Error::Nobody`].
    pub async fn caller_of_token(&self, text: &str) -> Result<Caller, Error> {
        let claims = token::verify(&self.token_key().await?, text, clock_now().as_s());
        let claims = claims.map_err(|why| Error::Nobody(format!("{why}: `scontrol token` makes a new one")))?;
        self.access.check_lifespan(lifespan_s(&claims, clock_now().as_s())).map_err(Error::Nobody)?;
        let name = claims["sun"].as_str().or(claims["username"].as_str());
        let name = name.ok_or_else(|| Error::Nobody("the token names no user in the claim sun".to_owned()))?;
        Ok(Caller::signed(User { who: self.identity_of(name).await?, lent: None }))
    }

    /// The user that a request names beside its caller: the same, or any if root calls.
    ///
    /// # Errors
    /// [`Error::Nobody`].
    pub async fn caller_named(&self, caller: Caller, name: &str) -> Result<Caller, Error> {
        match self.identity_of(name).await? {
            who if who.uid == caller.uid() => Ok(caller),
            who if caller.uid() == 0 => Ok(Caller::signed(User { who, lent: None })),
            _ => Err(Error::Nobody(format!("only root may act as another user, such as {name}"))),
        }
    }

    /// What browsers open.
    pub fn origin(&self) -> Option<String> {
        self.access.settings.origin(&self.about.host)
    }

    /// A link that logs one browser in as the caller.
    ///
    /// # Errors
    /// The dashboard is not served.
    pub fn make_link(&self, caller: &Caller, request: pb::MakeLinkRequest) -> Result<pb::MakeLinkReply, Error> {
        let origin = self.origin().ok_or_else(|| {
            Error::NotFound(format!(
                "the controller on {} serves no dashboard: its operator sets `rest_address` under [controller] in gpunion.toml, \
                 such as \"127.0.0.1:6820\", and restarts it",
                self.about.host
            ))
        })?;
        let tickets: BTreeMap<_, _> = request.tickets.into_iter().collect();
        if json!(tickets).to_string().len() > TICKETS_MAX_BYTES {
            return Err(Error::Invalid("this machine has too many nodes for one login".to_owned()));
        }
        let (User { who, lent }, secret, now_s) = (caller.user().clone(), secret(), clock_now().as_s());
        let login = Login { uid: who.uid, gid: who.gid, lent, tickets, proof: String::new(), exp: now_s + LINK_S };
        self.access.add(&secret, login, now_s);
        Ok(pb::MakeLinkReply { link: format!("{origin}/#login={secret}"), valid_s: LINK_S })
    }

    /// Uses a link up, and gives the cookie and the proof of a login.
    ///
    /// # Errors
    /// There is no such link.
    pub fn log_in(&self, link: &str) -> Result<(String, String), Error> {
        let (now_s, proof) = (clock_now().as_s(), secret());
        let login = self.access.take(link, now_s);
        let login = login.ok_or_else(|| Error::Nobody("This link does not work any more.".to_owned()))?;
        let login = Login { proof: blake3::hash(proof.as_bytes()).to_string(), exp: now_s + LOGIN_S, ..login };
        Ok((token::sign(&self.keys.authority().login_key(), &json!(login)), proof))
    }

    /// Whose cookie and proof they are.
    pub fn logged_in(&self, cookie: &str, proof: &str) -> Option<(Caller, Login)> {
        let claims = token::verify(&self.keys.authority().login_key(), cookie, clock_now().as_s()).ok()?;
        let login: Login = serde_json::from_value(claims).ok()?;
        let user = User { who: Identity { uid: login.uid, gid: login.gid }, lent: login.lent.clone() };
        (login.proof == blake3::hash(proof.as_bytes()).to_string()).then(|| (Caller::signed(user), login))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_and_nobody_displaces_the_links_of_others() {
        let login = |uid, lent: Option<&str>| Login {
            uid,
            gid: 1,
            lent: lent.map(str::to_owned),
            tickets: BTreeMap::new(),
            proof: String::new(),
            exp: 10,
        };
        let access = Access::default();
        ["own", "late"].into_iter().for_each(|secret| access.add(secret, login(7, None), 0));
        // A lent machine can claim any user.
        (0..100).for_each(|uid| access.add(&uid.to_string(), login(uid, Some("lab")), 0));
        assert_eq!((0..100).filter_map(|uid| access.take(&uid.to_string(), 1)).count(), LINKS_MAX);
        assert_eq!([9, 9].map(|now_s| access.take("own", now_s).map(|login| login.uid)), [Some(7), None]);
        assert!(access.take("late", 10).is_none());
    }
}
