//! Runs trials in a transient unit that has the settings of the service, whether that is running or not.
//!
//! The unit starts the service's own program, because SELinux and AppArmor choose a process's confinement by that
//! file. There, [`enter`] prints its restrictions as the first line, and runs `gpund`.
//!
//! The output goes through files that systemd opens. `systemd-run --pipe` would pass the shell's pipes through D-Bus,
//! which a policy of SELinux may refuse.

use std::{
    collections::BTreeSet,
    fs::{self, File, Permissions},
    io::{self, BufRead, BufReader, Write},
    os::{fd::AsFd, unix::fs::PermissionsExt},
    path::Path,
    process::{self, Child, Command, Stdio},
    thread,
};

use anyhow::{Context, anyhow, bail, ensure};
use tempfile::TempDir;

use super::{Trials, confinement::restrictions_of};
use crate::{
    cluster::DEFAULT_DIR,
    machine::{daemon, service},
    out::complain,
};

/// The internal command of `gpun` that the unit runs.
pub(crate) const ENTRY_COMMAND: &str = "trials-in-unit";

/// A folder inherits its label from this one, so that SELinux lets systemd write there.
const OUTPUT_PARENT: &str = "/run/systemd";

/// The beginnings of the settings that say what the service runs, when it ends and where its output goes. All others
/// say how its processes run, so the unit takes them.
const LIFE_CYCLE_SETTINGS: [&str; 20] = [
    "BusName",
    "ExecCondition",
    "ExecReload",
    "ExecStart",
    "ExecStop",
    "FailureAction",
    "KillMode",
    "PIDFile",
    "Reboot",
    "RemainAfterExit",
    "Restart",
    "RuntimeDirectory",
    "RuntimeMax",
    "Sockets",
    "Standard",
    "StartLimit",
    "Success",
    "Timeout",
    "Type",
    "Watchdog",
];

/// The beginnings of the settings that the package has, and of those like them.
const HARMLESS_SETTINGS: [&str; 4] = ["Delegate", "Environment", "Limit", "TasksMax"];

pub(super) enum UnitOutcome {
    /// There was no unit, for this reason.
    NotMade(String),
    /// The unit ended, as the text says, before `gpun` reported.
    NotStarted(String),
    Ran {
        /// See [`restrictions_of`].
        restrictions: String,
        /// See [`ServiceSettings::added_by_site`].
        site_settings: Vec<String>,
        result: anyhow::Result<()>,
    },
}

/// What a unit takes from the service.
#[derive(Debug, Default, PartialEq, Eq)]
struct ServiceSettings {
    program: String,
    /// Each as `KEY=VALUE`, in their order.
    properties: Vec<String>,
}

impl ServiceSettings {
    /// Parses the output of `systemctl cat`: the unit's file, followed by its drop-ins.
    fn parse(text: &str) -> Self {
        let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])).collect();
        let mut settings = Self::default();
        let mut section = "";
        let joined = lines.join("\n").replace("\\\n", " ");
        for line in joined.lines() {
            if line.starts_with('[') {
                section = line;
            }
            let ("[Service]", Some((key, value))) = (section, line.split_once('=')) else { continue };
            let key = key.trim();
            if key == "ExecStart" {
                value.split_whitespace().next().unwrap_or_default().clone_into(&mut settings.program);
            } else if !LIFE_CYCLE_SETTINGS.iter().any(|beginning| key.starts_with(beginning)) {
                settings.properties.push(format!("{key}={}", value.trim()));
            }
        }
        settings
    }

    /// Returns the keys that the package does not set, and that may restrict jobs.
    fn added_by_site(&self) -> Vec<String> {
        let keys = self.properties.iter().filter_map(|property| Some(property.split_once('=')?.0));
        let added = keys.filter(|key| !HARMLESS_SETTINGS.iter().any(|beginning| key.starts_with(beginning)));
        BTreeSet::from_iter(added).into_iter().map(str::to_owned).collect()
    }
}

