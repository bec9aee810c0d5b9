//! `gpun doctor` checks whether this machine can run and save jobs. The checks themselves are run by `gpund`, which
//! knows what a job needs.

mod campus;
mod cluster_move;
mod report_file;

use std::{
    io::{IsTerminal, stdin},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::Args;
use gpun_compat::text::printable::printable;
use serde_json::{Value, json};

use self::{cluster_move::MoveRequest, report_file::ReportFile};
use crate::{
    catalog::examples,
    cluster,
    machine::{
        checks,
        folder::Folder,
        trials::{self, Trials},
    },
    out::{Out, complain},
};

/// Check whether this machine can run and save jobs, and say what to do if not.
///
/// Examines the kernel, control groups, runc and CRIU. Then it saves a small job of an ordinary user and restores it as
/// another node would, and does the same with a sealed job. It must run as root, needs no cluster and disturbs no job.
/// The exit status is 1 if a check fails, or is skipped because the user is not root.
///
/// Where gpunion.service is installed, the trials run with its settings and its confinement, even if it is stopped. A
/// failed trial lists what SELinux or AppArmor has denied meanwhile.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun doctor", "before lending a machine, and after a kernel update"),
    ("gpun doctor --gpu", "see whether programs on the GPUs can be saved; takes a minute or two"),
    ("gpun doctor --gpu --report gpus.json", "write a file for gpunion's developers, also if checks fail"),
    ("gpun doctor --gpu --from lab1 --to lab2", "prove that a program moves between two machines"),
    ("gpun doctor --campus carol", "test what this student's notebooks need, on every controller"),
]))]
pub struct Options {
    #[command(flatten)]
    dir: Folder,
    /// Instead, run, save and move a CUDA job on an idle GPU of each model. Until that has passed, no GPU job is saved
    /// here. A node also does this by itself
    #[arg(long)]
    gpu: bool,
    /// With --gpu: also kill a restored program on its GPU, as its crash would. This can hang the machine
    #[arg(long, requires = "gpu")]
    crash: bool,
    /// With --crash: do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// With --crash: how long to watch the machine afterwards
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    settle: u64,
    /// With --gpu: write versions, each check, each call of the driver and a recording of the GPUs to this file. It has
    /// no secret and no name of a user or a machine
    #[arg(long, value_name = "FILE", requires = "gpu")]
    report: Option<PathBuf>,
    /// With --gpu: submit a CUDA job, and move it to this node. Run as root without --from, this machine's own checks
    /// come first
    #[arg(long, value_name = "NODE", requires = "gpu")]
    to: Option<String>,
    /// With --to: the node on which the job starts (default: a node of this machine)
    #[arg(long, value_name = "NODE", requires = "to")]
    from: Option<String>,
    /// Instead, test the campus login and the web proxies of a running cluster, and this student's account, home and
    /// presets on every controller. No job is started
    #[arg(long, value_name = "STUDENT", num_args = 0..=1, default_missing_value = "", conflicts_with = "gpu")]
    campus: Option<String>,
    /// Print JSON; fields are added, never changed
    #[arg(long)]
    json: bool,
}

impl Options {
    /// Returns whether `--gpu` tries this machine's own GPUs.
    fn tries_own_gpus(&self) -> bool {
        self.to.is_none() || (self.from.is_none() && nix::unistd::geteuid().is_root())
    }
}

/// How long a node may take to tell the controller that its GPUs have just passed.
const REGISTRATION_PATIENCE: Duration = Duration::from_secs(15);

const CRASH_RISK: &str = "--crash kills a restored CUDA program on its GPU. One machine with driver 595 is known to hang \
    after that until it is reset (issue 53 of NVIDIA/cuda-checkpoint).";

/// Runs the checks. The exit status is 1 if any of them fails.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let dir = args.dir.path()?;
    let mut report = match &args.campus {
        Some(student) => campus::check(&dir, student)?,
        None if args.gpu => check_gpus(&dir, args)?,
        None => json!({ "checks": checks::run_checks(&dir, true)? }),
    };
    let findings = report["checks"].as_array().cloned().unwrap_or_default();
    let failures: Vec<&Value> = findings.iter().filter(|finding| checks::advice(finding).is_some()).collect();
    if args.json {
        report["ok"] = failures.is_empty().into();
        out.line(&report.to_string());
    } else {
        for finding in &findings {
            print_finding(finding, out);
        }
        match &args.campus {
            Some(student) => out.line(campus::verdict(student, failures.is_empty())),
            None => print_verdicts(args, &failures, out),
        }
        if let Some(path) = &args.report {
            out.line(&printable(&format!("The report is in {}.", path.display())));
        }
    }
    Ok(if failures.is_empty() { 0 } else { 1 })
}

