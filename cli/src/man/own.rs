//! The manual pages of gpun's own commands, which are generated from their clap definitions, and of the daemons.

use clap::Command;
use clap_mangen::Man;

use super::{
    Page,
    commands::{add_list, examples, see_also},
};
use crate::catalog::{Catalog, examples_of};

const DIR_VARIABLE: (&str, &str) = (
    "GPUN_DIR",
    "the cluster's folder. If it is not set, `/etc/gpunion` is used if that holds a `gpunion.toml`, else \
     `/var/lib/gpunion`",
);

/// Builds a page for each subcommand of `gpun`, and the pages gpun(1), gpunctld(8) and gpund(8).
pub(crate) fn pages(catalog: &Catalog) -> Vec<Page> {
    let mut built = catalog.gpun.clone();
    built.build();
    let mut pages: Vec<Page> = built.get_subcommands().map(subcommand_page).collect();
    pages.extend([gpun_page(catalog), gpunctld_page(), gpund_page()]);
    pages
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

fn subcommand_page(command: &Command) -> Page {
    let mut about = about(command).replace('`', "");
    if let Some(first_letter) = about.get_mut(..1) {
        first_letter.make_ascii_lowercase();
    }
    let mut page = Page::new(&format!("gpun-{command}"), 1, &about);
    let man = Man::new(command.clone());
    for render in [Man::render_synopsis_section, Man::render_description_section, Man::render_options_section] {
        let mut roff = Vec::new();
        #[expect(clippy::let_underscore_must_use, reason = "writing to memory does not fail")]
        let _ = render(&man, &mut roff);
        page.append_roff(&String::from_utf8_lossy(&roff));
    }
    add_list(&mut page, "ENVIRONMENT", &[DIR_VARIABLE]);
    let status = [("0", "done"), ("1", "the command failed; standard error says why"), ("2", "an argument is invalid")];
    add_list(&mut page, "EXIT STATUS", &status);
    let owned_examples = examples_of(command);
    let rows: Vec<_> = owned_examples.iter().map(|(line, description)| (line.as_str(), description.as_str())).collect();
    examples(&mut page, &rows);
    see_also(&mut page, &["gpun(1)", "gpunion.toml(5)", "gpunctld(8)", "gpund(8)"]);
    page
}

fn gpun_page(catalog: &Catalog) -> Page {
    let mut page = Page::new("gpun", 1, "share a campus's GPUs with Slurm's commands");
    page.heading("SYNOPSIS");
    page.code("gpun COMMAND [OPTIONS] [OPERANDS]\nNAME [OPTIONS] [OPERANDS]");
    page.heading("DESCRIPTION");
    page.text(
        "One program for everything that a user or an administrator types. Called by the name of one of Slurm's \
         commands, or with it as the first word, it is that command; its own commands start and stop clusters, and do \
         what Slurm's cannot.\n\nA cluster is a folder: configuration, the controller's state, logs and sockets. Jobs \
         run in containers, below the daemon of each node.",
    );
    page.heading("COMMANDS");
    for command in catalog.gpun.get_subcommands() {
        page.item(&format!("`gpun {command}`"), &format!("{}.", about(command)));
    }
    page.item("Slurm's", &format!("{}.", catalog.slurm_names().join(", ")));
    page.heading("OPTIONS");
    page.item("`-h`, `--help`", "Shows the first steps and all commands.");
    page.item(
        "`-V`, `--version`",
        "Shows the version, and the version of Slurm whose options, output and messages it follows.",
    );
    add_list(&mut page, "ENVIRONMENT", &[DIR_VARIABLE]);
    add_list(
        &mut page,
        "FILES",
        &[
            ("DIR/gpunion.toml", "the configuration: gpunion.toml(5)"),
            ("DIR/gpund.toml", "this machine's settings: gpund.toml(5)"),
            ("DIR/state", "the controller's state; nothing else may write there"),
            ("DIR/log", "the daemons' logs"),
            ("DIR/bin", "links with the names of all commands, for the PATH"),
            ("DIR/share/man", "these pages"),
        ],
    );
    add_list(&mut page, "EXIT STATUS", &[("0", "done"), ("1", "the command failed"), ("2", "an argument is invalid")]);
    examples(
        &mut page,
        &[
            ("gpun up --nodes 2 --cpus 4 --mem 4000", "a cluster of two virtual nodes on this machine"),
            ("export PATH=/var/lib/gpunion/bin:$PATH\nsbatch --wrap 'hostname'\nsqueue", "a job in it"),
            ("gpun why 1", "show what job 1 is waiting for"),
            ("gpun down", "stop it; no accepted job is lost"),
        ],
    );
    let own = catalog.gpun.get_subcommands().map(|command| format!("gpun-{command}(1)"));
    let others =
        ["sbatch(1)", "squeue(1)", "sinfo(1)", "gpunion.toml(5)", "gpunctld(8)", "gpund(8)"].map(str::to_owned);
    let all: Vec<String> = own.chain(others).collect();
    see_also(&mut page, &all.iter().map(String::as_str).collect::<Vec<_>>());
    page
}

const LOG_VARIABLE: (&str, &str) =
    ("GPUN_LOG", "the log filter, such as `debug` or `gpund=debug,info`; `info` if not set");
const LOG_JSON: (&str, &str) = ("--log-json", "Write the log as JSON lines.");
const HELP: (&str, &str) = ("--help", "Show the options.");
const VERSION: (&str, &str) = ("--version", "Show the version.");

/// The options of `gpunctld`. A test in that crate compares the page with its command line.
const GPUNCTLD_OPTIONS: &[(&str, &str)] = &[
    ("--dir=DIR", "The cluster's folder."),
    (
        "--number=N",
        "Which of this machine's controllers to run. 1 is the first, whatever its number in the cluster: its state is \
         in DIR, and that of the others in DIR/controllers/N.",
    ),
    (
        "--cut-damaged-log",
        "Start with what can still be read of a damaged state; jobs that were accepted last may be lost. Prefer a \
         backup: see `gpun controller restore`.",
    ),
    ("--check-restart", "Check only that this cluster's controller would start again with DIR/gpunion.toml, and exit."),
    ("--check-config", "Check DIR/gpunion.toml and exit. If it is invalid, print the error and exit with 1."),
    LOG_JSON,
    HELP,
    VERSION,
];

/// The options of `gpund`. A test in that crate compares the page with its command line.
const GPUND_OPTIONS: &[(&str, &str)] = &[
    ("--dir=DIR", "The cluster's folder. Required."),
    ("--node=NAME", "This node's name: letters, digits, `-`, `_` and `.`, at most 64. Required."),
    ("--controller=HOST:PORT", "A controller to connect to; may be repeated. At least one is required."),
    ("--cpus=N", "Use this many of the machine's CPUs. If it has fewer, jobs are not bound to CPUs."),
    ("--sockets=N", "Report this many sockets."),
    ("--cores=N", "Report this many cores per socket."),
    ("--threads=N", "Report this many threads per core."),
    ("--mem=MIB", "Report this much memory, in MiB, instead of what is detected."),
    ("--tmp-disk=MIB", "Report this much temporary disk space, in MiB."),
    ("--gres=SPEC", "A generic resource, NAME:COUNT or NAME:TYPE:COUNT[:FILES]; may be repeated."),
    ("--feature=FEATURE", "A feature that jobs may ask for; may be repeated, or be a comma-separated list."),
    ("--weight=N", "Of two nodes that fit, the one with the lower weight is used first."),
    ("--address=HOST", "Show this name or address for the machine in sinfo and scontrol, in place of its host name."),
    ("--no-gpus", "Do not look for GPUs: another node of this machine has them."),
    ("--shares-machine", "Other nodes run on this machine, so stated CPUs are not real ones."),
    ("--driver-root=DIR", "Look for the GPU driver below this folder, for a driver that runs in a container."),
    ("--foreground", "Stay in the foreground, as it always does; accepted for scripts that pass it."),
    LOG_JSON,
    HELP,
    VERSION,
];

fn gpunctld_page() -> Page {
    let mut page = Page::new("gpunctld", 8, "the controller of a gpunion cluster");
    page.heading("SYNOPSIS");
    page.code("gpunctld [OPTIONS]");
    page.heading("DESCRIPTION");
    page.text(
        "Accepts jobs, decides where and when they run, and tells the nodes. A change is acknowledged once it is in \
         the log on disk, so acknowledged changes survive a kill. Commands connect through a socket in the cluster's \
         folder, and nodes over TCP.\n\nIt stays in the foreground and logs to standard error. `gpun up` or a service \
         manager starts it. SIGTERM stops it; jobs keep running. If its store fails, it exits with status 1: let the \
         service manager start it again.\n\nIt accepts as many connections as a quarter of its limit of open files \
         (`ulimit -Hn`, `LimitNOFILE=` of systemd), but at most 4096 in all and 512 per user. Commands wait up to ten \
         seconds when there are too many.",
    );
    add_list(&mut page, "OPTIONS", GPUNCTLD_OPTIONS);
    let dir = ("GPUN_DIR", "the cluster's folder if `--dir` is not given; the default is `/var/lib/gpunion`");
    add_list(&mut page, "ENVIRONMENT", &[dir, LOG_VARIABLE]);
    add_list(
        &mut page,
        "FILES",
        &[
            ("DIR/gpunion.toml", "the configuration: gpunion.toml(5)"),
            ("DIR/gpunion.toml.base", "the cluster's settings when that file last agreed with them"),
            ("DIR/state", "log and state"),
            ("DIR/ctl.sock", "the socket for commands"),
            ("DIR/rest.sock", "the REST interface, without tokens"),
            ("DIR/ctl.pid", "its process id"),
            ("DIR/link.addr", "the address that nodes connect to"),
            ("DIR/number", "the first controller's number in the cluster, if it is not 1"),
            ("DIR/peers", "the addresses of the controllers on other machines"),
        ],
    );
    add_list(
        &mut page,
        "EXIT STATUS",
        &[("0", "stopped by a signal"), ("1", "it could not start or continue; the log says why")],
    );
    examples(&mut page, &[("GPUN_LOG=debug gpunctld --dir /srv/cluster", "in the foreground, with debug logging")]);
    see_also(&mut page, &["gpun(1)", "gpun-up(1)", "gpunion.toml(5)", "gpund(8)"]);
    page
}

fn gpund_page() -> Page {
    let mut page = Page::new("gpund", 8, "the daemon of a node of a gpunion cluster");
    page.heading("SYNOPSIS");
    page.code("gpund --dir=DIR --node=NAME --controller=HOST:PORT [OPTIONS]");
    page.heading("DESCRIPTION");
    page.text(
        "Detects the machine's resources, connects to the controller and runs the jobs that it is given, each in a \
         runc container. Each job is the child of its own shim, so the daemon can be restarted or upgraded while jobs \
         run.\n\nIt runs as root, stays in the foreground and logs to standard error. `gpun up` starts one for each \
         node that gpunion.toml(5) names. Sizes given as options replace the detected ones, so that one machine can \
         act as several nodes.",
    );
    add_list(&mut page, "OPTIONS", GPUND_OPTIONS);
    add_list(&mut page, "ENVIRONMENT", &[LOG_VARIABLE]);
    add_list(
        &mut page,
        "FILES",
        &[
            ("DIR/gpund.toml", "this machine's settings: gpund.toml(5)"),
            ("DIR/nodes/NAME", "the node's jobs and their state"),
            ("DIR/nodes/NAME/badge", "identifies the node to the controllers"),
        ],
    );
    add_list(
        &mut page,
        "EXIT STATUS",
        &[("0", "stopped by a signal"), ("1", "it could not start or continue; the log says why")],
    );
    examples(
        &mut page,
        &[(
            "gpund --dir /srv/cluster --node n1 --controller 127.0.0.1:6817 --gres gpu:a100:4:/dev/nvidia[0-3]",
            "node n1 with four GPUs",
        )],
    );
    see_also(&mut page, &["gpun(1)", "gpun-up(1)", "gpund.toml(5)", "gpunctld(8)"]);
    page
}
