//! Makes the calls of the REST interface and of the dashboard.

use gpun_core::authz::Call;
use gpun_e2e::{
    Site, User,
    dashboard::Client,
    http::{Answered, request},
};
use gpun_proto::REST_SOCKET;
use serde_json::{Value, json};

use super::{
    Findings,
    scene::{Caller, CallerKind, Job, LAB, Scene, as_uid},
};

/// Slurm's error numbers for a caller who is unknown, who is denied access, and who has the wrong user id.
const DENIAL_NUMBERS: [u64; 3] = [1007, 2002, 2010];

/// A request, and the row of the table that governs it.
struct Probe<'a> {
    /// A method and a path, such as `GET jobs`.
    line: String,
    call: Call,
    job: Option<&'a Job>,
    body: Option<Value>,
}

impl<'a> Probe<'a> {
    fn new(line: &str, call: Call) -> Self {
        Self { line: line.to_owned(), call, job: None, body: None }
    }

    fn about(self, job: &'a Job) -> Self {
        Self { job: Some(job), ..self }
    }

    fn with_body(self, body: Value) -> Self {
        Self { body: Some(body), ..self }
    }
}

/// Sends REST requests on the socket of the caller's machine, with a token if the caller has one.
struct RestClient {
    /// The user who connects to the socket.
    uid: u32,
    /// The options that curl gets for every request.
    options: Vec<String>,
}

impl RestClient {
    fn new(scene: &Scene, caller: &Caller) -> Self {
        let site = scene.site_of(caller);
        let mut options = vec!["--unix-socket".to_owned(), site.dir().join(REST_SOCKET).display().to_string()];
        if caller.kind != CallerKind::Token {
            return Self { uid: caller.uid, options };
        }
        let output = site.sh(User::Guest(caller.uid), "scontrol token");
        options.extend(["--oauth2-bearer".to_owned(), output.trim().trim_start_matches("SLURM_JWT=").to_owned()]);
        // Root connects, and must still get only the rights of the token.
        Self { uid: 0, options }
    }

    /// Sends a request such as `GET slurm/jobs`, and returns whether it got an answer that is not a denial.
    fn allows(&self, line: &str, more_options: &[&str], body: Option<&Value>) -> bool {
        let (method, path) = line.split_once(' ').unwrap();
        let (root, rest) = path.split_once('/').unwrap();
        let mut options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        options.extend(more_options);
        let answer =
            as_uid(self.uid, || request(&format!("{method} http://any/{root}/v0.0.42/{rest}"), &options, body));
        assert_ne!(answer.status, 404, "{line}: {answer:?}");
        let numbers = [&answer.json["errors"][0]["error_number"], &answer.json["status"][0]["error"]["code"]];
        answer.status != 0 && !numbers.iter().any(|number| DENIAL_NUMBERS.contains(&number.as_u64().unwrap_or(0)))
    }
}

/// Makes the calls of the REST interface as one caller.
pub(super) fn try_rest(scene: &Scene, caller: &Caller, findings: &mut Findings) {
    let client = RestClient::new(scene, caller);
    findings.trail.read_new(caller);
    let may_use_rest = client.allows("GET slurm/ping", &[], None);
    findings.record(caller, "GET slurm/ping", Call::UseRest, None, may_use_rest);
    if !may_use_rest {
        return;
    }
    let as_another = client.allows("GET slurm/ping", &["--header", "X-SLURM-USER-NAME: daemon"], None);
    findings.record(caller, "X-SLURM-USER-NAME", Call::ActAsAnother, None, as_another);

    let mut probes = vec![
        Probe::new("GET slurm/nodes", Call::ShowCluster),
        Probe::new("GET slurm/shares", Call::ListShares),
        Probe::new("GET slurmdb/jobs", Call::ShowRecords),
        Probe::new("GET slurmdb/diag", Call::ManageStats),
        Probe::new("POST slurm/job/submit", Call::Submit).with_body(json!({})),
        Probe::new("POST slurmdb/accounts", Call::ChangeAccounts).with_body(json!({"accounts": []})),
        Probe::new(&format!("POST slurm/node/{LAB}"), Call::ChangeCluster).with_body(json!({"comment": "tried"})),
    ];
    for job in &scene.jobs {
        let id = job.id;
        probes.extend([
            Probe::new(&format!("GET slurm/job/{id}"), Call::ListJobs).about(job),
            Probe::new(&format!("POST slurm/job/{id}"), Call::ControlJob)
                .about(job)
                .with_body(json!({"comment": "tried"})),
            Probe::new(&format!("DELETE slurm/job/{id}?signal=SIGWINCH"), Call::ControlJob).about(job),
        ]);
    }
    for Probe { line, call, job, body } in probes {
        findings.record(caller, &line, call, job, client.allows(&line, &[], body.as_ref()));
    }
}

/// A login to the dashboard. Unlike a browser, it keeps sending its cookie after a logout.
pub(super) struct Login<'a> {
    scene: &'a Scene,
    client: Client,
}

impl<'a> Login<'a> {
    /// Logs in with the link that `gpun web` prints for this user on this machine.
    pub(super) fn new(scene: &'a Scene, site: &Site, uid: u32) -> Self {
        let output = site.sh(User::Guest(uid), "gpun web");
        Self { scene, client: scene.home().machine.within(|| Client::log_in(&output)) }
    }

