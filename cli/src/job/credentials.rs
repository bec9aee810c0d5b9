//! Reads and stores logins to image registries. They are in enroot's `.credentials`, which `gpun login` writes, and in
//! Docker's `config.json`.

use std::{
    env,
    fs::{self, DirBuilder},
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use gpun_depot::name::{DOCKER_HUB, registry};
use gpun_proto::pb::DepotPin;

use crate::{cluster::path_variable, out::complain};

/// Some editors put this character at the start of a file.
const BYTE_ORDER_MARK: char = '\u{feff}';

const COMMAND_START: &str = "$(";

/// Returns the path at which enroot expects its credentials, or `None` if no variable says where that is.
pub(crate) fn enroot_file() -> Option<PathBuf> {
    let folder = if let Some(folder) = path_variable("ENROOT_CONFIG_PATH") {
        folder
    } else if let Some(config) = path_variable("XDG_CONFIG_HOME") {
        config.join("enroot")
    } else {
        path_variable("HOME")?.join(".config/enroot")
    };
    Some(folder.join(".credentials"))
}

fn docker_config_file() -> Option<PathBuf> {
    let folder = match path_variable("DOCKER_CONFIG") {
        Some(folder) => folder,
        None => path_variable("HOME")?.join(".docker"),
    };
    Some(folder.join("config.json"))
}

/// Parses the logins in a netrc file. The `name` of each is its registry.
fn parse_netrc(text: &str) -> Vec<DepotPin> {
    let lines = text.trim_start_matches(BYTE_ORDER_MARK).lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut words = lines.flat_map(words_of);
    let mut logins: Vec<DepotPin> = Vec::new();
    while let (Some(key), Some(value)) = (words.next(), words.next()) {
        match (key, logins.last_mut()) {
            ("machine", _) => logins.push(DepotPin { name: registry(value), ..DepotPin::default() }),
            ("login", Some(login)) => login.user = value.to_owned(),
            ("password", Some(login)) => login.password = value.to_owned(),
            _ => {}
        }
    }
    logins
}

/// Splits a line of a netrc file. For enroot, a password that begins with `$(` is a command up to the line's end.
fn words_of(line: &str) -> Vec<&str> {
    let mut words: Vec<&str> = Vec::new();
    for word in line.split_whitespace() {
        let is_command = words.last() == Some(&"password") && word.starts_with(COMMAND_START);
        words.push(word);
        if is_command {
            break;
        }
    }
    words
}

/// The meaning of a password in enroot's file.
#[derive(Debug, PartialEq)]
enum PasswordSource<'a> {
    Literal,
    /// `$NAME` or `${NAME}`.
    Variable(&'a str),
    Command,
}

fn source_of(password: &str) -> PasswordSource<'_> {
    if password.starts_with(COMMAND_START) {
        return PasswordSource::Command;
    }
    let Some(name) = password.strip_prefix('$') else { return PasswordSource::Literal };
    let name = name.strip_prefix('{').and_then(|name| name.strip_suffix('}')).unwrap_or(name);
    let is_name = name.starts_with(|sign: char| !sign.is_ascii_digit())
        && name.chars().all(|sign| sign.is_ascii_alphanumeric() || sign == '_');
    if is_name { PasswordSource::Variable(name) } else { PasswordSource::Literal }
}

/// Replaces a password that names a variable by its value. Returns `None` if the login cannot be used.
fn substitute_password(program: &str, mut login: DepotPin) -> Option<DepotPin> {
    // The warnings do not show the variable's name, because it may be a real password that begins with `$`.
    let warning = format!("{program}: warning: your password for {} in enroot's .credentials", login.name);
    match source_of(&login.password) {
        PasswordSource::Literal => {}
        PasswordSource::Variable(name) => match env::var(name) {
            Ok(value) => login.password = value,
            Err(_) => complain(&format!("{warning} names a variable that is not set, so it is sent as it is written")),
        },
        PasswordSource::Command => {
            complain(&format!("{warning} is a command, which is not run: export its output, and write $NAME there"));
            return None;
        }
    }
    Some(login)
}

/// Returns the names of the variables from which enroot's file takes passwords.
pub(crate) fn password_variables() -> Vec<String> {
    let mut names = Vec::new();
    for login in parse_netrc(&read_or_empty(enroot_file())) {
        if let PasswordSource::Variable(name) = source_of(&login.password) {
            names.push(name.to_owned());
        }
    }
    names
}

