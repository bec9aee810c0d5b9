//! Serves the command-line tools over gRPC.
//!
//! Each handler names its row in the table of rights, calls the [`Service`], and converts messages and errors.

use std::pin::Pin;

use gpun_core::{
    JobId, Outcome, Refusal, RequestId,
    audit::Action,
    authz::{Call, Caller},
    job::JobState,
};
use gpun_host::log::LevelError;
use gpun_proto::{
    admission::{ConnectionHandle, Peer},
    decode, encode, log,
    meter::metered_response,
    pb::{
        self, audit_server::Audit, controller_server::Controller, create_step_reply, desks_server::Desks,
        lists_server::Lists, members_server::Members, queue_server::Queue, submit_reply, web_server::Web,
    },
    pieces::cut_reply,
};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::{
    Error,
    guard::GuardedService,
    read::{estimate::Estimate, listing::Listing},
    service::{JobFile, Service},
    submission::Submission,
};
use crate::{audit, log::propose::clock_now};

/// Largest act, in bytes.
const ACT_BYTES_MAX: usize = 2 << 20;

/// Serves [`Service`] over gRPC.
#[derive(Clone)]
pub(crate) struct GrpcService(pub GuardedService);

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type ReplyPieces = ReplyStream<pb::ReplyPiece>;
type GrpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Controller for GrpcService {
    type HoldStream = ReplyStream<pb::HoldReply>;
    type ListJobsStream = ReplyStream<pb::ListJobsReply>;
    type ListRecordsStream = ReplyStream<pb::ListRecordsReply>;

    async fn submit(&self, request: Request<pb::SubmitRequest>) -> GrpcResult<pb::SubmitReply> {
        let (service, caller) = self.permit(&request, Call::Submit)?;
        let request = request.into_inner();
        let components = request.components.iter().map(|spec| decode(spec)).collect::<Result<_, _>>();
        let submission = Submission {
            spec: decode(&request.spec).map_err(Error::unreadable)?,
            components: components.map_err(Error::unreadable)?,
            script: request.script,
            environment: request.environment,
            user: request.user,
            group: request.group,
        };
        let mut report = pb::FilterReport::default();
        let result = if request.test_only {
            let estimate = service.estimate(&caller, submission, &mut report.messages).await;
            estimate.map(estimate_result)
        } else {
            let id = parse_request_id(&request.request_id)?;
            let job = service.submit(&caller, id, submission, &mut report.messages).await;
            job.map(|job| submit_reply::Result::JobId(job.0))
        };
        // `sbatch` submits a job again if its partition wants a workspace, and would print the messages twice.
        if (result.is_ok() && request.quiet) || matches!(result, Err(Error::Refused(Refusal::WorkspaceWanted))) {
            report.messages.clear();
        }
        let result = match result {
            Ok(result) => result,
            Err(error) => submit_reply::Result::Refusal(encode_refusal(report_filter_refusal(error, &mut report))?),
        };
        Ok(Response::new(pb::SubmitReply { result: Some(result), filter: Some(report) }))
    }

    async fn act(&self, request: Request<pb::ActRequest>) -> GrpcResult<pb::ActReply> {
        let caller = caller_of(&request)?;
        let request = request.into_inner();
        if request.act.len() > ACT_BYTES_MAX {
            let text = format!("the request has {} bytes, at most {ACT_BYTES_MAX} are allowed", request.act.len());
            return Err(Error::Invalid(text).into());
        }
        let act = decode(&request.act).map_err(Error::unreadable)?;
        let mut report = pb::FilterReport::default();
        let result = self.0.act(&caller, act, &mut report.messages).await;
        let outcome = match result.map_err(|error| report_filter_refusal(error, &mut report)) {
            Err(Error::Refused(refusal)) => Outcome::Refused(refusal),
            other => other?,
        };
        Ok(Response::new(pb::ActReply { outcome: encode(&outcome), filter: Some(report) }))
    }

    async fn list_jobs(&self, request: Request<pb::ListJobsRequest>) -> GrpcResult<Self::ListJobsStream> {
        let (service, caller) = self.permit(&request, Call::ListJobs)?;
        let connection = connection_of(&request);
        Ok(stream_listing(service, service.jobs(&caller, request.into_inner()).await?, connection))
    }

    async fn list_records(&self, request: Request<pb::ListRecordsRequest>) -> GrpcResult<Self::ListRecordsStream> {
        // `squeue --steps` and `sacct --jobs` work inside a job. A report over all jobs needs the stronger right,
        // because it would be wrong if some jobs were left out.
        let asked = request.get_ref();
        let is_about_queue = !asked.jobs.is_empty() || asked.states == [JobState::Running.number()];
        let call = if is_about_queue { Call::ListJobs } else { Call::ShowRecords };
        let (service, caller) = self.permit(&request, call)?;
        let connection = connection_of(&request);
        Ok(stream_listing(service, service.records(&caller, request.into_inner()).await?, connection))
    }

    async fn show_cluster(&self, request: Request<pb::ShowClusterRequest>) -> GrpcResult<pb::ShowClusterReply> {
        let (service, caller) = self.permit(&request, Call::ShowCluster)?;
        let cluster = service.cluster(&caller, request.get_ref().history).await?;
        Ok(Response::new(pb::ShowClusterReply { cluster: encode(&cluster) }))
    }

    async fn backup(&self, request: Request<pb::BackupRequest>) -> GrpcResult<pb::BackupReply> {
        let (service, _) = self.permit(&request, Call::ReadSecrets)?;
        let folder = service.backup().await?;
        Ok(Response::new(pb::BackupReply { folder }))
    }

    async fn show_script(&self, request: Request<pb::ShowScriptRequest>) -> GrpcResult<pb::ShowScriptReply> {
        let (service, caller) = self.permit(&request, Call::InspectJob)?;
        let request = request.into_inner();
        let file = if request.environment { JobFile::Environment } else { JobFile::Script };
        let script = service.job_file(&caller, JobId(request.job_id), file, request.ended).await?;
        Ok(metered_response(pb::ShowScriptReply { script }))
    }

    async fn create_step(&self, request: Request<pb::CreateStepRequest>) -> GrpcResult<pb::CreateStepReply> {
        let (service, caller) = self.permit(&request, Call::EnterJob)?;
        let request = request.into_inner();
        let job = JobId(request.job_id);
        let id = parse_request_id(&request.request_id)?;
        let spec = decode(&request.spec).map_err(Error::unreadable)?;
        let made = service.create_step(&caller, job, id, spec, &request.token).await;
        let ssh_key = if request.ssh { service.ssh_key(job) } else { Vec::new() };
        let result = match made {
            Ok(made) => create_step_reply::Result::Made(pb::StepMade { ssh_key, ..made }),
            Err(error) => create_step_reply::Result::Refusal(encode_refusal(error)?),
        };
        Ok(Response::new(pb::CreateStepReply { result: Some(result) }))
    }

    async fn find_step(&self, request: Request<pb::FindStepRequest>) -> GrpcResult<pb::FindStepReply> {
        let (service, caller) = self.permit(&request, Call::EnterJob)?;
        let pb::FindStepRequest { job_id, step } = request.into_inner();
        let (result, key) = match service.find_step(&caller, JobId(job_id), step) {
            Ok((made, key)) => (create_step_reply::Result::Made(made), key.0.to_vec()),
            Err(error) => (create_step_reply::Result::Refusal(encode_refusal(error)?), Vec::new()),
        };
        Ok(Response::new(pb::FindStepReply { found: Some(pb::CreateStepReply { result: Some(result) }), key }))
    }

    async fn hold(&self, request: Request<pb::HoldRequest>) -> GrpcResult<Self::HoldStream> {
        let (service, caller) = self.permit(&request, Call::HoldAllocation)?;
        let updates = service.keep_allocation(&caller, JobId(request.into_inner().job_id)).await?;
        Ok(Response::new(Box::pin(updates.map(|reply| reply.map_err(Status::from)))))
    }

    async fn change_member(&self, request: Request<pb::ChangeMemberRequest>) -> GrpcResult<pb::ChangeMemberReply> {
        let (service, _) = self.permit(&request, Call::ManageCluster)?;
        let pb::ChangeMemberRequest { id, address } = request.into_inner();
        let action = if address.is_empty() { "remove controller" } else { "add controller" };
        audit::note(Action::new(action, format!("controller {id}")).with_change(&address));
        if address.is_empty() {
            service.remove_member(id).await?;
        } else {
            service.add_member(id, address).await?;
        }
        Ok(Response::new(pb::ChangeMemberReply {}))
    }

    async fn show_stats(&self, request: Request<pb::ShowStatsRequest>) -> GrpcResult<pb::ShowStatsReply> {
        let (service, caller) = self.permit(&request, Call::ShowRecords)?;
        let stats = service.stats(&caller, request.get_ref().reset)?;
        Ok(metered_response(pb::ShowStatsReply { stats: encode(&stats) }))
    }

    async fn admit(&self, request: Request<pb::AdmitRequest>) -> GrpcResult<pb::AdmitReply> {
        let (service, caller) = self.permit(&request, Call::ManageCluster)?;
        Ok(Response::new(service.admit(&caller, request.into_inner()).await?))
    }
}