/// Runs the trials in a unit, and passes each line that `gpund` prints to `on_line`.
pub(super) fn run(
    trials: Trials,
    options: &[String],
    mut on_line: impl FnMut(&str) -> anyhow::Result<()>,
) -> UnitOutcome {
    let mut unit = match TrialUnit::start(trials, options) {
        Ok(unit) => unit,
        Err(error) => return UnitOutcome::NotMade(format!("{error:#}")),
    };
    let mut restrictions = None;
    let followed = unit.follow(trials, |line| {
        if restrictions.is_some() {
            return on_line(line);
        }
        restrictions = Some(line.to_owned());
        Ok(())
    });
    let end = match unit.systemd_run.wait_with_output() {
        Ok(end) => end,
        Err(error) => return UnitOutcome::NotMade(format!("cannot wait for systemd-run: {error}")),
    };
    let errors = io::read_to_string(unit.errors).unwrap_or_default();
    let errors = errors.trim();
    let Some(restrictions) = restrictions else {
        // systemd-run passes the unit's status on, and says nothing unless it has failed itself.
        let refusal = String::from_utf8_lossy(&end.stderr);
        return match (refusal.trim(), errors) {
            ("", "") => UnitOutcome::NotStarted(format!("{}; see `journalctl -u {}`", end.status, unit_name())),
            ("", errors) => UnitOutcome::NotStarted(errors.to_owned()),
            (refusal, _) => UnitOutcome::NotMade(format!("systemd-run says `{refusal}`")),
        };
    };
    let result = match errors {
        _ if end.status.success() => followed,
        "" => Err(anyhow!("it did not finish")),
        errors => Err(anyhow!("{errors}")),
    };
    UnitOutcome::Ran { restrictions, site_settings: unit.site_settings, result }
}

fn unit_name() -> String {
    format!("gpunion-doctor-{}", process::id())
}

struct TrialUnit {
    systemd_run: Child,
    site_settings: Vec<String>,
    /// It is locked, which tells [`enter`] that somebody still waits for the trials.
    output: BufReader<File>,
    errors: File,
    /// The folder of both files, until systemd has opened them. Ctrl-C then leaves nothing behind.
    folder: Option<TempDir>,
}

impl TrialUnit {
    fn start(trials: Trials, options: &[String]) -> anyhow::Result<Self> {
        let settings = ServiceSettings::parse(&service::text()?);
        let site_settings = settings.added_by_site();
        let ServiceSettings { program, mut properties } = settings;
        let gpun = std::env::current_exe().context("cannot find this program's executable")?;
        ensure!(
            fs::canonicalize(&program).is_ok_and(|path| path == gpun),
            "it runs `{program}`, and this program is {}",
            gpun.display()
        );
        // An error may quote a secret of gpund.toml.
        let folder = tempfile::Builder::new()
            .prefix("gpunion-doctor.")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(OUTPUT_PARENT)?;
        let [output, errors] = ["StandardOutput", "StandardError"].map(|stream| {
            let path = folder.path().join(stream);
            properties.push(format!("{stream}=append:{}", path.display()));
            File::create_new(&path).with_context(|| format!("cannot create {}", path.display()))
        });
        let output = output?;
        let errors = errors?;
        output.lock()?;

        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--wait", "--collect", "--description=gpunion: the doctor's trials"]);
        // If the trials are interrupted, `gpund` has to outlive `gpun` to remove its jobs.
        command.args(["--unit", &unit_name(), "--property=KillMode=process"]);
        command.args(properties.iter().map(|property| format!("--property={property}")));
        command.args(["--", &program, ENTRY_COMMAND, trials.subcommand()]).args(options);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let systemd_run = command.spawn().context("cannot start systemd-run")?;
        Ok(Self { systemd_run, site_settings, output: BufReader::new(output), errors, folder: Some(folder) })
    }

