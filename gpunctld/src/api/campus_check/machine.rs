//! Tests whether this controller's machine could serve a student if it led.

use std::{fs, io, os::unix::fs::MetadataExt, path::Path, sync::Arc, time::Duration};

use gpun_core::job::Owner;
use gpun_host::distribution::{Distribution, Package};
use gpun_proto::{
    MESSAGE_MAX_BYTES, decode,
    pb::{self, CampusFinding, as_user::Task},
    step::{first_frame, frame},
    trust::RemoteStream,
};
use gpun_raft_store::Store;
use tokio::{io::AsyncWriteExt, task::spawn_blocking};

use super::{
    CREATE_CHECK, SOCKET_CHECK,
    depot::{check_depot, check_store},
    failed, locate_home, passed,
};
use crate::{
    api::as_user::{USERS_PATH, UserRunner},
    config::{live::LiveConfig, preset::Preset, rest::RestSettings},
    log::app::StateMachine,
    users::UserDirectory,
};

/// How long the trial of a preset may take. It asks the registry, or reads the image's file.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Answers one request of the leader.
pub(crate) async fn serve(
    mut stream: RemoteStream,
    store: &Store<StateMachine>,
    config: &Arc<LiveConfig>,
) -> io::Result<()> {
    let request: pb::CheckControllerRequest = first_frame(&mut stream, MESSAGE_MAX_BYTES).await?;
    let rest = config.current().rest.clone();
    let creates_accounts = rest.login.as_ref().is_some_and(|login| login.create.is_some());
    let live = config.clone();
    let mut findings =
        spawn_blocking(move || [check_file(&live), check_login(&rest), vec![check_ssh()]].concat()).await?;
    let depot = check_depot(config).await;
    // Without the depot each preset would fail, whatever it says.
    let presets = if depot.advice.is_none() { Preset::all(store.view().view.settings()) } else { Vec::new() };
    findings.push(depot);
    findings.extend(check_store(store, config).await);
    if !request.student.is_empty() {
        let student: Owner = decode(&request.student).map_err(io::Error::other)?;
        let runner = UserRunner::new(fs::canonicalize(&config.dir)?.to_string_lossy().into_owned(), student.clone());
        let Owner { user, uid, .. } = student.clone();
        let account = spawn_blocking(move || {
            let users = UserDirectory::default();
            let local = LocalUsers { uid_of_name: users.uid_of_name(&user), name_of_uid: users.name_of(uid) };
            check_account(&user, uid, local, creates_accounts)
        });
        let account = account.await?;
        let is_same_person = account.advice.is_none();
        findings.push(account);
        if is_same_person {
            findings.extend(check_home_and_presets(&runner, &student, &request.home_location, &presets).await);
        }
    }
    stream.write_all(&frame(&pb::CampusFindings { findings })).await?;
    stream.shutdown().await
}

fn check_file(config: &LiveConfig) -> Vec<CampusFinding> {
    const CHECK: &str = "gpunion.toml";
    match config.unapplied_keys() {
        Ok(keys) => keys
            .into_iter()
            .map(|(key, command)| {
                failed(CHECK, format!("the change of {key} is not in effect"), format!("run `{command}` there"))
            })
            .collect(),
        // The error may quote a line with a secret.
        Err(error) => {
            tracing::debug!(%error, "cannot read the settings for the doctor");
            vec![failed(CHECK, "it is invalid or unreadable", "run `gpun reload` there, which says why")]
        }
    }
}

fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0)
}

fn check_login(rest: &RestSettings) -> Vec<CampusFinding> {
    let Some(login) = &rest.login else {
        return vec![failed("login", "there is no table [login]", "add it to gpunion.toml, and run `gpun reload`")];
    };
    let mut findings = Vec::new();
    if rest.url.is_none() {
        findings.push(failed(
            "login",
            "rest_url is not set",
            "set it to the login proxy's address, and run `gpun reload`",
        ));
    }
    findings.extend(login.create.as_deref().map(check_create));
    findings.extend(login.socket.as_deref().map(|socket| check_socket(socket, &login.proxy_user)));
    findings
}

