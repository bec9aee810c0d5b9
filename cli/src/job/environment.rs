//! Builds the environment that `sbatch` sends with a job: the caller's variables as `--export` selects them, and those
//! that Slurm's sbatch adds. Variables that depend on the allocation are added when the job starts.
//!
//! Source: sbatch(1), and `sacct --env-vars` of Slurm 24.11 for each option.

use std::{ffi::OsString, os::unix::ffi::OsStringExt, path::Path};

use gpun_compat::submit::submission::{Export, Submission};
use gpun_proto::core::spec::GresRequest;

use super::{credentials, login::Variables};
use crate::people::Person;

/// The `PATH` of a job that does not inherit the caller's.
const LOGIN_PATH: &str = "/usr/local/bin:/usr/bin:/bin:/usr/local/games:/usr/games";

/// Tells a job's trainings to compare their steps after the move with those before it.
const REHEARSAL_VARIABLE: &[u8] = b"GPUN_TRAINING_REHEARSAL";

/// For each MPI launcher, the variable with its options for srun, and any that chooses between srun and `ssh`.
const MPI_LAUNCHER_VARIABLES: [(&str, Option<&str>); 4] = [
    ("OMPI_MCA_plm_slurm_args", None),
    ("PRTE_MCA_plm_slurm_args", None),
    ("HYDRA_LAUNCHER_EXTRA_ARGS", Some("HYDRA_BOOTSTRAP")),
    ("I_MPI_HYDRA_BOOTSTRAP_EXEC_EXTRA_ARGS", Some("I_MPI_HYDRA_BOOTSTRAP")),
];

/// The inputs of a job's environment that come from the calling process.
pub struct Caller<'a> {
    /// The caller's own environment.
    pub variables: Vec<(OsString, OsString)>,
    /// The folder in which sbatch was called.
    pub dir: &'a Path,
    /// This machine's name.
    pub host: &'a str,
    /// The environment of a real login, or empty if none was requested. It only supplies variables that are not set
    /// otherwise.
    pub user_env: Variables,
}

/// The name and the value of a variable.
type Variable = (Vec<u8>, Vec<u8>);

/// Returns the job's environment as `NAME=value` entries, each ended by NUL.
///
/// `login` returns the caller's user record. It is only called if the job needs the variables of a login.
pub fn build(submission: &Submission, caller: Caller<'_>, login: impl FnOnce() -> Option<Person>) -> Vec<u8> {
    let is_sealed = submission.spec.is_sealed();
    let may_send_all = !is_sealed || submission.has_export || submission.export_file.is_some();
    let own = caller.variables.into_iter().map(|(name, value)| (name.into_vec(), value.into_vec()));
    let mut variables = submission.export.apply(own.filter(|(name, _)| may_send_all || is_safe_for_sealed_job(name)));
    // The job may have become sealed after the login was read, and a profile may set secrets.
    if !is_sealed || submission.user_env_s.is_some() {
        for (name, value) in caller.user_env {
            set_default(&mut variables, name.as_encoded_bytes(), value.into_vec());
        }
    }
    if (submission.export.needs_login() || is_sealed)
        && !submission.exports_nil()
        && let Some(mut person) = login()
    {
        if is_sealed || person.shell.ends_with(gpun_host::folders::KEY_SHELL) {
            // The job's image may not have the user's shell, and that of a key runs nothing.
            person.shell = "/bin/sh".to_owned();
        }
        add_login_defaults(&person, &mut variables);
    }
    // The variables of `--export-file` are all named by the user.
    if is_sealed && submission.export_file.is_none() {
        withhold(&credentials::password_variables(), submission, &mut variables);
    }
    let added = sbatch_variables(submission, caller.dir, caller.host);
    // The variable of the job that submits this one would give its steps the wrong size.
    variables.retain(|(name, _)| name != b"SLURM_TRES_PER_TASK");
    variables.retain(|(name, _)| !added.iter().any(|(added_name, _)| added_name.as_bytes() == name));
    variables.extend(added.into_iter().map(|(name, value)| (name.as_bytes().to_vec(), value.into_bytes())));
    variables.retain(|(name, _)| name != REHEARSAL_VARIABLE);
    if submission.spec.is_rehearsal {
        variables.push((REHEARSAL_VARIABLE.to_vec(), b"1".to_vec()));
    }
    add_mpi_defaults(&mut variables);
    serialize(&variables)
}

