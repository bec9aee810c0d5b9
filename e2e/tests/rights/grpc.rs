//! Calls each method of the gRPC services. A request that is allowed either changes nothing or is invalid, so the scene
//! stays as it is.

use std::{collections::BTreeSet, fs, path::Path};

use gpun_core::{
    Digest, JobId, Outcome, Refusal,
    authz::Call,
    command::{Act, JobChange, JobRef},
    job::SignalScope,
    machine::Role,
    people::PersonChange,
    step::StepSpec,
};
use gpun_proto::{
    decode, encode,
    pb::{self, create_step_reply},
};
use hyper_util::rt::TokioIo;
use prost::Message;
use tokio::{net::UnixStream, runtime::Runtime};
use tonic::{
    Code, Request, Status,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use super::{
    Findings,
    scene::{Caller, CallerKind, Job, LAB, Scene, as_uid},
    table_allows,
};

/// The methods that are not about a job, with their rows of the table. They are called with an empty request.
const METHODS_WITHOUT_JOB: &[(Call, &[&str])] = &[
    (Call::Submit, &["Controller/Submit"]),
    (Call::UseCrontab, &["Queue/ShowCrontab", "Queue/SetCrontab"]),
    (Call::SignIn, &["Desks/ShowSignIn", "Desks/BeginSignIn"]),
    (Call::ManageSignIns, &["Desks/ConfirmSignIn", "Desks/ListSignIns", "Desks/EndSignIns"]),
    (Call::ShowCluster, &["Lists/ListNodes", "Lists/ListPartitions", "Lists/ListReservations"]),
    (Call::ShowCluster, &["Controller/ShowCluster", "Lists/ShowMembers"]),
    (Call::ShowCluster, &["Lists/ShowContact"]),
    (Call::ShowRecords, &["Controller/ListRecords", "Lists/ShowAccounting"]),
    (Call::ShowRecords, &["Lists/Why", "Controller/ShowStats", "Queue/ListPriorities"]),
    (Call::ShowRecords, &["Queue/ShowGpuUse", "Audit/ListNodeEvents"]),
    (Call::ListShares, &["Queue/ListShares"]),
    (
        Call::ManageCluster,
        &["Controller/ChangeMember", "Controller/Admit", "Members/TakeNumber", "Members/CheckCampus"],
    ),
    (Call::ManageCluster, &["Members/Configure", "Members/Rekey", "Members/SetLogLevel", "Members/HandOver"]),
    (Call::ManageCluster, &["Audit/ReportCall"]),
    (Call::ReadSecrets, &["Controller/Backup", "Members/FetchBackup", "Web/ShowTokenKey"]),
    (Call::MakeToken, &["Web/MakeToken", "Web/RevokeToken"]),
    (Call::BarUsers, &["Web/ListBarred", "Web/ListPeople"]),
    (Call::ReadLogs, &["Members/ShowJobLog", "Members/CompareSettings"]),
    (Call::UseSshKeys, &["Web/ListSshKeys"]),
    (Call::MakeLoginLink, &["Web/MakeLink"]),
];

/// One caller's connection to the controller.
struct Client<'a> {
    runtime: Runtime,
    channel: Channel,
    caller: &'a Caller,
    findings: &'a mut Findings,
    methods_called: BTreeSet<String>,
}

