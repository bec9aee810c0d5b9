//! Adds the small files that `sbatch` has written to take the place of conda, `module` and the shell's profiles, and its
//! links to the libraries that it has sent.
//!
//! They come in a variable of the job, as a JSON object with each file by its path. The user chooses both, so they are
//! written as in [`ImageFiles`], and only into the job's own image and home.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

use gpun_proto::SUBSTITUTES_VARIABLE;
use serde::Deserialize;

use crate::container::image_files::ImageFiles;
use crate::launch::folder::JobDir;
use crate::launch::spec::LaunchSpec;
use crate::sys::text::RawText;

const FILES_MAX: usize = 1024;

#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum Substitute {
    Text(String),
    Link { link: PathBuf },
}

/// Returns each file by its path in the job.
pub(crate) fn of_environment(env: &[RawText]) -> BTreeMap<PathBuf, Substitute> {
    let start = format!("{SUBSTITUTES_VARIABLE}=");
    let text = env.iter().find_map(|entry| entry.0.strip_prefix(start.as_bytes())).unwrap_or_default();
    let files: BTreeMap<PathBuf, Substitute> = serde_json::from_slice(text).unwrap_or_default();
    let is_plain = |path: &Path| path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
    files.into_iter().filter(|(path, _)| is_plain(path)).take(FILES_MAX).collect()
}

/// Writes the files of a sealed job. A file that its image or its home has already stays.
pub(in crate::container) fn add(image: &ImageFiles, dir: &JobDir, spec: &LaunchSpec) -> io::Result<()> {
    let own_home = dir.files().join("home");
    for (path, substitute) in of_environment(&spec.env).into_iter().filter(|_| spec.sealed.is_some()) {
        match path.strip_prefix(spec.identity.home.as_path()) {
            Ok(inside) if own_home.is_dir() => {
                let home = ImageFiles::open(&own_home, (spec.identity.uid, spec.identity.gid))?;
                add_to(&home, &Path::new("/").join(inside), &substitute)?;
            }
            _ => add_to(image, &path, &substitute)?,
        }
    }
    Ok(())
}

fn add_to(files: &ImageFiles, path: &Path, substitute: &Substitute) -> io::Result<()> {
    match substitute {
        _ if path.file_name().is_none() || files.has(path) => Ok(()),
        Substitute::Text(text) => files.put_program(path, text.as_bytes()),
        Substitute::Link { link } => files.put_link(path, link),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_absolute_paths_count() {
        let rows =
            [(r#"{"/a/b": "1", "/a/../c": "2", "d": "3", "/e": {"link": "f"}}"#, 2), ("[", 0), (r#"{"/a": 1}"#, 0)];
        for (text, count) in rows {
            assert_eq!(of_environment(&[format!("{SUBSTITUTES_VARIABLE}={text}").into()]).len(), count, "{text}");
        }
    }
}
