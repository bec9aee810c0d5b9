//! Runs tests, shows their output as it comes and keeps the tally.
//!
//! cargo-nextest schedules the tests and limits their time (`.config/nextest.toml`). This module also fails a run in
//! which a test has left one of our processes running.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{BufRead as _, BufReader, PipeReader};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use gpun_testkit::processes;
use gpun_testkit::shell::{self, shown};

use crate::context::Context;
use crate::parts::{Parts, seconds};

/// The version that is installed if the machine has none that `.config/nextest.toml` accepts.
const NEXTEST_VERSION: &str = "0.9.155";
const SEED_VARIABLE: &str = "PROPTEST_RNG_SEED";
/// The seed of property tests, unless the environment sets [`SEED_VARIABLE`].
const DEFAULT_SEED: &str = "1";

/// How many of the slowest tests a run lists.
const SLOWEST_SHOWN: usize = 20;

/// The time limits of one test command.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    /// How long the command may run.
    pub run: Duration,
    /// How long processes that the tests started may take to exit after the run.
    pub exit_wait: Duration,
}

impl Limits {
    /// Returns limits with this time for the run, and the default time for processes to exit.
    pub(crate) fn of(run: Duration) -> Self {
        Self { run, exit_wait: Duration::from_secs(120) }
    }
}

/// The results of tests, collected from the output of one or more commands.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    passed: u64,
    failed: u64,
    /// The measurements that soak tests print as `soak: NAME = VALUE`, without the prefix.
    figures: Vec<String>,
    durations: Vec<TestDuration>,
}

/// How long a test took. Values sort by that time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TestDuration {
    took: Duration,
    name: String,
}

impl TestDuration {
    /// Reads nextest's line for a test that passed, such as `PASS [   1.250s] (3/8) gpun-e2e::tests drain::moves`.
    fn parse(line: &str) -> Option<Self> {
        let (seconds, rest) = line.strip_prefix("PASS [")?.split_once("s] ")?;
        let took = Duration::try_from_secs_f64(seconds.trim().parse().ok()?).ok()?;
        let (_progress, name) = rest.split_once(") ")?;
        Some(Self { took, name: name.to_owned() })
    }

    /// Returns the test's crate. The end-to-end tests are divided further, by their folders.
    fn suite(&self) -> String {
        let (binary, test) = self.name.split_once(' ').unwrap_or((&self.name, ""));
        match binary.split("::").next().unwrap_or_default() {
            "gpun-e2e" => format!("gpun-e2e {}", test.split("::").next().unwrap_or_default()),
            package => package.to_owned(),
        }
    }
}

/// Installs cargo-nextest if it is missing or too old.
pub(crate) fn prepare(context: &Context) -> Result<()> {
    let found = context.cargo().args(["nextest", "show-config", "version"]).output();
    if found.is_ok_and(|found| found.status.success()) {
        return Ok(());
    }
    eprintln!("setup: cargo-nextest {NEXTEST_VERSION} is needed to run the tests; building it takes a few minutes");
    let mut install = context.cargo();
    install.env_remove("CARGO_TARGET_DIR");
    shell::run(install.args([
        "install",
        "--locked",
        "--debug",
        "--force",
        "cargo-nextest",
        "--version",
        NEXTEST_VERSION,
    ]))
}

/// Returns the command `cargo nextest run` with a profile of `.config/nextest.toml`.
pub(crate) fn nextest(context: &Context, profile: &str) -> Command {
    let mut command = context.cargo();
    command.args(["nextest", "run", "--color=never", "--run-ignored=all", "--profile", profile]).args(context.locked());
    if std::env::var_os(SEED_VARIABLE).is_none() {
        command.env(SEED_VARIABLE, DEFAULT_SEED);
    }
    command
}

/// Runs a test command and adds its results to the tally, even if it fails.
///
/// Also fails if the command leaves a process running whose program is below `target`.
pub(crate) fn run(command: &mut Command, target: &Path, limits: Limits, tally: &mut Tally) -> Result<()> {
    // A store's thread can write files again after its test has removed them, so the run removes all temporary files.
    // The folder has the mode of `/tmp`, because tests run programs as other users.
    let temporary = tempfile::Builder::new().permissions(Permissions::from_mode(0o1777)).tempdir()?;
    command.env("TMPDIR", temporary.path());
    let before = processes::running_from(target);
    let status = run_with_time_limit(command, limits.run, tally)?;
    ensure!(status.success(), "{} failed: {status}", shown(command));
    let left = wait_for_leftovers(&before, target, limits.exit_wait);
    ensure!(left.is_empty(), "tests left processes running, they must stop what they start: {}", left.join(", "));
    Ok(())
}