    /// Sends a request from the network of the controller's machine, where the dashboard listens on loopback.
    fn ask(&self, line: &str, body: Option<&Value>) -> Answered {
        let (method, path) = line.split_once(' ').unwrap();
        let client = &self.client;
        self.scene.home().machine.within(|| client.send(method, path, &[], body))
    }

    /// Sends a request such as `GET campus`, and returns the HTTP status.
    pub(super) fn status(&self, line: &str) -> u16 {
        self.ask(line, None).status
    }
}

/// Makes the calls of the dashboard as one caller.
pub(super) fn try_dashboard(scene: &Scene, caller: &Caller, findings: &mut Findings) {
    let login = Login::new(scene, scene.site_of(caller), caller.uid);
    assert_eq!(findings.trail.read_new(caller).pop().unwrap().action.name, "log in");
    let mut probes = vec![
        Probe::new("GET me", Call::UseDashboard),
        Probe::new("GET campus", Call::UseDashboard),
        Probe::new("GET notices", Call::UseDashboard),
        Probe::new("GET ssh-keys", Call::UseSshKeys),
        Probe::new("POST ssh-keys", Call::UseSshKeys).with_body(json!({"key": ""})),
        Probe::new("POST ssh-keys/remove", Call::UseSshKeys).with_body(json!({"fingerprint": ""})),
        Probe::new("GET sign-ins", Call::ManageSignIns),
        Probe::new("POST sign-ins", Call::ManageSignIns).with_body(json!({"code": ""})),
        Probe::new("POST sign-ins/remove", Call::ManageSignIns).with_body(json!({"machine": ""})),
        Probe::new("GET health", Call::ShowHealth),
        Probe::new("GET people", Call::ShowHealth),
        Probe::new("GET audit", Call::ShowRecords),
        Probe::new(&format!("GET machines/{LAB}/guests"), Call::ListGuests),
        Probe::new("GET usage", Call::UseDashboard),
        Probe::new("GET jobs", Call::ShowRecords),
        Probe::new("POST jobs", Call::Submit).with_body(json!({"script": "", "directory": ""})),
        Probe::new("GET submissions", Call::Submit),
        Probe::new("GET presets", Call::Submit),
        Probe::new("GET notebooks", Call::ShowRecords),
        Probe::new("POST notebooks", Call::Submit).with_body(json!({"preset": "", "project": ""})),
        Probe::new(&format!("GET machines/{LAB}"), Call::OrderMachine),
        Probe::new(&format!("POST machines/{LAB}/lend"), Call::OrderMachine),
    ];
    for job in &scene.jobs {
        let id = job.id;
        probes.extend([
            Probe::new(&format!("GET jobs/{id}"), Call::ShowRecords).about(job),
            Probe::new(&format!("GET jobs/{id}/output"), Call::ReadOutput).about(job),
            Probe::new(&format!("GET jobs/{id}/script"), Call::InspectJob).about(job),
            Probe::new(&format!("GET jobs/{id}/gpus"), Call::InspectJob).about(job),
            Probe::new(&format!("GET jobs/{id}/files"), Call::ReadOutput).about(job),
            Probe::new(&format!("POST jobs/{id}/download"), Call::ReadOutput)
                .about(job)
                .with_body(json!({"path": "missing", "is_in_depot": false, "is_archive": false})),
            Probe::new(&format!("POST jobs/{id}/notebook"), Call::ReadOutput).about(job),
            Probe::new(&format!("POST notebooks/{id}/wake"), Call::ReadOutput).about(job),
            Probe::new(&format!("POST notebooks/{id}/shorten"), Call::ControlJob).about(job),
            Probe::new(&format!("POST jobs/{id}/extend"), Call::ControlJob).about(job).with_body(json!({"seconds": 0})),
        ]);
        // A cancellation that is allowed would end a job of the scene.
        if !super::table_allows(caller, Call::ControlJob, Some(job)) {
            probes.push(Probe::new(&format!("POST jobs/{id}/cancel"), Call::ControlJob).about(job));
        }
    }
    for Probe { line, call, job, body } in probes {
        let answer = login.ask(&line, body.as_ref());
        assert!([200, 403, 404, 422].contains(&answer.status), "{line}: {answer:?}");
        findings.record(caller, &line, call, job, answer.status != 403);
    }

    // These two rights show in the content of an answer, and not in its status.
    let queue = login.ask("GET campus", None).json["queue"]["jobs"].take();
    for job in &scene.jobs {
        let is_listed = queue.as_array().unwrap().iter().any(|row| row["id"] == job.id);
        findings.record(caller, "GET campus", Call::ListJobs, Some(job), is_listed);
        let line = format!("GET jobs/{}", job.id);
        let page = login.ask(&line, None);
        // The refusal of the whole page gets an entry of its own, unless the one above is recent.
        if page.status == 403 {
            findings.record(caller, &line, Call::ShowRecords, Some(job), false);
        }
        findings.record(caller, "is_yours", Call::InspectJob, Some(job), page.json["is_yours"] == true);
    }
}
