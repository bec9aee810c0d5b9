//! Runs the doctor's trials as the service would, and explains those that a security module has made fail.
//!
//! Root's shell is unconfined, and has its own variables and limits. So a trial that passes there says little about the
//! daemons that the service starts at the next boot. Where there is a service, the trials run in a transient unit with
//! its settings (ADR 0085).

mod confinement;
mod denials;
mod unit;

use std::path::Path;

use anyhow::anyhow;
use serde_json::{Value, json};

pub(crate) use self::unit::{ENTRY_COMMAND, enter};
use self::{
    confinement::Confinement,
    denials::{Denial, DenialWatch},
    unit::UnitOutcome,
};
use super::{daemon, service};

/// The name of the finding that says how the trials ran.
pub(crate) const CHECK: &str = "service";

const UNSEEN_DENIALS: &str = "SELinux is enforcing, and does not let the doctor read its denials. Debian's policy also \
    denies what CRIU needs: add the rules of the section SELinux in the manual's page \"Install gpunion\", or find the \
    denials with `ausearch -m avc -ts recent`";

const OTHER_RESTRICTIONS: &str = "the running daemons were started with other restrictions, so the trials' results hold \
    only after `systemctl restart gpunion`, which disturbs no job";

/// A subcommand of `gpund` that runs trial jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trials {
    Machine,
    /// It shows its progress and its errors to the user itself.
    Gpus,
}

impl Trials {
    fn subcommand(self) -> &'static str {
        match self {
            Self::Machine => "doctor",
            Self::Gpus => "try-gpus",
        }
    }
}

/// Where the trials ran.
#[derive(Debug)]
enum TrialPlace {
    Unit {
        /// The keys that drop-ins add to the service.
        site_settings: Vec<String>,
        /// A node's daemon that is running is restricted in another way.
        differs_from_daemon: bool,
    },
    /// In the shell, because there is no service.
    Shell,
    /// In the shell, for this reason, which says nothing about the service.
    ShellWithoutUnit(String),
    /// In the shell, because `gpun` does not start with the service's settings. The text says how the unit ended.
    ShellAfterFailure(String),
}

/// What is known about a run of trials besides their results.
pub(crate) struct TrialRun {
    trials: Trials,
    place: TrialPlace,
    confinement: Option<Confinement>,
    watch: DenialWatch,
}

/// Runs the trials for the cluster in `dir`, and passes each line that `gpund` prints to `on_line`.
pub(crate) fn run(
    trials: Trials,
    dir: &Path,
    options: &[String],
    mut on_line: impl FnMut(&str) -> anyhow::Result<()>,
) -> anyhow::Result<TrialRun> {
    let watch = DenialWatch::begin();
    let has_service = nix::unistd::geteuid().is_root() && service::exists(dir);
    let place = match has_service.then(|| unit::run(trials, options, &mut on_line)) {
        None => TrialPlace::Shell,
        Some(UnitOutcome::NotMade(why)) => TrialPlace::ShellWithoutUnit(why),
        Some(UnitOutcome::NotStarted(end)) => TrialPlace::ShellAfterFailure(end),
        Some(UnitOutcome::Ran { restrictions, site_settings, result }) => {
            let mut running = super::stop::node_daemons(dir).into_iter().filter_map(|daemon| daemon.pid());
            let differs_from_daemon = running.any(|pid| confinement::restrictions_of(&pid.to_string()) != restrictions);
            let confinement = Confinement::of(restrictions.split('\t').next().unwrap_or_default());
            let place = TrialPlace::Unit { site_settings, differs_from_daemon };
            return TrialRun { trials, place, confinement, watch }.unless(result);
        }
    };
    let result = run_in_shell(trials, dir, options, on_line);
    TrialRun { trials, place, confinement: Confinement::of(&confinement::label_of("self")), watch }.unless(result)
}