/// Runs a command, and prints and tallies its output. Kills the command and its descendants after `limit`.
fn run_with_time_limit(command: &mut Command, limit: Duration, tally: &mut Tally) -> Result<ExitStatus> {
    let (reader, writer) = std::io::pipe().context("cannot make a pipe")?;
    command.stdout(writer.try_clone().context("cannot share the pipe")?).stderr(writer);
    let mut child = command.spawn().with_context(|| format!("cannot start {}", shown(command)))?;
    // The command holds two writing ends of the pipe: while they are open the output never ends.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let lines = spawn_line_reader(reader);
    let started = Instant::now();
    while let Some(time_left) = limit.checked_sub(started.elapsed()) {
        let Ok(line) = lines.recv_timeout(time_left) else { break };
        println!("{line}");
        tally.record_line(&line);
    }
    if started.elapsed() >= limit {
        let mut hung = processes::descendants(child.id());
        hung.push(child.id());
        processes::kill(&hung);
        child.wait().context("cannot wait for cargo")?;
        bail!("{} took longer than {} and was ended; the last lines show where", shown(command), seconds(limit));
    }
    child.wait().context("cannot wait for cargo")
}

/// Reads lines on a thread, so that the caller can wait for them with a timeout.
fn spawn_line_reader(reader: PipeReader) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        // A test may print bytes that are not UTF-8.
        for line in BufReader::new(reader).split(b'\n') {
            let Ok(line) = line else { break };
            if sender.send(String::from_utf8_lossy(&line).into_owned()).is_err() {
                break;
            }
        }
    });
    receiver
}

