//! `gpun top`: how the cluster's GPUs are used, and by which jobs.

use std::{
    collections::BTreeMap,
    io::{IsTerminal, stdin, stdout},
    time::{Duration, Instant},
};

use clap::Args;
use gpun_compat::text::jobid;
use gpun_proto::{
    core::{
        JobId, MemoryMib,
        gpu::GpuUsage,
        job::{Job, JobState},
    },
    pb,
};
use ratatui::{
    DefaultTerminal, Frame,
    crossterm::event::{self, Event, KeyCode, KeyModifiers},
    layout::{Constraint, Layout},
    style::Stylize,
    text::Line,
    widgets::Paragraph,
};
use serde_json::json;

use crate::{
    catalog::examples,
    controller,
    gpus::{self, Device, or_dash},
    out::Out,
};

/// Show how the cluster's GPUs are used, and by which jobs.
///
/// Arrow and page keys scroll, q quits. Without a terminal it prints once. A figure that a GPU does not report is shown
/// as a dash.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun top", "find GPUs that jobs leave idle"),
    ("gpun top --json", "print the figures once, for scripts"),
]))]
pub(crate) struct Options {
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

const REFRESH: Duration = Duration::from_secs(2);

/// The width of the bar that shows utilisation, in characters.
const BAR_WIDTH: usize = 10;

/// A job's name is cut to this many characters.
const NAME_WIDTH: usize = 40;

const HEADINGS: [&str; 13] = [
    "NODE",
    "GPU",
    "TYPE",
    "STATE",
    "UTILISATION",
    "MEMORY",
    "TEMP(C)",
    "POWER(W)",
    "JOB",
    "USER",
    "JOB%",
    "JOBMEM",
    "NAME",
];

pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    if args.json {
        let (nodes, _) = controller::list_nodes(&mut controller::connect()?, Vec::new())?;
        out.line(&json!({ "gpus": gpus::all(&nodes).iter().map(Device::json).collect::<Vec<_>>() }).to_string());
        return Ok(0);
    }
    let table = fetch_table()?;
    if !stdout().is_terminal() || !stdin().is_terminal() {
        for line in &table {
            out.line(line);
        }
        return Ok(0);
    }
    let shown = ratatui::try_init().and_then(|mut terminal| show_until_quit(&mut terminal, table));
    ratatui::restore();
    shown?;
    Ok(0)
}

/// Returns the headings, one line for each job on each GPU, one for each GPU without a job, and the GPUs' faults.
fn fetch_table() -> anyhow::Result<Vec<String>> {
    let mut client = controller::connect()?;
    let (nodes, _) = controller::list_nodes(&mut client, Vec::new())?;
    let states = [JobState::Running, JobState::Suspended].map(JobState::number).to_vec();
    let listed = controller::list_jobs(&mut client, &pb::ListJobsRequest { states, ..pb::ListJobsRequest::default() })?;
    let jobs: BTreeMap<JobId, &Job> = listed.jobs.iter().map(|view| (view.job.id, &*view.job)).collect();
    let mut rows = Vec::new();
    for device in gpus::all(&nodes) {
        if device.now.jobs.is_empty() {
            rows.push(row(&device, None));
        }
        for (id, usage) in &device.now.jobs {
            rows.push(row(&device, Some(JobOnGpu { id: *id, job: jobs.get(id).copied(), usage })));
        }
    }
    let mut lines = gpus::table(HEADINGS, rows.into_iter());
    lines.extend(gpus::fault_lines(&nodes));
    Ok(lines)
}

#[derive(Clone, Copy)]
struct JobOnGpu<'a> {
    id: JobId,
    /// `None` if the job has ended since the node's last report.
    job: Option<&'a Job>,
    usage: &'a GpuUsage,
}

impl JobOnGpu<'_> {
    /// Returns the id as `squeue` shows it, such as `52_3` for a task of an array.
    fn shown_id(self) -> String {
        self.job.map_or_else(|| self.id.to_string(), jobid::shown_id)
    }
}

fn row(device: &Device<'_>, guest: Option<JobOnGpu<'_>>) -> [String; HEADINGS.len()] {
    let job = guest.and_then(|guest| guest.job);
    let usage = guest.map(|guest| guest.usage);
    [
        device.view.node.name.clone(),
        device.position.to_string(),
        device.kind().to_owned(),
        device.state().to_owned(),
        or_dash(device.now.percent.map(utilisation_bar)),
        format!("{}/{}", shown_memory(device.now.memory), shown_memory(device.gpu.memory)),
        or_dash(device.now.celsius),
        or_dash(device.now.watts),
        or_dash(guest.map(JobOnGpu::shown_id)),
        or_dash(job.map(|job| &job.owner.user)),
        or_dash(usage.and_then(|usage| usage.percent)),
        shown_memory(usage.map(|usage| usage.memory)),
        or_dash(job.map(|job| job.spec.name.chars().take(NAME_WIDTH).collect::<String>())),
    ]
}

fn utilisation_bar(percent: u32) -> String {
    let filled = (percent.min(100) as usize * BAR_WIDTH).div_ceil(100);
    format!("{:.<BAR_WIDTH$} {percent:3}%", "#".repeat(filled))
}

fn shown_memory(memory: Option<MemoryMib>) -> String {
    or_dash(memory.map(|MemoryMib(mib)| format!("{mib}M")))
}

/// Shows the table, refreshes it and scrolls it until the user quits.
fn show_until_quit(terminal: &mut DefaultTerminal, mut table: Vec<String>) -> std::io::Result<()> {
    let mut first_row = 0_usize;
    let mut fetched_at = Instant::now();
    let mut problem: Option<String> = None;
    loop {
        // The headings and the footer take one line each.
        let page = usize::from(terminal.size()?.height.saturating_sub(2)).max(1);
        first_row = first_row.min((table.len() - 1).saturating_sub(page));
        terminal.draw(|frame| draw(frame, &table, first_row, problem.as_deref()))?;
        if !event::poll(REFRESH.saturating_sub(fetched_at.elapsed()))? {
            match fetch_table() {
                Ok(fresh) => {
                    table = fresh;
                    problem = None;
                }
                Err(error) => problem = Some(format!("These figures are out of date: {error}")),
            }
            fetched_at = Instant::now();
        } else if let Event::Key(key) = event::read()? {
            first_row = match key.code {
                KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
                KeyCode::Up => first_row.saturating_sub(1),
                KeyCode::Down => first_row + 1,
                KeyCode::PageUp => first_row.saturating_sub(page),
                KeyCode::PageDown => first_row + page,
                _ => first_row,
            };
        }
    }
}

fn draw(frame: &mut Frame<'_>, table: &[String], first_row: usize, problem: Option<&str>) {
    let [head, body, foot] =
        Layout::vertical([Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)]).areas(frame.area());
    let rows: Vec<Line<'_>> = table.iter().skip(1 + first_row).take(body.height.into()).map(Line::raw).collect();
    frame.render_widget(Line::raw(&table[0]).reversed(), head);
    frame.render_widget(Paragraph::new(rows), body);
    let footer = match problem {
        Some(problem) => Line::raw(problem).red(),
        None if table.len() > 1 => Line::raw("q quits; arrow and page keys scroll").dim(),
        None => Line::raw("No node has found a GPU; q quits").dim(),
    };
    frame.render_widget(footer, foot);
}
