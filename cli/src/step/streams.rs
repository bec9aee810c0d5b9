//! Writes the tasks' output to srun's own streams or to files, with or without `--label`.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{self, Write},
    ops::Range,
    os::unix::fs::MetadataExt,
    path::Path,
};

use gpun_compat::text::pattern;

use super::NodeTasks;

/// A task's standard output or standard error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum OutputStream {
    Output,
    Error,
}

/// The value of `--output`, `--error` or `--input`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StreamMode {
    /// All tasks use srun's own stream.
    Ours,
    /// The task with this rank uses srun's own stream, and the others have none.
    OnlyOf(u32),
    /// No task has the stream.
    None,
    /// The tasks use the file with this name pattern, which may expand to a different name for each task.
    File(String),
}

impl StreamMode {
    /// Parses an option's value. Blanks are not trimmed, so a keyword with blanks around it is a file name.
    pub(crate) fn parse(text: Option<&str>) -> Self {
        match text {
            None | Some("all") => Self::Ours,
            Some("none") => Self::None,
            Some(text) => match text.parse() {
                Ok(task) => Self::OnlyOf(task),
                Err(_) => Self::File(text.to_owned()),
            },
        }
    }
}

/// The values that replace `%j`, `%t` and the other placeholders in a file name pattern.
pub(crate) struct FileNameValues<'a> {
    pub job: u32,
    /// The id of the job's array, and the job's index in it.
    pub array: Option<(u32, u32)>,
    pub step: u32,
    /// The step's name.
    pub name: &'a str,
    pub user: &'a str,
    pub nodes: &'a [NodeTasks],
}

impl FileNameValues<'_> {
    /// Returns the file name that `pattern` has for one task.
    pub(crate) fn expand(&self, pattern: &str, task: u32) -> String {
        let step = self.step.to_string();
        let node_index = self.nodes.iter().position(|(_, tasks)| tasks.contains(&task)).unwrap_or(0);
        let values = pattern::Values {
            job: self.job,
            array_job: self.array.map(|(job, _)| job),
            array_task: self.array.map(|(_, task)| task),
            name: self.name,
            user: self.user,
            host: self.nodes.get(node_index).map_or("", |(name, _)| name),
            node: node_index as u32,
            task,
            step: &step,
        };
        pattern::expand(pattern, &values)
    }
}

/// The destination of one stream of one task.
enum Sink {
    Stdout,
    Stderr,
    /// An index into [`Streams::files`].
    File(usize),
    Discard,
}

/// The destinations of all output of a step.
#[derive(Default)]
pub(crate) struct Streams {
    sinks: BTreeMap<(u32, OutputStream), Sink>,
    files: Vec<File>,
    /// The index in `files` for each device and inode. Streams that name the same file must share its position.
    file_indices: BTreeMap<(u64, u64), usize>,
    /// The text that is put before each line, for the tasks that have `--label`.
    labels: BTreeMap<u32, String>,
    /// Labelled output that is held back until its line is complete.
    partial_lines: BTreeMap<(u32, OutputStream), Vec<u8>>,
}

impl Streams {
    /// Opens the output files of all tasks. An error comes with the path that could not be opened.
    pub(crate) fn open(
        modes: [(OutputStream, &StreamMode); 2],
        task_count: u32,
        names: &FileNameValues<'_>,
        append: bool,
        label: bool,
    ) -> Result<Self, (String, io::Error)> {
        let mut streams = Self::default();
        streams.add(modes, 0..task_count, names, append)?;
        if label {
            streams.label(0..task_count, task_count);
        }
        Ok(streams)
    }

    /// Begins each line of these tasks with the rank, which is as wide as the last of `task_count`.
    pub(crate) fn label(&mut self, ranks: Range<u32>, task_count: u32) {
        let width = task_count.saturating_sub(1).to_string().len();
        self.labels.extend(ranks.map(|rank| (rank, format!("{rank:>width$}: "))));
    }

    /// Opens the output files of further tasks.
    pub(crate) fn add(
        &mut self,
        modes: [(OutputStream, &StreamMode); 2],
        ranks: Range<u32>,
        names: &FileNameValues<'_>,
        append: bool,
    ) -> Result<(), (String, io::Error)> {
        for (stream, mode) in modes {
            for task in ranks.clone() {
                let own_stream = if stream == OutputStream::Output { Sink::Stdout } else { Sink::Stderr };
                let sink = match mode {
                    StreamMode::Ours => own_stream,
                    StreamMode::OnlyOf(chosen) if *chosen == task => own_stream,
                    StreamMode::OnlyOf(_) | StreamMode::None => Sink::Discard,
                    StreamMode::File(pattern) => self.file_sink(names.expand(pattern, task), append)?,
                };
                self.sinks.insert((task, stream), sink);
            }
        }
        Ok(())
    }