fn print_finding(finding: &Value, out: &mut Out) {
    let description = checks::describe_finding(finding);
    match checks::advice(finding) {
        None if finding["untested"] == true => out.line(&format!("SKIP   {description}")),
        None => match checks::warning(finding) {
            None => out.line(&format!("ok     {description}")),
            Some(warning) => {
                out.line(&format!("WARN   {description}"));
                out.line(&printable(&format!("       Note: {warning}.")));
            }
        },
        Some(_) if checks::is_skipped(finding) => out.line(&format!("SKIP   {description}")),
        Some(advice) => {
            out.line(&format!("FAILED {description}"));
            for denial in checks::denials(finding) {
                out.line(&format!("       {denial}"));
            }
            out.line(&format!("       What to do: {advice}."));
        }
    }
}

fn print_verdicts(args: &Options, failures: &[&Value], out: &mut Out) {
    let (of_move, of_machine): (Vec<&Value>, Vec<&Value>) =
        failures.iter().copied().partition(|failure| failure["check"] == cluster_move::CHECK);
    if args.tries_own_gpus() {
        print_machine_verdict(args, &of_machine, out);
    }
    if let Some(node) = &args.to {
        let verdict = if of_move.is_empty() { "Programs on GPUs can move" } else { "No program has moved" };
        out.line(&printable(&format!("{verdict} to {node}.")));
    }
}

fn print_machine_verdict(args: &Options, failures: &[&Value], out: &mut Out) {
    if failures.iter().any(|failure| checks::is_about_service(failure)) {
        out.line("The service cannot start on this machine.");
        return;
    }
    // Without runc the trials fail too, and verdicts about them would hide the cause.
    if let Some(failure) = failures.iter().find(|failure| checks::is_about_starting(failure)) {
        let found = failure["found"].as_str().unwrap_or_default();
        out.line(&printable(&format!("On this machine, {found}.")));
        return;
    }
    if failures.iter().any(|failure| checks::is_about_sealing(failure)) {
        out.line("This machine cannot run jobs with --workspace=sync.");
    }
    out.line(match (args.gpu, failures.iter().any(|failure| prevents_saving(failure))) {
        (false, false) if failures.iter().any(|failure| checks::is_skipped(failure)) => {
            "Saving was not tested: run `sudo gpun doctor`."
        }
        (false, false) => "This machine can save jobs.",
        (false, true) => "This machine cannot save jobs.",
        (true, false) => "This machine can save programs on its GPUs.",
        (true, true) => "Not every program on this machine's GPUs can be saved; `gpun devices` shows which can.",
    });
}

fn prevents_saving(failure: &Value) -> bool {
    failure["check"] != "slice"
        && !(checks::is_about_config(failure) || checks::is_about_sealing(failure) || checks::is_skipped(failure))
}

/// Runs the checks of `--gpu`, keeps the file of `--report` up to date, and returns the report.
fn check_gpus(dir: &Path, args: &Options) -> anyhow::Result<Value> {
    let mut trial_options = Vec::new();
    let mut nodes = cluster::local_nodes(dir).unwrap_or_default();
    let request = match &args.to {
        Some(to) => Some(MoveRequest::new(dir, args.from.as_deref(), &nodes, to)?),
        None => None,
    };
    if args.crash {
        ensure!(args.tries_own_gpus(), "--crash tests this machine's own GPUs: run it as root, and without --from");
        if !args.yes {
            confirm_crash()?;
        }
        trial_options.push(format!("--crash={}", args.settle));
    }
    nodes.extend(args.from.iter().chain(&args.to).cloned());
    let mut report = json!({ "checks": [] });
    let mut file = None;
    if let Some(path) = &args.report {
        trial_options.push("--report".to_owned());
        file = Some(ReportFile::create(path, dir, &nodes)?);
    }

    let mut patience = Duration::ZERO;
    if args.tries_own_gpus() {
        patience = REGISTRATION_PATIENCE;
        let run = trials::run(Trials::Gpus, dir, &trial_options, |line| {
            report = serde_json::from_str(line).context("gpund and gpun are different versions")?;
            file.as_ref().map_or(Ok(()), |file| file.update(&report))
        })?;
        run.add_to(report["checks"].as_array_mut().context("gpund and gpun are different versions")?);
    }
    if let Some(request) = request {
        let finding = request.prove(patience);
        report["checks"].as_array_mut().context("gpund and gpun are different versions")?.push(finding);
    }
    if let Some(file) = file {
        file.finish(&report)?;
    }
    Ok(report)
}

/// Fails unless the user accepts the risk at a terminal.
fn confirm_crash() -> anyhow::Result<()> {
    ensure!(stdin().is_terminal(), "{CRASH_RISK} Add --yes to try it");
    complain(&format!("{CRASH_RISK}\nTry it now? [y/N]"));
    let mut answer = String::new();
    stdin().read_line(&mut answer)?;
    ensure!(matches!(answer.trim(), "y" | "Y" | "yes"), "the test was not run");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_that_was_not_run_says_nothing_about_saving() {
        assert!(!prevents_saving(&json!({ "check": "trial", "found": "only root can start containers" })));
        assert!(prevents_saving(&json!({ "check": "trial", "found": "the job cannot be saved" })));
    }
}
