//! Authenticates HTTP requests: tokens for the REST interface, and logins for the dashboard (ADR 0018).
//!
//! A token is a signed JWT that names a user, as in Slurm. A login begins with a one-time link, which the browser
//! exchanges for a signed cookie and a secret *proof*; every later request must carry both. Unused links exist only in
//! the leader's memory. Logouts are recorded in the log, so that they outlast the leader. A campus login begins with
//! the name that the site's proxy states, instead of a link (ADR 0040).

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::Path,
    sync::Arc,
};

use gpun_compat::audit::describe;
use gpun_core::{
    Command, Outcome, Refusal, State, TimeMs,
    audit::{Action, AuditPerson},
    authz::{Call, Caller, Subject, authorize, is_operator},
    command::Identity,
    logins::{LoginId, LoginOwner},
};
use gpun_proto::{pb, token};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Error, campus_login::CampusLogin, service::Service};
use crate::{
    audit,
    config::live::LiveConfig,
    log::propose::clock_now,
    users::{UserDirectory, has_expired},
};

/// How long a link can be used, in seconds.
const LINK_LIFETIME_S: u64 = 300;
/// How long a login lasts, in seconds.
pub(crate) const LOGIN_LIFETIME_S: u64 = 12 * 3600;
/// Most unused links of one user or lent machine. Another one replaces the oldest.
const LINKS_MAX: usize = 16;
/// Most bytes of a login's tickets. The whole cookie must fit into 4,096 bytes.
const TICKETS_MAX_BYTES: usize = 2500;
/// Minimum length of the key that signs tokens, in bytes.
const KEY_MIN_BYTES: usize = 16;

/// A dashboard login. Its fields are the claims of the signed cookie.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Login {
    uid: u32,
    gid: u32,
    /// The user's name. Logins of earlier releases have neither it nor `issued_ms`.
    #[serde(default)]
    name: Option<String>,
    #[serde(default)]
    issued_ms: u64,
    /// The lent machine on which the link was made.
    lent: Option<String>,
    /// When that machine joined, in milliseconds. This distinguishes it from a later machine of the same name.
    #[serde(default)]
    joined_ms: Option<u64>,
    /// The person whom the site's proxy named at a campus login. `None` means that the login began with a link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    person: Option<String>,
    /// The owner's ticket for each node that the user has proved to own, by the node's name.
    pub tickets: BTreeMap<String, String>,
    /// The digest of the proof. Browsers send cookies to all ports of a host, and so to other users' servers, but they
    /// do not send the proof.
    proof: String,
    /// When the link or the login expires, in seconds since 1970. JWT fixes the name.
    exp: u64,
}

impl Login {
    fn of(state: &State, user: &Identity) -> Self {
        let name = state.present_person(user.uid).map(|person| person.name.clone());
        let issued_ms = time_of_issue(state, name.as_deref().unwrap_or_default()).0;
        Self { uid: user.uid, gid: user.gid, name, issued_ms, ..Self::default() }
    }

    /// Returns whether the user id has gone to somebody else, or all of the user's logins were revoked.
    fn is_withdrawn(&self, state: &State) -> bool {
        let issued = TimeMs(self.issued_ms);
        !state.is_of_present_person(self.uid, self.name.as_deref(), issued)
            || (self.name.iter().chain(state.present_person(self.uid).map(|person| &person.name)))
                .any(|name| Some(issued) <= state.tokens_revoked_until(name))
    }

    fn owner(&self) -> LoginOwner {
        // A lent machine can claim to be any user, so its links and logouts are counted for the machine as a whole.
        match &self.lent {
            Some(machine) => LoginOwner::LentMachine(machine.clone()),
            None => LoginOwner::User(self.uid),
        }
    }

    fn id(&self) -> LoginId {
        id_of(&self.proof, self.exp)
    }

    fn identity(&self) -> Identity {
        Identity { uid: self.uid, gid: self.gid }
    }

    pub(super) fn is_campus_login(&self) -> bool {
        self.person.is_some()
    }