#[tonic::async_trait]
impl Members for GrpcService {
    type FetchBackupStream = ReplyStream<pb::BackupPart>;

    async fn take_number(&self, request: Request<pb::TakeNumberRequest>) -> GrpcResult<pb::TakeNumberReply> {
        let (service, _) = self.permit(&request, Call::ManageCluster)?;
        Ok(Response::new(pb::TakeNumberReply { number: service.number_for_member().await? }))
    }

    async fn configure(&self, request: Request<pb::ConfigureRequest>) -> GrpcResult<pb::ConfigureReply> {
        let (service, _) = self.permit(&request, Call::ManageCluster)?;
        service.configure(request.get_ref()).await?;
        Ok(Response::new(pb::ConfigureReply {}))
    }

    async fn compare_settings(
        &self,
        request: Request<pb::CompareSettingsRequest>,
    ) -> GrpcResult<pb::CompareSettingsReply> {
        let (service, _) = self.permit(&request, Call::ReadLogs)?;
        let problems = service.access.config.compare_controllers(&service.keys.tls).await;
        Ok(Response::new(pb::CompareSettingsReply { problems }))
    }

    async fn hand_over(&self, request: Request<pb::HandOverRequest>) -> GrpcResult<pb::HandOverReply> {
        let (service, _) = self.permit(&request, Call::ManageCluster)?;
        service.hand_over(request.get_ref().id).await?;
        Ok(Response::new(pb::HandOverReply {}))
    }