fn run_in_shell(
    trials: Trials,
    dir: &Path,
    options: &[String],
    on_line: impl FnMut(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    match trials {
        Trials::Gpus => daemon::long_chore(trials.subcommand(), dir, options, on_line),
        Trials::Machine => {
            let printed = daemon::output_of(daemon::chore_command(trials.subcommand(), dir)?.args(options))?;
            String::from_utf8_lossy(&printed).lines().try_for_each(on_line)
        }
    }
}

impl TrialRun {
    /// Returns the run, or the error of `result` together with the denials that may have caused it.
    fn unless(self, result: anyhow::Result<()>) -> anyhow::Result<Self> {
        let Err(error) = result else { return Ok(self) };
        let denials = self.watch.finish(self.confinement.as_ref());
        let Some(first) = denials.first() else { return Err(error) };
        let lines: Vec<String> = denials.iter().map(|denial| format!("  {denial}.\n")).collect();
        Err(anyhow!("{error:#}\n{}  What to do: {}.", lines.concat(), first.remedy()))
    }

    /// Adds the finding that says how the trials ran, and gives each failed trial the denials that were logged.
    pub(crate) fn add_to(self, findings: &mut Vec<Value>) {
        // Without a service, a report of GPUs has only findings about GPUs.
        if self.trials == Trials::Machine || !matches!(self.place, TrialPlace::Shell) {
            let position = findings.iter().position(|finding| finding["check"] == "trial").unwrap_or(findings.len());
            findings.insert(position, describe(&self.place, self.confinement.as_ref()));
        }
        if let TrialPlace::Unit { site_settings, .. } = &self.place
            && !site_settings.is_empty()
        {
            advise(
                findings,
                &format!(
                    "try without the service's {}; `systemctl cat gpunion` shows their files",
                    site_settings.join(", ")
                ),
            );
        }
        if !self.watch.is_listening() && confinement::is_selinux_enforcing() == Some(true) {
            advise(findings, UNSEEN_DENIALS);
        } else if findings.iter().any(is_failed_trial) {
            blame(findings, &self.watch.finish(self.confinement.as_ref()));
        }
    }
}

fn describe(place: &TrialPlace, confinement: Option<&Confinement>) -> Value {
    let mut finding = json!({ "check": CHECK, "advice": null });
    let mut found = match place {
        TrialPlace::Unit { site_settings, differs_from_daemon } => {
            let of_site = format!(
                "jobs inherit its {}, and the trials use no home folder or file server",
                site_settings.join(", ")
            );
            let warnings = [
                differs_from_daemon.then(|| OTHER_RESTRICTIONS.to_owned()),
                (!site_settings.is_empty()).then_some(of_site),
                confinement.map(Confinement::warning),
            ];
            let warnings: Vec<String> = warnings.into_iter().flatten().collect();
            if !warnings.is_empty() {
                finding["warning"] = warnings.join(". Also, ").into();
            }
            "the trials ran in a unit with the settings of gpunion.service".to_owned()
        }
        TrialPlace::Shell => "there is none for this folder, so the trials ran in this shell".to_owned(),
        TrialPlace::ShellWithoutUnit(why) => {
            finding["warning"] = format!("they may fail in the service, which was not tested: {why}").into();
            "the trials ran in this shell".to_owned()
        }
        TrialPlace::ShellAfterFailure(end) => {
            finding["advice"] = "correct the cause; `systemctl cat gpunion` shows the settings".into();
            format!("gpun does not start with the settings of gpunion.service ({end}), so the trials ran in this shell")
        }
    };
    if let Some(confinement) = confinement {
        found += &format!(", confined by {confinement}");
    }
    finding["found"] = found.into();
    finding
}

/// Only a check that runs a job has a duration.
fn is_failed_trial(finding: &Value) -> bool {
    finding["advice"].is_string() && (finding["duration_ms"].is_u64() || finding["check"] == CHECK)
}

/// Puts a remedy before the advice of each failed trial. That stays, because a denial may be harmless.
fn advise(findings: &mut [Value], remedy: &str) {
    for finding in findings.iter_mut().filter(|finding| is_failed_trial(finding)) {
        let own_advice = finding["advice"].as_str().unwrap_or_default();
        finding["advice"] = format!("{remedy}. If it still fails, {own_advice}").into();
    }
}

/// Adds the denials to each failed trial.
fn blame(findings: &mut [Value], denials: &[Denial]) {
    let Some(first) = denials.first() else { return };
    advise(findings, &first.remedy());
    for finding in findings.iter_mut().filter(|finding| is_failed_trial(finding)) {
        finding["denials"] = denials.iter().map(Denial::to_string).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_says_how_the_trials_ran() {
        // The place and the label → words of the finding, whether it warns, and whether it fails.
        let unit = |settings: &[&str], differs_from_daemon| TrialPlace::Unit {
            site_settings: settings.iter().map(|key| (*key).to_owned()).collect(),
            differs_from_daemon,
        };
        let rows = [
            (unit(&[], true), "unconfined", "with the settings", true, false),
            (unit(&["ProtectHome"], false), "unconfined", "with the settings", true, false),
            (TrialPlace::Shell, "", "there is none for this folder", false, false),
            (unit(&[], false), "unconfined", "with the settings of gpunion.service", false, false),
            (unit(&[], false), "system_u:system_r:init_t:s0", "confined by SELinux's domain init_t", true, false),
            (TrialPlace::Shell, "docker-default (enforce)", "shell, confined by AppArmor's profile", false, false),
            (TrialPlace::ShellWithoutUnit("why".into()), "", "ran in this shell", true, false),
            (TrialPlace::ShellAfterFailure("status 203".into()), "", "(status 203), so the trials ran", false, true),
        ];
        for (place, label, words, warns, fails) in rows {
            let finding = describe(&place, Confinement::parse(label).as_ref());
            assert!(finding["found"].as_str().unwrap().contains(words), "{finding}");
            assert_eq!((finding["warning"].is_string(), finding["advice"].is_string()), (warns, fails), "{finding}");
        }
    }

    #[test]
    fn only_a_failed_trial_gets_the_denials() {
        let before = [
            json!({ "check": "CRIU", "advice": "install it" }),
            json!({ "check": "trial", "advice": null, "duration_ms": 5 }),
            json!({ "check": "sealed start", "advice": "fix it", "duration_ms": 5 }),
        ];
        let mut findings = before.clone();
        blame(&mut findings, &[]);
        assert_eq!(findings, before);

        let log = r#"apparmor="DENIED" operation="capable" profile="pasta" comm="pasta" capname="sys_admin""#;
        blame(&mut findings, &denials::find([log.to_owned()].into_iter(), None));
        assert_eq!(findings[..2], before[..2]);
        assert_eq!(findings[2]["denials"].as_array().unwrap().len(), 1);
        let advice = findings[2]["advice"].as_str().unwrap();
        assert!(advice.contains("/etc/apparmor.d") && advice.ends_with("If it still fails, fix it"), "{advice}");
    }
}