    pub(crate) fn caller(&self) -> Caller {
        Caller::DashboardLogin { user: self.identity(), lent_machine: self.lent.clone() }
    }
}

/// The settings of the HTTP interface, and the unused login links. A new leader starts without links.
pub(crate) struct HttpAuth {
    pub config: Arc<LiveConfig>,
    links: UnusedLinks,
}

/// The links of each owner, oldest first.
#[derive(Default)]
struct UnusedLinks(Mutex<BTreeMap<LoginOwner, VecDeque<UnusedLink>>>);

struct UnusedLink {
    /// The digest of the link's secret.
    digest: blake3::Hash,
    login: Login,
}

/// The two values that a logged-in browser sends with each request.
pub(crate) struct Credentials {
    pub cookie: String,
    pub proof: String,
}

impl HttpAuth {
    pub(crate) fn new(config: Arc<LiveConfig>) -> Self {
        Self { config, links: UnusedLinks::default() }
    }

    fn check_lifespan(&self, lifespan_s: u64) -> Result<(), String> {
        match self.config.current().rest.token_max_s {
            Some(max_s) if lifespan_s > max_s => Err(format!(
                "a token may last at most {max_s} seconds here, not {lifespan_s}: use `scontrol token lifespan={max_s}`"
            )),
            _ => Ok(()),
        }
    }
}

impl UnusedLinks {
    fn add_link(&self, secret: &str, login: Login, now_s: u64) {
        let mut links = self.0.lock();
        links.retain(|_, own| own.back().is_some_and(|newest| newest.login.exp > now_s));
        let own = links.entry(login.owner()).or_default();
        while own.len() >= LINKS_MAX {
            own.pop_front();
        }
        own.push_back(UnusedLink { digest: blake3::hash(secret.as_bytes()), login });
    }

    /// Removes the link with this secret, and returns its login unless the link has expired.
    fn take_link(&self, secret: &str, now_s: u64) -> Option<Login> {
        let mut links = self.0.lock();
        let digest = blake3::hash(secret.as_bytes());
        for own in links.values_mut() {
            if let Some(position) = own.iter().position(|link| link.digest == digest) {
                let login = own.remove(position)?.login;
                return if login.exp > now_s { Some(login) } else { None };
            }
        }
        None
    }
}

/// Reads the file that `rest_jwt_key` names. As in Slurm, all its bytes are the key.
pub(crate) fn read_key(path: &Path) -> io::Result<Vec<u8>> {
    let key = std::fs::read(path).map_err(|error| unusable_key(path, error))?;
    if key.len() < KEY_MIN_BYTES {
        return Err(unusable_key(path, format!("it has fewer than {KEY_MIN_BYTES} bytes")));
    }
    Ok(key)
}

fn unusable_key(path: &Path, why: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("cannot use rest_jwt_key {}: {why}", path.display()))
}

/// Returns the lifespan of a token. Without a time of issue in the past, it counts from now.
///
/// An `iat` in the future is not believed, or a service that signs tokens could evade `rest_token_max_s` with it.
fn lifespan_s(claims: &serde_json::Value, now_s: u64) -> u64 {
    let issued_s = claims["iat"].as_f64().map_or(now_s, |seconds| now_s.min(seconds as u64));
    let expires_s = claims["exp"].as_f64().map_or(u64::MAX, |seconds| seconds as u64);
    expires_s.saturating_sub(issued_s)
}

/// Returns the time for a new token or login, which is after the last revocation whatever the clock says.
fn time_of_issue(state: &State, name: &str) -> TimeMs {
    state.tokens_revoked_until(name).map_or(clock_now(), |until| clock_now().max(TimeMs(until.0.saturating_add(1))))
}

/// Returns the id under which the end of a login or of a token is recorded.
fn id_of(secret: &str, expires_s: u64) -> LoginId {
    let digest = blake3::hash(secret.as_bytes());
    let number = u64::from_be_bytes(digest.as_bytes().first_chunk().copied().unwrap_or_default());
    LoginId { expires: TimeMs(expires_s.saturating_mul(1000)), number }
}

