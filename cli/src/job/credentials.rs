//! Logins to registries: enroot's `.credentials`, which `gpun login` writes, and Docker's `config.json`.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::PathBuf,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use gpun_depot::name::{DOCKER_HUB, registry};
use gpun_proto::pb::DepotPin;

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Where enroot looks.
pub fn file() -> Option<PathBuf> {
    let config = || variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
    Some(variable("ENROOT_CONFIG_PATH").or_else(|| Some(config()?.join("enroot")))?.join(".credentials"))
}

/// The logins of a netrc file, each with its registry as `name`.
fn of_netrc(text: &str) -> Vec<DepotPin> {
    let lines = text.trim_start_matches('\u{feff}').lines().filter(|line| !line.trim_start().starts_with('#'));
    let (mut words, mut all) = (lines.flat_map(str::split_whitespace), Vec::<DepotPin>::new());
    while let Some((key, value)) = words.next().zip(words.next()) {
        match (key, all.last_mut()) {
            ("machine", _) => all.push(DepotPin { name: registry(value), ..DepotPin::default() }),
            ("login", Some(last)) => last.user = value.to_owned(),
            ("password", Some(last)) => last.password = value.to_owned(),
            _ => {}
        }
    }
    all
}

fn of_docker(text: &str) -> Vec<DepotPin> {
    let config: serde_json::Value = serde_json::from_str(text.trim_start_matches('\u{feff}')).unwrap_or_default();
    let login = |(host, entry): (&String, &serde_json::Value)| {
        let both = String::from_utf8(BASE64_STANDARD.decode(entry["auth"].as_str()?).ok()?).ok()?;
        let (user, password) = both.split_once(':')?;
        Some(DepotPin { name: registry(host), user: user.to_owned(), password: password.to_owned() })
    };
    config["auths"].as_object().into_iter().flatten().filter_map(login).collect()
}

/// The first login to a registry, or that of this user there.
pub fn find(registry: &str, user: Option<&str>) -> Option<DepotPin> {
    let docker = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
    let read = |path: Option<PathBuf>| path.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    let mut all =
        of_netrc(&read(file())).into_iter().chain(of_docker(&read(docker.map(|folder| folder.join("config.json")))));
    all.find(|one| one.name == registry && user.is_none_or(|user| one.user == user))
}

/// The text of a netrc file with this login first, and without the one that it replaces. Other lines stay.
fn with(text: &str, new: &DepotPin) -> String {
    let is_old = |line: &str| matches!(of_netrc(line).as_slice(), [old] if (&old.name, &old.user) == (&new.name, &new.user) && !old.password.is_empty());
    let host = if new.name == DOCKER_HUB { "auth.docker.io" } else { &new.name };
    let others: String =
        text.trim_start_matches('\u{feff}').split_inclusive('\n').filter(|line| !is_old(line)).collect();
    format!("machine {host} login {} password {}\n{others}", new.user, new.password)
}

/// Keeps a login, for its user's eyes only.
///
/// # Errors
/// The file cannot be read or written.
pub fn keep(path: &std::path::Path, login: &DepotPin) -> io::Result<()> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    gpun_proto::file::replace(path, with(&text, login).as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(all: &[DepotPin]) -> Vec<String> {
        all.iter().map(|one| format!("{} {} {}", one.name, one.user, one.password)).collect()
    }

    #[test]
    fn both_files_are_read_as_people_save_them() {
        let netrc = "\u{feff}# machine x\r\n\r\nmachine NVCR.io login $oauthtoken password k#1\r\nmachine auth.docker.io\n login a\n password b";
        assert_eq!(shown(&of_netrc(netrc)), ["nvcr.io $oauthtoken k#1", "docker.io a b"]);
        let docker = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpiOmM="}, "ghcr.io": {}}}"#;
        assert_eq!(shown(&of_docker(docker)), ["docker.io a b:c"]);
        assert_eq!(of_docker("[").len() + of_netrc("login a password").len(), 0);
    }

    #[test]
    fn a_new_login_replaces_only_its_own() {
        let new = DepotPin { name: "docker.io".into(), user: "a".into(), password: "new".into() };
        let before = "# mine\nmachine auth.docker.io login a password old\nmachine auth.docker.io login b password 1\n";
        let after = "machine auth.docker.io login a password new\n# mine\nmachine auth.docker.io login b password 1\n";
        assert_eq!(with(before, &new), after);
    }
}
