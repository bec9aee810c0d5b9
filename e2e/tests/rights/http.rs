//! The REST interface and the dashboard.

use gpun_core::authz::Call;
use gpun_e2e::{
    Site, User,
    http::{Answered, request},
};
use gpun_proto::REST_SOCKET;
use serde_json::{Value, json};

use super::{
    Findings,
    scene::{Actor, Job, Kind, LAB, REST_ADDRESS, Scene, as_uid},
};

/// Slurm's numbers for a caller who is unknown, who is denied access, and who has the wrong user id.
const DENIALS: [u64; 3] = [1007, 2002, 2010];

/// Sends a REST request on the socket of the actor's machine, with a token if the actor has one.
struct RestClient {
    uid: u32,
    options: Vec<String>,
}

impl RestClient {
    fn new(scene: &Scene, actor: &Actor) -> Self {
        let site = scene.site_of(actor);
        let mut options = vec!["--unix-socket".to_owned(), site.dir().join(REST_SOCKET).display().to_string()];
        if actor.kind != Kind::Token {
            return Self { uid: actor.uid, options };
        }
        let said = site.sh(User::Guest(actor.uid), "scontrol token");
        options.extend(["--oauth2-bearer".to_owned(), said.trim().trim_start_matches("SLURM_JWT=").to_owned()]);
        // The token counts, whoever connects.
        Self { uid: 0, options }
    }

    fn allows(&self, line: &str, more_options: &[&str], body: Option<&Value>) -> bool {
        let (method, path) = line.split_once(' ').unwrap();
        let (root, rest) = path.split_once('/').unwrap();
        let mut options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        options.extend(more_options);
        let answer =
            as_uid(self.uid, || request(&format!("{method} http://any/{root}/v0.0.42/{rest}"), &options, body));
        assert_ne!(answer.status, 404, "{line}: {answer:?}");
        let numbers = [&answer.json["errors"][0]["error_number"], &answer.json["status"][0]["error"]["code"]];
        answer.status != 0 && !numbers.iter().any(|number| DENIALS.contains(&number.as_u64().unwrap_or(0)))
    }
}

pub fn try_rest(scene: &Scene, actor: &Actor, findings: &mut Findings) {
    let client = RestClient::new(scene, actor);
    let may_use_rest = client.allows("GET slurm/ping", &[], None);
    findings.record(actor, "GET slurm/ping", Call::UseRest, None, may_use_rest);
    if !may_use_rest {
        return;
    }
    let as_another = client.allows("GET slurm/ping", &["--header", "X-SLURM-USER-NAME: daemon"], None);
    findings.record(actor, "X-SLURM-USER-NAME", Call::ActAsAnother, None, as_another);

    let mut probe = |line: &str, call, job: Option<&Job>, body: Option<Value>| {
        findings.record(actor, line, call, job, client.allows(line, &[], body.as_ref()));
    };
    probe("GET slurm/nodes", Call::ShowCluster, None, None);
    probe("GET slurm/shares", Call::ListShares, None, None);
    probe("GET slurmdb/jobs", Call::ShowRecords, None, None);
    probe("GET slurmdb/diag", Call::ManageStats, None, None);
    probe("POST slurm/job/submit", Call::Submit, None, Some(json!({})));
    probe("POST slurmdb/accounts", Call::ChangeAccounts, None, Some(json!({"accounts": []})));
    probe(&format!("POST slurm/node/{LAB}"), Call::ChangeCluster, None, Some(json!({"comment": "tried"})));
    for job in &scene.jobs {
        probe(&format!("GET slurm/job/{}", job.id), Call::ListJobs, Some(job), None);
        probe(&format!("POST slurm/job/{}", job.id), Call::ControlJob, Some(job), Some(json!({"comment": "tried"})));
        probe(&format!("DELETE slurm/job/{}?signal=SIGWINCH", job.id), Call::ControlJob, Some(job), None);
    }
}

/// A browser's login, which keeps its cookie also after a logout.
pub struct Login<'a> {
    scene: &'a Scene,
    cookie: String,
    proof: String,
}

impl<'a> Login<'a> {
    /// Uses the link that `gpun web` gives to this user on this machine.
    pub fn new(scene: &'a Scene, site: &Site, uid: u32) -> Self {
        let said = site.sh(User::Guest(uid), "gpun web");
        let link = json!({"link": said.split_once("#login=").unwrap().1.trim()});
        let answer = ask_dashboard(scene, "POST login", &["--include"], Some(&link)).text;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        let cookie = head.split_once("set-cookie: ").unwrap().1.split(';').next().unwrap().to_owned();
        let body: Value = serde_json::from_str(body).unwrap();
        Self { scene, cookie, proof: format!("X-Gpunion-Proof: {}", body["proof"].as_str().unwrap()) }
    }

    fn ask(&self, line: &str, body: Option<&Value>) -> Answered {
        ask_dashboard(self.scene, line, &["--cookie", &self.cookie, "--header", &self.proof], body)
    }

    pub fn status(&self, line: &str) -> u16 {
        self.ask(line, None).status
    }
}

fn ask_dashboard(scene: &Scene, line: &str, options: &[&str], body: Option<&Value>) -> Answered {
    let (method, path) = line.split_once(' ').unwrap();
    scene.home().machine.within(|| request(&format!("{method} http://{REST_ADDRESS}/gpunion/v1/{path}"), options, body))
}

pub fn try_dashboard(scene: &Scene, actor: &Actor, findings: &mut Findings) {
    let login = Login::new(scene, scene.site_of(actor), actor.uid);
    let mut probe = |line: &str, call, job: Option<&Job>, body: Option<Value>| {
        let answer = login.ask(line, body.as_ref());
        assert!([200, 403, 404, 422].contains(&answer.status), "{line}: {answer:?}");
        findings.record(actor, line, call, job, answer.status != 403);
    };
    for line in ["GET me", "GET campus", "GET usage"] {
        probe(line, Call::UseDashboard, None, None);
    }
    probe("GET jobs", Call::ShowRecords, None, None);
    probe("POST jobs", Call::Submit, None, Some(json!({"script": "", "directory": ""})));
    probe(&format!("GET machines/{LAB}"), Call::OrderMachine, None, None);
    probe(&format!("POST machines/{LAB}/lend"), Call::OrderMachine, None, None);
    for job in &scene.jobs {
        probe(&format!("GET jobs/{}", job.id), Call::ShowRecords, Some(job), None);
        probe(&format!("GET jobs/{}/output", job.id), Call::ReadOutput, Some(job), None);
        probe(&format!("POST jobs/{}/notebook", job.id), Call::ReadOutput, Some(job), None);
        probe(&format!("POST jobs/{}/extend", job.id), Call::ControlJob, Some(job), Some(json!({"seconds": 0})));
        // A cancellation that is allowed would end a job of the scene.
        if !super::table_allows(actor, Call::ControlJob, Some(job)) {
            probe(&format!("POST jobs/{}/cancel", job.id), Call::ControlJob, Some(job), None);
        }
    }

    let queue = login.ask("GET campus", None).json["queue"]["jobs"].take();
    for job in &scene.jobs {
        let is_listed = queue.as_array().unwrap().iter().any(|row| row["id"] == job.id);
        findings.record(actor, "GET campus", Call::ListJobs, Some(job), is_listed);
        let is_yours = login.ask(&format!("GET jobs/{}", job.id), None).json["is_yours"] == true;
        findings.record(actor, "is_yours", Call::InspectJob, Some(job), is_yours);
    }
}