fn link_id(secret: &str) -> String {
    describe::credential_id("link", id_of(secret, 0))
}

pub(super) async fn refuse_if_expired(name: String) -> Result<(), Error> {
    let refusal = Error::Denied(format!("The account {name} has expired. Ask an operator."));
    if super::blocking(move || has_expired(&name, clock_now())).await? { Err(refusal) } else { Ok(()) }
}

/// A token that has the cluster's signature, and has not expired.
struct VerifiedToken {
    user: String,
    /// A service that signs tokens states no id.
    uid: Option<u64>,
    /// 0 if the token does not say.
    issued: TimeMs,
    id: LoginId,
    lifespan_s: u64,
    /// The fingerprints of the SSH keys that the token does not outlast.
    ssh_keys: Vec<String>,
}

fn user_named(users: &UserDirectory, name: &str) -> Option<Identity> {
    let uid = users.uid_of_name(name)?;
    Some(Identity { uid, gid: users.primary_gid(uid)? })
}

impl Service {
    /// Returns the key that signs tokens. The file is read each time, so replacing it revokes all tokens.
    pub(crate) async fn token_key(&self) -> Result<Vec<u8>, Error> {
        let Some(path) = self.access.config.current().rest.jwt_key.clone() else {
            return Ok(self.keys.authority().token_key());
        };
        super::blocking(move || read_key(&path)).await?.map_err(Error::internal)
    }

    /// Returns a token of the caller, or of the user that root names.
    pub(crate) async fn make_token(&self, caller: &Caller, request: pb::MakeTokenRequest) -> Result<String, Error> {
        let mut name = request.user;
        if name.is_empty() {
            name = self.owner(caller.identity().clone()).await?.user;
        }
        let issue = |uid| describe::on_user("issue token", AuditPerson::new(&name, uid));
        audit::note(issue(None));
        // A token with an unknown name would be of no use.
        let uid = self.user_of_token(&name).await?.uid;
        if !self.may_act_as_another(caller) && !self.is_name_of(caller, &name).await? {
            return Err(Refusal::AccessDenied.into());
        }
        self.access.check_lifespan(request.lifespan_s).map_err(Error::Invalid)?;
        let now_s = clock_now().as_s();
        let expires_s = now_s + request.lifespan_s.min(u32::MAX.into());
        let state = self.view();
        let mut own = json!({"uid": uid, "issued_ms": time_of_issue(&state, &name).0});
        // Any of her keys may be the one that asks, directly or through a job.
        let ssh_keys: Vec<_> = state.ssh_keys(caller.uid(), clock_now()).map(|key| &key.fingerprint).collect();
        if !ssh_keys.is_empty() {
            own["ssh_keys"] = json!(ssh_keys);
        }
        // Without `jti`, two tokens of the same second would be equal, and be revoked together.
        let claims =
            json!({"exp": expires_s, "iat": now_s, "jti": token::random_secret(), "sun": name, "gpunion": own});
        let token = token::sign(&self.token_key().await?, &claims);
        let id = describe::credential_id("token", id_of(&token, expires_s));
        audit::note(issue(Some(uid)).with_change(format!("{id} lifespan_s={}", expires_s - now_s)));
        Ok(token)
    }

    async fn verify_token(&self, text: &str) -> Result<VerifiedToken, Error> {
        let now_s = clock_now().as_s();
        let claims = token::verify(&self.token_key().await?, text, now_s);
        let claims =
            claims.map_err(|why| Error::Unauthenticated(format!("{why}: get a new one with `scontrol token`")))?;
        let name = claims["sun"].as_str().or(claims["username"].as_str());
        let name =
            name.ok_or_else(|| Error::Unauthenticated("the token has no user name in the claim `sun`".to_owned()))?;
        let id = id_of(text, claims["exp"].as_f64().map_or(u64::MAX, |seconds| seconds.ceil() as u64));
        let own = &claims["gpunion"];
        let issued =
            TimeMs(own["issued_ms"].as_u64().unwrap_or((claims["iat"].as_f64().unwrap_or(0.0) * 1000.0) as u64));
        Ok(VerifiedToken {
            user: name.to_owned(),
            uid: own["uid"].as_u64(),
            issued,
            id,
            lifespan_s: lifespan_s(&claims, now_s),
            ssh_keys: Vec::deserialize(&own["ssh_keys"]).unwrap_or_default(),
        })
    }

