//! `gpun signin` and `gpun signout` bind an account on a machine that is apart to a person of the cluster, and end that.

use anyhow::{anyhow, ensure};
use clap::Args;
use gpun_compat::text::{moment, printable::printable};
use gpun_proto::{
    pb,
    quick::{CallError, Code},
};

use crate::{
    catalog::examples,
    controller, desk,
    out::{Out, complain},
};

/// Submit jobs from your account on a lab's machine.
///
/// On a machine that has joined with apart@, this prints a code. Confirm the code where the cluster knows you: with
/// `gpun signin CODE` on a login node or a controller's machine, or under Desks in the dashboard. Your account then acts
/// as you, for 90 days on a campus. So can that machine's root: he can submit jobs in your name and read what you submit
/// there, but nothing else of yours.
///
/// In a lab's own cluster you need this only if somebody has your name already, or to be one person on two machines.
/// You can then also confirm the code on another of your machines.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun signin", "at your desk: get a code"),
    ("gpun signin ws2-7kq4m2xdp9", "where the cluster knows you: confirm it"),
    ("gpun signin --as anna", "in a lab's own cluster: be a new person, if `ubuntu` is somebody else"),
    ("gpun signin --list", "the accounts that act as you"),
]))]
pub(crate) struct Options {
    /// The code that `gpun signin` has printed on the other machine
    code: Option<String>,
    /// Without a code: the name of a new person. With one, for root: the person whose account that is
    #[arg(long = "as", value_name = "NAME")]
    name: Option<String>,
    /// List your sign-ins. An operator sees everybody's
    #[arg(long, conflicts_with_all = ["code", "name"])]
    list: bool,
}

/// End a sign-in of `gpun signin`.
///
/// Jobs continue, but the results of those with --workspace=sync wait in the depot until you sign in again.
#[derive(Args)]
#[command(after_help = examples(&[
    ("gpun signout", "this account"),
    ("gpun signout ws2", "your accounts on another machine"),
]))]
pub(crate) struct SignOutOptions {
    /// The machine (default: this one)
    machine: Option<String>,
}

/// Keeps the controller's own words, which Slurm's would replace.
fn explain(error: CallError) -> anyhow::Error {
    match error {
        CallError::Status { message, .. } if !message.is_empty() => anyhow!("{}", printable(&message)),
        other => {
            controller::hint(&other);
            anyhow!(controller::error_message(&other))
        }
    }
}

fn describe(signed_in: &pb::SignedIn) -> String {
    let pb::SignedIn { machine, account, user, expires_ms, .. } = signed_in;
    let until = expires_ms.map(|ms| {
        let seconds = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
        format!(" until {}", moment::show(seconds, seconds, &crate::zone::local(), &moment::Style::Standard))
    });
    printable(&format!("The account {account} on {machine} acts as {user}{}.", until.unwrap_or_default())).into_owned()
}

/// Runs `gpun signin` and returns its exit status.
pub(crate) fn run(args: &Options, out: &mut Out) -> anyhow::Result<u8> {
    let mut client = controller::connect().map_err(explain)?;
    let name = args.name.clone().unwrap_or_default();
    if args.list {
        let sign_ins = match client.list_sign_ins(&pb::ListSignInsRequest {}) {
            // A desk of a campus learns only of its own.
            Err(error) if error.code() == Some(Code::PermissionDenied) && desk::find().is_some() => {
                Vec::from_iter(client.show_sign_in(&pb::ShowSignInRequest {}).map_err(explain)?.signed_in)
            }
            listed => listed.map_err(explain)?.sign_ins,
        };
        if sign_ins.is_empty() {
            complain("No account is signed in as you.");
        }
        sign_ins.iter().for_each(|signed_in| out.line(&describe(signed_in)));
        return Ok(0);
    }
    if let Some(code) = &args.code {
        let confirmed = client.confirm_sign_in(&pb::ConfirmSignInRequest { code: code.clone(), user: name });
        for signed_in in confirmed.map_err(explain)?.sign_ins {
            let machine = printable(&signed_in.machine);
            out.line(&describe(&signed_in));
            out.line(&format!("Root on {machine} can use that too. `gpun signout {machine}` ends it."));
        }
        return Ok(0);
    }
    ensure!(
        desk::find().is_some(),
        "there is nothing to sign in: run this as yourself, without sudo, on a machine that has joined with apart@"
    );
    let state = client.begin_sign_in(&pb::BeginSignInRequest { new_name: name }).map_err(explain)?;
    if let Some(signed_in) = &state.signed_in {
        out.line(&describe(signed_in));
    }
    if !state.code.is_empty() {
        out.text(&next_step(&state));
    }
    Ok(0)
}

fn next_step(state: &pb::SignInState) -> String {
    let purpose = match &state.signed_in {
        None => "To sign in",
        Some(signed_in) if signed_in.expires_ms.is_some() => "To renew that",
        Some(_) if !state.is_open => "To use other labs' machines too",
        Some(_) => "If the cluster also knows you by another name, and you want that one here",
    };
    let (place, other_way) = if state.is_open {
        ("another machine of the lab where you can already submit", "If you are new here: `gpun signin --as NAME`.")
    } else {
        ("a login node", "Or enter the code under Desks in the dashboard.")
    };
    let other_way = if state.is_open && state.signed_in.is_some() { "" } else { other_way };
    let minutes = state.code_valid_s / 60;
    let text = format!(
        "{purpose}, run this within {minutes} minutes on {place}:\n\n  gpun signin {}\n\n{other_way}",
        printable(&state.code)
    );
    format!("{}\n", text.trim_end())
}

/// Runs `gpun signout` and returns its exit status.
pub(crate) fn sign_out(args: &SignOutOptions, out: &mut Out) -> anyhow::Result<u8> {
    let mut client = controller::connect().map_err(explain)?;
    let ended = match &args.machine {
        Some(machine) => client.end_sign_ins(&pb::EndSignInsRequest { machine: machine.clone() }),
        None => {
            ensure!(desk::find().is_some(), "name the machine: `gpun signin --list` shows yours");
            client.sign_out(&pb::SignOutRequest {})
        }
    };
    let ended = ended.map_err(explain)?.sign_ins;
    ensure!(!ended.is_empty(), "you are not signed in there");
    for pb::SignedIn { machine, account, user, .. } in ended {
        out.line(&printable(&format!("The account {account} on {machine} no longer acts as {user}.")));
    }
    Ok(0)
}