    /// Passes each line of the output to `on_line`, until the unit has ended.
    fn follow(&mut self, trials: Trials, mut on_line: impl FnMut(&str) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let mut line = Vec::new();
        loop {
            let has_ended = self.systemd_run.try_wait()?.is_some();
            if trials == Trials::Gpus {
                io::copy(&mut self.errors, &mut io::stderr())?;
            }
            self.output.read_until(b'\n', &mut line)?;
            if line.ends_with(b"\n") || (has_ended && !line.is_empty()) {
                self.folder = None;
                on_line(String::from_utf8_lossy(&line).trim_end())?;
                line.clear();
            } else if has_ended {
                return Ok(());
            } else {
                thread::sleep(daemon::POLL_INTERVAL);
            }
        }
    }
}

/// Runs [`ENTRY_COMMAND`], whose arguments are a subcommand of `gpund` and its options. Returns the exit status.
pub(crate) fn enter(args: &[String]) -> u8 {
    run_gpund(args).unwrap_or_else(|error| {
        complain(&format!("{error:#}"));
        1
    })
}

fn run_gpund(args: &[String]) -> anyhow::Result<u8> {
    let is_known = |name: &str| [Trials::Machine, Trials::Gpus].iter().any(|trials| trials.subcommand() == name);
    let Some((subcommand, options)) = args.split_first().filter(|(name, _)| is_known(name)) else {
        bail!("gpun {ENTRY_COMMAND} is internal: run `gpun doctor`");
    };
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    writeln!(output, "{}", restrictions_of("self"))?;
    let mut command = daemon::chore_command(subcommand, Path::new(DEFAULT_DIR))?;
    let mut gpund = command.args(options).spawn().context("cannot start gpund with the settings of gpunion.service")?;
    // The lock is free once `gpun doctor` has exited. `gpund` ends its trials when this process exits.
    thread::spawn(move || {
        if output.lock().is_ok() {
            process::exit(1);
        }
    });
    Ok(if gpund.wait()?.success() { 0 } else { 1 })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIT: &str = include_str!("../../../../packaging/gpunion.service");

    #[test]
    fn the_unit_has_the_services_program_environment_limits_and_delegation() {
        let settings = ServiceSettings::parse(UNIT);
        assert_eq!(settings.program, "/usr/bin/gpun");
        let expected = [
            "EnvironmentFile=-/etc/default/gpunion",
            "Delegate=yes",
            "TasksMax=infinity",
            "LimitNOFILE=1048576",
            "LimitMEMLOCK=infinity",
        ];
        assert_eq!(settings.properties, expected);
        assert!(settings.added_by_site().is_empty());
        let hardened =
            ServiceSettings::parse(&format!("{UNIT}[Service]\nEnvironment=A=1\nProtectHome=yes\nRestart=no\n"));
        assert_eq!(hardened.added_by_site(), ["ProtectHome"]);
    }

    #[test]
    fn a_sites_drop_in_counts_except_for_the_life_cycle() {
        // A drop-in → the program, and the properties that it adds.
        let rows: [(&str, &str, &[&str]); 5] = [
            ("[Service]\n AppArmorProfile = lab\n#User=x\n;User=x", "/usr/bin/gpun", &["AppArmorProfile=lab"]),
            (
                "[Service]\nRestart=always\nRestrictNamespaces=yes\nExecStartPre=/x",
                "/usr/bin/gpun",
                &["RestrictNamespaces=yes"],
            ),
            (
                "[Service]\nEnvironment=A=1\\\n# note\n  B=2\nEnvironment=",
                "/usr/bin/gpun",
                &["Environment=A=1 B=2", "Environment="],
            ),
            ("[Service]\nExecStart=\nExecStart=/opt/gpun up --stay", "/opt/gpun", &[]),
            ("[Unit]\nAfter=x.mount", "/usr/bin/gpun", &[]),
        ];
        let packaged = ServiceSettings::parse(UNIT).properties.len();
        for (drop_in, program, added) in rows {
            let settings = ServiceSettings::parse(&format!("{UNIT}\n# /etc/site.conf\n{drop_in}\n"));
            assert_eq!(settings.program, program, "{drop_in}");
            assert_eq!(settings.properties[packaged..], *added, "{drop_in}");
        }
    }
}
