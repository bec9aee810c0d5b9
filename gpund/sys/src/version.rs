//! Reads the version of another program or of the kernel.

use std::path::PathBuf;
use std::process::{Command, Stdio};

/// A major and a minor version.
pub type Version = (u32, u32);

#[derive(Clone, Debug)]
pub struct InstalledProgram {
    pub path: PathBuf,
    /// The output of `--version`, which is empty if the program does not run.
    pub version_output: String,
}

impl InstalledProgram {
    pub fn ask_version(path: PathBuf) -> Self {
        let version_output = match Command::new(&path).arg("--version").stdin(Stdio::null()).output() {
            Ok(output) => String::from_utf8_lossy(&output.stdout).into_owned(),
            Err(_) => String::new(),
        };
        Self { path, version_output }
    }

    pub fn runs(&self) -> bool {
        !self.version_output.is_empty()
    }
}

/// Returns the first word that looks like a version, and its first two numbers.
pub fn find_version(text: &str) -> Option<(&str, Version)> {
    text.split_whitespace().find_map(|word| {
        let mut numbers = word.split(|c: char| !c.is_ascii_digit());
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some((word, (major, minor)))
    })
}
