//! Follows the manual's three guides on three machines, and compares the output that they show.
//!
//! A `console` block has commands after prompts such as `lab1# ` and `ana@head$ `, each with its whole output. There,
//! `...` stands for any text, and a number for any number. A comment `<!-- lab1# COMMAND -->` has a command that readers
//! do not see, such as a wait. A `toml` block right after it is its input. Other blocks are not run.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use gpun_e2e::{
    Cluster, Leftovers, Machine, Network, User,
    gpus::{build_hardware, gpu},
    program,
};

const CLONE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const MACHINES: [&str; 3] = ["head", "lab1", "lab2"];

/// Shows the node of a machine that has just joined where the doubles of its GPU driver are.
const LOAD_DRIVER: &str = "cat driver >> /var/lib/gpunion/gpunion.toml; (gpun down --keep-jobs; gpun up) > /dev/null";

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
    MACHINES.contains(&machine).then(|| Step { machine, user, line: line.to_owned(), output: None })
}

fn parse_guide(page: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    let mut lines = page.lines().peekable();
    while let Some(line) = lines.next() {
        if let Some(hidden) = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->")) {
            let mut step = parse_prompt(hidden).expect(line);
            if lines.next_if_eq(&"```toml").is_some() {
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

fn matches(shown: &str, printed: &str) -> bool {
    let parts: Vec<String> = shown.split("...").map(|part| glob::Pattern::escape(&normalise(part))).collect();
    glob::Pattern::new(&parts.join("*").replace("**", "*")).expect(shown).matches(&normalise(printed))
}

/// The guides' machines. Each has its own address, host name, users, homes and `/var/lib/gpunion`.
struct Pilot {
    folders: Cluster,
    machines: BTreeMap<&'static str, Machine>,
    /// The command that the last `gpun invite` has printed.
    invitation: String,
}

impl Pilot {
    fn new(hardware: &Path) -> Self {
        let network = Network::new();
        let folders = Cluster::empty();
        folders.sh(User::Root, &format!("'{CLONE}/e2e/guides/prepare' '{CLONE}' {:?} {hardware:?}", program(".")));
        let image = folders.build_image("system", "{}", &["cp -R ../../image/. .".to_owned()]);
        fs::rename(image, folders.work().join("head/home/system.tar")).unwrap();
        let machines = MACHINES.into_iter().zip(1..).map(|(name, number)| (name, network.plug(number))).collect();
        Self { folders, machines, invitation: String::new() }
    }

    fn command(&self, machine: &str, user: &str, line: &str) -> Command {
        let mut command = self.machines[machine].command();
        command.args(["timeout", "300", "unshare", "--mount", "--uts", &format!("{CLONE}/e2e/guides/on")]);
        command.args([machine, user, line]).current_dir(self.folders.work());
        command
    }

    /// Runs a guide's commands, which must succeed. Returns those whose output is not as shown.
    fn follow(&mut self, guide: &str) -> Vec<String> {
        let page = fs::read_to_string(format!("{CLONE}/docs/guides/{guide}.md")).unwrap();
        let steps = parse_guide(&page);
        assert!(steps.len() > 5, "{guide}");
        let mut different = Vec::new();
        for Step { machine, user, line, output } in steps {
            let line =
                if line.starts_with("gpun join ") { format!("{}; {LOAD_DRIVER}", self.invitation) } else { line };
            let line = line.replace("doctor --gpu", "doctor --gpu --yes --settle 0");
            let ran = self.command(machine, user, &line).output().unwrap();
            let printed = String::from_utf8_lossy(&ran.stdout);
            print!("{user}@{machine}: {line}\n{printed}");
            assert!(ran.status.success(), "{guide}: {line}: {}", String::from_utf8_lossy(&ran.stderr));
            if let Some(invitation) = printed.lines().find(|line| line.starts_with("  gpun join ")) {
                invitation.clone_into(&mut self.invitation);
            }
            if output.is_some_and(|shown| !matches(&shown, &printed)) {
                different.push(format!("{guide}: {line}"));
            }
        }
        different
    }
}

impl Drop for Pilot {
    fn drop(&mut self) {
        for machine in MACHINES {
            println!("{machine} stops: {:?}", self.command(machine, "root", "gpun down").status());
        }
        Leftovers::remove_cgroups(Path::new("/var/lib/gpunion"));
    }
}

#[test]
fn the_guides_lead_from_three_machines_to_a_result() {
    let hardware = build_hardware(&[("lab1", "", gpu("A100", 128, 0, 1)), ("lab2", "", gpu("A100", 128, 1, 1))]);
    let mut pilot = Pilot::new(hardware.path());
    let different = ["pilot", "run-your-project", "lend-your-machine"].map(|guide| pilot.follow(guide)).concat();
    assert!(different.is_empty(), "these commands print something else than the guides show: {different:#?}");
}

#[test]
fn only_numbers_blanks_and_what_is_left_out_may_differ() {
    for (printed, is_match) in [
        ("job  17 [a] ends\n", true),
        ("job 1 [a] waits, and\nends", true),
        ("job 1 a ends", false),
        ("job [a] ends", false),
        ("job 1 [a] ends\nwarning", false),
    ] {
        assert_eq!(matches("job 1 [a] ... ends\n", printed), is_match, "{printed}");
    }
}

#[test]
fn a_cluster_starts_with_each_example_of_settings() {
    for name in ["campus", "course"] {
        let settings = fs::read_to_string(format!("{CLONE}/examples/settings/{name}.toml")).unwrap();
        let partitions = Cluster::up(&[], &settings).sh(User::Root, "scontrol -a -o show partition");
        assert_eq!(partitions.lines().count(), settings.matches("\n[[partition]]").count(), "{name}");
    }
}