fn check_create(program: &Path) -> CampusFinding {
    if is_program(program) {
        passed(CREATE_CHECK, format!("{} is installed", program.display()))
    } else {
        failed(CREATE_CHECK, format!("{} is not a program", program.display()), "install it, or change login.create")
    }
}

fn check_socket(socket: &Path, user: &str) -> CampusFinding {
    let Some(uid) = UserDirectory::default().uid_of_user(user) else {
        return failed(
            SOCKET_CHECK,
            format!("there is no user {user}"),
            format!("run `useradd --system {user}` there"),
        );
    };
    if fs::metadata(socket).is_ok_and(|socket| socket.uid() == uid) {
        passed(SOCKET_CHECK, format!("it belongs to {user}"))
    } else {
        let advice = "look for the reason in that controller's log";
        failed(SOCKET_CHECK, format!("{user} has no socket {}", socket.display()), advice)
    }
}

fn check_ssh() -> CampusFinding {
    if USERS_PATH.split(':').any(|folder| is_program(&Path::new(folder).join("ssh"))) {
        passed("ssh", "it is installed")
    } else {
        let advice = Distribution::current().install_advice(&[Package::SSH_CLIENT]);
        failed("ssh", "it is missing, and is needed to start a notebook's app", &advice)
    }
}

/// What this machine's user database has under the student's name, and under her uid.
struct LocalUsers {
    uid_of_name: Option<u32>,
    name_of_uid: Option<String>,
}

fn check_account(name: &str, uid: u32, local: LocalUsers, creates_accounts: bool) -> CampusFinding {
    const CHECK: &str = "account";
    let advice = "give all controllers' machines the same users, with the same ids";
    match (local.uid_of_name, local.name_of_uid) {
        (Some(other), _) if other != uid => failed(CHECK, format!("{name} has the user id {other}, not {uid}"), advice),
        (_, Some(other)) if other != name => failed(CHECK, format!("user id {uid} is {other}, not {name}"), advice),
        (Some(_), _) => passed(CHECK, format!("{name} has the user id {uid}")),
        (None, _) if creates_accounts => {
            passed(CHECK, format!("user id {uid} is free, for login.create to add {name}"))
        }
        (None, _) => failed(CHECK, format!("there is no user {name}"), advice),
    }
}

async fn check_home_and_presets(
    runner: &UserRunner,
    student: &Owner,
    leaders_location: &[u8],
    presets: &[Preset],
) -> Vec<CampusFinding> {
    let home = &student.home;
    match locate_home(runner, student, "mount the homes there as on the leader's machine, for writing").await {
        Ok(location) if location == leaders_location => {}
        Ok(_) => {
            let advice = "mount the homes from one file server, and give that the same name on each machine";
            return vec![failed("home", format!("{home} is not known to be the leader's folder"), advice)];
        }
        Err(finding) => return vec![finding],
    }
    let mut findings = vec![passed("home", "it is the same as on the leader's machine, and writable")];
    for preset in presets {
        let mut options = preset.sbatch_options("doctor");
        options.push("--test-only".to_owned());
        // The folder is removed again, because no job comes of it.
        let folder = format!("{home}/gpun-doctor-{:016x}", rand::random::<u64>());
        let trial =
            pb::SealedSubmission { folder, creates_folder: true, options, is_session: true, ..Default::default() };
        let name = &preset.name;
        findings.push(match runner.run(Task::Submit(trial), TRIAL_TIMEOUT).await {
            Ok(_) => passed("preset", format!("{name:?} would be accepted")),
            Err(error) => {
                let advice = "check its image, that a machine in `sinfo` has its resources, and the student's account \
                    in `sacctmgr show associations`";
                failed("preset", format!("{name:?} cannot start: {error}"), advice)
            }
        });
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_the_same_as_the_leaders_or_can_become_so() {
        let rows = [
            (Some(7), Some("carol"), false, true),
            (None, None, true, true),
            (None, None, false, false),
            (Some(8), None, true, false),
            (None, Some("dave"), true, false),
        ];
        for (uid_of_name, name, creates_accounts, passes) in rows {
            let local = LocalUsers { uid_of_name, name_of_uid: name.map(str::to_owned) };
            let finding = check_account("carol", 7, local, creates_accounts);
            assert_eq!(finding.advice.is_none(), passes, "{finding:?}");
        }
    }
}
