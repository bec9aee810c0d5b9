//! `gpun doctor --gpu --to NODE`: proves with a real job that a CUDA program moves from one node to another.
//!
//! The job is the caller's, and is driven by the commands that any user has, so no node is drained and no other job is
//! disturbed. It gets the doctor's test program by `sbcast`, and is asked for its progress by `srun`. Then it is saved,
//! held, sent back to its checkpoint, and released for the other node.

use std::{
    ffi::OsStr,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow, bail, ensure};
use gpun_compat::{names::reason, why::machines::capability_text};
use gpun_proto::core::{
    JobId,
    command::JobRef,
    job::JobState,
    view::{JobView, NodeView},
};
use serde_json::{Value, json};

use crate::{
    cluster::DIR_VARIABLE,
    controller::{self, QUERY_PATIENCE},
    gpus::{self, Device},
    machine::daemon,
    out::complain,
};

/// The name of the check.
pub(super) const CHECK: &str = "cluster move";

const ROUTE_ADVICE: &str = "both nodes need processors of one kind, and a free GPU of the same model and driver on \
                            which `gpun doctor --gpu` has passed; `gpun devices` shows them. Between other nodes, a \
                            job starts again from its files";
const SUBMIT_ADVICE: &str = "run this with --from where you can submit jobs: on a controller's machine or a login \
                             node. SBATCH_PARTITION, SBATCH_ACCOUNT and SBATCH_CONTAINER_IMAGE apply to the job";
const MOVE_ADVICE: &str = "see whether both nodes have the same CRIU. If they share no vault, the \
                           checkpoint goes from node to node, or past a firewall through the controller; \
                           `sacct -D -X -o NodeList,State,SystemComment%200` shows the job's moves";

/// How long the job may take for each start, and to leave a node.
const STAGE_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The most GPU memory that the program takes. It travels through the cluster's network.
const PROGRAM_MIB_MAX: u64 = 256;

/// The path of the test program in the job.
const PROGRAM: &str = "/tmp/gpunion-trial";

/// A script that fails unless the job's `/tmp` is its own. Only a plain job can have that of its machine.
const CHECK_PRIVATE_TMP: &str = r#"
grep -q "/$SLURM_JOB_ID\.[0-9]*/tmp /tmp " /proc/self/mountinfo && exit
echo 'its node has private_tmp = false, and the test needs a /tmp of its own'
exit 1
"#;

/// A script that waits until the program, which is its argument, has verified its GPU memory once more. The program
/// appends a byte to `/tmp/steps` each time, and the next byte may be that of a step that has begun already.
const AWAIT_STEP: &str = r#"
fail() { echo "$1"; exit 1; }
steps() { if [ -e /tmp/steps ]; then wc -c </tmp/steps; else echo 0; fi; }
[ -x "$1" ] || fail 'it has started again from its beginning'
wanted=$(($(steps) + 2))
tries=0
while [ "$(steps)" -lt "$wanted" ]; do
    [ ! -s /tmp/problem ] || fail "$(cat /tmp/problem)"
    [ "$((tries += 1))" -le 1200 ] || fail 'its program is not making progress'
    sleep 0.1
done
"#;

/// The nodes between which the user wants a program to move.
pub(super) struct MoveRequest<'a> {
    dir: &'a Path,
    /// The nodes on which the job may start.
    sources: Vec<String>,
    to: &'a str,
}

/// The start or the end of a move.
struct Station {
    node: String,
    /// The generic resource by which the job asks for its GPU there.
    gres: String,
}

/// The nodes and the GPUs of a move, and the kind of job that both nodes run.
struct Route {
    from: Station,
    to: Station,
    /// The GPUs' model and driver, in words.
    model: String,
    program_mib: u64,
    /// A partition that has both nodes. `None` leaves the choice to `SBATCH_PARTITION`.
    partition: Option<String>,
    is_sealed: bool,
}