/// Makes all calls as one caller, and checks that no method of the protocol was left out.
pub(super) fn try_all(scene: &Scene, caller: &Caller, findings: &mut Findings) {
    let (socket, kernel_uid) = scene.controller_socket(caller);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connector = tower::service_fn(move |_| {
        let stream = as_uid(kernel_uid, || std::os::unix::net::UnixStream::connect(&socket)).unwrap();
        stream.set_nonblocking(true).unwrap();
        async { UnixStream::from_std(stream).map(TokioIo::new) }
    });
    let channel =
        runtime.block_on(Endpoint::from_static("http://controller").connect_with_connector(connector)).unwrap();
    let mut client = Client { runtime, channel, caller, findings, methods_called: BTreeSet::new() };

    for (call, methods) in METHODS_WITHOUT_JOB {
        for method in *methods {
            client.probe(method, *call, None, (), any_reply);
        }
    }
    client.probe("Controller/ShowStats", Call::ManageStats, None, pb::ShowStatsRequest { reset: true }, any_reply);
    let token_of_another = pb::MakeTokenRequest { user: "daemon".to_owned(), ..Default::default() };
    client.probe("Web/MakeToken", Call::ActAsAnother, None, token_of_another, any_reply);
    // The scene still needs its sign-ins.
    if caller.is_signed_in() {
        client.methods_called.insert("Desks/SignOut".to_owned());
    } else {
        client.probe("Desks/SignOut", Call::SignIn, None, (), any_reply);
    }
    let own_machine = pb::ShowDeskRequest { machine: LAB.to_owned() };
    client.probe("Desks/ShowDesk", Call::RemoveMachine, None, own_machine, any_reply);
    let latest = pb::ListAuditRequest { last: Some(1), ..Default::default() };
    client.probe("Audit/ListAudit", Call::ReadAudit, None, latest, |chunk: pb::AuditChunk| !chunk.is_own);
    let of_lab = pb::ListAuditRequest { machine: LAB.to_owned(), ..Default::default() };
    client.probe("Audit/ListGuests", Call::ListGuests, None, of_lab, any_reply);
    client.try_acts_on_cluster();
    for job in &scene.jobs {
        client.try_job(job);
    }
    assert_eq!(client.methods_called, methods_for_users());
}

impl Client<'_> {
    /// Calls a method, and records whether it was allowed. If the call returns a reply and not a status,
    /// `reply_allows` decides that from its first message.
    fn probe<Q, R>(
        &mut self,
        method: &str,
        call: Call,
        job: Option<&Job>,
        request: Q,
        reply_allows: impl FnOnce(R) -> bool,
    ) where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let answer =
            self.runtime.block_on(first_message(self.channel.clone(), method.split(' ').next().unwrap(), request));
        let was_allowed = match answer {
            Ok(reply) => reply_allows(reply.unwrap_or_default()),
            Err(status) => {
                assert!(![Code::Unimplemented, Code::Unknown].contains(&status.code()), "{method}: {status}");
                status.code() != Code::PermissionDenied && status.message() != Refusal::AccessDenied.to_string()
            }
        };
        self.methods_called.extend(method.split(' ').next().map(str::to_owned));
        self.findings.record(self.caller, method, call, job, was_allowed);
    }

    /// Sends an [`Act`], and records whether it was allowed.
    fn try_act(&mut self, call: Call, job: Option<&Job>, act: &Act) {
        self.probe(
            &format!("Controller/Act {:.9}", format!("{act:?}")),
            call,
            job,
            pb::ActRequest { act: encode(act) },
            |reply: pb::ActReply| decode::<Outcome>(&reply.outcome).unwrap() != Outcome::Refused(Refusal::AccessDenied),
        );
    }

    fn try_acts_on_cluster(&mut self) {
        self.try_act(Call::ChangeCluster, None, &Act::DeletePartition { name: "none".to_owned() });
        self.try_act(Call::BarUsers, None, &Act::RevokeTokens { name: String::new() });
        for (call, change) in [(Call::BarUsers, PersonChange::EndJobs), (Call::ActAsAnother, PersonChange::Identify)] {
            self.try_act(call, None, &Act::ChangePerson { uid: 0, name: "root".to_owned(), change });
        }
        self.try_act(Call::ChangeAccounts, None, &Act::Account(Vec::new()));
        self.try_act(
            Call::ManageCluster,
            None,
            &Act::Invite { secret: Digest([1; 32]), role: Role::Provider, valid_s: 1 },
        );
        // The scene still needs the lab, so only callers who will be refused name it. Its own root removes it at the
        // end of the test.
        if !table_allows(self.caller, Call::RemoveMachine, None) {
            self.try_act(Call::RemoveMachine, None, &Act::Dismiss { name: LAB.to_owned() });
        } else if self.caller.kind != CallerKind::LentMachine {
            self.try_act(Call::RemoveMachine, None, &Act::Dismiss { name: "none".to_owned() });
        }
    }

    /// Makes each call that is about a job.
    fn try_job(&mut self, job: &Job) {
        let about = Some(job);
        let job_id = job.id;
        let jobs = JobRef { job: JobId(job_id), tasks: None, component: None };

        let listing = pb::ListJobsRequest { jobs: vec![encode(&jobs)], ..Default::default() };
        self.probe("Controller/ListJobs", Call::ListJobs, about, listing, |reply: pb::ListJobsReply| {
            !reply.jobs.is_empty()
        });

        let records = pb::ListRecordsRequest { jobs: vec![encode(&jobs)], ..Default::default() };
        self.probe("Controller/ListRecords", Call::ListJobs, about, records, |reply: pb::ListRecordsReply| {
            !reply.records.is_empty()
        });

        let change = Box::new(JobChange { comment: Some("tried".to_owned()), ..JobChange::default() });
        self.try_act(Call::ControlJob, about, &Act::UpdateJob { jobs: jobs.clone(), change });
        self.try_act(
            Call::ControlJob,
            about,
            &Act::Signal { jobs: jobs.clone(), signal: libc::SIGWINCH, scope: SignalScope::Batch },
        );
        self.try_act(Call::SuspendJob, about, &Act::Resume(jobs.clone()));
        let extension = pb::ExtendRequest { job_id, limit_s: 3600 };
        self.probe("Queue/Extend", Call::ControlJob, about, extension, |reply: pb::ExtendReply| {
            !is_denial(&reply.refusal)
        });

        let script = pb::ShowScriptRequest { job_id, ..Default::default() };
        self.probe("Controller/ShowScript", Call::InspectJob, about, script, any_reply);
        let usage = pb::MeasureJobsRequest { job: encode(&jobs) };
        self.probe("Lists/MeasureJobs", Call::InspectJob, about, usage, |piece: pb::ReplyPiece| {
            usage_is_allowed(Message::decode(&piece.bytes[..]).unwrap())
        });

        // No job has room for 1,000 tasks, so the step is never created.
        let spec = encode(&StepSpec { ntasks: Some(1000), ..StepSpec::default() });
        let request_id = rand::random::<[u8; 16]>().to_vec();
        let step = pb::CreateStepRequest { request_id, job_id, spec, token: vec![0; 32], ssh: false };
        self.probe("Controller/CreateStep", Call::EnterJob, about, step, step_is_allowed);
        let step = pb::FindStepRequest { job_id, step: 0 };
        self.probe("Controller/FindStep", Call::EnterJob, about, step, |reply: pb::FindStepReply| {
            step_is_allowed(reply.found.unwrap())
        });
        self.probe("Controller/Hold", Call::HoldAllocation, about, pb::HoldRequest { job_id }, any_reply);
    }
}

