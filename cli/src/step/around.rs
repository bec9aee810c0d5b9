//! What runs before and after the tasks: programs here, programs beside each task, and a copy of the program itself.

use std::{
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
};

use gpun_compat::step::srun::Options;

use crate::out::complain;

/// Runs a program of the caller's on this machine; its end changes nothing.
pub fn here(name: &str, program: Option<&str>) {
    let Some(program) = program.filter(|program| *program != "none") else { return };
    if let Err(error) = Command::new("/bin/sh").arg("-c").arg(program).status() {
        complain(&format!("srun: error: {name} {program}: {error}"));
    }
}

/// Runs a task between its prolog and its epilog. Lines of the prolog's output are orders, as Slurm has them.
const AROUND: &str = r#"
prolog=$1 epilog=$2
shift 2
if [ -n "$prolog" ]; then
    said=$("$prolog")
    while IFS= read -r line; do
        order=${line%% *} rest=${line#* }
        name=${rest%%=*}
        case $order:$name in
            *:[0-9]* | *:*[!A-Za-z0-9_]* | *:) [ "$order" = print ] && printf '%s\n' "$rest" ;;
            export:*) export "$rest" ;;
            unset:*) unset "$name" ;;
            print:*) printf '%s\n' "$rest" ;;
        esac
    done <<END
$said
END
fi
[ -n "$epilog" ] || exec "$@"
"$@"
status=$?
"$epilog"
[ "$status" -gt 128 ] && kill -"$((status - 128))" $$
exit "$status"
"#;

/// The command of a task, with what runs around it.
pub fn each_task(options: &Options, command: Vec<String>) -> Vec<Vec<u8>> {
    let (prolog, epilog) = (&options.task_prolog, &options.task_epilog);
    let mut all = Vec::new();
    if prolog.is_some() || epilog.is_some() {
        let text = |program: &Option<String>| program.clone().unwrap_or_default();
        all = vec![
            "/bin/sh".to_owned(),
            "-c".to_owned(),
            AROUND.to_owned(),
            "task".to_owned(),
            text(prolog),
            text(epilog),
        ];
    }
    all.into_iter().chain(command).map(String::into_bytes).collect()
}

/// Copies a step's program to the nodes of its job; gives the copy's path.
///
/// # Errors
/// Lines for standard error.
pub fn broadcast(job: u32, is_quiet: bool, command: &[String], to: &str) -> Result<String, String> {
    let program = command.first().map_or("", String::as_str);
    let failed = |said: &str| format!("{said}srun: fatal: Failed to broadcast '{program}'. Step launch aborted.");
    let Some(found) = find(program) else { return Err(failed("")) };
    let name = format!("slurm_bcast_{job}.0");
    let copy = match to {
        "" => std::env::current_dir().unwrap_or_default().join(name).to_string_lossy().into_owned(),
        folder if folder.ends_with('/') => format!("{folder}{name}"),
        path => path.to_owned(),
    };
    let mut sbcast = Command::new("/proc/self/exe");
    sbcast.arg0("sbcast").arg("-f").arg(format!("--jobid={job}")).arg(found).arg(&copy);
    let ran = sbcast.output().map_err(|error| failed(&format!("srun: error: sbcast: {error}\n")))?;
    let said = String::from_utf8_lossy(&ran.stderr).replace("sbcast: ", "srun: ");
    if !ran.status.success() {
        return Err(failed(&said));
    }
    if !said.is_empty() && !is_quiet {
        complain(said.trim_end());
    }
    Ok(copy)
}

/// A program's file, as a shell finds it.
fn find(program: &str) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(PathBuf::from(program));
    }
    let folders = std::env::var_os("PATH")?;
    std::env::split_paths(&folders).map(|folder| folder.join(program)).find(|path| Path::is_file(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prologs_output_is_obeyed() {
        let temp = tempfile::tempdir().unwrap();
        let script = |name: &str, text: &str| {
            use std::os::unix::fs::PermissionsExt;
            let path = temp.path().join(name);
            std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
            path.to_string_lossy().into_owned()
        };
        let prolog = "echo 'export A=b c=d'; echo 'unset GONE'; echo 'print x  y'; echo 'print a=b'; echo 'export 1=2'; echo junk";
        let mut options = Options::default();
        options.task_prolog = Some(script("prolog", prolog));
        options.task_epilog = Some(script("epilog", "echo after $A"));
        let task = "echo \"$A\" ${GONE-gone} $0 $1; exit 3";
        let command = ["sh", "-c", task, "zero", "one two"].map(str::to_owned).to_vec();
        let words: Vec<String> =
            each_task(&options, command).into_iter().map(|word| String::from_utf8(word).unwrap()).collect();
        let ran = Command::new(&words[0]).args(&words[1..]).env("GONE", "there").output().unwrap();
        assert_eq!(String::from_utf8_lossy(&ran.stdout), "x  y\na=b\nb c=d gone zero one two\nafter b c=d\n");
        assert_eq!((ran.status.code(), String::from_utf8_lossy(&ran.stderr).into_owned()), (Some(3), String::new()));
        let plain = ["true".to_owned()].to_vec();
        assert_eq!(each_task(&Options::default(), plain), [b"true".to_vec()]);
    }
}
