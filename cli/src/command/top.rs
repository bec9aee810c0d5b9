//! `gpun top`: how the cluster's GPUs are used, and by which jobs.

use std::{
    collections::BTreeMap,
    io::{IsTerminal, stdin, stdout},
    time::{Duration, Instant},
};

use clap::Args;
use gpun_proto::{
    core::{JobId, job::JobState},
    pb,
};
use ratatui::{
    DefaultTerminal,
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
pub struct Options {
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

const REFRESH: Duration = Duration::from_secs(2);

/// The width of the bar of utilisation.
const BAR: usize = 10;

/// Shows it.
///
/// # Errors
/// Nobody answers at the start, or the terminal is gone.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    if args.json {
        let (nodes, _) = controller::list_nodes(&mut controller::connect()?, Vec::new())?;
        out.line(&json!({ "gpus": gpus::all(&nodes).iter().map(Device::json).collect::<Vec<_>>() }).to_string());
        return Ok(0);
    }
    let first = lines()?;
    if !stdout().is_terminal() || !stdin().is_terminal() {
        first.iter().for_each(|line| out.line(line));
        return Ok(0);
    }
    let shown = ratatui::try_init().and_then(|mut terminal| show(&mut terminal, first));
    ratatui::restore();
    Ok(shown.map(|()| 0)?)
}

/// The head, and a line for each job on each GPU and for each GPU without one.
fn lines() -> anyhow::Result<Vec<String>> {
    let mut quick = controller::connect()?;
    let (nodes, _) = controller::list_nodes(&mut quick, Vec::new())?;
    let states = [JobState::Running, JobState::Suspended].map(JobState::number).to_vec();
    let jobs =
        controller::list_jobs(&mut quick, &pb::ListJobsRequest { states, ..pb::ListJobsRequest::default() })?.jobs;
    let jobs: BTreeMap<JobId, _> = jobs.iter().map(|view| (view.job.id, &view.job)).collect();
    let devices = gpus::all(&nodes);
    let rows = devices.iter().flat_map(|one| {
        let guests = one.now.jobs.iter().map(Some).chain(one.now.jobs.is_empty().then_some(None));
        guests.map(|guest| {
            let (job, usage) = (guest.and_then(|(id, _)| jobs.get(id)), guest.map(|(_, usage)| usage));
            let bar = |percent: u32| {
                format!("{:.<BAR$} {percent:3}%", "#".repeat((percent.min(100) as usize * BAR).div_ceil(100)))
            };
            let memory = |used: Option<_>| or_dash(used.map(|gpun_proto::core::MemoryMib(mib)| format!("{mib}M")));
            [
                one.view.node.name.clone(),
                one.position.to_string(),
                one.kind().to_owned(),
                one.state().to_owned(),
                or_dash(one.now.percent.map(bar)),
                format!("{}/{}", memory(one.now.memory), memory(one.gpu.memory)),
                or_dash(one.now.celsius),
                or_dash(one.now.watts),
                or_dash(guest.map(|(id, _)| id)),
                or_dash(job.map(|job| &job.owner.user)),
                or_dash(usage.and_then(|usage| usage.percent)),
                memory(usage.map(|usage| usage.memory)),
                or_dash(job.map(|job| job.spec.name.chars().take(40).collect::<String>())),
            ]
        })
    });
    let head =
        ["NODE", "GPU", "TYPE", "STATE", "UTILISATION", "MEMORY", "C", "W", "JOB", "USER", "JOB%", "JOBMEM", "NAME"];
    Ok(gpus::table(head, rows))
}

fn show(terminal: &mut DefaultTerminal, mut shown: Vec<String>) -> std::io::Result<()> {
    let (mut top, mut asked, mut problem) = (0usize, Instant::now(), None::<String>);
    loop {
        let page = usize::from(terminal.size()?.height.saturating_sub(2)).max(1);
        top = top.min((shown.len() - 1).saturating_sub(page));
        terminal.draw(|frame| {
            let [head, body, foot] =
                Layout::vertical([Constraint::Length(1), Constraint::Fill(1), Constraint::Length(1)])
                    .areas(frame.area());
            let rows: Vec<Line<'_>> = shown.iter().skip(1 + top).take(page).map(Line::raw).collect();
            frame.render_widget(Line::raw(&shown[0]).reversed(), head);
            frame.render_widget(Paragraph::new(rows), body);
            let keys = if shown.len() > 1 {
                "q quits; arrow and page keys scroll"
            } else {
                "No node has found a GPU; q quits"
            };
            frame.render_widget(problem.as_deref().map_or(Line::raw(keys).dim(), |why| Line::raw(why).red()), foot);
        })?;
        if !event::poll(REFRESH.saturating_sub(asked.elapsed()))? {
            problem = lines().map(|new| shown = new).err().map(|error| format!("These figures are old: {error}"));
            asked = Instant::now();
        } else if let Event::Key(key) = event::read()? {
            top = match key.code {
                KeyCode::Char('q') | KeyCode::Esc => return Ok(()),
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(()),
                KeyCode::Up => top.saturating_sub(1),
                KeyCode::Down => top + 1,
                KeyCode::PageUp => top.saturating_sub(page),
                KeyCode::PageDown => top + page,
                _ => top,
            };
        }
    }
}
