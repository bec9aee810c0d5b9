//! Work around the tasks: srun's prolog and epilog, each task's prolog and epilog, and the copy of the program that
//! `--bcast` asks for.

use std::{
    io,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::{Path, PathBuf},
    process::Command,
};

use gpun_compat::step::srun::Options;
use nix::unistd::{AccessFlags, access};

use super::{signals, variables};
use crate::out::complain;

/// The longest that a task's epilog may run, in seconds. Slurm too kills it after a few seconds.
const TASK_EPILOG_MAX_S: &str = "5";

/// The surroundings of `--prolog` and `--epilog`, which run on this machine once the job has nodes.
pub(super) struct LocalHooks<'a> {
    pub job: u32,
    /// The variables of a job that was allocated for the step. Those of an existing job are inherited.
    pub job_environment: Vec<Vec<u8>>,
    /// The step's program and its arguments, which a hook gets as its arguments.
    pub command: &'a [String],
}

impl LocalHooks<'_> {
    /// Runs the prolog. The error is the text for standard error, and means that the step must not start.
    ///
    /// As in Slurm, only the failure of an executable file aborts the step.
    pub(super) fn run_prolog(&self, program: Option<&str>) -> Result<(), String> {
        match self.run("prolog_srun", program) {
            Ok(0) => Ok(()),
            Ok(code) if program.and_then(hook_file).is_some() => {
                Err(format!("srun: error: srun prolog failed rc = {code}. Aborting step."))
            }
            Ok(code) => {
                complain(&format!("srun: error: srun prolog failed rc = {code}"));
                Ok(())
            }
            Err(error) => Err(format!("srun: error: cannot run the prolog: {error}")),
        }
    }

    pub(super) fn run_epilog(&self, program: Option<&str>) {
        match self.run("epilog_srun", program) {
            Ok(0) => {}
            Ok(code) => complain(&format!("srun: error: srun epilog failed status={code}")),
            Err(error) => complain(&format!("srun: error: cannot run the epilog: {error}")),
        }
    }

    /// Returns the hook's status as a shell reports it, or 0 if there is no hook.
    fn run(&self, context: &str, program: Option<&str>) -> io::Result<i32> {
        let Some(program) = program.filter(|program| *program != "none") else { return Ok(0) };
        crate::confined::check_local_program()?;
        let mut hook = Command::new("/bin/sh");
        match hook_file(program) {
            Some(file) => hook.args(["-c", r#""$0" "$@""#]).arg(file),
            None => hook.args(["-c", program, "sh"]),
        };
        hook.args(self.command);
        hook.envs(variables::for_salloc_command(&self.job_environment));
        hook.env("SLURM_JOB_ID", self.job.to_string()).env("SLURM_SCRIPT_CONTEXT", context);
        let status = signals::spawn_unblocked(&mut hook)?.wait()?;
        Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)))
    }
}

/// Returns the executable file that the value of `--prolog` or `--epilog` names. Any other value is a shell's command
/// line.
fn hook_file(value: &str) -> Option<PathBuf> {
    let path = Path::new(".").join(value);
    is_executable_file(&path).then_some(path)
}

/// A shell script that runs a task between its prolog and its epilog. As in Slurm, the prolog can print lines that
/// begin with `export`, `unset` or `print` to change the task's environment or to add to its output.
///
/// With an epilog the shell stays. It then outlives the signals for the task's process group, and does not wait for the
/// epilog beyond a limit. What is left of that ends with the step. An image without `sleep` has no limit. At the end
/// the shell repeats the signal that has ended the program, but none that would only stop it.
const TASK_WRAPPER: &str = r#"
prolog=$1 epilog=$2 epilog_max_s=$3
shift 3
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
trap : HUP INT QUIT TERM USR1 USR2 ALRM
"$@"
status=$?
trap - HUP INT QUIT TERM USR1 USR2 ALRM
if command -v sleep >/dev/null; then
    (trap '' HUP TERM USR1 USR2 ALRM; exec sleep "$epilog_max_s") >/dev/null 2>&1 &
    timer=$!
    { "$epilog"; kill -9 "$timer" 2>/dev/null; } &
    if wait "$timer" 2>/dev/null; then
        echo "srun: error: the task's epilog did not end within $epilog_max_s seconds" >&2
    fi
else
    "$epilog"
fi
case $status in
129 | 13? | 14[0-4] | 15[2-5789]) kill -"$((status - 128))" $$ ;;
esac
exit "$status"
"#;

/// Returns the argv of a task: `command`, wrapped in [`TASK_WRAPPER`] if there is a task prolog or epilog.
pub(crate) fn task_argv(options: &Options, command: Vec<String>) -> Vec<Vec<u8>> {
    let mut argv = Vec::new();
    if options.task_prolog.is_some() || options.task_epilog.is_some() {
        let prolog = options.task_prolog.as_deref().unwrap_or_default();
        let epilog = options.task_epilog.as_deref().unwrap_or_default();
        argv.extend(["/bin/sh", "-c", TASK_WRAPPER, "task", prolog, epilog, TASK_EPILOG_MAX_S].map(Vec::from));
    }
    argv.extend(command.into_iter().map(String::into_bytes));
    argv
}