    async fn rekey(&self, request: Request<pb::RekeyRequest>) -> GrpcResult<pb::RekeyReply> {
        let (service, _) = self.permit(&request, Call::ManageCluster)?;
        service.rekey().await?;
        Ok(Response::new(pb::RekeyReply {}))
    }

    async fn set_log_level(&self, request: Request<pb::SetLogLevelRequest>) -> GrpcResult<pb::SetLogLevelReply> {
        self.permit(&request, Call::ManageCluster)?;
        let level = request.get_ref().level();
        audit::note(Action::new("set log level", "").with_change(format!("{level:?}").to_lowercase()));
        log::set_level(level).map_err(|error| match error {
            LevelError::UnknownLevel => Status::invalid_argument(error.to_string()),
            LevelError::NotStarted | LevelError::Reload(_) => Status::internal(error.to_string()),
        })?;
        tracing::info!(?level, "the log level was changed");
        Ok(Response::new(pb::SetLogLevelReply {}))
    }

    async fn show_job_log(&self, request: Request<pb::ShowJobLogRequest>) -> GrpcResult<pb::JobLog> {
        audit::name("read logs");
        let (service, _) = self.permit(&request, Call::ReadLogs)?;
        Ok(metered_response(service.job_log(request.into_inner()).await?))
    }