/// Counts every reply as allowed, for methods that refuse only with a status. The reply's fields are not decoded.
fn any_reply((): ()) -> bool {
    true
}

fn usage_is_allowed(reply: pb::MeasureJobsReply) -> bool {
    !is_denial(&reply.refusal)
}

fn is_denial(refusal: &[u8]) -> bool {
    refusal == encode(&Refusal::AccessDenied)
}

fn step_is_allowed(reply: pb::CreateStepReply) -> bool {
    !matches!(reply.result, Some(create_step_reply::Result::Refusal(refusal)) if is_denial(&refusal))
}

/// Calls `Service/Method`, and returns the first message of the answer. On the wire, a unary method is a stream of one
/// message, so this works for both.
async fn first_message<Q, R>(channel: Channel, method: &str, request: Q) -> Result<Option<R>, Status>
where
    Q: Message + 'static,
    R: Message + Default + 'static,
{
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.unwrap();
    let path = format!("/gpunion.v1.{method}").parse().unwrap();
    let answer = grpc.server_streaming(Request::new(request), path, ProstCodec::<Q, R>::default()).await?;
    answer.into_inner().message().await
}

/// Returns each `Service/Method` of the protocol's files, except for the link that only nodes have.
fn methods_for_users() -> BTreeSet<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/proto/gpunion/v1");
    let mut methods = BTreeSet::new();
    for file in fs::read_dir(folder).unwrap() {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let mut service = "";
        for line in text.lines() {
            let words: Vec<&str> = line.trim().split([' ', '(']).collect();
            match words[..] {
                ["service", name, ..] => service = name,
                ["rpc", name, ..] if service != "NodeLink" => {
                    methods.insert(format!("{service}/{name}"));
                }
                _ => {}
            }
        }
    }
    methods
}
