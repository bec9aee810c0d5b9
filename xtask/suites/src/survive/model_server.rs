//! Serves a language model in a job, and calls it with the `openai` package and a key before, during and after a drain.
//!
//! The web proxy runs at home, and the client reaches it over TLS from another machine. The model decodes greedily, so
//! all answers must be equal.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::{Result, ensure};
use gpun_testkit::shell;
use gpun_testkit::wait::wait_until;

use super::linked_cluster::{ClusterPlan, JobKind, LinkedCluster, MoveSite, Storage};
use super::machine::LinkSpeed;
use super::pages_job::sbatch_command;
use super::training::print_table;
use super::{TestSite, USER};

pub(super) const DESCRIPTION: &str = "model server: `transformers serve`, called by `openai` with a key";

const MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const HOST: &str = "llm-nobody.apps.test";
const PORT: &str = "8000";

/// Enough for the server's start, and for a move.
const MANY_RETRIES: u32 = 60;

const DOWNLOAD_PROGRAM: &str = "import sys, huggingface_hub as hub
hub.snapshot_download(sys.argv[1], allow_patterns=['*.json', '*.txt', '*.safetensors'])";

const PROXY_SCRIPT: &str = "cd \"$GPUN_DIR\"
openssl req -x509 -newkey ed25519 -nodes -keyout apps.key -out apps.pem -subj /CN=apps \
    -addext 'subjectAltName=DNS:*.apps.test' 2> gate.log
\"$0\" '--url=https://*.apps.test' --listen=\"$1:443\" --certificate=apps.pem --key=apps.key > gate.log 2>&1 &";

pub(super) fn run(site: &TestSite, moves: &MoveSite, sources: &Path) -> Result<()> {
    let mut download = Command::new(site.packages.join("bin/python"));
    shell::output(download.args(["-c", DOWNLOAD_PROGRAM, MODEL]).env("HF_HUB_CACHE", &site.models))?;
    let plan = ClusterPlan { kind: JobKind::Plain, link: LinkSpeed::Gigabit, storage: Storage::OwnDisks };
    print_table([(DESCRIPTION, plan)].into_iter(), &moves.dir, |plan| {
        moves.with_prepared_cluster(
            plan,
            |cluster| prepare_labs(site, cluster),
            |cluster| ModelServer::start(site, cluster, sources)?.call_through_drain(),
        )
    })
}

fn prepare_labs(site: &TestSite, cluster: &LinkedCluster) -> Result<()> {
    for lab in &cluster.network.labs {
        cluster.write_node_settings(lab, &[&cluster.work_folder(), &site.packages, &site.models])?;
        let hosts = cluster.folder(lab).join("hosts");
        fs::write(&hosts, format!("127.0.0.1 localhost\n{} {HOST}\n", cluster.network.home.address))?;
        shell::run(lab.command("mount").arg("--bind").arg(hosts).arg("/etc/hosts"))?;
    }
    Ok(())
}

/// Runs `gpun publish` as the job's user.
fn publish(cluster: &LinkedCluster, job: &str, option: &str) -> Result<String> {
    let home = cluster.folder(&cluster.network.home);
    let mut gpun = Command::new(home.join("bin/gpun"));
    gpun.args(["publish", job, PORT, "--name=llm", option]).env("GPUN_DIR", home).uid(USER).gid(USER);
    Ok(shell::output(&mut gpun)?.trim().to_owned())
}

struct ModelServer<'a> {
    site: &'a TestSite,
    cluster: &'a LinkedCluster<'a>,
    client: PathBuf,
    job: String,
    key: String,
}