    async fn check_campus(&self, request: Request<pb::CheckCampusRequest>) -> GrpcResult<pb::CampusFindings> {
        let (service, _) = self.permit(&request, Call::ManageCluster)?;
        Ok(Response::new(pb::CampusFindings { findings: service.check_campus(request.into_inner().user).await? }))
    }

    async fn fetch_backup(&self, request: Request<pb::BackupRequest>) -> GrpcResult<Self::FetchBackupStream> {
        let (service, caller) = self.permit(&request, Call::ReadSecrets)?;
        Ok(stream_listing(service, service.fetch_backup(&caller).await?, connection_of(&request)))
    }
}

#[tonic::async_trait]
impl Queue for GrpcService {
    type ListPrioritiesStream = ReplyStream<pb::ListPrioritiesReply>;
    type ListSharesStream = ReplyStream<pb::ListSharesReply>;

    async fn list_priorities(
        &self,
        request: Request<pb::ListPrioritiesRequest>,
    ) -> GrpcResult<Self::ListPrioritiesStream> {
        let (service, caller) = self.permit(&request, Call::ShowRecords)?;
        Ok(stream_listing(service, service.priorities(&caller).await?, connection_of(&request)))
    }

    async fn list_shares(&self, request: Request<pb::ListSharesRequest>) -> GrpcResult<Self::ListSharesStream> {
        let (service, caller) = self.permit(&request, Call::ListShares)?;
        Ok(stream_listing(service, service.shares(&caller).await?, connection_of(&request)))
    }

    async fn show_gpu_use(&self, request: Request<pb::ShowGpuUseRequest>) -> GrpcResult<pb::ShowGpuUseReply> {
        let (service, caller) = self.permit(&request, Call::ShowRecords)?;
        let view = service.gpu_use(&caller, *request.get_ref()).await?;
        Ok(metered_response(pb::ShowGpuUseReply { view: view.as_ref().map(encode) }))
    }

    async fn show_crontab(&self, request: Request<pb::ShowCrontabRequest>) -> GrpcResult<pb::ShowCrontabReply> {
        let (service, caller) = self.permit(&request, Call::UseCrontab)?;
        Ok(metered_response(pb::ShowCrontabReply { text: service.crontab(&caller, request.get_ref().user).await? }))
    }

    async fn set_crontab(&self, request: Request<pb::SetCrontabRequest>) -> GrpcResult<pb::SetCrontabReply> {
        let (service, caller) = self.permit(&request, Call::UseCrontab)?;
        Ok(Response::new(service.set_crontab(&caller, request.into_inner()).await?))
    }

    async fn extend(&self, request: Request<pb::ExtendRequest>) -> GrpcResult<pb::ExtendReply> {
        let (service, caller) = self.permit(&request, Call::ControlJob)?;
        let pb::ExtendRequest { job_id, limit_s } = *request.get_ref();
        Ok(Response::new(match service.extend(&caller, JobId(job_id), limit_s).await {
            Ok(obstacle) => {
                pb::ExtendReply { obstacle: obstacle.as_ref().map(encode).unwrap_or_default(), ..Default::default() }
            }
            Err(error) => pb::ExtendReply { refusal: encode_refusal(error)?, ..Default::default() },
        }))
    }
}

#[tonic::async_trait]
impl Desks for GrpcService {
    async fn show_sign_in(&self, request: Request<pb::ShowSignInRequest>) -> GrpcResult<pb::SignInState> {
        let (service, caller) = self.permit(&request, Call::SignIn)?;
        Ok(Response::new(service.sign_in_state(&caller).await?))
    }

    async fn begin_sign_in(&self, request: Request<pb::BeginSignInRequest>) -> GrpcResult<pb::SignInState> {
        let (service, caller) = self.permit(&request, Call::SignIn)?;
        Ok(Response::new(service.begin_sign_in(&caller, &request.get_ref().new_name).await?))
    }

    async fn sign_out(&self, request: Request<pb::SignOutRequest>) -> GrpcResult<pb::SignIns> {
        let (service, caller) = self.permit(&request, Call::SignIn)?;
        Ok(Response::new(service.sign_out(&caller).await?))
    }

