//! The folders and variables of a job with `--checkpoint=training`.

use std::path::{Path, PathBuf};

use gpun_depot::training::TRAINING_FOLDER;
use gpun_init::RUN_DIR;
use gpun_node::training::AwaitedFit;
use gpun_proto::pb;
use gpund_sys::text::RawText;
use serde::{Deserialize, Serialize};

use super::spec::{LaunchSpec, Root};

/// The folder in the run folder through which the node and the job's ranks talk.
pub const CONTROL_DIR: &str = "training";
/// The file in the control directory that holds the node's request.
pub const REQUEST: &str = "request";
/// The folder in the control directory into which the ranks write.
pub const REPORTS: &str = "reports";
/// The folder in the control directory whose files the node copies to the state folder when the job has ended.
pub const SPOOL: &str = "spool";
/// The file in the control directory that says how many bytes [`SPOOL`] may hold.
pub const SPOOL_ROOM: &str = "spool-room";
/// The file in the control directory that says how many bytes a sealed job's state folder may hold.
pub const STATE_ROOM: &str = "state-room";
/// The folder in the run folder that holds the Python package.
pub const PYTHON: &str = "python";
/// The folder in the run folder at which an image gets the job's state folder, if it has it nowhere else.
pub const SAVES: &str = "saves";
/// The file in the run folder that tells the ranks which folders outlive the container.
pub const FOLDER_LIST: &str = "training-folders";

const CONTROL_DIR_VARIABLE: &str = "GPUN_TRAINING_DOOR";
const STATE_VARIABLE: &str = "GPUN_TRAINING_STATE";
const SEED_VARIABLE: &str = "GPUN_TRAINING_SEED";
const BEST_VARIABLE: &str = "GPUN_TRAINING_BEST";
const ORIGIN_VARIABLE: &str = "GPUN_TRAINING_JOB";
const HASH_SEED_VARIABLE: &str = "PYTHONHASHSEED";
const PATH_VARIABLE: &str = "PYTHONPATH";
const RESTARTS_VARIABLE: &str = "SLURM_RESTART_COUNT";

/// The settings of a job's trainings.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrainingSpec {
    /// The seed of programs that set none.
    pub seed: u32,
    /// The absolute path of the folder into which the job saves.
    pub state: RawText,
    /// The user has named `state`, so it is never removed.
    pub is_named: bool,
    /// The job has `--checkpoint=best`. It may run no training, so it must start even if none could be saved.
    pub is_best: bool,
    /// The job that began the saves, if this one has taken them over.
    pub origin: Option<u32>,
    /// Earlier runs have left saves.
    pub has_saves: bool,
    pub awaited_fit: Option<AwaitedFit>,
}

impl TrainingSpec {
    /// Derives the settings from a job's launch and environment.
    ///
    /// A job that another such job has submitted has inherited that job's folder and seed. They are removed from `env`.
    pub fn new(wanted: &pb::Training, work_dir: &Path, env: &mut Vec<RawText>) -> Self {
        if value_of(env, CONTROL_DIR_VARIABLE).is_some() {
            remove_inherited(env);
        }
        let named = value_of(env, STATE_VARIABLE).filter(|value| !value.0.is_empty());
        let state = match &named {
            Some(named) => work_dir.join(named.as_path()),
            None => work_dir.join(TRAINING_FOLDER).join(wanted.job_id.to_string()),
        };
        let state = RawText::from(state.as_path());
        set(env, STATE_VARIABLE, &state.0);
        Self {
            seed: wanted.seed,
            state,
            is_named: named.is_some(),
            is_best: wanted.is_best,
            origin: wanted.is_taken_over.then_some(wanted.job_id),
            has_saves: wanted.has_saves,
            awaited_fit: wanted.awaits_fit.then(|| wanted.awaited_fit.map_or(AwaitedFit::Any, AwaitedFit::Named)),
        }
    }
}

fn remove_inherited(env: &mut Vec<RawText>) {
    if value_of(env, STATE_VARIABLE).is_some_and(|state| is_chosen_by_node(state.as_path())) {
        remove(env, STATE_VARIABLE);
    }
    if value_of(env, HASH_SEED_VARIABLE) == value_of(env, SEED_VARIABLE) {
        remove(env, HASH_SEED_VARIABLE);
    }
}

fn is_chosen_by_node(state: &Path) -> bool {
    state == in_container(SAVES) || state.parent().is_some_and(|parent| parent.ends_with(TRAINING_FOLDER))
}