impl<'a> MoveRequest<'a> {
    /// Fails if a node does not exist. Without `from`, the job starts on one of `local_nodes`.
    pub(super) fn new(dir: &'a Path, from: Option<&str>, local_nodes: &[String], to: &'a str) -> anyhow::Result<Self> {
        ensure!(from != Some(to), "--from and --to must name different nodes");
        let nodes = list_nodes(dir)?;
        for name in from.into_iter().chain([to]) {
            ensure!(nodes.iter().any(|view| view.node.name == name), "there is no node {name}; `sinfo -N` lists them");
        }
        let sources: Vec<String> = match from {
            Some(from) => vec![from.to_owned()],
            None => local_nodes.iter().filter(|name| *name != to).cloned().collect(),
        };
        ensure!(!sources.is_empty(), "this machine has no node from which to move a job to {to}; name one with --from");
        Ok(Self { dir, sources, to })
    }

    /// Moves a job, and returns the finding. Waits up to `patience` for both nodes to offer a GPU.
    pub(super) fn prove(&self, patience: Duration) -> Value {
        let started = Instant::now();
        let (found, advice) = match self.try_move(patience) {
            Ok(success) => (success, None),
            Err((error, advice)) => (format!("{error:#}"), Some(advice)),
        };
        json!({ "check": CHECK, "found": found, "advice": advice, "duration_ms": started.elapsed().as_millis() as u64 })
    }

    /// Returns the text for a success, or the failure with its advice.
    fn try_move(&self, patience: Duration) -> Result<String, (anyhow::Error, &'static str)> {
        let route = self.wait_for_route(patience).map_err(|error| (error, ROUTE_ADVICE))?;
        let job = TestJob::submit(self.dir, &route).map_err(|error| (error, SUBMIT_ADVICE))?;
        let Route { from, to, model, program_mib, .. } = &route;
        complain(&format!("{model}: trying to move job {} from {} to {}", job.id, from.node, to.node));
        if let Err(error) = job.travel(&route) {
            return Err((anyhow!("{model}: {error:#}; {}", job.describe()), MOVE_ADVICE));
        }
        let kind = if route.is_sealed { "sealed" } else { "plain" };
        Ok(format!("{model}: a {kind} job moved from {} to {} with its {program_mib} MiB intact", from.node, to.node))
    }