    /// Revokes a token, which anybody who has it may do. Returns the name of its user.
    pub(crate) async fn revoke_token(&self, text: &str) -> Result<String, Error> {
        let VerifiedToken { user, id, .. } =
            self.verify_token(text).await.map_err(|error| Error::Invalid(error.to_string()))?;
        match self.proposer.propose(Command::RevokeToken { user: user.clone(), token: id }).await? {
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Ok(user),
        }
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
        if self.access.config.current().rest.slurm_user.as_deref() == Some(name) {
            return Ok(Identity::ROOT);
        }
        refuse_if_expired(name.to_owned()).await.map_err(|error| Error::Unauthenticated(error.to_string()))?;
        let found = self.look_up_user(name).await?;
        found.ok_or_else(|| Error::Unauthenticated(format!("the controller does not know the user {name:.80}")))
    }

    /// Returns the address that browsers open.
    pub(super) fn origin(&self) -> Option<String> {
        self.access.config.current().rest.origin(&self.about.host)
    }

    /// Returns when a machine joined, in milliseconds, if it belongs to the cluster.
    fn joined_ms(&self, machine: &str) -> Option<u64> {
        self.view().machines().members.get(machine).map(|member| member.since.0)
    }

    /// Returns a link that logs one browser in as the caller.
    pub(crate) fn make_link(&self, caller: &Caller, request: pb::MakeLinkRequest) -> Result<pb::MakeLinkReply, Error> {
        audit::name("issue login link");
        let origin = self.origin().ok_or_else(|| {
            Error::NotFound(format!(
                "the controller on {} does not serve the dashboard: an operator must set `rest_address` under \
                 [controller] in gpunion.toml, such as \"127.0.0.1:6820\", and restart it",
                self.about.host
            ))
        })?;
        let tickets: BTreeMap<_, _> = request.tickets.into_iter().collect();
        if json!(tickets).to_string().len() > TICKETS_MAX_BYTES {
            return Err(Error::Invalid("this machine has too many nodes for one login".to_owned()));
        }
        let now_s = clock_now().as_s();
        let login = Login {
            lent: caller.confined_to().map(str::to_owned),
            joined_ms: caller.confined_to().and_then(|machine| self.joined_ms(machine)),
            tickets,
            exp: now_s + LINK_LIFETIME_S,
            ..Login::of(&self.view(), caller.identity())
        };
        let secret = token::random_secret();
        audit::note(Action::new("issue login link", "").with_change(link_id(&secret)));
        self.access.links.add_link(&secret, login, now_s);
        // Browsers do not send what follows `#`, so the secret is in no URL that a proxy logs. The page posts it.
        Ok(pb::MakeLinkReply { link: format!("{origin}/#login={secret}"), valid_s: LINK_LIFETIME_S })
    }

    /// Ends a login for every later leader too.
    pub(crate) async fn log_out(&self, login: &Login) -> Result<(), Error> {
        self.proposer.propose(Command::EndLogin { owner: login.owner(), login: login.id() }).await?;
        Ok(())
    }
}

/// The part of the service that finds out who sends an HTTP request.
#[derive(Clone, Copy)]
pub(crate) struct Authenticator<'a>(&'a Service);

impl<'a> Authenticator<'a> {
    pub(super) fn new(service: &'a Service) -> Self {
        Self(service)
    }

