//! Tokens of the REST interface, and logins of the dashboard (ADR 0018).

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::Path,
    sync::{Mutex, PoisonError},
};

use gpun_core::{
    Command, Refusal, TimeMs,
    authz::{Call, Caller, Subject, authorize},
    command::Identity,
    logins::{LoginId, LoginOwner},
};
use gpun_proto::{pb, token};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Error, service::Service};
use crate::{config::rest::Rest, log::propose::clock_now, users::Users};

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
    /// When that machine joined, in milliseconds. It tells the machine from a later one of the same name.
    #[serde(default)]
    joined_ms: Option<u64>,
    /// By the name of each node that the user has shown to own.
    pub tickets: BTreeMap<String, String>,
    /// The digest of the proof. Cookies go to all ports of a host, and so to other users' servers; the proof does not.
    proof: String,
    exp: u64,
}

impl Login {
    fn owner(&self) -> LoginOwner {
        match &self.lent {
            Some(machine) => LoginOwner::LentMachine(machine.clone()),
            None => LoginOwner::User(self.uid),
        }
    }

    fn id(&self) -> LoginId {
        let digest = blake3::hash(self.proof.as_bytes());
        let number = u64::from_be_bytes(digest.as_bytes().first_chunk().copied().unwrap_or_default());
        LoginId { expires: TimeMs(self.exp.saturating_mul(1000)), number }
    }

    pub fn caller(&self) -> Caller {
        Caller::DashboardLogin { user: Identity { uid: self.uid, gid: self.gid }, lent_machine: self.lent.clone() }
    }
}

/// The settings, and the links that were not used yet. A new leader knows none of them.
#[derive(Default)]
pub struct Access {
    settings: Rest,
    links: Mutex<BTreeMap<LoginOwner, VecDeque<(blake3::Hash, Login)>>>,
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
        let own = links.entry(login.owner()).or_default();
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
    /// Returns the key that signs tokens. The file is read each time, so that to replace it revokes all tokens.
    pub async fn token_key(&self) -> Result<Vec<u8>, Error> {
        let Some(path) = self.access.settings.jwt_key.clone() else { return Ok(self.keys.authority().token_key()) };
        super::blocking(move || read_key(&path)).await?.map_err(Error::internal)
    }

    /// Returns a token of the caller, or of the user that root names.
    pub async fn make_token(&self, caller: &Caller, request: pb::MakeTokenRequest) -> Result<String, Error> {
        let mut name = request.user;
        if name.is_empty() {
            name = self.owner(caller.identity().clone()).await?.user;
        }
        // A token with an unknown name would be of no use.
        self.user_of_token(&name).await?;
        if !self.may_act_as_another(caller) && !self.is_name_of(caller, &name).await? {
            return Err(Refusal::AccessDenied.into());
        }
        self.access.check_lifespan(request.lifespan_s).map_err(Error::Invalid)?;
        let now_s = clock_now().as_s();
        let claims = json!({"exp": now_s + request.lifespan_s.min(u32::MAX.into()), "iat": now_s, "sun": name});
        Ok(token::sign(&self.token_key().await?, &claims))
    }

    fn may_act_as_another(&self, caller: &Caller) -> bool {
        authorize(&self.view(), caller, Call::ActAsAnother, Subject::Any).is_ok()
    }

    async fn look_up_user(&self, name: &str) -> Result<Option<Identity>, Error> {
        let name = name.to_owned();
        self.ask_users(move |users| user_named(users, &name)).await
    }

    async fn is_name_of(&self, caller: &Caller, name: &str) -> Result<bool, Error> {
        Ok(self.look_up_user(name).await?.is_some_and(|user| user.uid == caller.uid()))
    }

    /// Returns whom a token with this name acts as. A site's `SlurmUser` acts as root, and need not exist here.
    async fn user_of_token(&self, name: &str) -> Result<Identity, Error> {
        if self.access.settings.slurm_user.as_deref() == Some(name) {
            return Ok(Identity::ROOT);
        }
        let found = self.look_up_user(name).await?;
        found.ok_or_else(|| Error::Nobody(format!("the controller knows no user {name:.80}")))
    }

    /// Returns the address that browsers open.
    fn origin(&self) -> Option<String> {
        self.access.settings.origin(&self.about.host)
    }