/// Copies the program of `command` to the job's nodes with `sbcast`, and returns the path of the copy.
///
/// `destination` is the value of `--bcast`: a path, a folder that ends with `/`, or empty for the current folder. The
/// error is the text for standard error.
pub(crate) fn broadcast_program(
    job: u32,
    part: usize,
    is_quiet: bool,
    command: &[String],
    destination: &str,
) -> Result<String, String> {
    let program = command.first().map_or("", String::as_str);
    let fatal_line = format!("srun: fatal: Failed to broadcast '{program}'. Step launch aborted.");
    crate::confined::check_local_program().map_err(|error| format!("srun: error: --bcast: {error}"))?;
    let Some(source) = find_in_path(program) else { return Err(fatal_line) };
    let default_name = format!("slurm_bcast_{job}.{part}");
    let copy = match destination {
        "" => std::env::current_dir().unwrap_or_default().join(default_name).to_string_lossy().into_owned(),
        folder if folder.ends_with('/') => format!("{folder}{default_name}"),
        path => path.to_owned(),
    };
    // `sbcast` replaces its standard input with the file, so it needs a process of its own. `arg0` selects the command.
    let mut sbcast = Command::new("/proc/self/exe");
    sbcast.arg0("sbcast").arg("-f").arg(format!("--jobid={job}")).arg(source).arg(&copy);
    let output = sbcast.output().map_err(|error| format!("srun: error: sbcast: {error}\n{fatal_line}"))?;
    let messages = String::from_utf8_lossy(&output.stderr).replace("sbcast: ", "srun: ");
    if !output.status.success() {
        return Err(format!("{messages}{fatal_line}"));
    }
    if !messages.is_empty() && !is_quiet {
        complain(messages.trim_end());
    }
    Ok(copy)
}

/// Returns whether `program` names a file on this machine that the caller may execute.
pub(super) fn is_executable(program: &str) -> bool {
    find_in_path(program).is_some_and(|path| is_executable_file(&path))
}

fn is_executable_file(path: &Path) -> bool {
    path.is_file() && access(path, AccessFlags::X_OK).is_ok()
}

/// Finds a program's file as a shell does: a name without a slash is looked up in `PATH`.
fn find_in_path(program: &str) -> Option<PathBuf> {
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
    fn a_local_prolog_sees_its_job_and_can_abort_the_step() {
        let command = ["train".to_owned()];
        let hooks = LocalHooks { job: 7, job_environment: vec![b"SLURM_NNODES=2".to_vec()], command: &command };
        let check = r#"[ "$SLURM_JOB_ID $SLURM_NNODES $SLURM_SCRIPT_CONTEXT $1" = "7 2 prolog_srun train" ]"#;
        assert_eq!(hooks.run("prolog_srun", Some(check)).unwrap(), 0);
        for program in [None, Some("none"), Some("/bin/true"), Some("exit 3"), Some("/no/such/prolog")] {
            assert_eq!(hooks.run_prolog(program), Ok(()), "{program:?}");
        }
        let failure = "srun: error: srun prolog failed rc = 1. Aborting step.";
        assert_eq!(hooks.run_prolog(Some("/bin/false")), Err(failure.to_owned()));
    }

    #[test]
    fn a_task_with_an_epilog_ends_as_its_program_did() {
        let mut options = Options::default();
        options.task_epilog = Some("true".to_owned());
        // A shell reports 147 for SIGSTOP too.
        let rows = [("exit 147", Some(147), None), ("exit 255", Some(255), None), ("kill $$", None, Some(15))];
        for (script, code, signal) in rows {
            let argv = task_argv(&options, ["sh", "-c", script].map(str::to_owned).to_vec());
            let words = argv.into_iter().skip(1).map(|word| String::from_utf8(word).unwrap());
            let status = Command::new("/bin/sh").args(words).output().unwrap().status;
            assert_eq!((status.code(), status.signal()), (code, signal), "{script}");
        }
    }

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
            task_argv(&options, command).into_iter().map(|word| String::from_utf8(word).unwrap()).collect();
        let ran = Command::new(&words[0]).args(&words[1..]).env("GONE", "there").output().unwrap();
        assert_eq!(String::from_utf8_lossy(&ran.stdout), "x  y\na=b\nb c=d gone zero one two\nafter b c=d\n");
        assert_eq!((ran.status.code(), String::from_utf8_lossy(&ran.stderr).into_owned()), (Some(3), String::new()));
        let plain = ["true".to_owned()].to_vec();
        assert_eq!(task_argv(&Options::default(), plain), [b"true".to_vec()]);
    }
}