    fn wait_for_route(&self, patience: Duration) -> anyhow::Result<Route> {
        let started = Instant::now();
        loop {
            let route = self.find_route(&list_nodes(self.dir)?);
            if route.is_ok() || started.elapsed() >= patience {
                return route;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn find_route(&self, nodes: &[NodeView]) -> anyhow::Result<Route> {
        let devices = gpus::all(nodes);
        let sources = usable_gpus(&devices, &self.sources)?;
        let targets = usable_gpus(&devices, &[self.to.to_owned()])?;
        for source in &sources {
            if let Some(target) = targets.iter().find(|target| target.gpu.model == source.gpu.model) {
                return Route::between(source, target);
            }
        }
        let [source, target] = [sources[0], targets[0]];
        bail!("{} has {}, but {} has {}", source.view.node.name, model_text(source), self.to, model_text(target))
    }
}

fn list_nodes(dir: &Path) -> anyhow::Result<Vec<NodeView>> {
    let mut client = controller::connect_to(dir, QUERY_PATIENCE).inspect_err(controller::hint)?;
    Ok(controller::list_nodes(&mut client, Vec::new())?.0)
}

/// Returns the free GPUs of these nodes on which programs can be saved. Without any, fails with the reason.
fn usable_gpus<'a, 'b>(devices: &'a [Device<'b>], nodes: &[String]) -> anyhow::Result<Vec<&'a Device<'b>>> {
    let mut usable = Vec::new();
    let mut obstacle = format!("no GPU was found on {}", nodes.join(", "));
    for device in devices.iter().filter(|device| nodes.contains(&device.view.node.name)) {
        let node = &device.view.node.name;
        if let Some(why) = &device.gpu.unsaved {
            obstacle = format!("programs on {node} cannot be saved: {why}");
        } else if device.state() == "free" {
            usable.push(device);
        } else {
            obstacle = format!("GPU {} of {node} is not free: its state is `{}`", device.position, device.state());
        }
    }
    ensure!(!usable.is_empty(), obstacle);
    Ok(usable)
}

fn model_text(device: &Device<'_>) -> String {
    format!("{} with driver {}", device.gpu.model.name, device.gpu.model.driver)
}

impl Station {
    fn at(device: &Device<'_>) -> Self {
        let gres = match device.kind() {
            "-" => "gpu:1".to_owned(),
            kind => format!("gpu:{kind}:1"),
        };
        Self { node: device.view.node.name.clone(), gres }
    }
}

impl Route {
    fn between(source: &Device<'_>, target: &Device<'_>) -> anyhow::Result<Self> {
        let from = Station::at(source);
        let to = Station::at(target);
        if let Some(lacking) = target.view.node.inventory.lacks_for_move_from(&source.view.node.inventory) {
            let [own, other] = [source, target].map(|device| gpus::processor_name(device.view));
            let lacking = capability_text(&lacking);
            bail!("{} has {own}, so the job needs a processor with {lacking}, but {} has {other}", from.node, to.node);
        }
        let mut partition = None;
        if std::env::var_os("SBATCH_PARTITION").is_none() {
            partition = source.view.partitions.iter().find(|name| target.view.partitions.contains(name)).cloned();
            ensure!(partition.is_some(), "no partition has both {} and {}", from.node, to.node);
        }
        Ok(Self {
            from,
            to,
            model: model_text(source),
            program_mib: source.gpu.memory.map_or(PROGRAM_MIB_MAX, |total| (total.0 / 8).clamp(1, PROGRAM_MIB_MAX)),
            partition,
            is_sealed: source.view.node.inventory.apart || target.view.node.inventory.apart,
        })
    }

    fn sbatch_options(&self) -> Vec<String> {
        // The deadline ends a job that is left held, because this command was interrupted.
        let fixed = "--parsable --job-name=gpun-doctor --mem=900 --time=10 --deadline=now+30minutes --requeue \
                     --export=NIL --output=/dev/null";
        let kind = if self.is_sealed { "--workspace=sync" } else { "--workspace=shared --chdir=/" };
        let mut options: Vec<String> = fixed.split(' ').chain(kind.split(' ')).map(str::to_owned).collect();
        options.push(format!("--nodelist={}", self.from.node));
        options.push(format!("--gres={}", self.from.gres));
        options.extend(self.partition.iter().map(|name| format!("--partition={name}")));
        options.push(format!(
            "--wrap=PATH=/usr/bin:/bin; until [ -x {PROGRAM} ]; do sleep 0.1; done; exec {PROGRAM} gpu compute {}",
            self.program_mib
        ));
        options
    }
}

/// The job that is moved. Dropping this cancels it.
struct TestJob<'a> {
    dir: &'a Path,
    id: u32,
    /// An empty folder, which is the workspace if the job is sealed.
    _workspace: tempfile::TempDir,
}

impl<'a> TestJob<'a> {
    fn submit(dir: &'a Path, route: &Route) -> anyhow::Result<Self> {
        let workspace = tempfile::tempdir_in("/var/tmp").context("cannot create a folder in /var/tmp")?;
        let mut sbatch = Command::new(std::env::current_exe()?);
        sbatch.arg("sbatch").args(route.sbatch_options()).env(DIR_VARIABLE, dir).current_dir(workspace.path());
        let printed = output_of(&mut sbatch)?;
        // The name of the cluster may follow the id.
        let id = printed.split(';').next().and_then(|id| id.trim().parse().ok());
        Ok(Self { dir, id: id.with_context(|| format!("sbatch printed {printed:?}"))?, _workspace: workspace })
    }

    fn travel(&self, route: &Route) -> anyhow::Result<()> {
        let id = self.id.to_string();
        let Route { from, to, .. } = route;

        self.wait_until(has_started).with_context(|| format!("the job did not start on {}", from.node))?;
        if !route.is_sealed {
            self.run_script(CHECK_PRIVATE_TMP)?;
        }
        let program = daemon::program("gpund-shim")?;
        let job_option = format!("--jobid={id}");
        self.gpun([OsStr::new("sbcast"), OsStr::new(&job_option), program.as_os_str(), OsStr::new(PROGRAM)])?;
        self.run_script(AWAIT_STEP).with_context(|| format!("the job does not compute on {}", from.node))?;

        self.gpun(["checkpoint", "--wait", &id])?;
        // A job's nodes can only be changed while it waits.
        self.gpun(["scontrol", "hold", &id])?;
        self.gpun(["restore", &id])?;
        self.wait_until(|view| view.job.state == JobState::Pending)
            .with_context(|| format!("the job did not leave {}", from.node))?;
        let changes = [format!("JobId={id}"), format!("ReqNodeList={}", to.node), format!("Gres={}", to.gres)];
        self.gpun(["scontrol", "update"].into_iter().chain(changes.iter().map(String::as_str)))?;
        self.gpun(["scontrol", "release", &id])?;

        self.wait_until(|view| has_started(view) && view.nodes.contains(&to.node))
            .and_then(|()| self.run_script(AWAIT_STEP))
            .with_context(|| format!("the job did not continue on {}", to.node))
    }

