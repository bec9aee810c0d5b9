//! Finds the environment that `--env` names, and reads what it needs from outside of its folder.

use std::{
    fs::File,
    io::Read,
    path::{Path, PathBuf},
};

use anyhow::{anyhow, bail};
use gpun_compat::submit::project::EnvironmentRequest;
use gpun_depot::list;
use gpun_proto::{core::depot::EnvironmentKind, pb::FileList};

use super::{Submitter, paths::is_system_folder};

/// How much is read of a script, or of an environment's file that names other paths.
const TEXT_MAX_BYTES: u64 = 64 << 10;

/// The commands that make an environment which needs nothing of the system.
pub(super) const SELF_CONTAINED_ADVICE: &str =
    "make an environment that brings its Python, with `uv venv --managed-python`, and install your packages there";

/// An environment on this machine.
#[derive(Debug)]
pub(super) struct Environment {
    /// The absolute path by which the user has named it.
    pub path: PathBuf,
    pub kind: EnvironmentKind,
    pub python: Python,
}

/// The origin of an environment's interpreter.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Python {
    /// The environment contains all that it needs.
    Own,
    /// The program of this machine's system.
    OfSystem(PathBuf),
    /// An installation by uv, pyenv or conda, which is sent too.
    Installed {
        folder: PathBuf,
        /// The folder of its programs, as `pyvenv.cfg` spells it.
        home: PathBuf,
    },
}

pub(in crate::job) fn kind_of(folder: &Path) -> Option<EnvironmentKind> {
    if folder.join("pyvenv.cfg").is_file() {
        Some(EnvironmentKind::Venv)
    } else if folder.join("conda-meta").is_dir() {
        Some(EnvironmentKind::Conda)
    } else {
        None
    }
}

/// Returns the environment that the user has activated. Conda's `base` does not count, because every shell may have it.
pub(super) fn activated(submitter: &Submitter) -> Option<PathBuf> {
    if let Some(venv) = submitter.path_variable("VIRTUAL_ENV") {
        return Some(venv);
    }
    if submitter.variables.get("CONDA_DEFAULT_ENV").is_some_and(|name| name == "base") {
        return None;
    }
    submitter.path_variable("CONDA_PREFIX")
}

impl Environment {
    pub(super) fn find(request: &EnvironmentRequest, submitter: &Submitter) -> anyhow::Result<Self> {
        let path = match request {
            EnvironmentRequest::Active => find_active(submitter)?,
            EnvironmentRequest::Named(name) => find_named(name, submitter)?,
        };
        Self::at(path).map_err(|error| anyhow!("--env: {error}"))
    }

    pub(super) fn at(path: PathBuf) -> anyhow::Result<Self> {
        let Some(kind) = kind_of(&path) else {
            bail!(
                "{} is not a conda, uv or venv environment, since it has neither pyvenv.cfg nor conda-meta; \
                 --data sends any folder",
                path.display()
            );
        };
        let python = match kind {
            EnvironmentKind::Conda => Python::Own,
            EnvironmentKind::Venv => find_python(&path)?,
        };
        Ok(Self { path, kind, python })
    }

    /// Returns true if the environment's Python also imports from `~/.local`.
    pub(super) fn sees_user_packages(&self) -> bool {
        let settings = read_start(&self.path.join("pyvenv.cfg"));
        self.kind == EnvironmentKind::Conda || setting(&settings, "include-system-site-packages") == Some("true")
    }

    /// Returns the path with which the environment's scripts start its Python. It is fixed at their installation.
    pub(super) fn interpreter_of_scripts(&self) -> Option<PathBuf> {
        let script = read_start(&self.path.join("bin/pip"));
        Some(script.strip_prefix("#!")?.split_whitespace().next()?.into())
    }
}

impl Submitter {
    /// Looks a name up in the file in which conda and mamba note each environment that they create.
    pub(super) fn noted_conda_environment(&self, name: &str) -> Option<PathBuf> {
        let noted = read_start(&self.home.join(".conda/environments.txt"));
        let mut paths = noted.lines().map(PathBuf::from);
        paths.find(|path| {
            path.is_absolute() && path.file_name().is_some_and(|last| last == name) && kind_of(path).is_some()
        })
    }

    /// Returns the text of a file that is sent, unless that is an environment's or may hold secrets.
    pub(super) fn read_script(&self, path: &Path) -> Option<String> {
        let real = path.canonicalize().ok().filter(|real| self.sends(real))?;
        let name = real.file_name()?.to_string_lossy();
        let is_of_environment = real.ancestors().nth(2).is_some_and(|folder| kind_of(folder).is_some());
        let text = (!is_of_environment && !name.starts_with(".env")).then(|| read_start(&real));
        text.filter(|text| !text.contains('\0'))
    }
}