impl LaunchSpec {
    /// Returns true if the container gets the job's state folder at [`SAVES`]. Without that, a job in an image would
    /// save into the image's writable layer, which its next attempt lacks.
    pub fn mounts_training_folder(&self) -> bool {
        if !matches!(self.root, Root::Image(_)) || self.sealed.is_some() {
            return false;
        }
        let Some(training) = &self.training else { return false };
        let state = training.state.as_path();
        let holder = self.mounts.iter().rfind(|mount| state.starts_with(mount.target.as_path()));
        let has_it = holder.is_some_and(|mount| mount.source == mount.target && !mount.read_only);
        // A folder outside the working folder is named by its path in the container.
        let work_dir = self.work_dir.as_path();
        !has_it && work_dir.parent().is_some() && state.starts_with(work_dir)
    }

    /// Returns the path that the job's state folder has in the container, if the job has the option.
    pub fn training_folder_in_container(&self) -> Option<PathBuf> {
        let training = self.training.as_ref()?;
        Some(if self.mounts_training_folder() { in_container(SAVES) } else { training.state.as_path().to_owned() })
    }

    /// Completes the environment of the script or of a task. It stays as it is unless the job has the option.
    ///
    /// A task has usually inherited the variables from the script, whose own changes to the state folder are kept.
    pub fn add_training_variables(&self, env: &mut Vec<RawText>) {
        let Some(training) = &self.training else { return };
        let mounted = RawText::from(in_container(SAVES).as_path());
        let is_the_jobs = value_of(env, STATE_VARIABLE)
            .is_none_or(|state| state.0.is_empty() || state == training.state || state == mounted);
        if is_the_jobs && let Some(state) = self.training_folder_in_container() {
            set(env, STATE_VARIABLE, state.as_os_str().as_encoded_bytes());
        }
        let seed = training.seed.to_string();
        set(env, CONTROL_DIR_VARIABLE, in_container(CONTROL_DIR).as_os_str().as_encoded_bytes());
        set(env, SEED_VARIABLE, seed.as_bytes());
        remove(env, BEST_VARIABLE);
        if training.is_best {
            set(env, BEST_VARIABLE, b"1");
        }
        if value_of(env, HASH_SEED_VARIABLE).is_none_or(|value| value.0.is_empty()) {
            set(env, HASH_SEED_VARIABLE, seed.as_bytes());
        }
        match training.origin {
            Some(origin) => set(env, ORIGIN_VARIABLE, origin.to_string().as_bytes()),
            None => remove(env, ORIGIN_VARIABLE),
        }
        add_package_to_path(env);
    }
}

pub(crate) fn add_package_to_path(env: &mut Vec<RawText>) {
    let python_path = with_package_first(value_of(env, PATH_VARIABLE));
    set(env, PATH_VARIABLE, &python_path);
}

/// Returns the path in the container of an entry of the run folder.
pub fn in_container(name: &str) -> PathBuf {
    Path::new(RUN_DIR).join(name)
}

/// Returns the state folder that an environment names, if that is an absolute path.
pub fn state_folder_in(env: &[RawText]) -> Option<PathBuf> {
    let state = value_of(env, STATE_VARIABLE)?;
    state.as_path().is_absolute().then(|| state.as_path().to_owned())
}

/// Returns true for the environment of a script that starts again.
pub fn has_run_before(env: &[RawText]) -> bool {
    value_of(env, RESTARTS_VARIABLE).is_some()
}

/// An empty entry stands for the current folder, so none is added or dropped.
fn with_package_first(python_path: Option<RawText>) -> Vec<u8> {
    let package = in_container(PYTHON);
    let package = package.as_os_str().as_encoded_bytes();
    let mut folders = vec![package];
    if let Some(path) = &python_path
        && !path.0.is_empty()
    {
        folders.extend(path.0.split(|byte| *byte == b':').filter(|folder| *folder != package));
    }
    folders.join(&b':')
}

fn value_in<'a>(entry: &'a RawText, name: &str) -> Option<&'a [u8]> {
    entry.0.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
}

pub(crate) fn value_of(env: &[RawText], name: &str) -> Option<RawText> {
    env.iter().rev().find_map(|entry| value_in(entry, name)).map(|value| RawText(value.to_vec()))
}

pub(crate) fn remove(env: &mut Vec<RawText>, name: &str) {
    env.retain(|entry| value_in(entry, name).is_none());
}

