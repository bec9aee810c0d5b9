//! Reads an environment from a login shell (`--get-user-env`) or from a file (`--export-file`).

use std::{
    ffi::OsString,
    fs,
    io::{self, BufRead, BufReader, Read},
    os::unix::{ffi::OsStringExt, process::CommandExt},
    path::Path,
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use crate::people::{self, Person};

/// The names and values of variables, in their original order.
pub(crate) type Variables = Vec<(OsString, OsString)>;

/// The most bytes of an environment that are read.
const BYTES_MAX: u64 = 1 << 20;

/// Parses NUL-terminated `NAME=value` entries. Entries without a name or an equals sign are skipped.
pub(crate) fn split(bytes: &[u8]) -> Variables {
    bytes.split(|byte| *byte == 0).filter_map(parse_entry).collect()
}

fn parse_entry(entry: &[u8]) -> Option<(OsString, OsString)> {
    let name_length = entry.iter().position(|byte| *byte == b'=').filter(|length| *length > 0)?;
    let name = OsString::from_vec(entry[..name_length].to_vec());
    let value = OsString::from_vec(entry[name_length + 1..].to_vec());
    Some((name, value))
}

/// Reads a file of variables in the format of [`split`]. If `file` is a number above 2, it names an open file
/// descriptor.
pub(crate) fn from_file(file: &str) -> io::Result<Variables> {
    let path = match file.parse::<u32>() {
        Ok(number) if number > 2 => format!("/proc/self/fd/{number}"),
        _ => file.to_owned(),
    };
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(io::Error::other("the environment is too large"));
    }
    Ok(split(&bytes))
}

/// Starts the user's shell as a login shell, and returns the environment that its profiles produce.
///
/// The shell is killed after `limit`. The error is a message for the user.
pub(crate) fn of_login(person: &Person, limit: Duration) -> Result<Variables, String> {
    crate::confined::check_local_program().map_err(|error| error.to_string())?;
    let shell = if person.shell.is_empty() { "/bin/sh" } else { &person.shell };
    let mut child = login_command(shell, person).spawn().map_err(|error| format!("cannot start {shell}: {error}"))?;
    let Some(stdout) = child.stdout.take() else { return Err(format!("{shell} has no output")) };
    // The output is read on a thread, because a read from a pipe has no timeout.
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        #[expect(clippy::let_underscore_must_use, reason = "the receiver has stopped waiting")]
        let _ = sender.send(read_login_output(stdout));
    });
    let output = receiver.recv_timeout(limit);
    // The shell has either printed everything or run out of time.
    #[expect(clippy::let_underscore_must_use, reason = "the process may have ended")]
    let _ = child.kill();
    #[expect(clippy::let_underscore_must_use, reason = "the process may have ended")]
    let _ = child.wait();
    let bytes = match output {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(error)) => return Err(format!("cannot read the output of {shell}: {error}")),
        Err(_) => return Err(format!("logging in as {} took longer than {} seconds", person.name, limit.as_secs())),
    };
    let mut variables = parse_login_output(&bytes);
    // The shell had no terminal, so its type says nothing about the job's.
    variables.retain(|(name, _)| name != "TERM");
    if variables.is_empty() {
        return Err(format!(
            "the login shell of {} printed no environment; if a profile runs `exec` or `exit`, limit that to \
             interactive shells",
            person.name
        ));
    }
    Ok(variables)
}

/// Reads up to the empty entry that follows the variables. A program that a profile has started in the background may
/// keep the pipe open for much longer.
fn read_login_output(output: impl Read) -> io::Result<Vec<u8>> {
    let mut output = BufReader::new(output.take(BYTES_MAX));
    let mut bytes = Vec::new();
    while !bytes.ends_with(b"\0\0") {
        if output.read_until(0, &mut bytes)? == 0 {
            break;
        }
    }
    Ok(bytes)
}

/// Parses what the login shell has printed. Greetings of its profiles end at the first NUL.
fn parse_login_output(bytes: &[u8]) -> Variables {
    bytes.split(|byte| *byte == 0).skip(1).filter_map(parse_entry).collect()
}