    /// Returns the caller that a valid token names.
    pub(crate) async fn caller_of_token(self, text: &str) -> Result<Caller, Error> {
        let VerifiedToken { user, uid, issued, id, lifespan_s, ssh_keys } = self.0.verify_token(text).await?;
        audit::add_field(format!("{} token_of={user}", describe::credential_id("by_token", id)));
        // The limit also holds for tokens that a service has signed, or that were made before it was set.
        self.0.access.check_lifespan(lifespan_s).map_err(Error::Unauthenticated)?;
        let state = self.0.view();
        if state.is_token_revoked(&user, id) || Some(issued) <= state.tokens_revoked_until(&user) {
            return Err(Error::Unauthenticated(
                "the token was revoked: get a new one with `scontrol token`".to_owned(),
            ));
        }
        let who = self.0.user_of_token(&user).await?;
        if uid.is_some_and(|uid| uid != u64::from(who.uid)) {
            return Err(Error::Unauthenticated(format!(
                "the token is from a time when {user:.80} had another user id: get a new one with `scontrol token`"
            )));
        }
        let usable = super::ssh_keys::usable(&state, &who);
        if !ssh_keys.iter().all(|needed| usable.contains(needed)) {
            return Err(Error::Unauthenticated(
                "the token has ended with one of your SSH keys: get a new one with `scontrol token`".to_owned(),
            ));
        }
        Ok(Caller::Token(who))
    }

    /// Returns the caller for a request that also names a user. Root may name anyone, and others only themselves.
    pub(crate) async fn caller_named(self, caller: Caller, name: &str) -> Result<Caller, Error> {
        if self.0.is_name_of(&caller, name).await? {
            return Ok(if self.0.may_act_as_another(&caller) {
                Caller::Token(caller.identity().clone())
            } else {
                caller
            });
        }
        audit::acts_as(AuditPerson::new(name, None));
        if audit::check(&self.0.view(), &caller, Call::ActAsAnother, Subject::Any).is_ok() {
            let user = self.0.user_of_token(name).await?;
            audit::add_field(format!("as_user={name}"));
            return Ok(Caller::Token(user));
        }
        Err(Error::Unauthenticated(format!("only root may act as another user, such as {name:.80}")))
    }

    /// Returns whether browsers reach the dashboard over TLS.
    pub(crate) fn is_https(self) -> bool {
        self.0.origin().is_some_and(|origin| origin.starts_with("https:"))
    }

    /// Consumes a link and starts a login.
    pub(crate) fn log_in(self, link: &str) -> Result<Credentials, Error> {
        audit::name("log in");
        let now_s = clock_now().as_s();
        let Some(login) = self.0.access.links.take_link(link, now_s).filter(|login| self.is_valid(login)) else {
            return Err(Error::Unauthenticated("This link no longer works.".to_owned()));
        };
        Ok(self.begin(login, &link_id(link)))
    }

    /// Returns the campus login, if the cluster has a table `[login]`.
    pub(crate) fn campus(self) -> Option<CampusLogin> {
        let config = self.0.access.config.current();
        Some(CampusLogin::new(config.rest.login.clone()?, config.rest.slurm_user.clone()))
    }

    /// Starts a login for the person whom the site's proxy names.
    pub(crate) async fn log_in_person(self, person: &str) -> Result<Credentials, Error> {
        audit::note(Action::new("log in", format!("campus name {person}")));
        let campus = self.campus().ok_or_else(|| Error::internal("a campus login without a table [login]"))?;
        let user = campus.account_of(person, &self.0.about.cluster_dir).await?;
        self.0.users.forget(user.uid);
        let caller = Caller::DashboardLogin { user: user.clone(), lent_machine: None };
        self.0.identify(&caller).await?;
        super::guard::require(&self.0.view(), &caller, Call::UseDashboard, Subject::Any)?;
        if is_operator(&self.0.view(), &user) {
            return Err(Error::Denied(format!(
                "{person} is an operator of this cluster, and operators cannot use the campus login. Run `gpun web`."
            )));
        }
        Ok(self.begin(
            Login { person: Some(person.to_owned()), ..Login::of(&self.0.view(), &user) },
            &format!("campus_name={person:?}"),
        ))
    }