/// Waits up to `exit_wait` for the processes from `target` that are not in `before`. Describes those that remain.
fn wait_for_leftovers(before: &BTreeMap<u32, PathBuf>, target: &Path, exit_wait: Duration) -> Vec<String> {
    let deadline = Instant::now() + exit_wait;
    loop {
        let mut leftovers = processes::running_from(target);
        leftovers.retain(|pid, _| !before.contains_key(pid) && *pid != std::process::id());
        if leftovers.is_empty() || Instant::now() > deadline {
            return leftovers.iter().map(|(pid, program)| format!("{} ({pid})", program.display())).collect();
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

impl Tally {
    fn record_line(&mut self, line: &str) {
        let text = line.trim();
        // Only the summaries count: that of nextest, and that of `cargo test` for the doc tests. An indented
        // `test result` is the output of a single test, which nextest's summary already includes.
        if text.starts_with("Summary [") || line.starts_with("test result: ") {
            self.passed += sum_counts(text, &["passed"]);
            // The last two are the first words of nextest's `timed out` and `exec failed`.
            self.failed += sum_counts(text, &["failed", "timed", "exec"]);
        } else if let Some(figure) = parse_figure(text) {
            self.figures.push(figure.to_owned());
        } else if let Some(duration) = TestDuration::parse(text) {
            self.durations.push(duration);
        }
    }

    /// Returns one line for each of the slowest tests, the slowest first.
    fn slowest(&self) -> Vec<String> {
        let mut durations: Vec<&TestDuration> = self.durations.iter().collect();
        durations.sort();
        let slowest = durations.into_iter().rev().take(SLOWEST_SHOWN);
        slowest.map(|test| format!("{:>10}  {}", seconds(test.took), test.name)).collect()
    }

    /// Returns one line for each crate and suite, with the sum of its tests' times. Several tests run at once.
    fn times_by_suite(&self) -> Vec<String> {
        let mut suites: BTreeMap<String, (Duration, usize)> = BTreeMap::new();
        for test in &self.durations {
            let (took, count) = suites.entry(test.suite()).or_default();
            *took += test.took;
            *count += 1;
        }
        let mut suites: Vec<_> = suites.into_iter().collect();
        suites.sort_by_key(|(_, (took, _))| std::cmp::Reverse(*took));
        suites.into_iter().map(|(name, (took, count))| format!("{:>12}  {name} ({count})", seconds(took))).collect()
    }

    /// Prints the summary of a run. Fails if a part failed, or no test passed.
    pub(crate) fn finish(self, parts: Parts) -> Result<()> {
        print_section("time of each crate and suite (tests)", &self.times_by_suite());
        print_section("slowest tests", &self.slowest());
        print_section("figures", &self.figures);
        let result = parts.finish();
        println!("\n{} passed, {} failed", self.passed, self.failed);
        result?;
        ensure!(self.passed > 0, "no test ran");
        Ok(())
    }
}

/// Prints items below a title, or nothing if there are no items.
fn print_section(title: &str, items: &[String]) {
    let lines: String = items.iter().map(|item| format!("  {item}\n")).collect();
    if !lines.is_empty() {
        print!("\n{title}:\n{lines}");
    }
}

/// Adds up the numbers that precede any of `labels`, as in `5 passed, 1 failed`.
fn sum_counts(line: &str, labels: &[&str]) -> u64 {
    let words: Vec<&str> = line.split([' ', ',', ';']).collect();
    words.windows(2).filter(|pair| labels.contains(&pair[1])).filter_map(|pair| pair[0].parse::<u64>().ok()).sum()
}

/// Returns the measurement in a soak test's line `soak: NAME = VALUE`.
fn parse_figure(mut line: &str) -> Option<&str> {
    // When tests run one at a time, the first line of a test follows `test NAME ... `.
    if let Some(rest) = line.strip_prefix("test ")
        && let Some((_name, output)) = rest.split_once(" ... ")
    {
        line = output;
    }
    line.strip_prefix("soak: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "        FAIL [   0.004s] (3/8) gpun-e2e::drain moves
    test soak_kills ... soak: kills survived = 50
    soak: lost = 0
    test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 7 filtered out; finished in 1.10s
     Summary [  10.021s] 8 tests run: 5 passed (1 slow), 1 failed, 1 exec failed, 1 timed out, 2 skipped
   Doc-tests gpun_core
test result: ok. 4 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.10s";

    fn tally(output: &str) -> Tally {
        let mut tally = Tally::default();
        for line in output.lines() {
            tally.record_line(line);
        }
        tally
    }

    #[test]
    fn each_test_counts_once() {
        let tally = tally(OUTPUT);
        assert_eq!((tally.passed, tally.failed), (9, 3));
        assert_eq!(tally.figures, ["kills survived = 50", "lost = 0"]);
    }

    #[test]
    fn the_slowest_tests_and_suites_are_listed_first() {
        let mut output = "        PASS [  90.500s] ( 1/31) gpun-e2e::tests drain::moves\n".to_owned();
        output += "        SLOW [>120.000s] (─────) gpun-e2e::tests drain::waits\n";
        for number in 1..=30 {
            output += &format!("        PASS [  {number}.000s] ( 2/31) gpun-core::tests case_{number}\n");
        }
        let slowest = tally(&output).slowest();
        assert_eq!(slowest.len(), 20);
        assert_eq!(slowest[0], "1 min 30 s  gpun-e2e::tests drain::moves");
        assert_eq!(slowest[19], "    12.0 s  gpun-core::tests case_12");
        assert_eq!(
            tally(&output).times_by_suite(),
            ["  7 min 45 s  gpun-core (30)", "  1 min 30 s  gpun-e2e drain (1)"]
        );
    }

    #[test]
    fn a_run_without_tests_fails() {
        for (output, passes) in [("Summary [ 1.0s] 1 test run: 1 passed, 0 skipped", true), ("", false)] {
            assert_eq!(tally(output).finish(Parts::default()).is_ok(), passes, "{output}");
        }
    }

    fn shell(script: &str, run_s: u64) -> Result<Tally> {
        let target = tempfile::tempdir().expect("a temporary folder");
        let mut tally = Tally::default();
        let limits = Limits::of(Duration::from_secs(run_s));
        run(Command::new("sh").args(["-c", script]), target.path(), limits, &mut tally).map(|()| tally)
    }

    #[test]
    fn a_run_is_tallied_and_its_failure_kept() {
        let good = shell("echo 'test result: ok. 2 passed; 0 failed; 0 ignored'", 120).expect("passes");
        assert_eq!(good.passed, 2);
        let failed = shell("echo out; echo error >&2; exit 3", 120).expect_err("the command fails");
        assert!(failed.to_string().contains("exit status: 3"), "{failed}");
    }

    #[test]
    fn a_run_that_hangs_is_ended_with_its_children() {
        let error = shell("sleep 3000 & wait", 1).expect_err("it hangs");
        assert!(error.to_string().contains("took longer"), "{error}");
    }

    #[test]
    fn a_process_that_a_test_left_is_found() {
        let target = tempfile::tempdir().expect("a temporary folder");
        let program = target.path().join("daemon");
        std::fs::copy("/bin/sleep", &program).expect("a program");
        let script =
            format!("{0} 300 >/dev/null 2>&1 & until [ /proc/$!/exe -ef {0} ]; do sleep 0.01; done", program.display());
        let mut shell = Command::new("sh");
        let limits = Limits { run: Duration::from_secs(120), exit_wait: Duration::from_millis(200) };
        let error = run(shell.args(["-c", &script]), target.path(), limits, &mut Tally::default());
        processes::kill(&processes::running_from(target.path()).into_keys().collect::<Vec<_>>());
        let error = error.expect_err("it left a process").to_string();
        assert!(error.contains("left processes") && error.contains("daemon"), "{error}");
    }
}
