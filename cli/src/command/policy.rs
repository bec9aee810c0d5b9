//! `gpun policy`: the terms on which this machine is lent. It needs only the node daemon.

use std::{
    fs,
    io::{self, IsTerminal, Read},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use gpun_compat::policy;
use gpun_compat::text::printable::printable;
use gpun_proto::pb::{OwnerAnswer, OwnerLook, owner_ask::Ask};

use crate::{
    catalog::examples,
    machine::{
        eviction::{NodeSocket, WhichNode, in_force, policy_lines},
        policy_names::{self, PolicyStage},
        reach::{NOT_HEARD, Reach, ReachProbe},
    },
    out::{Out, complain},
};

/// Show, change or try the terms on which this machine is lent.
///
/// A policy says when it is lent (`hours`), how much of it (`caps`), to whom (`users`, `accounts`, `not_users`), when it is
/// taken back by itself (`reclaim`, `quiet`, `promise`), and what sealed jobs reach (`network`, `offer`; only root changes
/// these). `edit` shows each key with an example. A policy holds at once, also without a controller; jobs that it no longer
/// allows are saved and go on elsewhere. One with a mistake is refused, and the old one stays.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun policy edit", "opens it in your editor"),
    ("gpun policy test nights.toml", "what that file would do now"),
    ("gpun policy edit nights.toml", "puts that file in force"),
]))]
pub struct Options {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    node: WhichNode,
}

#[derive(Subcommand)]
enum Verb {
    /// Print the policy, and what it does now
    Show,
    /// Change it in $VISUAL or $EDITOR, or replace it by a file
    Edit {
        /// The new policy; - is standard input
        file: Option<PathBuf>,
    },
    /// Check a file, and say what it would do now
    Test {
        /// A policy; - is standard input
        file: PathBuf,
    },
}

/// Shows, changes or tries.
///
/// # Errors
/// The policy has a mistake, or the node daemon cannot be reached or refuses.
pub fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let send = |file: &Path, is_test| {
        let mut bytes = Vec::new();
        let input: io::Result<Box<dyn Read>> = if file == Path::new("-") {
            Ok(Box::new(io::stdin()))
        } else {
            fs::File::open(file).map(|file| Box::new(file) as _)
        };
        input
            .and_then(|input| input.take(1 << 20).read_to_end(&mut bytes))
            .with_context(|| file.display().to_string())?;
        let answer = policy::parse(&bytes)
            .map_err(anyhow::Error::from)
            .and_then(|policy| args.node.connect()?.send_policy(&policy, is_test));
        answer.with_context(|| format!("{} is refused, and the old policy stays", file.display()))
    };
    let (answer, head) = match &args.verb {
        Verb::Show => {
            let answer = args.node.connect()?.ask(Ask::Look(OwnerLook {}))?;
            let text = in_force(&answer).policy.text;
            text.lines().for_each(|line| out.line(&printable(line)));
            (answer, if text.is_empty() { "# No policy is set." } else { "\n# This policy is in force." })
        }
        Verb::Edit { file: Some(file) } => (send(file, false)?, "# The policy is in force."),
        Verb::Edit { file: None } => {
            (edit(&mut args.node.connect()?, |file| send(file, false))?, "# The policy is in force.")
        }
        Verb::Test { file } => (send(file, true)?, "# The policy is valid, and nothing was changed. With it:"),
    };
    out.line(head);
    let lines = policy_lines(&answer);
    let lines = if lines.is_empty() { vec!["Nothing is kept back now.".to_owned()] } else { lines };
    lines.iter().for_each(|line| out.line(&printable(&format!("# {line}"))));
    out.flush();
    let policy = in_force(&answer).policy;
    let notes = match args.verb {
        Verb::Show => Vec::new(),
        Verb::Test { .. } => policy_names::warnings(policy, &answer.node, PolicyStage::Draft),
        Verb::Edit { .. } => match args.node.connect()?.wait_until_heard(ReachProbe::start())? {
            Reach::Answers => policy_names::warnings(policy, &answer.node, PolicyStage::InForce),
            Reach::Silent => vec![NOT_HEARD.to_owned()],
        },
    };
    for note in notes {
        out.line(&printable(&format!("# {note}")));
    }
    Ok(0)
}

/// Has the policy edited until `send` takes it, or its owner gives up.
fn edit(node: &mut NodeSocket, send: impl Fn(&Path) -> anyhow::Result<OwnerAnswer>) -> anyhow::Result<OwnerAnswer> {
    let text = in_force(&node.ask(Ask::Look(OwnerLook {}))?).policy.text;
    let draft = tempfile::Builder::new().prefix("gpun-policy-").suffix(".toml").tempfile()?.into_temp_path();
    fs::write(&draft, if text.is_empty() { policy::TEMPLATE } else { &text })?;
    loop {
        let mut editor = Command::new("/bin/sh");
        let status = editor.args(["-c", "${VISUAL:-${EDITOR:-editor}} \"$0\""]).arg(&draft).status()?;
        ensure!(status.success(), "the editor has failed, and the old policy stays: set EDITOR, or name a file");
        let error = match send(&draft) {
            Err(error) => error,
            done => return done,
        };
        let mut answer = String::new();
        if io::stdin().is_terminal() {
            complain(&format!("gpun policy: {error:#}\nEdit it again? [Y/n]"));
            io::stdin().read_line(&mut answer)?;
        }
        if answer.is_empty() || answer.trim().starts_with(['n', 'N']) {
            draft.keep()?;
            bail!("{error:#}\nWhat you wrote is kept in that file.");
        }
    }
}
