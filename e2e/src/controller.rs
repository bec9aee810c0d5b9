//! Runs a controller without nodes, which a test can kill and restart on the same folder.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
};

use gpun_core::{Refusal, RequestId, spec::JobSpec, view::JobView};
use gpun_proto::{
    CONTROLLER_SOCKET, decode, encode,
    pb::{self, submit_reply},
    quick::{BlockingClient, CallError},
};

use crate::{program, wait_until};

/// A `gpunctld` process and its folder. The process is killed on drop.
pub struct Controller {
    dir: PathBuf,
    child: Option<Child>,
}

impl Controller {
    /// Writes `toml` to `gpunion.toml` in `dir`, starts a controller there, and waits until it answers.
    pub fn start(dir: &Path, toml: &str) -> Self {
        std::fs::write(dir.join("gpunion.toml"), toml).expect("gpunion.toml can be written");
        let mut controller = Self { dir: dir.to_path_buf(), child: None };
        controller.restart();
        controller
    }

    /// Kills the controller if it runs, starts a new one, and waits until it answers.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_serving();
    }

    /// Kills the controller if it runs, and starts a new one without waiting for it.
    pub fn spawn(&mut self) {
        self.spawn_with(&[]);
    }

    /// Restarts the controller like [`Controller::spawn`], with extra arguments.
    pub fn spawn_with(&mut self, args: &[&str]) {
        self.kill();
        let log = File::options().create(true).append(true).open(self.dir.join("ctl.log")).expect("a log");
        // With SIGXFSZ ignored, exceeding a limit on file sizes fails the write instead of killing the process.
        let child = Command::new("env")
            .arg("--ignore-signal=XFSZ")
            .arg(program("gpunctld"))
            .arg("--dir")
            .arg(&self.dir)
            .args(args)
            .env("GPUN_LOG", "info,openraft=warn")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.child = Some(child.expect("gpunctld starts"));
    }

    /// Waits until the controller answers a request. Panics with its log if it exits first.
    pub fn wait_serving(&mut self) {
        let child = self.child.as_mut().expect("it was started");
        let socket = self.dir.join(CONTROLLER_SOCKET);
        let log = self.dir.join("ctl.log");
        wait_until("the controller answers", || {
            if let Ok(Some(status)) = child.try_wait() {
                panic!("gpunctld ended: {status}\n{}", std::fs::read_to_string(&log).unwrap_or_default());
            }
            BlockingClient::connect(&socket).ok()?.show_cluster(&pb::ShowClusterRequest::default()).ok()
        });
    }

    /// Kills the controller with SIGKILL and reaps it.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    /// Returns the exit status if the controller has exited by itself.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("it is a child")
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("it was started").id()
    }

    /// Returns the log of all runs of the controller so far.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("ctl.log")).unwrap_or_default()
    }

    /// Opens a new connection to the controller's socket.
    pub fn connect(&self) -> Result<BlockingClient, CallError> {
        BlockingClient::connect(&self.dir.join(CONTROLLER_SOCKET))
    }

    /// Returns all jobs that the controller knows, in every state.
    pub fn jobs(&self) -> Vec<JobView> {
        let request = pb::ListJobsRequest { all_states: true, ..Default::default() };
        let mut jobs = Vec::new();
        let mut client = self.connect().expect("the controller accepts a connection");
        let listed = client.list_jobs(&request, |reply| {
            jobs.extend(reply.jobs.iter().map(|job| decode::<JobView>(job).expect("a job can be read")));
        });
        listed.expect("the controller lists jobs");
        jobs
    }
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Submits a job that runs `true`, directly through the protocol. Returns the job's id or the controller's refusal.
pub fn submit(
    quick: &mut BlockingClient,
    request: RequestId,
    spec: &JobSpec,
) -> Result<Result<u32, Refusal>, CallError> {
    let reply = quick.submit(&pb::SubmitRequest {
        request_id: request.0.to_vec(),
        spec: encode(spec),
        script: b"#!/bin/sh\ntrue\n".to_vec(),
        environment: b"PATH=/usr/bin:/bin\0".to_vec(),
        test_only: false,
        ..Default::default()
    })?;
    match reply.result {
        Some(submit_reply::Result::JobId(id)) => Ok(Ok(id)),
        Some(submit_reply::Result::Refusal(refusal)) => Ok(Err(decode(&refusal).expect("a refusal can be read"))),
        Some(submit_reply::Result::Estimate(_)) | None => Err(CallError::Protocol("no result".to_owned())),
    }
}