    /// Adds a proof and the time to a login, and signs it. `means` tells the audit trail how it came about.
    fn begin(self, login: Login, means: &str) -> Credentials {
        let proof = token::random_secret();
        let exp = clock_now().as_s() + LOGIN_LIFETIME_S;
        let login = Login { proof: blake3::hash(proof.as_bytes()).to_string(), exp, ..login };
        audit::identify(&login.caller(), Call::UseDashboard);
        audit::note(
            Action::new("log in", "").with_change(format!("{} {means}", describe::credential_id("login", login.id()))),
        );
        let cookie = token::sign(&self.0.keys.authority().login_key(), &json!(login));
        Credentials { cookie, proof }
    }

    /// Returns the login of a cookie and its proof. `person` is whom the site's proxy names in this request.
    ///
    /// A campus login counts only while the proxy names the same person. So it ends with the session at the proxy, and
    /// the next person at a shared browser does not continue it.
    pub(crate) fn logged_in(self, cookie: &str, proof: &str, person: Option<&str>) -> Option<Login> {
        let claims = token::verify(&self.0.keys.authority().login_key(), cookie, clock_now().as_s()).ok()?;
        let login: Login = serde_json::from_value(claims).ok()?;
        if login.proof != blake3::hash(proof.as_bytes()).to_string() || !self.is_valid(&login) {
            return None;
        }
        if login.person.is_some() && login.person.as_deref() != person {
            return None;
        }
        Some(login)
    }

    /// Compares a valid login with the directory of users, before a request is served.
    pub(crate) async fn identify(self, login: &Login) -> Result<(), Error> {
        // The account may have been created on the machine of an earlier leader.
        if let Some(person) = &login.person
            && let Some(campus) = self.campus()
            && self.0.owner(login.identity()).await?.name().is_none()
        {
            campus.account_of(person, &self.0.about.cluster_dir).await?;
            self.0.users.forget(login.uid);
        }
        self.0.identify(&login.caller()).await?;
        if !self.is_valid(login) {
            return Err(Error::Unauthenticated("Your account has changed: reload, and log in again.".to_owned()));
        }
        Ok(())
    }

    /// Returns whether a login is still valid. It ends when it expires, at a logout or a bar, and when its lent machine leaves.
    /// A campus login also ends when its user becomes an operator.
    pub(crate) fn is_valid(self, login: &Login) -> bool {
        if login.person.is_some() && is_operator(&self.0.view(), &login.identity()) {
            return false;
        }
        if let Some(machine) = &login.lent {
            let Some(joined_ms) = self.0.joined_ms(machine) else { return false };
            if login.joined_ms.is_some_and(|recorded_ms| recorded_ms != joined_ms) {
                return false;
            }
        }
        let state = self.0.view();
        login.exp > clock_now().as_s()
            && !state.is_barred(login.uid)
            && !login.is_withdrawn(&state)
            && !state.machines().is_logged_out(&login.owner(), login.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(uid: u32, lent: Option<&str>) -> Login {
        let lent = lent.map(str::to_owned);
        Login { uid, gid: 1, lent, exp: 10, ..Login::default() }
    }

    #[test]
    fn a_link_works_once_and_nobody_displaces_the_links_of_others() {
        let access = UnusedLinks::default();
        for secret in ["own", "late"] {
            access.add_link(secret, login(7, None), 0);
        }
        // A lent machine can claim any user.
        for uid in 0..100 {
            access.add_link(&uid.to_string(), login(uid, Some("lab")), 0);
        }
        assert_eq!((0..100).filter_map(|uid| access.take_link(&uid.to_string(), 1)).count(), LINKS_MAX);
        assert_eq!([9, 9].map(|now_s| access.take_link("own", now_s).map(|login| login.uid)), [Some(7), None]);
        assert!(access.take_link("late", 10).is_none());
    }
}