/// Makes MPI launchers start their daemons with srun, unless the user has chosen otherwise.
fn add_mpi_defaults(variables: &mut Vec<Variable>) {
    for (options, choice) in MPI_LAUNCHER_VARIABLES {
        if let Some(choice) = choice {
            set_default(variables, choice.as_bytes(), b"slurm".to_vec());
            if !variables.contains(&(choice.into(), "slurm".into())) {
                continue;
            }
        }
        set_default(variables, options.as_bytes(), b"--external-launcher".to_vec());
    }
}

/// Removes the variables in `secrets`, except those that `--export` lists by name.
pub(crate) fn withhold(secrets: &[String], submission: &Submission, variables: &mut Vec<Variable>) {
    let exported = submission.export_text.as_deref().unwrap_or_default();
    for secret in secrets {
        if !lists(exported, secret) {
            variables.retain(|(name, _)| name != secret.as_bytes());
        }
    }
}

/// Returns true if this value of `--export` names or sets a variable.
pub(super) fn lists(export: &str, name: &str) -> bool {
    export.split(',').any(|part| part.split('=').next() == Some(name))
}

/// Returns the variables that sbatch itself sets. They replace the caller's.
fn sbatch_variables(submission: &Submission, dir: &Path, host: &str) -> Vec<(&'static str, String)> {
    let mut variables = vec![
        ("SLURM_PRIO_PROCESS", "0".to_owned()),
        ("SLURM_SUBMIT_DIR", dir.to_string_lossy().into_owned()),
        ("SLURM_SUBMIT_HOST", host.to_owned()),
    ];
    if let Some(text) = &submission.dependency_text {
        variables.push(("SLURM_JOB_DEPENDENCY", text.clone()));
    }
    // A sealed job needs `--export` for each token, and its steps must still find the programs of its environment.
    let only_adds = submission.spec.is_sealed() && submission.export != Export::parse("NONE");
    if let Some(text) = submission.export_text.as_ref().filter(|_| !only_adds) {
        variables.push(("SLURM_EXPORT_ENV", text.clone()));
    }
    if (submission.export_text.is_some() && !submission.exports_nil()) || submission.user_env_s.is_some() {
        variables.push(("SLURM_GET_USER_ENV", "1".to_owned()));
    }
    if let Some(tres) = tres_per_task(submission.spec.cpus_per_task, &submission.spec.gres_per_task) {
        variables.push(("SLURM_TRES_PER_TASK", tres));
    }
    variables.extend(submission.told.iter().cloned());
    variables
}

/// Joins variables into NUL-terminated entries. A variable that contains a NUL itself is left out.
fn serialize(variables: &[Variable]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(variables.iter().map(|(name, value)| name.len() + value.len() + 2).sum());
    for (name, value) in variables {
        if name.contains(&0) || value.contains(&0) {
            continue;
        }
        bytes.extend_from_slice(name);
        bytes.push(b'=');
        bytes.extend_from_slice(value);
        bytes.push(0);
    }
    bytes
}

/// Returns whether a sealed job gets a variable without `--export`. Other variables may hold secrets, which the root
/// user of another lab's machine could read.
fn is_safe_for_sealed_job(name: &[u8]) -> bool {
    (name.starts_with(b"SLURM_") && name != b"SLURM_JWT")
        || name.starts_with(b"LC_")
        || matches!(name, b"LANG" | b"LANGUAGE" | b"TERM" | b"TZ")
}

