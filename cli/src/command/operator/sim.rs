//! `gpun sim` runs a workload on a described campus in virtual time. The simulation itself is in [`gpun_study`].

use std::{
    io::{IsTerminal, Read, Write},
    path::{Path, PathBuf},
    sync::Mutex,
};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use gpun_compat::text::saved;
use gpun_study::{
    arms::{ARMS, DEFAULTS_ARM, SESSION_ARMS, TRAINING_ARM, arms_of},
    campus::{CampusDescription, EXAMPLE},
    json,
    seeds::{SEEDS_MAX, SeedResult, Study},
    svg, text,
    trace::{self, ReadOptions, Trace},
};

use crate::{
    catalog::examples,
    history::{Period, write_picture},
    out::{Out, complain},
};

/// The largest file that is read, in MiB.
const FILE_MAX_MIB: u64 = 256;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const MS_PER_DAY: f64 = 86_400_000.0;

/// Simulate a campus, and show what sharing its machines would gain.
///
/// The controller's and the nodes' own code runs on virtual time, in up to five arms. `alone`: each lab on its own
/// machines. `requeue`: all share, and a job that has to leave starts again. `gpunion`: all share, and jobs get memory
/// checkpoints. `training`, if the campus has trainings: those also have `--checkpoint=training`. `defaults`,
/// likewise: no job has an option, and the partition has the `best` of a new cluster. Jobs that save
/// themselves do so in every arm.
///
/// With --sessions, interactive sessions idle between their cells, and there are four other arms. `neither`: as
/// `defaults`, and each session keeps a whole GPU. `yield`: idle sessions give way to waiting jobs. `slices`: sessions
/// ask for a slice of a GPU. `both`: they do both.
///
/// A trace is the output of `sacct -P`, a CSV file, or in the Standard Workload Format (SWF), and has at most 1,000,000
/// jobs. The first line of a table names its columns: submit or start, runtime or end, and any of user, lab, gpus,
/// cpus, memory, nodes, limit, interactive and jobid. The names of sacct and of the public traces Helios, Acme,
/// Tiresias and Alibaba 2023 are known too. Times are seconds, dates, or written as sacct writes them. Steps and jobs
/// without a run time are skipped. Standard error says which columns were used and what was skipped.
///
/// Numbered groups are distributed over the labs. Without a trace, a load is generated for each lab of the campus.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun sim --svg month.svg", "a month of the example: twelve machines in five labs"),
    ("gpun sim --seeds 5", "five such months, with the mean and the range of each figure"),
    ("gpun sim --sessions", "what a campus gains when idle sessions give way or share GPUs"),
    ("gpun sim --example > campus.toml", "a description that you can edit"),
    ("gpun sim --campus campus.toml jobs.csv", "your jobs on your machines"),
    ("gpun sim --column gpus=cards --column lab=team jobs.csv", "a table with other names"),
    ("gpun sim --history", "this cluster's last 30 days on its own machines"),
]))]
pub(crate) struct Options {
    /// The jobs, from sacct -P or as CSV or SWF; - for standard input
    trace: Option<PathBuf>,
    /// The machines and labs [default: the example; with --history, this cluster]
    #[arg(long, value_name = "FILE")]
    campus: Option<PathBuf>,
    /// Use the jobs that have ended on this cluster
    #[arg(long, conflicts_with = "trace")]
    history: bool,
    /// With --history: use only the jobs since this time, such as now-7days
    #[arg(long, value_name = "TIME", requires = "history")]
    start: Option<String>,
    /// Count the processors of an SWF trace as GPUs
    #[arg(long, requires = "trace")]
    swf_gpus: bool,
    /// Read a role, such as gpus, from the table's column NAME, or from none if NAME is empty; may be repeated
    #[arg(long, value_name = "ROLE=NAME", requires = "trace")]
    column: Vec<String>,
    /// Let sessions idle, and compare the ways to use their GPUs meanwhile
    #[arg(long, conflicts_with = "svg")]
    sessions: bool,
    /// Run only this arm: alone, requeue, gpunion, training or defaults; with --sessions: neither, yield, slices or both
    #[arg(long)]
    arm: Option<String>,
    /// The number of days to simulate [default: the whole trace, or the campus's setting]
    #[arg(long)]
    days: Option<String>,
    /// Use this random seed for departures and jobs instead of the campus's
    #[arg(long)]
    seed: Option<String>,
    /// Simulate this many seeds, counting up from the first, and show means and ranges [default: 1]
    #[arg(long, value_name = "COUNT")]
    seeds: Option<String>,
    /// Write a chart of utilisation, waiting times and lost work to this file; - for standard output
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print the description of the example, with all its assumptions
    #[arg(long, exclusive = true)]
    example: bool,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    if args.example {
        out.text(EXAMPLE);
        return Ok(0);
    }
    let mut only_arm = None;
    if let Some(wanted) = &args.arm
        && args.sessions
    {
        only_arm = SESSION_ARMS.into_iter().find(|(name, _)| wanted.eq_ignore_ascii_case(name));
        ensure!(only_arm.is_some(), "with --sessions, --arm must be neither, yield, slices or both");
    } else if let Some(wanted) = &args.arm {
        only_arm =
            ARMS.into_iter().chain([TRAINING_ARM, DEFAULTS_ARM]).find(|(name, _)| wanted.eq_ignore_ascii_case(name));
        ensure!(only_arm.is_some(), "--arm must be alone, requeue, gpunion, training or defaults");
    }
    let seeds: u64 = parse_number("--seeds", args.seeds.as_deref().unwrap_or("1"))?;
    ensure!((1..=SEEDS_MAX).contains(&seeds), "--seeds is {seeds}: it must be from 1 to {SEEDS_MAX}");

