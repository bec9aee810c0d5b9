//! Decides which files a batch script's standard streams use, and how they are opened.

use gpun_core::{job::Job, node::Node, spec::OpenMode};

use crate::text::pattern;

pub const NULL_DEVICE: &str = "/dev/null";

/// The absolute paths of a script's standard streams.
pub struct StreamPaths {
    pub std_in: String,
    pub std_out: String,
    pub std_err: String,
}

/// Expands the file name patterns of a job whose script runs on `node`.
pub fn stream_paths(job: &Job, node: &Node) -> StreamPaths {
    let spec = &job.spec;
    let values = pattern::Values {
        job: job.id.0,
        array_job: job.array_id().map(|id| id.0),
        array_task: job.array_task(),
        name: job.name_in_paths(),
        user: job.login_name(),
        host: &node.name,
        node: 0,
        task: 0,
        step: "batch",
    };
    let default_pattern = if job.array.is_some() { pattern::DEFAULT_ARRAY } else { pattern::DEFAULT };
    let std_out = expand_path(spec.std_out.as_deref().unwrap_or(default_pattern), &values, &spec.work_dir);
    let std_in = match &spec.std_in {
        Some(pattern) => expand_path(pattern, &values, &spec.work_dir),
        None => NULL_DEVICE.to_owned(),
    };
    let std_err = match &spec.std_err {
        Some(pattern) => expand_path(pattern, &values, &spec.work_dir),
        None => std_out.clone(),
    };
    StreamPaths { std_in, std_out, std_err }
}

/// Expands a file name pattern, and resolves a relative result against `work_dir`.
fn expand_path(pattern: &str, values: &pattern::Values<'_>, work_dir: &str) -> String {
    let path = pattern::expand(pattern, values);
    if path.starts_with('/') { path } else { format!("{}/{path}", work_dir.trim_end_matches('/')) }
}

/// Returns true if the script's output files keep what they have. A training that resumes continues its earlier output.
pub fn appends_output(job: &Job) -> bool {
    match job.spec.open_mode {
        Some(mode) => mode == OpenMode::Append,
        None => job.is_training() && job.restarts > 0,
    }
}

#[cfg(test)]
mod tests {
    use gpun_core::{checkpoint::CheckpointOptions, spec::JobSpec};

    use super::*;

    #[test]
    fn a_training_that_starts_again_appends_unless_its_user_says_otherwise() {
        // Columns: the option, the number of restarts, `--open-mode`, and whether the output is appended.
        let rows = [
            (true, 0, None, false),
            (true, 1, None, true),
            (true, 1, Some(OpenMode::Truncate), false),
            (false, 1, None, false),
            (false, 0, Some(OpenMode::Append), true),
        ];
        for (training, restarts, open_mode, expected) in rows {
            let checkpoint = Some(CheckpointOptions { training, ..CheckpointOptions::default() });
            let spec = gpun_core::Shared::new(JobSpec { checkpoint, open_mode, ..JobSpec::default() });
            let job = Job { spec, restarts, ..gpun_core::testing::job() };
            assert_eq!(appends_output(&job), expected, "{training} {restarts} {open_mode:?}");
        }
    }
}
