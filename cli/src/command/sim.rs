//! `gpun sim`: a load on a described campus, in virtual time.

use std::{
    io::{IsTerminal, Read, Write},
    path::{Path, PathBuf},
};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use gpun_compat::text::saved;
use gpun_study::{
    arms::{ARMS, Run},
    campus::{Description, EXAMPLE},
    json, svg, text, trace,
};

use crate::{
    catalog::examples,
    history::{Period, put_picture},
    out::Out,
};

/// The largest file that is read, in MiB.
const FILE_MAX_MIB: u64 = 256;

/// Simulate a campus, and show what sharing its machines would gain.
///
/// The controller's and the nodes' own code runs on virtual time, in three arms. `alone`: each lab on its own machines. `requeue`:
/// all share, and a job that has to leave starts again. `gpunion`: all share, and jobs are saved.
///
/// A trace is in the Standard Workload Format (SWF) or CSV, and has at most 1,000,000 jobs. The first line of a CSV trace names its
/// columns: submit and runtime, and any of user, lab, gpus, cpus, memory, limit and interactive. Times are seconds, or written as
/// sacct writes them. Numbered groups are dealt out to the labs. Without a trace, the labs of the campus make their own load.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun sim --svg month.svg", "a month of the example: twelve machines in five labs"),
    ("gpun sim --example > campus.toml", "a description to change"),
    ("gpun sim --campus campus.toml jobs.csv", "your jobs on your machines"),
    ("gpun sim --history", "this cluster's last 30 days on its own machines"),
]))]
pub struct Options {
    /// The jobs, as SWF or CSV; - for standard input
    trace: Option<PathBuf>,
    /// The machines and labs [default: the example; with --history, this cluster]
    #[arg(long, value_name = "FILE")]
    campus: Option<PathBuf>,
    /// Take the jobs that have ended on this cluster
    #[arg(long, conflicts_with = "trace")]
    history: bool,
    /// Of the history, only since then, such as now-7days
    #[arg(long, value_name = "TIME", requires = "history")]
    start: Option<String>,
    /// Count the processors of an SWF trace as GPUs
    #[arg(long, requires = "trace")]
    swf_gpus: bool,
    /// Run only this arm: alone, requeue or gpunion
    #[arg(long)]
    arm: Option<String>,
    /// Simulate so many days [default: the whole trace, or what the campus says]
    #[arg(long)]
    days: Option<String>,
    /// Draw other departures and jobs than those of the campus's seed
    #[arg(long)]
    seed: Option<String>,
    /// Draw utilisation and waits into this file; - for standard output
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print the description of the example, with all its assumptions
    #[arg(long, exclusive = true)]
    example: bool,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

/// Reads a file, and names it in what is wrong with it.
fn read<T>(path: &Path, parse: impl FnOnce(&str) -> Result<T, String>) -> anyhow::Result<T> {
    let (name, mut bytes) = (path.display(), Vec::new());
    let file = std::fs::File::open(if path == Path::new("-") { Path::new("/dev/stdin") } else { path });
    file.and_then(|file| file.take((FILE_MAX_MIB << 20) + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {name}"))?;
    ensure!(bytes.len() as u64 <= FILE_MAX_MIB << 20, "{name} is larger than {FILE_MAX_MIB} MiB");
    ensure!(!bytes.starts_with(&[0x1f, 0x8b]), "{name} is compressed: use `zcat {name} | gpun sim -`");
    parse(&saved::decode(&bytes)).map_err(|why| anyhow!("{name}: {why}"))
}

fn number<T: std::str::FromStr>(option: &str, text: Option<&str>) -> anyhow::Result<Option<T>> {
    text.map(|text| text.parse().map_err(|_| anyhow!("--{option} is `{text}`: it has to be a number"))).transpose()
}

pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    if args.example {
        out.text(EXAMPLE);
        return Ok(0);
    }
    let arms: Vec<_> = ARMS
        .into_iter()
        .filter(|(name, _)| args.arm.as_ref().is_none_or(|arm| arm.eq_ignore_ascii_case(name)))
        .collect();
    ensure!(!arms.is_empty(), "--arm has to be alone, requeue or gpunion");
    let mut described = args.campus.as_deref().map(|path| read(path, Description::parse)).transpose()?;
    let mut jobs = args.trace.as_deref().map(|path| read(path, |text| trace::read(text, args.swf_gpus))).transpose()?;
    if args.history {
        let (mut period, mut history) = (Period::new(args.start.as_deref(), None)?, trace::History::default());
        period.each(|record| history.add(record))?;
        described = described.or_else(|| Some(Description::of_nodes(&period.machines)));
        jobs = Some(history.finish());
    }
    ensure!(jobs.as_ref().is_none_or(|jobs| !jobs.is_empty()), "there is no job that ran to its end");
    let mut described = described.map_or_else(|| Description::parse(EXAMPLE), Ok).map_err(anyhow::Error::msg)?;
    described.days = number("days", args.days.as_deref())?.or(described.days.filter(|_| jobs.is_none()));
    described.seed = number("seed", args.seed.as_deref())?.unwrap_or(described.seed);
    let campus = described.campus(jobs).map_err(anyhow::Error::msg)?;

    let mut runs = Vec::new();
    for arm in arms {
        let mut shown = String::new();
        let run = Run::new(&campus, arm, &mut |part| {
            let line = format!("\rsimulating the arm {}: {:.0} %", arm.0, part * 100.0);
            if line != shown {
                show_progress(&line);
                shown = line;
            }
        });
        show_progress("\r\x1b[K");
        runs.push(run.map_err(anyhow::Error::msg)?);
    }

    let days = campus.length as f64 / 86_400_000.0;
    let title = format!("Simulation: {} jobs on {} machines, {days:.1} days", campus.work.len(), campus.machines.len());
    let series: Vec<_> = runs.iter().map(|run| (run.name, &run.figures)).collect();
    if put_picture(args.svg.as_deref(), out, || svg::draw(&title, &series))? {
        return Ok(0);
    }
    match runs.last() {
        Some(last) if !args.json => {
            out.text(&format!(
                "{title}\n\n{}\nThe labs in the arm {}:\n{}",
                text::arms(&runs),
                last.name,
                text::labs(&last.figures)
            ));
        }
        _ => out.line(&json::arms(&runs).to_string()),
    }
    Ok(0)
}

fn show_progress(text: &str) {
    if std::io::stderr().is_terminal() {
        let _ = std::io::stderr().write_all(text.as_bytes());
    }
}