    let mut description = None;
    if let Some(path) = &args.campus {
        description = Some(parse_file(path, CampusDescription::parse)?);
    }
    let mut jobs = None;
    if let Some(path) = &args.trace {
        let options = ReadOptions { swf_gpus: args.swf_gpus, columns: &args.column };
        let trace = parse_file(path, |text| Trace::read(text, options))?;
        print_notes(&trace.notes());
        jobs = Some(trace.jobs);
    }
    if args.history {
        let mut period = Period::new(args.start.as_deref(), None)?;
        let mut history = trace::History::default();
        period.for_each_record(|record| history.add(record))?;
        if description.is_none() {
            description = Some(CampusDescription::of_nodes(&period.machines));
        }
        jobs = Some(history.finish());
    }
    ensure!(jobs.as_ref().is_none_or(|jobs| !jobs.is_empty()), "there are no finished jobs to simulate");

    let mut description = match description {
        Some(description) => description,
        None => CampusDescription::parse(EXAMPLE).map_err(anyhow::Error::msg)?,
    };
    if jobs.is_some() {
        // A trace is simulated to its end, whatever length the description states. Only `--days` overrides that.
        description.days = None;
    }
    apply_overrides(args, &mut description)?;
    let campus = description.campus(jobs.clone()).map_err(anyhow::Error::msg)?;
    print_notes(&description.lab_warnings(&campus));

    let mut arms = arms_of(&campus);
    if let Some(arm) = only_arm {
        ensure!(
            arms.contains(&arm),
            "--arm {}: the campus has no trainings; set training_percent in its [load]",
            arm.0
        );
        arms = vec![arm];
    }
    let days = campus.length as f64 / MS_PER_DAY;
    let load = if seeds > 1 { format!("{seeds} seeds") } else { format!("{} jobs", campus.work.len()) };
    let title = format!("Simulation: {load} on {} machines, {days:.1} days", campus.machines.len());
    // Each simulation builds its own campus, and a trace's may be large.
    drop(campus);

    let study = Study { description: &description, trace: jobs.as_deref(), arms: &arms, seeds };
    let progress = ProgressLine::default();
    let results = study.run(&|fraction| progress.update(fraction));
    progress.erase();
    print_results(args, &title, &results.map_err(anyhow::Error::msg)?, out)?;
    Ok(0)
}

/// Prints to standard error, because standard output may be JSON or a picture.
fn print_notes(notes: &[String]) {
    for note in notes {
        complain(&format!("gpun sim: {note}"));
    }
}

/// Applies `--sessions`, `--days` and `--seed` to the description of the campus.
fn apply_overrides(args: &Options, description: &mut CampusDescription) -> anyhow::Result<()> {
    description.has_idle_sessions = args.sessions;
    if let Some(text) = &args.days {
        description.days = Some(parse_number("--days", text)?);
    }
    if let Some(text) = &args.seed {
        description.seed = parse_number("--seed", text)?;
    }
    Ok(())
}

/// Reads and parses a file, and names the file in any error. The path `-` means standard input.
fn parse_file<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, String>) -> anyhow::Result<T> {
    let name = path.display();
    let max_bytes = FILE_MAX_MIB << 20;
    let source = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
    // One byte more than the limit is read, to tell a file that is too large from one that just fits.
    let mut bytes = Vec::new();
    std::fs::File::open(source)
        .and_then(|file| file.take(max_bytes + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {name}"))?;
    ensure!(bytes.len() as u64 <= max_bytes, "{name} is larger than {FILE_MAX_MIB} MiB");
    ensure!(!bytes.starts_with(&GZIP_MAGIC), "{name} is compressed: use `zcat {name} | gpun sim -`");
    parse(&saved::decode(&bytes)).map_err(|reason| anyhow!("{name}: {reason}"))
}

fn parse_number<T: std::str::FromStr>(option: &str, text: &str) -> anyhow::Result<T> {
    text.parse().map_err(|_| anyhow!("{option}: `{text}` is not a number"))
}

/// The line on the terminal that shows how far the simulations have come.
#[derive(Default)]
struct ProgressLine {
    shown_percent: Mutex<Option<u64>>,
}

impl ProgressLine {
    fn update(&self, fraction: f64) {
        let percent = (fraction * 100.0) as u64;
        if let Ok(mut shown) = self.shown_percent.lock()
            && *shown < Some(percent)
        {
            write_to_terminal(&format!("\rsimulating: {percent} %"));
            *shown = Some(percent);
        }
    }

    fn erase(self) {
        write_to_terminal("\r\x1b[K");
    }
}

/// Writes to standard error if that is a terminal.
fn write_to_terminal(text: &str) {
    if std::io::stderr().is_terminal() {
        #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
        let _ = std::io::stderr().write_all(text.as_bytes());
    }
}

fn print_results(args: &Options, title: &str, results: &[SeedResult], out: &mut Out) -> anyhow::Result<()> {
    let picture_is_on_stdout = write_picture(args.svg.as_deref(), out, || svg::draw_study(title, results))?;
    if picture_is_on_stdout {
        return Ok(());
    }
    if args.json {
        out.line(&json::study(results).to_string());
        return Ok(());
    }
    out.text(&format!("{title}\n\n{}", text::study(results)));
    if let Some(first) = results.first()
        && let Some(last_arm) = first.arms.last()
    {
        let seed = if results.len() > 1 { format!(", with the seed {}", first.seed) } else { String::new() };
        out.text(&format!("\nLabs in the arm {}{seed}:\n{}", last_arm.name, text::labs(&last_arm.figures)));
    }
    Ok(())
}