    async fn confirm_sign_in(&self, request: Request<pb::ConfirmSignInRequest>) -> GrpcResult<pb::SignIns> {
        let (service, caller) = self.permit(&request, Call::ManageSignIns)?;
        let pb::ConfirmSignInRequest { code, user } = request.into_inner();
        Ok(Response::new(service.confirm_sign_in(&caller, &code, user).await?))
    }

    async fn list_sign_ins(&self, request: Request<pb::ListSignInsRequest>) -> GrpcResult<pb::SignIns> {
        let (service, caller) = self.permit(&request, Call::ManageSignIns)?;
        Ok(Response::new(service.sign_ins(&caller).await?))
    }

    async fn end_sign_ins(&self, request: Request<pb::EndSignInsRequest>) -> GrpcResult<pb::SignIns> {
        let (service, caller) = self.permit(&request, Call::ManageSignIns)?;
        Ok(Response::new(service.end_sign_ins(&caller, &request.get_ref().machine).await?))
    }

    async fn show_desk(&self, request: Request<pb::ShowDeskRequest>) -> GrpcResult<pb::DeskState> {
        let (service, caller) = self.permit(&request, Call::RemoveMachine)?;
        Ok(Response::new(service.desk_state(&caller, &request.get_ref().machine).await?))
    }
}

#[tonic::async_trait]
impl Audit for GrpcService {
    type ListAuditStream = ReplyStream<pb::AuditChunk>;
    type ListGuestsStream = ReplyStream<pb::AuditChunk>;
    type ListNodeEventsStream = ReplyStream<pb::AuditChunk>;

    async fn list_audit(&self, request: Request<pb::ListAuditRequest>) -> GrpcResult<Self::ListAuditStream> {
        let (service, caller) = self.permit(&request, Call::ShowRecords)?;
        let connection = connection_of(&request);
        Ok(stream_listing(service, service.audit_trail(&caller, request.into_inner()).await?, connection))
    }

    async fn list_guests(&self, request: Request<pb::ListAuditRequest>) -> GrpcResult<Self::ListGuestsStream> {
        let (service, caller) = self.permit(&request, Call::ListGuests)?;
        let connection = connection_of(&request);
        Ok(stream_listing(service, service.guests_in_chunks(&caller, request.into_inner()).await?, connection))
    }

    async fn list_node_events(&self, request: Request<pb::ListAuditRequest>) -> GrpcResult<Self::ListNodeEventsStream> {
        let (service, caller) = self.permit(&request, Call::ShowRecords)?;
        let connection = connection_of(&request);
        Ok(stream_listing(service, service.node_events(&caller, request.into_inner()).await?, connection))
    }

    async fn report_call(&self, request: Request<pb::ReportCallRequest>) -> GrpcResult<pb::ReportCallReply> {
        self.permit(&request, Call::ManageCluster)?;
        super::audit::report_call(request.get_ref())?;
        Ok(Response::new(pb::ReportCallReply {}))
    }
}

#[tonic::async_trait]
impl Web for GrpcService {
    async fn make_token(&self, request: Request<pb::MakeTokenRequest>) -> GrpcResult<pb::MakeTokenReply> {
        let (service, caller) = self.permit(&request, Call::MakeToken)?;
        Ok(Response::new(pb::MakeTokenReply { token: service.make_token(&caller, request.into_inner()).await? }))
    }

    async fn revoke_token(&self, request: Request<pb::RevokeTokenRequest>) -> GrpcResult<pb::RevokeTokenReply> {
        let (service, _) = self.permit(&request, Call::MakeToken)?;
        Ok(Response::new(pb::RevokeTokenReply { user: service.revoke_token(&request.get_ref().token).await? }))
    }

    async fn list_people(&self, request: Request<pb::ListPeopleRequest>) -> GrpcResult<pb::ListPeopleReply> {
        let (service, _) = self.permit(&request, Call::BarUsers)?;
        Ok(Response::new(service.people(request.into_inner().name).await?))
    }