/// Returns the value of `SLURM_TRES_PER_TASK`, such as `cpu=2,gres/gpu:a100=1`, or `None` if nothing is requested for
/// each task.
pub(crate) fn tres_per_task(cpus_per_task: Option<u32>, gres_per_task: &[GresRequest]) -> Option<String> {
    let mut parts = Vec::new();
    if let Some(cpus) = cpus_per_task {
        parts.push(format!("cpu={cpus}"));
    }
    for GresRequest { name, kind, count, .. } in gres_per_task {
        parts.push(match kind {
            Some(kind) => format!("gres/{name}:{kind}={count}"),
            None => format!("gres/{name}={count}"),
        });
    }
    if parts.is_empty() { None } else { Some(parts.join(",")) }
}

/// Adds a variable unless it is set already.
fn set_default(variables: &mut Vec<Variable>, name: &[u8], value: Vec<u8>) {
    if !variables.iter().any(|(existing, _)| existing == name) {
        variables.push((name.to_vec(), value));
    }
}

/// Adds those variables of a login that are not set yet.
fn add_login_defaults(person: &Person, variables: &mut Vec<Variable>) {
    let defaults = [
        ("HOME", person.home.clone()),
        ("LOGNAME", person.name.clone()),
        ("MAIL", format!("/var/mail/{}", person.name)),
        ("PATH", LOGIN_PATH.to_owned()),
        ("SHELL", person.shell.clone()),
        ("SHLVL", "1".to_owned()),
        ("USER", person.name.clone()),
    ];
    for (name, value) in defaults {
        set_default(variables, name.as_bytes(), value.into_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: [(&str, &str); 5] =
        [("FOO", "1"), ("PATH", "/x"), ("SLURM_JOB_ID", "5"), ("SLURM_SUBMIT_DIR", "/old"), ("SBATCH_X", "1")];

    fn build_entries(export: Option<&str>, change: impl FnOnce(&mut Submission)) -> Vec<String> {
        let mut submission = Submission::default();
        if let Some(text) = export {
            submission.export = Export::parse(text);
            submission.has_export = true;
            submission.export_text = (text != "ALL").then(|| text.to_owned());
        }
        change(&mut submission);
        let variables = OWN.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let person = Person { name: "alice".into(), home: "/home/alice".into(), shell: "/bin/sh".into() };
        let bytes =
            build(&submission, Caller { variables, dir: Path::new("/w"), host: "vm", user_env: Vec::new() }, || {
                Some(person)
            });
        let text = String::from_utf8(bytes).unwrap();
        text.split_terminator('\0')
            .filter(|v| {
                !MPI_LAUNCHER_VARIABLES
                    .iter()
                    .any(|(n, choice)| v.starts_with(n) || choice.is_some_and(|n| v.starts_with(n)))
            })
            .map(str::to_owned)
            .collect()
    }

    #[test]
    fn export_decides_what_goes_along() {
        let ours = ["SLURM_PRIO_PROCESS=0", "SLURM_SUBMIT_DIR=/w", "SLURM_SUBMIT_HOST=vm"];
        let login =
            ["HOME=/home/alice", "LOGNAME=alice", "MAIL=/var/mail/alice", "SHELL=/bin/sh", "SHLVL=1", "USER=alice"];
        let path = format!("PATH={LOGIN_PATH}");
        let none = ["SLURM_EXPORT_ENV=NONE", "SLURM_GET_USER_ENV=1"];
        let all = [&["FOO=1", "PATH=/x", "SLURM_JOB_ID=5", "SBATCH_X=1"], &ours[..]].concat();
        let rows: [(Option<&str>, Vec<&str>); 6] = [
            (None, all.clone()),
            (Some("ALL"), all.clone()),
            (Some("NONE"), [&["SLURM_JOB_ID=5", &path], &login[..], &ours, &none].concat()),
            (Some("NIL"), [&["SLURM_JOB_ID=5"], &ours[..], &["SLURM_EXPORT_ENV=NIL"]].concat()),
            (
                Some("FOO,A=2"),
                [&["FOO=1", "SLURM_JOB_ID=5", "A=2", &path], &login[..], &ours, &["SLURM_EXPORT_ENV=FOO,A=2", none[1]]]
                    .concat(),
            ),
            (
                Some("ALL,FOO=3"),
                [
                    &["FOO=3", "PATH=/x", "SLURM_JOB_ID=5", "SBATCH_X=1"],
                    &ours[..],
                    &["SLURM_EXPORT_ENV=ALL,FOO=3", none[1]],
                ]
                .concat(),
            ),
        ];
        for (export, mut expected) in rows {
            let mut got = build_entries(export, |_| {});
            got.sort();
            expected.sort_unstable();
            assert_eq!(got, expected, "{export:?}");
        }
    }

    #[test]
    fn a_dependency_is_sent_as_it_was_typed() {
        let got = build_entries(None, |submission| submission.dependency_text = Some("7".to_owned()));
        assert!(got.contains(&"SLURM_JOB_DEPENDENCY=7".to_owned()));
    }

    #[test]
    fn a_sealed_job_gets_the_callers_variables_only_with_export() {
        for (export, is_sent) in [(None, false), (Some("ALL"), true), (Some("ALL,A=1"), true), (Some("A=1"), false)] {
            let got = build_entries(export, |submission| submission.spec.workspace = Some(Box::default()));
            assert_eq!(got.contains(&"FOO=1".to_owned()), is_sent, "{export:?}");
        }
    }

    #[test]
    fn a_job_without_the_callers_variables_gets_those_of_a_login_unless_it_is_sealed() {
        for (is_sealed, path) in [(false, "/opt/site/bin"), (true, LOGIN_PATH)] {
            let mut submission = Submission::default();
            submission.export = Export::parse("NONE");
            submission.spec.workspace = is_sealed.then(Box::default);
            let user_env = vec![("PATH".into(), "/opt/site/bin".into())];
            let caller = Caller { variables: Vec::new(), dir: Path::new("/w"), host: "vm", user_env };
            let person = Person { name: "alice".into(), home: "/home/alice".into(), shell: "/bin/sh".into() };
            let text = String::from_utf8(build(&submission, caller, || Some(person))).unwrap();
            assert!(text.split('\0').any(|variable| variable == format!("PATH={path}")), "{text}");
        }
    }

    #[test]
    fn a_password_is_exported_only_by_its_name() {
        let rows = [
            (None, false),
            (Some("ALL,A=1"), false),
            (Some("ALL,KEYS,A=KEY"), false),
            (Some("KEY"), true),
            (Some("ALL,KEY"), true),
            (Some("ALL,KEY=other"), true),
        ];
        for (export, is_kept) in rows {
            let mut submission = Submission::default();
            submission.export_text = export.map(str::to_owned);
            let mut variables = vec![(b"A".to_vec(), Vec::new()), (b"KEY".to_vec(), Vec::new())];
            withhold(&["KEY".to_owned()], &submission, &mut variables);
            assert_eq!(variables.len(), 1 + usize::from(is_kept), "{export:?}");
        }
    }

    #[test]
    fn options_are_told() {
        let got = build_entries(None, |submission| {
            submission.spec.cpus_per_task = Some(2);
            submission.told = vec![("SLURM_GPUS_PER_NODE", "a100:2".to_owned())];
        });
        assert!(got.contains(&"SLURM_TRES_PER_TASK=cpu=2".to_owned()), "{got:?}");
        assert!(got.contains(&"SLURM_GPUS_PER_NODE=a100:2".to_owned()), "{got:?}");
    }

    #[test]
    fn a_variable_that_is_not_utf8_passes_through() {
        let submission = Submission::default();
        let variables = vec![(OsString::from_vec(b"X".to_vec()), OsString::from_vec(vec![0xff, b'=', 0xfe]))];
        let bytes =
            build(&submission, Caller { variables, dir: Path::new("/"), host: "h", user_env: Vec::new() }, || None);
        assert!(bytes.starts_with(b"X=\xff=\xfe\0"));
    }
}
