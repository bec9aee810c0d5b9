//! The `[[preset]]` tables of `gpunion.toml`: the kinds of notebook that the dashboard offers.
//!
//! Presets hold for the whole cluster, so they are read from the text of the settings that the state keeps.

use anyhow::{Context, anyhow, bail, ensure};
use gpun_compat::submit::sbatch::Line;
use gpun_core::{settings::Settings, spec::JobSpec};
use serde::Deserialize;

use super::value::{TextOrNumber, parse_memory, parse_time_limit};

/// A session that was started from a preset has this in its `--extra`, followed by the name of its app.
const EXTRA_PREFIX: &str = "gpunion-app=";

/// The server that a browser opens in a session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NotebookApp {
    #[default]
    Jupyter,
    Vscode,
}

impl NotebookApp {
    /// Returns the app of a session that was started from a preset.
    pub(crate) fn of(spec: &JobSpec) -> Option<Self> {
        if !spec.session {
            return None;
        }
        let name = spec.extra.as_deref()?.strip_prefix(EXTRA_PREFIX)?;
        [Self::Jupyter, Self::Vscode].into_iter().find(|app| app.name() == name)
    }

    /// Returns the name in `gpunion.toml`, which the script that starts the app knows too.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Jupyter => "jupyter",
            Self::Vscode => "vscode",
        }
    }

    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Jupyter => "JupyterLab",
            Self::Vscode => "VS Code",
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Preset {
    pub name: String,
    #[serde(default)]
    pub app: NotebookApp,
    pub image: String,
    #[serde(default)]
    pub gpus: u32,
    pub gpu_kind: Option<String>,
    /// Without `gpus`, the session shares a GPU.
    vram: Option<TextOrNumber>,
    pub cpus: Option<u32>,
    mem: Option<TextOrNumber>,
    time: Option<TextOrNumber>,
    #[serde(default)]
    options: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PresetTables {
    preset: Vec<Preset>,
}

impl Preset {
    /// Returns the cluster's presets, in the order of the file.
    pub(crate) fn all(settings: &Settings) -> Vec<Self> {
        let Some(source) = &settings.source else { return Vec::new() };
        toml::from_str::<PresetTables>(&source.text).unwrap_or_default().preset
    }

    pub(crate) fn memory_mib(&self) -> Option<u64> {
        Some(parse_memory(self.mem.as_ref()?.as_ref()).ok()?.0)
    }

    pub(crate) fn vram_mib(&self) -> Option<u64> {
        Some(parse_memory(self.vram.as_ref()?.as_ref()).ok()?.0)
    }

    /// Returns `None` if the preset sets no finite limit.
    pub(crate) fn time_limit_s(&self) -> Option<u64> {
        parse_time_limit(self.time.as_ref()?.as_ref()).ok()?.seconds()
    }

    /// Returns the options of sbatch for a session that works on `project`. Of two equal options, the later one counts.
    pub(crate) fn sbatch_options(&self, project: &str) -> Vec<String> {
        let mut words = vec![format!("--container-image={}", self.image), "--workspace-every=2m".to_owned()];
        if self.gpus > 0 {
            let kind = self.gpu_kind.as_ref().map(|kind| format!("{kind}:")).unwrap_or_default();
            words.push(format!("--gres=gpu:{kind}{}", self.gpus));
        } else if self.vram.is_some() {
            words.push("--gres=shard:1".to_owned());
        }
        words.extend(self.vram_mib().map(|mib| format!("--vram={mib}M")));
        words.extend(self.cpus.map(|cpus| format!("--cpus-per-task={cpus}")));
        words.extend(self.mem.iter().map(|mem| format!("--mem={}", mem.as_ref())));
        words.extend(self.time.iter().map(|time| format!("--time={}", time.as_ref())));
        words.extend_from_slice(&self.options);
        words.push(format!("--job-name={project}"));
        words.push(format!("--extra={EXTRA_PREFIX}{}", self.app.name()));
        words
    }

    /// Returns the image, the data folders and the environment that a session brings.
    pub(crate) fn inputs(&self) -> impl Iterator<Item = &str> {
        let folders = self.options.iter().filter_map(|word| match word.split_once('=')? {
            ("--data", value) => value.strip_suffix(":scratch").or(value.strip_suffix(":ro")).or(Some(value)),
            ("--env" | "--container-image", value) => Some(value),
            _ => None,
        });
        folders.chain([self.image.as_str()])
    }

    fn check(&self) -> anyhow::Result<()> {
        ensure!(!self.name.is_empty() && !self.image.is_empty(), "name and image must not be empty");
        ensure!(self.gpus > 0 || self.gpu_kind.is_none(), "gpu_kind needs gpus: add gpus = 1");
        ensure!(self.cpus != Some(0), "cpus must be at least 1");
        if let Some(mem) = &self.mem {
            parse_memory(mem.as_ref()).context("mem")?;
        }
        if let Some(vram) = &self.vram {
            ensure!(parse_memory(vram.as_ref()).context("vram")?.0 > 0, "vram must be more than 0");
        }
        if let Some(time) = &self.time {
            parse_time_limit(time.as_ref()).context("time")?;
        }
        if let Some(word) = self.options.iter().find(|word| !word.starts_with("--") || word.len() == 2) {
            bail!("options has {word:?}: write each option as one word, such as \"--partition=lent\"");
        }
        Line::parse(&self.options).map_err(|error| anyhow!("options: {}", error.text.trim_end()))?;
        Ok(())
    }
}

pub(super) fn check(presets: &[Preset]) -> anyhow::Result<()> {
    for (index, preset) in presets.iter().enumerate() {
        let name = &preset.name;
        preset.check().with_context(|| format!("preset `{name}`"))?;
        ensure!(presets[..index].iter().all(|other| other.name != *name), "two presets are named `{name}`: rename one");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    /// Returns the presets of a cluster that has recorded a file whose first preset has these further keys.
    fn presets(keys: &str) -> anyhow::Result<Vec<Preset>> {
        let config = Config::parse(&format!("[cluster]\nname = 'c'\n[[preset]]\nname = 'a'\nimage = 'lab'\n{keys}"))?;
        let source = Some(config.source_after(&config.settings));
        Ok(Preset::all(&Settings { source, ..config.settings }))
    }

    #[test]
    fn a_preset_becomes_options_of_sbatch() {
        let rows = [
            ("", "--job-name=p --extra=gpunion-app=jupyter"),
            ("vram = '2G'", "--gres=shard:1 --vram=2048M --job-name=p --extra=gpunion-app=jupyter"),
            ("gpus = 1\nvram = '2G'", "--gres=gpu:1 --vram=2048M --job-name=p --extra=gpunion-app=jupyter"),
            ("gpus = 1\ntime = 90", "--gres=gpu:1 --time=90 --job-name=p --extra=gpunion-app=jupyter"),
            (
                "app = 'vscode'\ngpus = 2\ngpu_kind = 'a100'\ncpus = 4\nmem = '16G'\noptions = ['--qos=class']",
                "--gres=gpu:a100:2 --cpus-per-task=4 --mem=16G --qos=class --job-name=p --extra=gpunion-app=vscode",
            ),
        ];
        for (keys, expected) in rows {
            let words = presets(keys).unwrap()[0].sbatch_options("p").join(" ");
            assert_eq!(words, format!("--container-image=lab --workspace-every=2m {expected}"));
        }
    }

    #[test]
    fn a_presets_inputs_are_what_its_session_brings() {
        let all = presets("options = ['--data=/a:scratch', '--data=/b:c', '--env=/e', '--output=/o']").unwrap();
        assert_eq!(all[0].inputs().collect::<Vec<_>>(), ["/a", "/b:c", "/e", "lab"]);
    }

    #[test]
    fn a_wrong_preset_is_named() {
        let rows = [
            ("time = 'soon'", "preset `a`: time"),
            ("vram = 'much'", "preset `a`: vram"),
            ("mem = 'much'", "preset `a`: mem"),
            ("gpu_kind = 'a100'", "gpu_kind needs gpus"),
            ("app = 'emacs'", "`jupyter` or `vscode`"),
            ("options = ['-p', 'lent']", "as one word"),
            ("options = ['--no-such-option']", "preset `a`: options"),
            ("[[preset]]\nname = 'a'\nimage = 'other'", "two presets are named `a`"),
        ];
        for (keys, words) in rows {
            let error = format!("{:#}", presets(keys).unwrap_err());
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn only_a_session_with_the_mark_has_an_app() {
        let rows = [
            (true, "gpunion-app=vscode", Some(NotebookApp::Vscode)),
            (true, "gpunion-app=sh", None),
            (true, "jupyter", None),
            (false, "gpunion-app=jupyter", None),
        ];
        for (session, extra, expected) in rows {
            let spec = JobSpec { session, extra: Some(extra.to_owned()), ..JobSpec::default() };
            assert_eq!(NotebookApp::of(&spec), expected, "{extra}");
        }
    }
}