    async fn list_ssh_keys(&self, request: Request<pb::ListSshKeysRequest>) -> GrpcResult<pb::ListSshKeysReply> {
        let (service, caller) = self.permit(&request, Call::UseSshKeys)?;
        let fingerprints = service.valid_ssh_keys(&caller).await?;
        Ok(Response::new(pb::ListSshKeysReply { fingerprints, site_paths: service.site_paths() }))
    }

    async fn list_barred(&self, request: Request<pb::ListBarredRequest>) -> GrpcResult<pb::ListBarredReply> {
        let (service, _) = self.permit(&request, Call::BarUsers)?;
        let users = service.fresh_view().await?.barred_users().map(str::to_owned).collect();
        Ok(Response::new(pb::ListBarredReply { users }))
    }

    async fn show_token_key(&self, request: Request<pb::ShowTokenKeyRequest>) -> GrpcResult<pb::ShowTokenKeyReply> {
        let (service, _) = self.permit(&request, Call::ReadSecrets)?;
        audit::name("read key of tokens");
        Ok(Response::new(pb::ShowTokenKeyReply { key: service.token_key().await? }))
    }

    async fn make_link(&self, request: Request<pb::MakeLinkRequest>) -> GrpcResult<pb::MakeLinkReply> {
        let (service, caller) = self.permit(&request, Call::MakeLoginLink)?;
        Ok(Response::new(service.make_link(&caller, request.into_inner())?))
    }
}

/// Serves in pieces the replies that grow with the cluster and could exceed the size of a message.
#[tonic::async_trait]
impl Lists for GrpcService {
    type ListNodesStream = ReplyPieces;
    type ListPartitionsStream = ReplyPieces;
    type ListReservationsStream = ReplyPieces;
    type ShowAccountingStream = ReplyPieces;
    type MeasureJobsStream = ReplyPieces;
    type ShowMembersStream = ReplyPieces;
    type ShowContactStream = ReplyPieces;
    type WhyStream = ReplyPieces;

    async fn list_nodes(&self, request: Request<pb::ListNodesRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::ShowCluster)?;
        let nodes = service.nodes(&caller, &request.into_inner().names).await?;
        Ok(in_pieces(pb::ListNodesReply { nodes: nodes.iter().map(encode).collect(), now_ms: clock_now().0 }))
    }

    async fn list_partitions(&self, request: Request<pb::ListPartitionsRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::ShowCluster)?;
        let partitions = service.partitions(&caller, &request.into_inner().names).await?;
        Ok(in_pieces(pb::ListPartitionsReply { partitions: partitions.iter().map(encode).collect() }))
    }

    async fn list_reservations(&self, request: Request<pb::ListReservationsRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::ShowCluster)?;
        let reservations = service.reservations(&caller).await?.iter().map(encode).collect();
        Ok(in_pieces(pb::ListReservationsReply { reservations, now_ms: clock_now().0 }))
    }

    async fn show_accounting(&self, request: Request<pb::ShowAccountingRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::ShowRecords)?;
        let book = service.accounting(&caller).await?;
        Ok(in_pieces(pb::ShowAccountingReply { book: encode(&book) }))
    }

    async fn measure_jobs(&self, request: Request<pb::MeasureJobsRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::InspectJob)?;
        let wanted = decode(&request.into_inner().job).map_err(Error::unreadable)?;
        let reply = match service.measure_jobs(&caller, &wanted).await {
            Ok(jobs) => pb::MeasureJobsReply { jobs, refusal: Vec::new() },
            Err(error) => pb::MeasureJobsReply { jobs: Vec::new(), refusal: encode_refusal(error)? },
        };
        Ok(in_pieces(reply))
    }

    async fn show_members(&self, request: Request<pb::ShowMembersRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::ShowCluster)?;
        Ok(in_pieces(pb::ShowMembersReply {
            members: service.members(),
            machines: service.machines(&caller),
            waiting_deliveries: service.waiting_deliveries(&caller),
        }))
    }

    async fn show_contact(&self, request: Request<pb::ShowContactRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::ShowCluster)?;
        Ok(in_pieces(service.contact(&caller)))
    }

    async fn why(&self, request: Request<pb::WhyRequest>) -> GrpcResult<ReplyPieces> {
        let (service, caller) = self.permit(&request, Call::ShowRecords)?;
        let wanted = decode(&request.get_ref().job).map_err(Error::unreadable)?;
        Ok(stream_listing(service, service.why_in_pieces(&caller, wanted).await?, connection_of(&request)))
    }
}