fn find_active(submitter: &Submitter) -> anyhow::Result<PathBuf> {
    if let Some(path) = activated(submitter) {
        return Ok(path);
    }
    let usual = submitter.workspace.join(".venv");
    if usual.exists() {
        return Ok(usual);
    }
    submitter.path_variable("CONDA_PREFIX").ok_or_else(|| {
        anyhow!("--env: no environment is active, and there is no .venv: activate one, or write --env=FOLDER")
    })
}

fn find_named(name: &str, submitter: &Submitter) -> anyhow::Result<PathBuf> {
    let path = submitter.absolute(name)?;
    if kind_of(&path).is_some() {
        return Ok(path);
    }
    if let Some(noted) = submitter.noted_conda_environment(name) {
        return Ok(noted);
    }
    if path.exists() {
        return Ok(path);
    }
    let advice = if name.contains('=') {
        ": --export sets variables"
    } else if name.contains('/') {
        ": name an environment's folder"
    } else {
        ", and ~/.conda/environments.txt has no conda environment of that name: see `conda env list`"
    };
    Err(anyhow!("--env: {} does not exist{advice}", path.display()))
}

fn find_python(venv: &Path) -> anyhow::Result<Python> {
    let settings = read_start(&venv.join("pyvenv.cfg"));
    let Some(home) = setting(&settings, "home").map(PathBuf::from).filter(|home| home.is_absolute()) else {
        return Err(broken(venv, "its pyvenv.cfg names no Python"));
    };
    let mut program =
        venv.join("bin/python").canonicalize().map_err(|_| broken(venv, "its Python no longer exists"))?;
    if program.starts_with(venv.canonicalize()?) {
        // With `venv --copies` the program is a copy, which still needs the installation's library.
        program = home.canonicalize().map_err(|_| broken(venv, "its Python no longer exists"))?.join("python3");
        program = program.canonicalize().unwrap_or(program);
    }
    let folder = program.ancestors().nth(2).unwrap_or(Path::new("/")).to_owned();
    if is_system_folder(&folder) {
        return Ok(Python::OfSystem(program));
    }
    if folder.ends_with(".local") {
        bail!(
            "the environment's Python is installed in {}, among private files: {SELF_CONTAINED_ADVICE}",
            folder.display()
        );
    }
    Ok(Python::Installed { folder, home })
}

fn broken(venv: &Path, reason: &str) -> anyhow::Error {
    anyhow!("the environment {} is broken, since {reason}: make it again", venv.display())
}

/// Returns the value of a line `key = value`.
fn setting<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    let (_, value) = text.lines().filter_map(|line| line.split_once('=')).find(|(name, _)| name.trim() == key)?;
    Some(value.trim())
}

/// Returns the folder in which `pip install --user` has put packages for the Python that is installed at `prefix`.
pub(super) fn user_packages(prefix: &Path, home: &Path) -> Option<PathBuf> {
    let program = prefix.join("bin/python3").canonicalize().ok()?;
    let folder = home.join(".local/lib").join(program.file_name()?).join("site-packages");
    folder.read_dir().ok()?.next().map(|_| folder)
}

/// Returns the folders from which the environment at `root` imports packages that were installed as editable.
pub(super) fn editable_sources(root: &Path, files: &FileList) -> Vec<PathBuf> {
    let mut sources = Vec::new();
    for path in list::files(files).map(list::path) {
        if !path.parent().is_some_and(|parent| parent.ends_with("site-packages")) {
            continue;
        }
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".pth") {
            sources.extend(read_start(&root.join(path)).lines().map(|line| PathBuf::from(line.trim_end())));
        } else if name.starts_with("__editable__") && name.ends_with("_finder.py") {
            // Setuptools writes a line such as `MAPPING = {'name': '/path'}`.
            for line in read_start(&root.join(path)).lines().filter(|line| line.starts_with("MAPPING")) {
                sources.extend(line.split('\'').map(PathBuf::from));
            }
        }
    }
    sources.retain(|source| source.is_absolute() && source.is_dir());
    sources
}

/// Returns the start of a text file, or nothing if it cannot be read.
pub(super) fn read_start(path: &Path) -> String {
    let mut bytes = Vec::new();
    if path.is_file()
        && let Ok(file) = File::open(path)
    {
        #[expect(clippy::let_underscore_must_use, reason = "an unreadable file only costs a hint")]
        let _ = file.take(TEXT_MAX_BYTES).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
