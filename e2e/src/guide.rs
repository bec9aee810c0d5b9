//! Runs the commands of the manual's guides on simulated machines, and compares the output that they show.
//!
//! A `console` block has commands after prompts such as `lab1# ` and `ana@head$ `, each with its whole output. There,
//! `...` stands for any text, and a number for any number. A comment `<!-- lab1# COMMAND -->` has a command that readers
//! do not see, such as a wait. A `toml` or `ini` block right after it is its input. Other blocks are not run. The
//! prompt `heads# ` stands for each machine whose name begins with `head`, and `MACHINE` for that name.

use std::{collections::BTreeMap, path::Path, process::Command};

use gpun_testkit::disk::{FileSystem, OwnDisk};

use crate::{Cluster, Leftovers, Machine, Network};

/// The top folder of the repository.
pub const CLONE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Shows the node of a machine that has just joined where the doubles of its GPU driver are.
pub const LOAD_DRIVER: &str =
    "; cat driver >> /var/lib/gpunion/gpunion.toml; (gpun down --keep-jobs; gpun up) > /dev/null";

struct Step<'a> {
    machine: &'a str,
    user: &'a str,
    line: String,
    /// `None` for a hidden command.
    output: Option<String>,
}

fn parse_prompt(line: &str) -> Option<Step<'_>> {
    let (prompt, line) = line.split_once(' ')?;
    let prompt = prompt.strip_suffix(['#', '$'])?;
    let (user, machine) = prompt.split_once('@').unwrap_or(("root", prompt));
    ["head", "lab", "ws"].iter().any(|kind| machine.starts_with(kind)).then(|| Step {
        machine,
        user,
        line: line.to_owned(),
        output: None,
    })
}

fn parse_guide(page: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        if let Some(hidden) = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->")) {
            let mut step = parse_prompt(hidden).expect(line);
            if lines.next_if(|line| ["```toml", "```ini"].contains(line)).is_some() {
                let input: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
                step.line += &format!(" <<'END'\n{}\nEND\n", input.join("\n"));
            }
            steps.push(step);
        } else if line == "```console" {
            for line in lines.by_ref().take_while(|line| *line != "```") {
                match parse_prompt(line) {
                    Some(step) => steps.push(Step { output: Some(String::new()), ..step }),
                    None => steps.last_mut().and_then(|step| step.output.as_mut()).expect(line).extend([line, "\n"]),
                }
            }
        }
    }
    steps
}

/// Removes blanks, and writes each number as 0.
fn normalise(text: &str) -> String {
    let mut characters: Vec<char> = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    characters.dedup_by(|a, b| (*a, *b) == ('0', '0'));
    characters.into_iter().filter(|c| !c.is_whitespace()).collect()
}

/// Returns whether a command has printed what the guide shows.
pub fn matches(shown: &str, printed: &str) -> bool {
    let parts: Vec<String> = shown.split("...").map(|part| glob::Pattern::escape(&normalise(part))).collect();
    glob::Pattern::new(&parts.join("*").replace("**", "*")).expect(shown).matches(&normalise(printed))
}

/// A guide's machines. Each has its own address, host name, users and disk, which holds its `/var/lib/gpunion`.
pub struct GuideMachines {
    /// They are mounted in `folders`, and so must be dropped first.
    _disks: Vec<OwnDisk>,
    /// A script of `e2e/guides` must fill its work folder, in which each machine's disk has the machine's name.
    pub folders: Cluster,
    /// The machines by their names.
    pub machines: BTreeMap<&'static str, Machine>,
    /// The text that is added to the line with which a lab's machine joins.
    after_join: &'static str,
    /// The command that the last `gpun invite` has printed.
    invitation: String,
    /// The command that the last `gpun signin` has printed.
    confirmation: String,
}

impl GuideMachines {
    /// Creates the machines. The calling thread moves into a new network that connects them.
    pub fn new(names: &[&'static str], after_join: &'static str) -> Self {
        let network = Network::new();
        let machines = names.iter().zip(1..).map(|(name, number)| (*name, network.plug(number))).collect();
        let folders = Cluster::empty();
        let mount = |name| OwnDisk::mount(&folders.work().join(name), FileSystem::Ext4).expect("root may mount");
        Self {
            _disks: names.iter().map(mount).collect(),
            folders,
            machines,
            after_join,
            invitation: String::new(),
            confirmation: String::new(),
        }
    }

    fn command(&self, machine: &str, user: &str, line: &str) -> Command {
        let mut command = self.machines[machine].command();
        command.args(["timeout", "300", "unshare", "--mount", "--uts", &format!("{CLONE}/e2e/guides/on")]);
        command.args([machine, user, line]).current_dir(self.folders.work());
        command
    }

    /// Runs a shell line that must succeed, and returns its output.
    #[track_caller]
    pub fn run(&self, machine: &str, user: &str, line: &str) -> String {
        let ran = self.command(machine, user, line).output().unwrap();
        let printed = String::from_utf8_lossy(&ran.stdout).into_owned();
        print!("{user}@{machine}: {line}\n{printed}");
        assert!(ran.status.success(), "{line}: {}", String::from_utf8_lossy(&ran.stderr));
        printed
    }

    /// Runs the commands in a guide's text, which must succeed. Returns those whose output is not as shown.
    pub fn follow(&mut self, text: &str) -> Vec<String> {
        let steps = parse_guide(text);
        assert!(steps.len() >= text.matches("```console").count().max(1), "{text}");
        let mut different = Vec::new();
        for Step { machine, user, mut line, output } in steps {
            if line.starts_with("gpun join ") {
                // A machine that comes with its lab keeps its settings.
                let is_new = !machine.starts_with("head") && !line.contains(" lab:");
                line = format!("{}{}", self.invitation, if is_new { self.after_join } else { "" });
            } else if line.starts_with("gpun signin ") && line.ends_with("...") {
                line.clone_from(&self.confirmation);
            }
            let meant = match machine {
                "heads" => self.machines.keys().copied().filter(|name| name.starts_with("head")).collect(),
                _ => vec![machine],
            };
            for name in meant {
                let printed = self.run(name, user, &line.replace("MACHINE", name));
                for (start, last) in
                    [("  gpun join ", &mut self.invitation), ("  gpun signin ", &mut self.confirmation)]
                {
                    if let Some(command) = printed.lines().find(|line| line.starts_with(start)) {
                        command.clone_into(last);
                    }
                }
                if output.as_ref().is_some_and(|shown| !matches(shown, &printed)) {
                    different.push(format!("{name}: {line}"));
                }
            }
        }
        different
    }
}

impl Drop for GuideMachines {
    fn drop(&mut self) {
        for machine in self.machines.keys() {
            println!("{machine} stops: {:?}", self.command(machine, "root", "gpun down").status());
        }
        Leftovers::remove_cgroups(Path::new("/var/lib/gpunion"));
    }
}