    /// Returns when a machine joined, in milliseconds, if it belongs to the cluster.
    fn joined_ms(&self, machine: &str) -> Option<u64> {
        self.view().machines().members.get(machine).map(|member| member.since.0)
    }

    /// Returns a link that logs one browser in as the caller.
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
        let now_s = clock_now().as_s();
        let login = Login {
            uid: caller.uid(),
            gid: caller.identity().gid,
            lent: caller.confined_to().map(str::to_owned),
            joined_ms: caller.confined_to().and_then(|machine| self.joined_ms(machine)),
            tickets,
            proof: String::new(),
            exp: now_s + LINK_S,
        };
        let secret = secret();
        self.access.add(&secret, login, now_s);
        Ok(pb::MakeLinkReply { link: format!("{origin}/#login={secret}"), valid_s: LINK_S })
    }

    /// Ends a login for every later leader too. While older controllers are members, the log cannot record that.
    pub async fn log_out(&self, login: &Login) -> Result<(), Error> {
        self.proposer.propose(Command::EndLogin { owner: login.owner(), login: login.id() }).await?;
        Ok(())
    }
}

/// The part of the service that finds out who sends an HTTP request.
#[derive(Clone, Copy)]
pub struct Authenticator<'a>(&'a Service);

impl<'a> Authenticator<'a> {
    pub(super) fn new(service: &'a Service) -> Self {
        Self(service)
    }

    /// Returns the caller that a valid token names.
    pub async fn caller_of_token(self, text: &str) -> Result<Caller, Error> {
        let claims = token::verify(&self.0.token_key().await?, text, clock_now().as_s());
        let claims = claims.map_err(|why| Error::Nobody(format!("{why}: `scontrol token` makes a new one")))?;
        self.0.access.check_lifespan(lifespan_s(&claims, clock_now().as_s())).map_err(Error::Nobody)?;
        let name = claims["sun"].as_str().or(claims["username"].as_str());
        let name = name.ok_or_else(|| Error::Nobody("the token names no user in the claim sun".to_owned()))?;
        Ok(Caller::Token(self.0.user_of_token(name).await?))
    }

    /// Returns the user that a request names beside its caller: the same, or any if root calls.
    pub async fn caller_named(self, caller: Caller, name: &str) -> Result<Caller, Error> {
        if self.0.may_act_as_another(&caller) {
            return Ok(Caller::Token(self.0.user_of_token(name).await?));
        }
        if self.0.is_name_of(&caller, name).await? {
            return Ok(caller);
        }
        Err(Error::Nobody(format!("only root may act as another user, such as {name:.80}")))
    }

    /// Returns whether browsers reach the dashboard over TLS.
    pub fn is_https(self) -> bool {
        self.0.origin().is_some_and(|origin| origin.starts_with("https:"))
    }

    /// Uses a link up, and returns the cookie and the proof of a login.
    pub fn log_in(self, link: &str) -> Result<(String, String), Error> {
        let now_s = clock_now().as_s();
        let Some(login) = self.0.access.take(link, now_s).filter(|login| self.is_valid(login)) else {
            return Err(Error::Nobody("This link does not work any more.".to_owned()));
        };
        let proof = secret();
        let login = Login { proof: blake3::hash(proof.as_bytes()).to_string(), exp: now_s + LOGIN_S, ..login };
        Ok((token::sign(&self.0.keys.authority().login_key(), &json!(login)), proof))
    }

    /// Returns the login of a cookie and its proof.
    pub fn logged_in(self, cookie: &str, proof: &str) -> Option<Login> {
        let claims = token::verify(&self.0.keys.authority().login_key(), cookie, clock_now().as_s()).ok()?;
        let login: Login = serde_json::from_value(claims).ok()?;
        if login.proof != blake3::hash(proof.as_bytes()).to_string() || !self.is_valid(&login) {
            return None;
        }
        Some(login)
    }

    /// Returns whether a login still counts. It ends with its time, with a logout, and with the membership of its lent machine.
    pub fn is_valid(self, login: &Login) -> bool {
        if let Some(machine) = &login.lent {
            let Some(joined_ms) = self.0.joined_ms(machine) else { return false };
            if login.joined_ms.is_some_and(|at| at != joined_ms) {
                return false;
            }
        }
        login.exp > clock_now().as_s() && !self.0.view().machines().is_logged_out(&login.owner(), login.id())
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
            joined_ms: None,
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
