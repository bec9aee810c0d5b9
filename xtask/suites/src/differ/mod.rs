//! `cargo xtask differ` sends the same generated requests to gpunion and to a Slurm, and reports where they differ.

mod answer;
mod deliberate;
mod grammar;
mod report;
mod request;
mod shrink;
mod side;
mod site;
#[cfg(test)]
mod tests;
mod trial;
mod vocabulary;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use gpun_testkit::Cluster;
use gpun_testkit::shell::is_root;
use xtask::commands::{build, setup};
use xtask::context::Context;
use xtask::parts::seconds;
use xtask::rocksdb::Archive;

use self::answer::Answers;
use self::grammar::Grammar;
use self::report::{PASS_PERCENT, Report};
use self::request::{Kind, Request};
use self::side::{Access, Side};
use self::site::Settings;
use self::trial::Trial;

#[derive(Args)]
pub(crate) struct Options {
    /// The same seed gives the same requests on the same Slurm
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The number of requests
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// The cargo profile in which gpunion is built
    #[arg(long, default_value = "dev")]
    profile: String,
    /// Build nothing, and take gpunion's programs from this folder
    #[arg(long, value_name = "DIR", conflicts_with = "profile")]
    programs: Option<PathBuf>,
    /// The folder of Slurm's commands. Use an idle test cluster here: the requests run jobs and change accounts
    #[arg(long, default_value = "/usr/bin")]
    slurm_bin: PathBuf,
    /// Slurm runs in a chroot in this folder
    #[arg(long, default_value = "/")]
    slurm_root: PathBuf,
    /// Who submits, as this machine knows them
    #[arg(long, default_value = "nobody")]
    user: String,
    /// Who submits to Slurm, if that is somebody else
    #[arg(long)]
    slurm_user: Option<String>,
    /// The number of requests that are put at the same time
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,
    /// Seconds after which a job that waits without a reason is given up; one that runs gets half as long
    #[arg(long, default_value_t = 16)]
    patience: u64,
    /// Shrink at most this many differing requests; the others are reported whole
    #[arg(long, default_value_t = 200)]
    shrinks: usize,
    /// Only write the table of deliberate differences into docs/users/compatibility.md
    #[arg(long)]
    write_table: bool,
}

pub(crate) fn run(context: &mut Context, options: &Options) -> Result<()> {
    if options.write_table {
        return deliberate::write_table(context);
    }
    ensure!(is_root(), "differ starts a cluster: run it as root, e.g. in `sudo -E bash`");
    let slurm = Access {
        root: fs::canonicalize(&options.slurm_root).context("cannot find the folder of --slurm-root")?,
        bin: options.slurm_bin.clone(),
        user: options.slurm_user.clone().unwrap_or_else(|| options.user.clone()),
        locator: std::env::var_os("SLURM_CONF").map(|conf| ("SLURM_CONF", conf.into())),
    };
    let settings = Settings::read(&slurm)?;

    let folder = tempfile::Builder::new().prefix("differ").tempdir_in("/var/tmp")?;
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
    let dir = folder.path().join("cluster");
    let cluster = match &options.programs {
        Some(programs) => Cluster { gpun: std::path::absolute(programs.join("gpun"))?, dir },
        None => {
            setup::prepare(context, if options.profile == "dev" { Archive::Quick } else { Archive::Optimised })?;
            build::cluster(context, &options.profile, &dir)?
        }
    };
    let result = site::start_like(&cluster, &slurm, &settings)
        .and_then(|()| compare(options, slurm, &settings, &cluster, folder.path()));
    let stopped = cluster.down();
    result.and(stopped)
}

fn compare(options: &Options, slurm: Access, settings: &Settings, cluster: &Cluster, folder: &Path) -> Result<()> {
    let gpunion = Access {
        root: PathBuf::from("/"),
        bin: cluster.dir.join("bin"),
        user: options.user.clone(),
        locator: Some(("GPUN_DIR", cluster.dir.clone())),
    };
    site::copy_state(&slurm, settings, &gpunion, folder)?;
    let requests = draw_requests(options, &slurm, settings)?;
    let patience = Duration::from_secs(options.patience);
    let slurm = Side::open(slurm, patience)?;
    let gpunion = Side::open(gpunion, patience)?;

    println!("==> {} requests of seed {}", requests.len(), options.seed);
    let started = Instant::now();
    let ask = |request: &Request| ask_both(&slurm, &gpunion, request);
    let verdicts = Trial::new(&ask, &deliberate::rows()?).run(&requests, options.in_flight.into(), options.shrinks)?;
    let report = Report::new(&requests, &verdicts);
    println!("{report}seed {}, {}", options.seed, seconds(started.elapsed()));
    ensure!(report.passes(), "fewer than {PASS_PERCENT} % of the requests agree or differ on purpose");
    Ok(())
}

/// Draws the requests, without the kinds that this Slurm cannot answer.
fn draw_requests(options: &Options, slurm: &Access, settings: &Settings) -> Result<Vec<Request>> {
    if !settings.tracks_by_cgroup() {
        println!("signals are left out: Slurm needs ProctrackType=proctrack/cgroup for them");
    }
    if !settings.has_accounts() {
        println!("sacctmgr is left out: Slurm has no slurmdbd");
    }
    let names = site::read_names(slurm, settings)?;
    let answerable = Grammar::new(options.seed, &names).filter(|request| match request.kind {
        Kind::Signal => settings.tracks_by_cgroup(),
        Kind::Sacctmgr(..) => settings.has_accounts(),
        _ => true,
    });
    Ok(answerable.take(options.count as usize).collect())
}

fn ask_both(slurm: &Side, gpunion: &Side, request: &Request) -> Result<Answers> {
    std::thread::scope(|scope| {
        let slurm_answer = scope.spawn(|| slurm.ask(request));
        let gpunion_answer = gpunion.ask(request)?;
        Ok((slurm_answer.join().map_err(|_| anyhow!("a thread panicked"))??, gpunion_answer))
    })
}
