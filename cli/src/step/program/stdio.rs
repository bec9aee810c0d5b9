//! Opens the output and the input of a program's tasks, each by the options of its own part.

use std::{collections::BTreeMap, fs::File};

use gpun_proto::core::spec::OpenMode;

use super::{CreatedStep, parse::ProgramPart};
use crate::{
    slurm,
    step::{
        session::InputSource,
        streams::{FileNameValues, OutputStream, StreamMode, Streams},
    },
};

/// `steps` has the step of each of `parts`. The error is the text for standard error.
pub(super) fn open(
    parts: &[ProgramPart],
    steps: &[CreatedStep],
    task_count: u32,
) -> Result<(Streams, Vec<InputSource>), String> {
    let user = slurm::variable("USER").unwrap_or_default();
    let array = numeric_variable("SLURM_ARRAY_JOB_ID").zip(numeric_variable("SLURM_ARRAY_TASK_ID"));
    let mut streams = Streams::default();
    let mut readers = InputReaders::default();
    for (part, step) in parts.iter().zip(steps) {
        let names = FileNameValues {
            job: step.hello.job_id,
            array,
            step: steps[0].reply.step,
            name: &part.name,
            user: &user,
            nodes: &step.layout,
        };
        let spec = &part.options.job.spec;
        let output_mode = StreamMode::parse(spec.std_out.as_deref());
        let error_mode = match (&spec.std_err, &output_mode) {
            // Without `--error`, standard error follows standard output into its file.
            (None, StreamMode::File(_)) => output_mode.clone(),
            (text, _) => StreamMode::parse(text.as_deref()),
        };
        let modes = [(OutputStream::Output, &output_mode), (OutputStream::Error, &error_mode)];
        streams
            .add(modes, step.ranks.clone(), &names, spec.open_mode == Some(OpenMode::Append))
            .map_err(|(path, error)| format!("srun: error: Could not open stdout/stderr file {path}: {error}"))?;
        if part.options.label {
            streams.label(step.ranks.clone(), task_count);
        }
        let input_mode = if part.options.pty { StreamMode::Ours } else { StreamMode::parse(spec.std_in.as_deref()) };
        for task in step.ranks.clone() {
            readers.add(task, &input_mode, &names);
        }
    }
    Ok((streams, readers.open()?))
}

/// The tasks that read each source of input. A source is opened only once, because it may be a pipe.
#[derive(Default)]
struct InputReaders {
    of_stdin: Vec<u32>,
    by_path: BTreeMap<String, Vec<u32>>,
}

impl InputReaders {
    fn add(&mut self, task: u32, mode: &StreamMode, names: &FileNameValues<'_>) {
        match mode {
            StreamMode::Ours => self.of_stdin.push(task),
            StreamMode::OnlyOf(chosen) if *chosen == task => self.of_stdin.push(task),
            StreamMode::OnlyOf(_) | StreamMode::None => {}
            StreamMode::File(pattern) => self.by_path.entry(names.expand(pattern, task)).or_default().push(task),
        }
    }

    fn open(self) -> Result<Vec<InputSource>, String> {
        // If this process has no standard input, the tasks get none.
        let mut sources = Vec::from_iter(InputSource::stdin(self.of_stdin).ok());
        for (path, tasks) in self.by_path {
            let file =
                File::open(&path).map_err(|error| format!("srun: error: Could not open stdin file {path}: {error}"))?;
            sources.push(InputSource { file, tasks });
        }
        Ok(sources)
    }
}

fn numeric_variable(name: &str) -> Option<u32> {
    slurm::variable(name)?.parse().ok()
}