impl<'a> ModelServer<'a> {
    /// Starts the proxy, submits the job and gets a key. It does not wait for the server: callers have to.
    fn start(site: &'a TestSite, cluster: &'a LinkedCluster<'a>, sources: &Path) -> Result<Self> {
        let home = &cluster.network.home;
        let mut proxy = home.command("sh");
        proxy.args(["-ec", PROXY_SCRIPT]).arg(site.cluster.gpun.with_file_name("gpun-gate")).arg(home.address);
        shell::run(proxy.env("GPUN_DIR", cluster.folder(home)))?;
        wait_until("the proxy listens", || {
            Ok(fs::read_to_string(cluster.folder(home).join("gate.log"))?.contains("is listening").then_some(()))
        })?;
        let serve = format!("{}/bin/transformers serve {MODEL} --port {PORT} --dtype float32", site.packages.display());
        let mut sbatch = sbatch_command(cluster);
        sbatch.args(["--parsable", "--exclude=home", "--mem=4G", "--wrap", &serve]);
        // The simulated machines have no route to the Hub.
        sbatch.env("HF_HUB_CACHE", &site.models).env("HF_HUB_OFFLINE", "1").env("OMP_NUM_THREADS", "1");
        let job = shell::read(sbatch.env("HOME", cluster.work_folder()))?.trim().to_owned();
        let key = publish(cluster, &job, "--key")?;
        Ok(Self { site, cluster, client: sources.join("call_model.py"), job, key })
    }

    fn call(&self, name: &str, retries: u32) -> Result<ModelCall> {
        let output = self.cluster.work_folder().join(name);
        let mut python = self.cluster.network.labs[0].command(self.site.packages.join("bin/python"));
        python.arg(&self.client).args([MODEL, &retries.to_string()]).env("no_proxy", "*");
        python.env("OPENAI_BASE_URL", format!("https://{HOST}/v1")).env("OPENAI_API_KEY", &self.key);
        python.env("SSL_CERT_FILE", self.cluster.folder(&self.cluster.network.home).join("apps.pem"));
        Ok(ModelCall { client: python.stdout(File::create(&output)?).spawn()?, output })
    }

    fn node(&self) -> Result<String> {
        Ok(self.cluster.run_at_home(&["squeue", "--noheader", "--format=%N"])?.trim().to_owned())
    }

    fn call_through_drain(&self) -> Result<String> {
        let story = self.call("before", MANY_RETRIES)?.finish()?;
        ensure!(story.split_whitespace().count() > 40, "the model tells no story: {story}");
        let [first, second] = &self.cluster.network.labs;
        let source = if self.node()? == first.name { first } else { second };
        let target = self.cluster.other_lab(source);
        self.cluster.drain(target)?;

        let streaming = self.call("streaming", 0)?;
        wait_until("the answer begins", || Ok((!streaming.received()?.is_empty()).then_some(())))?;
        let free_s = self.cluster.drain(source)?.free_s;
        let patient = self.call("patient", MANY_RETRIES)?;
        self.call("impatient", 0)?.expect("status 503, Retry-After 5")?;
        let early_bytes = streaming.received()?.len();
        ensure!(early_bytes < story.len(), "the answer was complete before the drain");

        self.cluster.run_gpun(target, &["resume"])?;
        streaming.expect(&story)?;
        patient.expect(&story)?;
        self.call("after", 0)?.expect(&story)?;
        ensure!(self.node()? == target.name, "the job has not moved");

        let id = self.key.split('_').nth(1).unwrap_or_default();
        publish(self.cluster, &self.job, &format!("--revoke={id}"))?;
        self.call("revoked", 0)?.expect("status 401, Retry-After None")?;
        Ok(format!(
            "four equal answers; one paused after {early_bytes} of {} bytes; machine free in {free_s:.1} s",
            story.len()
        ))
    }
}

struct ModelCall {
    client: Child,
    output: PathBuf,
}

impl ModelCall {
    fn received(&self) -> Result<String> {
        Ok(fs::read_to_string(&self.output)?)
    }

    fn finish(&mut self) -> Result<String> {
        let status = wait_until("the call ends", || Ok(self.client.try_wait()?))?;
        ensure!(status.success(), "the client that writes {} has failed", self.output.display());
        self.received()
    }

    fn expect(mut self, expected: &str) -> Result<()> {
        let answer = self.finish()?;
        ensure!(answer == expected, "{} has {answer:?} instead of {expected:?}", self.output.display());
        Ok(())
    }
}