    /// Returns the sink for `path`, and opens the file unless another stream has done so.
    fn file_sink(&mut self, path: String, append: bool) -> Result<Sink, (String, io::Error)> {
        let opened = create_output_file(&path, append).and_then(|file| Ok((file.metadata()?, file)));
        let (metadata, file) = opened.map_err(|error| (path, error))?;
        let index = *self.file_indices.entry((metadata.dev(), metadata.ino())).or_insert(self.files.len());
        if index == self.files.len() {
            self.files.push(file);
        }
        Ok(Sink::File(index))
    }

    /// Writes a piece of a task's output. With labels, an incomplete last line is held back.
    pub(crate) fn write(&mut self, task: u32, stream: OutputStream, bytes: &[u8]) -> io::Result<()> {
        let Some(label) = self.labels.get(&task) else { return self.write_to_sink(task, stream, bytes) };
        let mut pending = self.partial_lines.remove(&(task, stream)).unwrap_or_default();
        pending.extend_from_slice(bytes);
        let complete_length = pending.iter().rposition(|byte| *byte == b'\n').map_or(0, |index| index + 1);
        let mut labelled = Vec::with_capacity(complete_length + 16);
        for line in pending[..complete_length].split_inclusive(|byte| *byte == b'\n') {
            labelled.extend_from_slice(label.as_bytes());
            labelled.extend_from_slice(line);
        }
        let partial_line = pending.split_off(complete_length);
        if !partial_line.is_empty() {
            self.partial_lines.insert((task, stream), partial_line);
        }
        self.write_to_sink(task, stream, &labelled)
    }

    /// Writes the lines that were held back, each with a label and a newline.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        while let Some(&(task, stream)) = self.partial_lines.keys().next() {
            self.write(task, stream, b"\n")?;
        }
        Ok(())
    }

    fn write_to_sink(&mut self, task: u32, stream: OutputStream, bytes: &[u8]) -> io::Result<()> {
        match self.sinks.get(&(task, stream)) {
            Some(Sink::Stdout) => {
                let mut stdout = io::stdout().lock();
                // Standard output holds back an incomplete line, such as a prompt, unless it is flushed.
                stdout.write_all(bytes)?;
                stdout.flush()
            }
            Some(Sink::Stderr) => io::stderr().lock().write_all(bytes),
            Some(Sink::File(index)) => {
                let file = &mut self.files[*index];
                file.write_all(bytes)
            }
            Some(Sink::Discard) | None => Ok(()),
        }
    }
}

/// Opens a file for writing. Missing folders are created, as in Slurm.
fn create_output_file(path: &str, append: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).write(true).append(append).truncate(!append);
    match (options.open(path), Path::new(path).parent()) {
        (Err(error), Some(folder)) if error.kind() == io::ErrorKind::NotFound => {
            std::fs::create_dir_all(folder)?;
            options.open(path)
        }
        (result, _) => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_read() {
        for (text, expected) in [
            (None, StreamMode::Ours),
            (Some("all"), StreamMode::Ours),
            (Some("none"), StreamMode::None),
            (Some("3"), StreamMode::OnlyOf(3)),
            (Some("out-%t"), StreamMode::File("out-%t".into())),
        ] {
            assert_eq!(StreamMode::parse(text), expected);
        }
    }

    #[test]
    fn labels_stand_before_whole_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("o").to_string_lossy().into_owned();
        let nodes = [("n1".to_owned(), vec![0, 1, 2]), ("n2".to_owned(), (3..11).collect())];
        let names = FileNameValues { job: 7, array: None, step: 1, name: "x", user: "u", nodes: &nodes };
        let mode = StreamMode::File(path.clone());
        let mut streams =
            Streams::open([(OutputStream::Output, &mode), (OutputStream::Error, &mode)], 11, &names, false, true)
                .unwrap();
        streams.write(0, OutputStream::Output, b"a\nb").unwrap();
        streams.write(10, OutputStream::Error, b"x\n").unwrap();
        streams.write(0, OutputStream::Output, b"c\n\nd").unwrap();
        streams.finish().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), " 0: a\n10: x\n 0: bc\n 0: \n 0: d\n");
        assert_eq!(names.expand("%j-%s-%t-%N-%2n", 3), "7-1-3-n2-01");
    }
}