/// Returns a command that runs `shell` as a login shell and prints its environment.
fn login_command(shell: &str, person: &Person) -> Command {
    let name = Path::new(shell).file_name().unwrap_or_default().to_string_lossy();
    let mut command = Command::new(shell);
    // A leading dash in its name makes a shell read the login profiles.
    command
        .arg0(format!("-{name}"))
        .args(["-c", r"printf '\0'; env -0; printf '\0'"])
        .env_clear()
        .env("HOME", &person.home)
        .env("LOGNAME", &person.name)
        .env("USER", &person.name)
        .env("SHELL", shell)
        .env("TERM", "dumb")
        .env("PATH", "/usr/local/bin:/usr/bin:/bin")
        .current_dir(if Path::new(&person.home).is_dir() { &person.home } else { "/" })
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    // Root submits for other users with `--uid`, and must not run their profiles with its own rights.
    if nix::unistd::Uid::current().is_root()
        && let Some((uid, gid)) = people::ids_of(&person.name)
    {
        command.uid(uid).gid(gid);
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This timeout is only reached if the test hangs.
    const GENEROUS_TIMEOUT: Duration = Duration::from_secs(120);

    fn pairs(list: &[(&str, &str)]) -> Variables {
        list.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))).collect()
    }

    #[test]
    fn a_profiles_greeting_is_no_variable() {
        assert_eq!(parse_login_output(b"Welcome\nquota=90%\n\0A=1\0"), pairs(&[("A", "1")]));
    }

    #[test]
    fn a_login_does_not_wait_for_a_program_that_keeps_its_output_open() {
        let output = b"Welcome\n\0A=1\0\0".as_slice().chain(io::repeat(b'x'));
        assert_eq!(read_login_output(output).unwrap(), b"Welcome\n\0A=1\0\0");
    }

    #[test]
    fn entries_are_cut_at_nul() {
        for (bytes, want) in [
            (&b"A=1\0B=two words\0"[..], pairs(&[("A", "1"), ("B", "two words")])),
            (b"A=1=2\nmore", pairs(&[("A", "1=2\nmore")])),
            (b"=1\0none\0\0E=", pairs(&[("E", "")])),
            (b"", Vec::new()),
        ] {
            assert_eq!(split(bytes), want);
        }
    }

    #[test]
    fn a_login_reads_the_profile() {
        let home = tempfile::tempdir().unwrap();
        fs::write(home.path().join(".profile"), "export FROM_PROFILE='a b'\n").unwrap();
        let person = |shell: &str| Person {
            name: "someone".into(),
            home: home.path().to_string_lossy().into_owned(),
            shell: shell.into(),
        };
        let found = of_login(&person("/bin/sh"), GENEROUS_TIMEOUT).unwrap();
        assert!(found.contains(&("FROM_PROFILE".into(), "a b".into())), "{found:?}");
        assert!(of_login(&person("/no/such/shell"), GENEROUS_TIMEOUT).is_err());
        fs::write(home.path().join(".profile"), "exec sleep 600\n").unwrap();
        let error = of_login(&person("/bin/sh"), Duration::from_millis(200)).unwrap_err();
        assert!(error.contains("took longer"), "{error}");
        for profile in ["exec sh\n", "exit 1\n"] {
            fs::write(home.path().join(".profile"), profile).unwrap();
            let error = of_login(&person("/bin/sh"), GENEROUS_TIMEOUT).unwrap_err();
            assert!(error.contains("limit that to interactive shells"), "{profile}: {error}");
        }
        fs::write(home.path().join(".profile"), "case $- in *i*) exec sh;; esac\n").unwrap();
        assert!(of_login(&person("/bin/sh"), GENEROUS_TIMEOUT).is_ok());
    }

    #[test]
    fn root_runs_a_users_profile_as_that_user() {
        let Some((nobody, _)) = people::ids_of("nobody") else { return };
        let home = tempfile::tempdir_in("/tmp").unwrap();
        fs::set_permissions(home.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        fs::write(home.path().join(".profile"), "export RAN_AS=$(id -u)\n").unwrap();
        let person =
            Person { name: "nobody".into(), home: home.path().to_string_lossy().into_owned(), shell: "/bin/sh".into() };
        let caller = nix::unistd::Uid::current();
        let expected = if caller.is_root() { nobody } else { caller.as_raw() };
        let found = of_login(&person, GENEROUS_TIMEOUT).unwrap();
        assert!(found.contains(&("RAN_AS".into(), expected.to_string().into())), "{found:?}");
    }

    #[test]
    fn files_and_open_files() {
        use std::os::fd::AsRawFd;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("env");
        fs::write(&path, b"A=1\0").unwrap();
        assert_eq!(from_file(&path.to_string_lossy()).unwrap(), pairs(&[("A", "1")]));
        let file = fs::File::open(&path).unwrap();
        assert_eq!(from_file(&file.as_raw_fd().to_string()).unwrap(), pairs(&[("A", "1")]));
        assert!(from_file("/no/such/file").is_err());
    }
}