pub(crate) fn set(env: &mut Vec<RawText>, name: &str, value: &[u8]) {
    remove(env, name);
    env.push(RawText([name.as_bytes(), b"=", value].concat()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{ImageRoot, Mount};
    use crate::testing::spec;

    fn entries(text: &str) -> Vec<RawText> {
        text.split_whitespace().map(RawText::from).collect()
    }

    fn job(env: &str) -> LaunchSpec {
        let mut env = entries(env);
        let training = Some(TrainingSpec::new(
            &pb::Training { job_id: 7, seed: 42, ..Default::default() },
            Path::new("/w"),
            &mut env,
        ));
        LaunchSpec { work_dir: "/w".into(), env, training, ..spec() }
    }

    /// Returns the state folder, the hash seed and Python's path.
    fn completed(spec: &LaunchSpec, mut env: Vec<RawText>) -> [String; 3] {
        spec.add_training_variables(&mut env);
        assert_eq!(value_of(&env, CONTROL_DIR_VARIABLE), Some("/.gpun/training".into()));
        assert_eq!(value_of(&env, SEED_VARIABLE), Some("42".into()));
        [STATE_VARIABLE, HASH_SEED_VARIABLE, PATH_VARIABLE].map(|name| value_of(&env, name).unwrap().lossy())
    }

    #[test]
    fn the_script_gets_the_variables_and_keeps_the_users_own() {
        let inherited = "GPUN_TRAINING_DOOR=/.gpun/training GPUN_TRAINING_STATE=/w/.gpun-training/6 \
            GPUN_TRAINING_SEED=9 PYTHONHASHSEED=9 PYTHONPATH=/.gpun/python";
        let from_image = "GPUN_TRAINING_DOOR=/.gpun/training GPUN_TRAINING_STATE=/.gpun/saves";
        let rows = [
            ("", false, ["/w/.gpun-training/7", "42", "/.gpun/python"]),
            ("PYTHONPATH=src: PYTHONHASHSEED=0", false, ["/w/.gpun-training/7", "0", "/.gpun/python:src:"]),
            ("GPUN_TRAINING_STATE=.gpun-training/6 PYTHONPATH=", true, ["/w/.gpun-training/6", "42", "/.gpun/python"]),
            ("GPUN_TRAINING_STATE=/saves", true, ["/saves", "42", "/.gpun/python"]),
            (inherited, false, ["/w/.gpun-training/7", "42", "/.gpun/python"]),
            (from_image, false, ["/w/.gpun-training/7", "42", "/.gpun/python"]),
        ];
        for (env, is_named, expected) in rows {
            let spec = job(env);
            assert_eq!(completed(&spec, spec.env.clone()), expected, "{env}");
            assert_eq!(spec.training.unwrap().is_named, is_named, "{env}");
        }
        let mut ordinary = entries("A=1");
        spec().add_training_variables(&mut ordinary);
        assert_eq!(ordinary, entries("A=1"));
    }

    #[test]
    fn a_task_saves_into_the_jobs_folder_whatever_its_container_calls_that() {
        let image = Root::Image(ImageRoot {
            path: "/image.tar".into(),
            tag: None,
            digest: None,
            read_only: false,
            remap_root: false,
            entrypoint: false,
            mount_home: false,
            work_dir: None,
            env_override: Vec::new(),
            in_depot: None,
        });
        let in_image = |source: &str| {
            let mount =
                Mount { source: source.into(), target: "/w".into(), read_only: false, optional: false, by_user: true };
            LaunchSpec { root: image.clone(), mounts: vec![mount], ..job("") }
        };
        let rows = [
            (job(""), "", "/w/.gpun-training/7"),
            (job(""), "GPUN_TRAINING_STATE=/.gpun/saves", "/w/.gpun-training/7"),
            (job(""), "GPUN_TRAINING_STATE=/exported", "/exported"),
            (job("GPUN_TRAINING_STATE=/saves"), "", "/saves"),
            (in_image("/w"), "", "/w/.gpun-training/7"),
            (in_image("/other"), "GPUN_TRAINING_STATE=/w/.gpun-training/7", "/.gpun/saves"),
        ];
        for (spec, of_step, expected) in rows {
            assert_eq!(completed(&spec, entries(of_step))[0], expected, "{of_step}");
            assert_eq!(spec.mounts_training_folder(), expected.starts_with(RUN_DIR));
        }
    }
}
