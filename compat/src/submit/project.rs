//! The options with which a sealed job brings more than its workspace: `--data`, `--env` and `--workspace-every`.
//!
//! Paths are kept as they were typed. The command resolves them, since this crate does no I/O.

use gpun_core::depot::DataAccess;

use super::submission::Submission;
use crate::{
    option::{GivenOption, SetResult, ValueError},
    text,
};

/// The advice of `srun` and `salloc` for the options of a sealed job.
pub(crate) const ONLY_FOR_BATCH_JOBS: &str =
    "for a shell on a lent machine use `gpun session start --workspace=sync`, and for a command sbatch; both take it";

/// The options of a job that only a sealed job may have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProjectOptions {
    /// The folders of the script's directives, followed by those of the command line.
    pub data: Vec<DataRequest>,
    pub environment: Option<EnvironmentRequest>,
    /// The value of `--workspace-every`. 0 means never.
    pub every_s: Option<u64>,
    /// The value of `--workspace-every` is a bare number, which would mean minutes to `--time`.
    pub every_lacks_unit: bool,
}

/// The value of one `--data` option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataRequest {
    pub path: String,
    /// `None` leaves the choice to the command.
    pub access: Option<DataAccess>,
}

/// The environment that `--env` names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EnvironmentRequest {
    /// The option has no value.
    Active,
    /// A path, or the name of a conda environment.
    Named(String),
}

impl ProjectOptions {
    /// Returns the name of one of the options that were given, if any was.
    pub fn first_given(&self) -> Option<&'static str> {
        if !self.data.is_empty() {
            Some("--data")
        } else if self.environment.is_some() {
            Some("--env")
        } else if self.every_s.is_some() {
            Some("--workspace-every")
        } else {
            None
        }
    }
}

pub(super) fn data(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    // Any other colon belongs to the folder's name.
    let (path, access) = match given.value.rsplit_once(':') {
        Some((path, "scratch")) => (path, Some(DataAccess::Scratch)),
        Some((path, "ro")) => (path, Some(DataAccess::ReadOnly)),
        _ => (given.value, None),
    };
    if path.is_empty() {
        return Err(ValueError::Plain("--data needs a folder, such as --data=~/datasets/digits".to_owned()));
    }
    submission.project.data.push(DataRequest { path: path.to_owned(), access });
    Ok(())
}

pub(super) fn env(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    submission.project.environment = Some(match given.value {
        "" => EnvironmentRequest::Active,
        name => EnvironmentRequest::Named(name.to_owned()),
    });
    Ok(())
}

pub(super) fn workspace_every(submission: &mut Submission, given: &GivenOption<'_>) -> SetResult {
    let parsed = text::workspace_every::parse(given.value);
    submission.project.every_s =
        Some(parsed.map_err(|error| ValueError::Plain(format!("--workspace-every: {error}")))?);
    submission.project.every_lacks_unit = given.value.ends_with(|last: char| last.is_ascii_digit());
    Ok(())
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;
    use crate::{
        option::{Context, OptionError, Source},
        step::srun,
        submit::{
            directive, salloc,
            sbatch::{self, Line},
        },
    };

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(str::to_owned).collect()
    }

    fn resolve(line: &str, script: &str) -> Result<Submission, OptionError> {
        let context = Context { now_s: 0, zone: &TimeZone::UTC, is_root: false };
        let directives = directive::extract(format!("#!/bin/sh\n{script}\n").as_bytes(), "job.sh", false)?;
        Ok(sbatch::resolve(&Line::parse(&words(line))?, &directives, &|_| None, &context)?.submission)
    }

    #[test]
    fn data_folders_add_up_and_the_command_lines_environment_wins() {
        let line = "--data=b:scratch --data c:d --data=e:ro --env --workspace-every=10m job.sh";
        let project = resolve(line, "#GPUN --data=~/a --env=.venv --workspace-every=never").unwrap().project;
        let data: Vec<_> = project.data.iter().map(|request| (request.path.as_str(), request.access)).collect();
        let right = [("~/a", None), ("b", Some(DataAccess::Scratch)), ("c:d", None), ("e", Some(DataAccess::ReadOnly))];
        assert_eq!(data, right);
        assert_eq!(project.environment, Some(EnvironmentRequest::Active));
        assert_eq!(project.every_s, Some(600));

        let project = resolve("job.sh", "#GPUN --env=.venv --workspace-every=never").unwrap().project;
        assert_eq!(project.environment, Some(EnvironmentRequest::Named(".venv".to_owned())));
        assert_eq!(project.every_s, Some(0));
    }

    #[test]
    fn an_interval_without_a_unit_is_noted() {
        for (value, lacks_unit) in [("10", true), ("10s", false), ("never", false)] {
            let submission = resolve(&format!("--workspace-every={value}"), "#GPUN --workspace-every=5").unwrap();
            assert_eq!(submission.project.every_lacks_unit, lacks_unit, "{value}");
        }
    }

    #[test]
    fn bad_values_are_refused_with_an_example() {
        for line in ["--data=", "--data=:scratch", "--workspace-every=0", "--workspace-every=soon"] {
            assert!(resolve(line, "").unwrap_err().text.contains("such as"), "{line}");
        }
    }

    #[test]
    fn abbreviations_of_workspace_do_not_mean_its_interval() {
        for line in ["--wo=sync", "--work=sync", "--workspac sync", "--workspace=sync"] {
            assert!(resolve(line, "").unwrap().spec.is_sealed(), "{line}");
        }
        assert_eq!(resolve("--workspace-e=5", "").unwrap().project.every_s, Some(5));
    }

    #[test]
    fn srun_and_salloc_name_the_command_that_takes_these_options() {
        let context = Context { now_s: 0, zone: &TimeZone::UTC, is_root: false };
        for line in ["--workspace=sync", "--data=d", "--env", "--workspace-every=5m"] {
            let found = srun::COMMAND.split(&words(line)).unwrap().options;
            let of_srun = srun::COMMAND.apply(&mut srun::Options::default(), &found, Source::CommandLine, &context);
            let found = salloc::COMMAND.split(&words(line)).unwrap().options;
            let of_salloc =
                salloc::COMMAND.apply(&mut salloc::Options::default(), &found, Source::CommandLine, &context);
            for result in [of_srun, of_salloc] {
                assert!(result.unwrap_err().text.contains("gpun session start"), "{line}");
            }
        }
    }
}