/// Parses the logins in Docker's `config.json`. Entries without a password of their own are skipped.
fn parse_docker_config(text: &str) -> Vec<DepotPin> {
    let config: serde_json::Value = serde_json::from_str(text.trim_start_matches(BYTE_ORDER_MARK)).unwrap_or_default();
    let Some(entries) = config["auths"].as_object() else { return Vec::new() };
    entries.iter().filter_map(|(host, entry)| parse_docker_entry(host, entry)).collect()
}

fn parse_docker_entry(host: &str, entry: &serde_json::Value) -> Option<DepotPin> {
    let decoded = BASE64_STANDARD.decode(entry["auth"].as_str()?).ok()?;
    let decoded = String::from_utf8(decoded).ok()?;
    let (user, password) = decoded.split_once(':')?;
    Some(DepotPin { name: registry(host), user: user.to_owned(), password: password.to_owned() })
}

/// Returns the first login to `registry`, of `user` if one is given. Enroot's file is searched before Docker's.
pub(crate) fn find(program: &str, registry: &str, user: Option<&str>) -> Option<DepotPin> {
    for login in parse_netrc(&read_or_empty(enroot_file())) {
        if is_for(&login, registry, user)
            && let Some(login) = substitute_password(program, login)
        {
            return Some(login);
        }
    }
    parse_docker_config(&read_or_empty(docker_config_file())).into_iter().find(|login| is_for(login, registry, user))
}

fn is_for(login: &DepotPin, registry: &str, user: Option<&str>) -> bool {
    login.name == registry && user.is_none_or(|user| login.user == user)
}

fn read_or_empty(path: Option<PathBuf>) -> String {
    path.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default()
}

/// Returns the text of a netrc file with `login` as its first line, and without the line that `login` replaces.
fn prepend_login(text: &str, login: &DepotPin) -> String {
    let host = if login.name == DOCKER_HUB { "auth.docker.io" } else { &login.name };
    let lines = text.trim_start_matches(BYTE_ORDER_MARK).split_inclusive('\n');
    let other_lines: String = lines.filter(|line| !is_replaced_by(line, login)).collect();
    format!("machine {host} login {} password {}\n{other_lines}", login.user, login.password)
}

/// Returns whether `line` holds exactly one complete login, for the registry and the user of `login`.
///
/// Any other line is kept, because removing it could break an entry that spans lines or drop another login.
fn is_replaced_by(line: &str, login: &DepotPin) -> bool {
    match parse_netrc(line).as_slice() {
        [old] => old.name == login.name && old.user == login.user && !old.password.is_empty(),
        _ => false,
    }
}

/// Stores a login in the netrc file at `path`, which only its owner may read afterwards.
pub(crate) fn store(path: &Path, login: &DepotPin) -> io::Result<()> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        text => text?,
    };
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
    gpun_host::file::replace(path, prepend_login(&text, login).as_bytes(), 0o600)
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
        assert_eq!(shown(&parse_netrc(netrc)), ["nvcr.io $oauthtoken k#1", "docker.io a b"]);
        let docker = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpiOmM="}, "ghcr.io": {}}}"#;
        assert_eq!(shown(&parse_docker_config(docker)), ["docker.io a b:c"]);
        assert_eq!(parse_docker_config("[").len() + parse_netrc("login a password").len(), 0);
    }

    #[test]
    fn a_password_may_name_a_variable() {
        let rows = [
            ("$NGC_KEY", PasswordSource::Variable("NGC_KEY")),
            ("${_key2}", PasswordSource::Variable("_key2")),
            ("$(gcloud", PasswordSource::Command),
            ("a$B", PasswordSource::Literal),
            ("$2b$04", PasswordSource::Literal),
            ("$a-b", PasswordSource::Literal),
            ("${A", PasswordSource::Literal),
            ("$", PasswordSource::Literal),
        ];
        for (password, expected) in rows {
            assert_eq!(source_of(password), expected, "{password}");
        }
    }

    #[test]
    fn a_command_as_a_password_does_not_hide_the_next_login() {
        let netrc = "machine a.io login a password $(print token)\nmachine b.io login b password c";
        assert_eq!(shown(&parse_netrc(netrc)), ["a.io a $(print", "b.io b c"]);
    }

    #[test]
    fn a_new_login_replaces_only_its_own() {
        let new = DepotPin { name: "docker.io".into(), user: "a".into(), password: "new".into() };
        let before = "# mine\nmachine auth.docker.io login a password old\nmachine auth.docker.io login b password 1\n";
        let after = "machine auth.docker.io login a password new\n# mine\nmachine auth.docker.io login b password 1\n";
        assert_eq!(prepend_login(before, &new), after);
    }
}