/// Converts the answer to `sbatch --test-only`. Job id 0 means that no start time is known.
fn estimate_result(estimate: Option<Estimate>) -> submit_reply::Result {
    let Some(estimate) = estimate else { return submit_reply::Result::JobId(0) };
    submit_reply::Result::Estimate(pb::StartEstimate {
        job_id: estimate.job.0,
        start_ms: estimate.start.0,
        cpus: estimate.cpus,
        nodes: estimate.nodes,
        partition: estimate.partition,
    })
}

/// Streams a reply. It keeps its weight, and so counts towards its user's limit until it is read.
fn in_pieces<M: prost::Message + 'static>(reply: M) -> Response<ReplyPieces> {
    metered_response(reply).map(|reply| Box::pin(tokio_stream::iter(cut_reply(reply).map(Ok))) as ReplyPieces)
}

impl GrpcService {
    /// Identifies the caller and checks its right to make `call`.
    fn permit<T>(&self, request: &Request<T>, call: Call) -> Result<(&Service, Caller), Error> {
        let caller = caller_of(request)?;
        Ok((self.0.permit(&caller, call)?, caller))
    }
}

fn stream_listing<T: Send + 'static>(
    service: &Service,
    listing: Listing<T>,
    connection: ConnectionHandle,
) -> Response<ReplyStream<T>> {
    let answer = service.listings.send(listing, connection);
    Response::new(Box::pin(answer.map(|chunk| chunk.map_err(Status::from))))
}

/// Encodes a refusal, which is sent inside a successful reply. Any other error is returned, and fails the call.
///
/// A status could carry only our text. The client needs the refusal itself to report it in Slurm's words.
fn encode_refusal(error: Error) -> Result<Vec<u8>, Error> {
    match error {
        Error::Refused(refusal) => Ok(encode(&refusal)),
        error => Err(error),
    }
}

/// Moves a refusal by the site's filter into `report`, and returns one that clients of earlier versions can print.
fn report_filter_refusal(error: Error, report: &mut pb::FilterReport) -> Error {
    let Error::Filtered(refusal) = error else { return error };
    let what = format!("{refusal}: by the site's rules, the request");
    *report = pb::FilterReport { messages: refusal.messages, refusal: refusal.reason };
    Refusal::Invalid { what }.into()
}

fn parse_request_id(bytes: &[u8]) -> Result<RequestId, Error> {
    bytes.try_into().map(RequestId).map_err(Error::unreadable)
}

fn caller_of<T>(request: &Request<T>) -> Result<Caller, Error> {
    match request.extensions().get::<Peer<Caller>>() {
        Some(peer) => Ok(peer.info.clone()),
        None => Err(Error::Unauthenticated("cannot identify the caller: the connection has no credentials".to_owned())),
    }
}

fn connection_of<T>(request: &Request<T>) -> ConnectionHandle {
    let peer = request.extensions().get::<Peer<Caller>>();
    peer.map(|peer| peer.connection.clone()).unwrap_or_default()
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        match error {
            Error::Refused(_) | Error::Filtered(_) => Self::failed_precondition(text),
            Error::Invalid(_) => Self::invalid_argument(text),
            Error::Unauthenticated(_) => Self::unauthenticated(text),
            Error::Denied(_) => Self::permission_denied(text),
            Error::NotFound(_) => Self::not_found(text),
            Error::Full(_) => Self::resource_exhausted(text),
            Error::Unavailable(_) => Self::unavailable(text),
            Error::Uncertain(_) => Self::aborted(text),
            Error::Internal(_) => Self::internal(text),
        }
    }
}