    /// Runs a command of `gpun` without the caller's environment, which a step would take to the job's machine.
    fn gpun(&self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> anyhow::Result<()> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(args).env_clear().env(DIR_VARIABLE, self.dir).env("PATH", "/usr/bin:/bin").current_dir("/");
        output_of(&mut command).map(drop)
    }

    /// Runs a shell script in the job. If it fails, the error is what it has printed.
    fn run_script(&self, script: &str) -> anyhow::Result<()> {
        self.gpun(["srun", &format!("--jobid={}", self.id), "--overlap", "/bin/sh", "-c", script, "sh", PROGRAM])
    }

    fn fetch(&self) -> anyhow::Result<JobView> {
        let reference = JobRef { job: JobId(self.id), tasks: None, component: None };
        let mut client = controller::connect_to(self.dir, QUERY_PATIENCE)?;
        let listed = controller::list_jobs(&mut client, &controller::request_jobs([&reference]))?;
        listed.jobs.into_iter().next().context("it has left the queue")
    }

    fn wait_until(&self, is_reached: impl Fn(&JobView) -> bool) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let view = self.fetch()?;
            if is_reached(&view) {
                return Ok(());
            }
            ensure!(!view.job.is_over(), "it has ended");
            ensure!(started.elapsed() < STAGE_TIMEOUT, "{} s have passed", STAGE_TIMEOUT.as_secs());
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns what the controller knows about the job's failure. Unlike `gpun why`, this names no other user.
    fn describe(&self) -> String {
        let Ok(view) = self.fetch() else { return format!("job {} is no longer listed", self.id) };
        let job = &view.job;
        let reason = job.reason_text.clone().unwrap_or_else(|| reason::text(view.reason));
        let mut text = format!("job {} is {:?} (reason: {reason})", self.id, job.state);
        if job.state.is_final() {
            text += &format!(" with exit code {}:{}", job.exit.code, job.exit.signal);
        }
        if let Some(moved) = &job.moved {
            text += &format!("; its last move: {}", moved.cause());
        }
        text
    }
}

impl Drop for TestJob<'_> {
    fn drop(&mut self) {
        // The workspace is removed next, and a sealed job needs it until it is over.
        if self.gpun(["scancel", &self.id.to_string()]).is_ok() {
            #[expect(clippy::let_underscore_must_use, reason = "the check already has its result")]
            let _ = self.wait_until(|view| view.job.is_over());
        }
    }
}

fn has_started(view: &JobView) -> bool {
    view.job.state == JobState::Running && view.job.run.as_ref().is_some_and(|run| run.launched.is_some())
}

/// Runs a command, and returns its standard output. If it fails, the error is that output, or else its standard error.
fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command.stdin(Stdio::null()).output().context("cannot start gpun")?;
    let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if output.status.success() {
        return Ok(printed);
    }
    if printed.is_empty() {
        bail!("{}", String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; "));
    }
    bail!(printed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_job_is_sealed_if_a_node_needs_that() {
        let station = |node: &str| Station { node: node.to_owned(), gres: "gpu:a100:1".to_owned() };
        for (is_sealed, wanted, unwanted) in
            [(true, "--workspace=sync", "--chdir=/"), (false, "--workspace=shared", "--workspace=sync")]
        {
            let route = Route {
                from: station("n1"),
                to: station("n2"),
                model: String::new(),
                program_mib: 16,
                partition: None,
                is_sealed,
            };
            let options = route.sbatch_options();
            assert!(options.iter().all(|option| option.starts_with("--") && option != unwanted), "{options:?}");
            assert!(options.iter().any(|option| option == wanted), "{options:?}");
        }
    }
}
