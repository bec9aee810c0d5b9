//! Tests what a student's notebook needs, for `gpun doctor --campus`.
//!
//! Any controller may lead one day, so each tests its own machine with [`machine`]. The leader tests the rest.

pub(super) mod addresses;
mod depot;
pub(crate) mod machine;

use std::{fmt::Display, io, time::Duration};

use futures_util::future::join_all;
use gpun_core::{authz::is_operator, command::Identity, job::Owner};
use gpun_proto::{
    MESSAGE_MAX_BYTES,
    caller::Opening,
    encode,
    pb::{self, CampusFinding, as_user::Task},
    step::{first_frame, frame},
};
use gpun_raft_store::Member;
use tokio::{io::AsyncWriteExt, time::timeout};

use super::{
    Error,
    as_user::{QUERY_TIMEOUT, UserRunner},
    service::Service,
};
use crate::config::preset::Preset;

const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(300);

// A controller reports these two only if it has the key.
const SOCKET_CHECK: &str = "login.socket";
const CREATE_CHECK: &str = "login.create";
/// The only finding of a controller that has not answered.
const DAEMON_CHECK: &str = "daemon";

fn passed(check: &str, found: impl Display) -> CampusFinding {
    CampusFinding { check: check.to_owned(), found: found.to_string(), ..Default::default() }
}

fn failed(check: &str, found: impl Display, advice: impl Display) -> CampusFinding {
    CampusFinding { advice: Some(advice.to_string()), ..passed(check, found) }
}

fn warned(check: &str, found: impl Display, warning: impl Display) -> CampusFinding {
    CampusFinding { warning: Some(warning.to_string()), ..passed(check, found) }
}

/// Returns the digest by which machines prove that they have the same folder, before they deliver each other's results.
async fn locate_home(runner: &UserRunner, student: &Owner, advice: &str) -> Result<Vec<u8>, CampusFinding> {
    match runner.run(Task::LocateFolder(student.home.clone()), QUERY_TIMEOUT).await {
        Ok((location, _)) => Ok(location),
        Err(error) => Err(failed("home", error, advice)),
    }
}

/// Reports the keys of `[login]` that too few of the controllers have.
fn compare_logins(findings: &[CampusFinding], controllers: usize) -> Vec<CampusFinding> {
    let count = |check| findings.iter().filter(|finding| finding.check.starts_with(check)).count();
    let mut lacking = Vec::new();
    if count(DAEMON_CHECK) > 0 {
        return lacking;
    }
    if count(SOCKET_CHECK) == 0 {
        lacking.push(failed(
            SOCKET_CHECK,
            "no controller has it",
            "set it on the login proxy's machine, and run `gpun reload`",
        ));
    } else if count(SOCKET_CHECK) == 1 && controllers > 1 {
        lacking.push(warned(
            SOCKET_CHECK,
            "only one controller has it",
            "no student can log in while that one is down",
        ));
    } else if count(SOCKET_CHECK) < controllers {
        let warning = "a login proxy on the machine of another controller lets nobody in";
        lacking.push(warned(SOCKET_CHECK, "only some controllers have it", warning));
    }
    if (1..controllers).contains(&count(CREATE_CHECK)) {
        lacking.push(failed(
            CREATE_CHECK,
            "only some controllers have it",
            "set it on the others, and run `gpun reload` there",
        ));
    }
    lacking
}

impl Service {
    /// Runs all checks. Those that need a student are skipped if `user` is empty.
    pub(super) async fn check_campus(&self, user: String) -> Result<Vec<CampusFinding>, Error> {
        let student = if user.is_empty() { None } else { Some(self.find_student(user).await?) };
        let mut findings = self.check_addresses().await;
        if Preset::all(self.view().settings()).is_empty() {
            let advice = "add a [[preset]] to gpunion.toml, and run `gpun reload`";
            findings.push(failed("presets", "the dashboard offers no kind of notebook", advice));
        }
        let mut request = pb::CheckControllerRequest::default();
        match student {
            Some(student) => {
                let advice = format!(
                    "create or restore {}, and let {} write to it. If that works on the other machines, mount it on {}",
                    student.home, student.user, self.about.host
                );
                match locate_home(&self.user_runner(&student), &student, &advice).await {
                    Ok(home_location) => {
                        request = pb::CheckControllerRequest { student: encode(&student), home_location }
                    }
                    Err(finding) => findings.push(finding),
                }
            }
            None => findings.push(CampusFinding { is_skipped: true, ..passed("student", "none was named") }),
        }
        let members = self.store.status().members;
        findings
            .extend(join_all(members.iter().map(|each| self.check_controller(&each.member, &request))).await.concat());
        findings.extend(compare_logins(&findings, members.len()));
        Ok(findings)
    }

    async fn find_student(&self, name: String) -> Result<Owner, Error> {
        let wanted = name.clone();
        let found = self.ask_users(move |users| {
            let uid = users.uid_of_name(&wanted)?;
            Some(Identity { uid, gid: users.primary_gid(uid)? })
        });
        let Some(student) = found.await? else {
            let host = &self.about.host;
            return Err(Error::Invalid(format!(
                "the leader's machine, {host}, has no user {name:.80}: log in to the dashboard as that student first"
            )));
        };
        if is_operator(&self.view(), &student) {
            return Err(Error::Invalid(format!("{name} is an operator, who has no campus login: name a student")));
        }
        self.owner(student).await
    }

    /// The leader dials itself too, so that all controllers are checked in one way.
    async fn check_controller(&self, member: &Member, request: &pb::CheckControllerRequest) -> Vec<CampusFinding> {
        let ask = async {
            let mut stream = Opening::CampusCheck.dial(&member.addr, &self.keys.tls).await?;
            stream.write_all(&frame(request)).await?;
            stream.flush().await?;
            first_frame::<pb::CampusFindings>(&mut stream, MESSAGE_MAX_BYTES).await
        };
        let mut findings = match timeout(CONTROLLER_TIMEOUT, ask).await.map_err(io::Error::from).flatten() {
            Ok(answer) => answer.findings,
            Err(error) => {
                let found = format!("{} has not answered: {error}", member.addr);
                vec![failed(DAEMON_CHECK, found, "start it with `gpun up`, or upgrade it to the leader's version")]
            }
        };
        for finding in &mut findings {
            finding.check += &format!(" on controller {}", member.node_id);
        }
        findings
    }
}
