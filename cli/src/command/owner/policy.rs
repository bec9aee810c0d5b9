//! `gpun policy` shows, changes and tests the terms on which this machine is lent.
//!
//! The requests go to the node daemon on this machine, so that they work while no controller can be reached. Every line
//! of output other than the policy itself is a TOML comment.

use std::{
    fs,
    io::{self, IsTerminal, Read},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use gpun_compat::{policy, text::printable::printable};
use gpun_proto::pb::{OwnerAnswer, OwnerLook, owner_ask::Ask};

use crate::{
    catalog::examples,
    machine::{
        eviction::{WhichNode, in_force, policy_lines},
        policy_names::{self, PolicyStage},
        reach::{NOT_HEARD, Reach, ReachProbe},
    },
    out::{Out, complain},
};

/// Show, change or test the terms on which this machine is lent.
///
/// A policy sets when the machine is lent (`hours`), how much of it (`caps`), to whom (`users`, `accounts`,
/// `not_users`), when it is taken back automatically (`reclaim`, `quiet`, `promise`, `grace`), and what sealed jobs can
/// reach (`network`, `offer`, `profiling`; only root can change these). `edit` shows each key with an example. A policy takes effect
/// at once, even without a controller; jobs that it no longer allows are saved and continue elsewhere. An invalid
/// policy is rejected, and the old one stays in force.
///
/// `record_use = false` stops the daily totals of the GPUs' use and energy that `gpun report` shows.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun policy edit", "opens it in your editor"),
    ("gpun policy test nights.toml", "show what that file would do now"),
    ("gpun policy edit nights.toml", "apply that file"),
]))]
pub(crate) struct Options {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    node: WhichNode,
}

#[derive(Subcommand)]
enum Verb {
    /// Print the policy and its current effect
    Show,
    /// Edit the policy in $VISUAL or $EDITOR, or replace it with a file
    Edit {
        /// The new policy; - is standard input
        file: Option<PathBuf>,
    },
    /// Check a file, and show what it would do now
    Test {
        /// A policy; - is standard input
        file: PathBuf,
    },
}

/// The most bytes that are read of a policy file.
const POLICY_MAX_BYTES: u64 = 1 << 20;

/// Runs the command and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    match &args.verb {
        Verb::Show => show(&args.node, out)?,
        Verb::Edit { file } => edit(&args.node, file.as_deref(), out)?,
        Verb::Test { file } => test(&args.node, file, out)?,
    }
    Ok(0)
}

fn show(node: &WhichNode, out: &mut Out) -> anyhow::Result<()> {
    let state = node.connect()?.ask(Ask::Look(OwnerLook {}))?;
    let text = in_force(&state).policy.text;
    for line in text.lines() {
        out.line(&printable(line));
    }
    out.line(if text.is_empty() { "# No policy is set." } else { "\n# This policy is in force." });
    print_effects(&state, out);
    Ok(())
}

fn edit(node: &WhichNode, file: Option<&Path>, out: &mut Out) -> anyhow::Result<()> {
    let state = match file {
        Some(file) => send_file(node, file, PolicyStage::InForce)?,
        None => edit_interactively(node)?,
    };
    out.line("# The policy is in force.");
    print_effects(&state, out);
    let warnings = match node.connect()?.wait_until_heard(ReachProbe::start())? {
        Reach::Answers => policy_names::warnings(in_force(&state).policy, &state.node, PolicyStage::InForce),
        Reach::Silent => vec![NOT_HEARD.to_owned()],
    };
    print_comments(&warnings, out);
    Ok(())
}

fn test(node: &WhichNode, file: &Path, out: &mut Out) -> anyhow::Result<()> {
    let state = send_file(node, file, PolicyStage::Draft)?;
    out.line("# The policy is valid, and nothing was changed. With it:");
    print_effects(&state, out);
    print_comments(&policy_names::warnings(in_force(&state).policy, &state.node, PolicyStage::Draft), out);
    Ok(())
}

/// Prints what the policy keeps back at present. The output is flushed, because the caller may then wait for a
/// controller.
fn print_effects(state: &OwnerAnswer, out: &mut Out) {
    let lines = policy_lines(state);
    if lines.is_empty() {
        out.line("# The policy is not withholding anything now.");
    }
    print_comments(&lines, out);
    out.flush();
}

fn print_comments(lines: &[String], out: &mut Out) {
    for line in lines {
        out.line(&printable(&format!("# {line}")));
    }
}

/// Sends the policy in `file` to the node, and returns the node's state under it. A draft changes nothing.
fn send_file(node: &WhichNode, file: &Path, stage: PolicyStage) -> anyhow::Result<OwnerAnswer> {
    let bytes = read_file(file).with_context(|| file.display().to_string())?;
    let outcome = match stage {
        PolicyStage::Draft => "did not pass the test",
        PolicyStage::InForce => "was rejected, and the old policy stays in force",
    };
    parse_and_send(node, &bytes, stage).with_context(|| format!("{} {outcome}", file.display()))
}

fn parse_and_send(node: &WhichNode, bytes: &[u8], stage: PolicyStage) -> anyhow::Result<OwnerAnswer> {
    let policy = policy::parse(bytes)?;
    node.connect()?.send_policy(&policy, matches!(stage, PolicyStage::Draft))
}

/// Reads at most [`POLICY_MAX_BYTES`] of a file. The path `-` means standard input.
fn read_file(file: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if file == Path::new("-") {
        io::stdin().take(POLICY_MAX_BYTES).read_to_end(&mut bytes)?;
    } else {
        fs::File::open(file)?.take(POLICY_MAX_BYTES).read_to_end(&mut bytes)?;
    }
    Ok(bytes)
}

/// Opens the policy in the user's editor until the node accepts it. If the user stops trying, the draft is kept.
fn edit_interactively(node: &WhichNode) -> anyhow::Result<OwnerAnswer> {
    let mut socket = node.connect()?;
    let text = in_force(&socket.ask(Ask::Look(OwnerLook {}))?).policy.text;
    let draft = tempfile::Builder::new().prefix("gpun-policy-").suffix(".toml").tempfile()?.into_temp_path();
    fs::write(&draft, if text.is_empty() { policy::TEMPLATE } else { &text })?;
    loop {
        run_editor(&draft)?;
        let error = match send_file(node, &draft, PolicyStage::InForce) {
            Ok(state) => return Ok(state),
            Err(error) => error,
        };
        if !wants_to_retry(&error)? {
            draft.keep()?;
            bail!("{error:#}\nYour edits are saved in that file.");
        }
    }
}

/// Runs the editor through a shell, because `VISUAL` and `EDITOR` may contain arguments, such as `code --wait`.
fn run_editor(file: &Path) -> anyhow::Result<()> {
    let status = Command::new("/bin/sh").args(["-c", "${VISUAL:-${EDITOR:-editor}} \"$0\""]).arg(file).status()?;
    ensure!(status.success(), "the editor failed, so the old policy stays in force: set EDITOR, or name a file");
    Ok(())
}

/// Shows `error` and asks whether to edit again. The answer is no without a terminal, and at the end of the input.
fn wants_to_retry(error: &anyhow::Error) -> io::Result<bool> {
    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    complain(&format!("gpun policy: {error:#}\nEdit it again? [Y/n]"));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(!answer.is_empty() && !answer.trim().starts_with(['n', 'N']))
}
