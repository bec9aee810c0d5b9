//! Activates a sealed job's conda or virtual environment, whose folder is one of its data folders.
//!
//! The node sets the variables. Conda's packages also bring scripts, which must run inside the container: a generated
//! task prolog sources them before the script, before each task that has not inherited their effect, and before the SSH
//! server.
//!
//! Only the scripts' changes to variables count, and a value ends at its first line break. They need `/bin/sh` and
//! `env` in the image. The variables that conda declares override those of `--export`.

use std::io;
use std::path::Path;

use gpun_init::ACTIVATED_VARIABLE;

use gpund_store::data::{Cache, trees};

use super::conda_variables;
use crate::container::image_files::ImageFiles;
use crate::launch::folder::JobDir;
use crate::launch::project::{ACTIVATION_SCRIPT, Environment};
use crate::launch::spec::LaunchSpec;
use crate::sys::Sys;
use crate::sys::text::RawText;

const ACTIVATION_TEXT: &str = include_str!("activate.sh");

/// A login shell reads this file after `/etc/profile`, which in many images replaces `PATH`.
const PROFILE_FILE: &str = "/etc/profile.d/zz-gpun-environment.sh";

/// Sets the variables of the job's environment, if it has one, in `env`. That must have a `PATH`.
pub(in crate::container) fn activate(spec: &LaunchSpec, env: &mut Vec<RawText>) {
    remove_variable(env, gpun_proto::SUBSTITUTES_VARIABLE);
    let Some(environment) = spec.environment() else { return };
    if let Environment::Conda(prefix) = environment
        && let Some(folder) = spec.data_folders().iter().find(|folder| folder.path == Path::new(prefix))
    {
        let root = Cache::of_job(spec).tree_folder(folder.list()).join(trees::ROOT);
        for (name, value) in conda_variables::read(&root) {
            remove_variable(env, &name);
            env.push(format!("{name}={value}").into());
        }
    }
    set_variables(environment, env);
}

fn remove_variable(env: &mut Vec<RawText>, name: &str) {
    let start = format!("{name}=");
    env.retain(|entry| !entry.0.starts_with(start.as_bytes()));
}

/// Returns the variable that names the environment's folder, and that folder.
fn prefix_variable(environment: &Environment) -> (&'static str, &str) {
    match environment {
        Environment::Conda(path) => ("CONDA_PREFIX", path),
        Environment::Venv(path) => ("VIRTUAL_ENV", path),
    }
}

fn set_variables(environment: &Environment, env: &mut Vec<RawText>) {
    let (variable, prefix) = prefix_variable(environment);
    let bin = format!("{prefix}/bin");
    let mut path = format!("PATH={bin}").into_bytes();
    let earlier = env.iter().rev().find_map(|entry| entry.0.strip_prefix(b"PATH=")).unwrap_or_default();
    for folder in earlier.split(|byte| *byte == b':').filter(|folder| *folder != bin.as_bytes()) {
        path.push(b':');
        path.extend_from_slice(folder);
    }
    // With `PYTHONHOME`, Python would look for its library outside the environment.
    for name in ["PATH", variable, "PYTHONHOME", ACTIVATED_VARIABLE] {
        remove_variable(env, name);
    }
    env.push(RawText(path));
    env.push(format!("{variable}={prefix}").into());
}

/// Writes the task prolog of a job with a conda environment into its run folder.
pub(in crate::container) fn write_activation_script(sys: &dyn Sys, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    if !spec.has_conda_environment() {
        return Ok(());
    }
    sys.create(&dir.run().join(ACTIVATION_SCRIPT), ACTIVATION_TEXT.as_bytes(), 0o555, None)
}

/// Adds the file to a sealed job's image with which login shells keep Slurm's commands in `PATH`, and the environment's
/// programs first.
pub(in crate::container) fn add_to_profile(files: &ImageFiles, spec: &LaunchSpec) -> io::Result<()> {
    if spec.sealed.is_none() && spec.environment().is_none() {
        return Ok(());
    }
    let commands = format!("{}/bin", gpun_proto::SEALED_DIR);
    let mut text = format!("case \":$PATH:\" in *:{commands}:*) ;; *) PATH=\"$PATH:{commands}\" ;; esac\n");
    if let Some((variable, _)) = spec.environment().map(prefix_variable) {
        text += &format!(
            "if [ -n \"${{{variable}:-}}\" ] && [ \"${{PATH%%:*}}\" != \"${variable}/bin\" ]; then\n    \
             PATH=\"${variable}/bin:$PATH\"\nfi\n"
        );
    }
    files.put_file(Path::new(PROFILE_FILE), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;

    #[test]
    fn the_environments_programs_come_first_and_its_variable_is_set() {
        let venv = Environment::Venv("/p/.venv".to_owned());
        let conda = Environment::Conda("/c".to_owned());
        let rows = [
            (&venv, "A=1 PATH=/bin PYTHONHOME=/x", "A=1 PATH=/p/.venv/bin:/bin VIRTUAL_ENV=/p/.venv"),
            (&venv, "VIRTUAL_ENV=/old PATH=/a:/p/.venv/bin:/b", "PATH=/p/.venv/bin:/a:/b VIRTUAL_ENV=/p/.venv"),
            (&conda, "PATH=/bin GPUN_ACTIVATED=1 PATHS=x", "PATHS=x PATH=/c/bin:/bin CONDA_PREFIX=/c"),
        ];
        for (environment, before, after) in rows {
            let mut env: Vec<RawText> = before.split(' ').map(RawText::from).collect();
            set_variables(environment, &mut env);
            assert_eq!(env.iter().map(RawText::lossy).collect::<Vec<_>>().join(" "), after);
        }
    }

    /// Runs the prolog for the environment at `prefix`, with this value of the mark. Returns its lines, sorted.
    fn printed_by_prolog(prefix: &Path, mark: &str) -> Vec<String> {
        let prolog = prefix.join(ACTIVATION_SCRIPT);
        fs::write(&prolog, ACTIVATION_TEXT).unwrap();
        let mut command = Command::new("/bin/sh");
        command.arg(&prolog).env_clear().env("CONDA_PREFIX", prefix).env(ACTIVATED_VARIABLE, mark);
        command.envs([("PATH", "/usr/bin:/bin"), ("OLD", "1"), ("KEPT", "k"), ("LINES_OF", "a\nexport B=1")]);
        let ran = command.output().unwrap();
        assert!(ran.status.success(), "{ran:?}");
        let mut lines: Vec<String> = String::from_utf8_lossy(&ran.stdout).lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    #[test]
    fn the_prolog_prints_what_condas_scripts_change_and_does_so_once() {
        let prefix = tempfile::tempdir().unwrap();
        let scripts = prefix.path().join("etc/conda/activate.d");
        fs::create_dir_all(&scripts).unwrap();
        fs::write(scripts.join("a.sh"), "set -u; echo export NOISE=1; export NEW='a b=c'; unset OLD; false").unwrap();
        fs::write(scripts.join("b.sh"), "export KEPT=$KEPT:$NEW").unwrap();
        let changes = ["export GPUN_ACTIVATED=1", "export KEPT=k:a b=c", "export NEW=a b=c", "unset OLD"];
        assert_eq!(printed_by_prolog(prefix.path(), ""), changes);
        assert_eq!(printed_by_prolog(prefix.path(), "1"), [""; 0]);
    }
}
