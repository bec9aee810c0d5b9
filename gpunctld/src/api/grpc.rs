//! The service for local commands: gRPC on a Unix socket. Bytes become values, callers are told by the kernel, errors become
//! statuses; nothing is decided here.

use std::{pin::Pin, sync::Arc};

use gpun_core::{JobId, RequestId};
use gpun_proto::{
    MESSAGE_MAX_BYTES,
    admission::{Handle, Peer},
    decode, encode,
    known::User,
    meter::weighed,
    pb::{
        self, controller_server::Controller, create_step_reply, lists_server::Lists, members_server::Members,
        queue_server::Queue, submit_reply, web_server::Web,
    },
    pieces::cut_reply,
};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status};

use super::{
    Error,
    read::listing::Listing,
    service::{JobFile, Service},
    submission::Submission,
};
use crate::{log::propose::clock_now, network::identity::Caller};

/// Largest act, in bytes.
const ACT_BYTES_MAX: usize = 2 << 20;

/// Serves [`Service`] over gRPC.
#[derive(Clone)]
pub struct Grpc(pub Arc<Service>);

/// A long answer.
type Chunks<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
type ReplyPieces = Chunks<pb::ReplyPiece>;
type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Controller for Grpc {
    type HoldStream = Chunks<pb::HoldReply>;
    type ListJobsStream = Chunks<pb::ListJobsReply>;
    type ListRecordsStream = Chunks<pb::ListRecordsReply>;

    async fn submit(&self, request: Request<pb::SubmitRequest>) -> Answer<pb::SubmitReply> {
        let caller = caller(&request)?;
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
        let result = if request.test_only {
            let estimate = self.0.estimate(&caller, submission).await;
            estimate.map(|estimate| match estimate {
                Some(estimate) => submit_reply::Result::Estimate(pb::StartEstimate {
                    job_id: estimate.job.0,
                    start_ms: estimate.start.0,
                    cpus: estimate.cpus,
                    nodes: estimate.nodes,
                    partition: estimate.partition,
                }),
                None => submit_reply::Result::JobId(0),
            })
        } else {
            let job = self.0.submit(&caller, request_id(&request.request_id)?, submission).await;
            job.map(|job| submit_reply::Result::JobId(job.0))
        };
        let result = result.or_else(|error| refusal(error).map(submit_reply::Result::Refusal))?;
        Ok(Response::new(pb::SubmitReply { result: Some(result) }))
    }

    async fn act(&self, request: Request<pb::ActRequest>) -> Answer<pb::ActReply> {
        let caller = caller_on_own_jobs(&request)?;
        let request = request.into_inner();
        if request.act.len() > ACT_BYTES_MAX {
            let text = format!("the request has {} bytes, at most {ACT_BYTES_MAX} are allowed", request.act.len());
            return Err(Error::Invalid(text).into());
        }
        let outcome = self.0.act(&caller, decode(&request.act).map_err(Error::unreadable)?).await?;
        Ok(Response::new(pb::ActReply { outcome: encode(&outcome) }))
    }

    async fn list_jobs(&self, request: Request<pb::ListJobsRequest>) -> Answer<Self::ListJobsStream> {
        let (caller, connection) = (caller_on_own_jobs(&request)?, connection(&request));
        Ok(self.send(self.0.jobs(&caller, request.into_inner()).await?, connection))
    }

    async fn list_records(&self, request: Request<pb::ListRecordsRequest>) -> Answer<Self::ListRecordsStream> {
        let (caller, connection) = (caller(&request)?, connection(&request));
        Ok(self.send(self.0.records(&caller, request.into_inner()).await?, connection))
    }

    async fn list_nodes(&self, request: Request<pb::ListNodesRequest>) -> Answer<pb::ListNodesReply> {
        let nodes = self.0.nodes(&request.into_inner().names).await?;
        Ok(weighed(pb::ListNodesReply { nodes: nodes.iter().map(encode).collect(), now_ms: clock_now().0 }))
    }

    async fn list_partitions(&self, request: Request<pb::ListPartitionsRequest>) -> Answer<pb::ListPartitionsReply> {
        let partitions = self.0.partitions(&request.into_inner().names).await?;
        Ok(weighed(pb::ListPartitionsReply { partitions: partitions.iter().map(encode).collect() }))
    }

    async fn list_reservations(&self, _: Request<pb::ListReservationsRequest>) -> Answer<pb::ListReservationsReply> {
        let reservations = self.0.reservations().await?.iter().map(encode).collect();
        Ok(weighed(pb::ListReservationsReply { reservations, now_ms: clock_now().0 }))
    }

    async fn show_cluster(&self, request: Request<pb::ShowClusterRequest>) -> Answer<pb::ShowClusterReply> {
        let cluster = self.0.cluster(request.get_ref().history).await?;
        Ok(Response::new(pb::ShowClusterReply { cluster: encode(&cluster) }))
    }

    async fn show_accounting(&self, request: Request<pb::ShowAccountingRequest>) -> Answer<pb::ShowAccountingReply> {
        let book = self.0.accounting(&caller(&request)?).await?;
        Ok(weighed(pb::ShowAccountingReply { book: encode(&book) }))
    }

    async fn backup(&self, request: Request<pb::BackupRequest>) -> Answer<pb::BackupReply> {
        let folder = self.0.backup(&caller(&request)?).await?;
        Ok(Response::new(pb::BackupReply { folder }))
    }

    async fn why(&self, request: Request<pb::WhyRequest>) -> Answer<pb::WhyReply> {
        let caller = caller(&request)?;
        let wanted = decode(&request.into_inner().job).map_err(Error::unreadable)?;
        let mut reply = pb::WhyReply::default();
        let mut bytes = 0;
        for answer in self.0.why(&caller, wanted).await?.iter().map(encode) {
            bytes += answer.len();
            if bytes > MESSAGE_MAX_BYTES {
                return Err(Status::out_of_range("the answer is too long for this gpun: upgrade it, or name one task"));
            }
            reply.answers.push(answer);
        }
        Ok(weighed(reply))
    }

    async fn show_script(&self, request: Request<pb::ShowScriptRequest>) -> Answer<pb::ShowScriptReply> {
        let caller = caller(&request)?;
        let request = request.into_inner();
        let file = if request.environment { JobFile::Environment } else { JobFile::Script };
        let script = self.0.job_file(&caller, JobId(request.job_id), file, request.ended).await?;
        Ok(weighed(pb::ShowScriptReply { script }))
    }

    async fn create_step(&self, request: Request<pb::CreateStepRequest>) -> Answer<pb::CreateStepReply> {
        let caller = caller_on_own_jobs(&request)?;
        let request = request.into_inner();
        let (job, id) = (JobId(request.job_id), request_id(&request.request_id)?);
        let spec = decode(&request.spec).map_err(Error::unreadable)?;
        let made = self.0.create_step(&caller, job, id, spec, &request.token).await;
        let ssh_key = if request.ssh { self.0.ssh_key(job) } else { Vec::new() };
        let made = made.map(|made| create_step_reply::Result::Made(pb::StepMade { ssh_key, ..made }));
        let result = made.or_else(|error| refusal(error).map(create_step_reply::Result::Refusal))?;
        Ok(Response::new(pb::CreateStepReply { result: Some(result) }))
    }

    async fn find_step(&self, request: Request<pb::FindStepRequest>) -> Answer<pb::FindStepReply> {
        let caller = caller_on_own_jobs(&request)?;
        let pb::FindStepRequest { job_id, step } = request.into_inner();
        let (result, key) = match self.0.find_step(&caller, JobId(job_id), step) {
            Ok((made, key)) => (create_step_reply::Result::Made(made), key.0.to_vec()),
            Err(error) => (refusal(error).map(create_step_reply::Result::Refusal)?, Vec::new()),
        };
        Ok(Response::new(pb::FindStepReply { found: Some(pb::CreateStepReply { result: Some(result) }), key }))
    }

    async fn measure_jobs(&self, request: Request<pb::MeasureJobsRequest>) -> Answer<pb::MeasureJobsReply> {
        let caller = caller(&request)?;
        let wanted = decode(&request.into_inner().job).map_err(Error::unreadable)?;
        let reply = match self.0.measure_jobs(&caller, &wanted).await {
            Ok(jobs) => pb::MeasureJobsReply { jobs, refusal: Vec::new() },
            Err(error) => pb::MeasureJobsReply { jobs: Vec::new(), refusal: refusal(error)? },
        };
        Ok(weighed(reply))
    }

    async fn hold(&self, request: Request<pb::HoldRequest>) -> Answer<Self::HoldStream> {
        let caller = caller(&request)?;
        let told = self.0.hold(&caller, JobId(request.into_inner().job_id)).await?;
        Ok(Response::new(Box::pin(told.map(|reply| reply.map_err(Status::from)))))
    }

    async fn show_members(&self, _: Request<pb::ShowMembersRequest>) -> Answer<pb::ShowMembersReply> {
        Ok(weighed(pb::ShowMembersReply { members: self.0.members(), machines: self.0.machines() }))
    }

    async fn change_member(&self, request: Request<pb::ChangeMemberRequest>) -> Answer<pb::ChangeMemberReply> {
        let caller = caller(&request)?;
        let pb::ChangeMemberRequest { id, address } = request.into_inner();
        if address.is_empty() {
            self.0.remove_member(&caller, id).await?;
        } else {
            self.0.add_member(&caller, id, address).await?;
        }
        Ok(Response::new(pb::ChangeMemberReply {}))
    }

    async fn show_stats(&self, request: Request<pb::ShowStatsRequest>) -> Answer<pb::ShowStatsReply> {
        let caller = caller(&request)?;
        let stats = self.0.stats(&caller, request.get_ref().reset)?;
        Ok(weighed(pb::ShowStatsReply { stats: encode(&stats) }))
    }

    async fn admit(&self, request: Request<pb::AdmitRequest>) -> Answer<pb::AdmitReply> {
        let caller = caller(&request)?;
        Ok(Response::new(self.0.admit(&caller, request.into_inner()).await?))
    }
}

#[tonic::async_trait]
impl Members for Grpc {
    type FetchBackupStream = Chunks<pb::BackupPart>;

    async fn show_contact(&self, _: Request<pb::ShowContactRequest>) -> Answer<pb::ShowContactReply> {
        Ok(weighed(self.0.contact()))
    }

    async fn take_number(&self, request: Request<pb::TakeNumberRequest>) -> Answer<pb::TakeNumberReply> {
        Ok(Response::new(pb::TakeNumberReply { number: self.0.number_for_member(&caller(&request)?).await? }))
    }

    async fn configure(&self, request: Request<pb::ConfigureRequest>) -> Answer<pb::ConfigureReply> {
        self.0.configure(&caller(&request)?, request.get_ref()).await?;
        Ok(Response::new(pb::ConfigureReply {}))
    }

    async fn rekey(&self, request: Request<pb::RekeyRequest>) -> Answer<pb::RekeyReply> {
        self.0.rekey(&caller(&request)?).await?;
        Ok(Response::new(pb::RekeyReply {}))
    }

    async fn fetch_backup(&self, request: Request<pb::BackupRequest>) -> Answer<Self::FetchBackupStream> {
        Ok(self.send(self.0.fetch_backup(&caller(&request)?).await?, connection(&request)))
    }
}

#[tonic::async_trait]
impl Queue for Grpc {
    type ListPrioritiesStream = Chunks<pb::ListPrioritiesReply>;
    type ListSharesStream = Chunks<pb::ListSharesReply>;

    async fn list_priorities(&self, request: Request<pb::ListPrioritiesRequest>) -> Answer<Self::ListPrioritiesStream> {
        Ok(self.send(self.0.priorities(&caller(&request)?).await?, connection(&request)))
    }

    async fn list_shares(&self, request: Request<pb::ListSharesRequest>) -> Answer<Self::ListSharesStream> {
        Ok(self.send(self.0.shares(&caller_on_own_jobs(&request)?).await?, connection(&request)))
    }

    async fn extend(&self, request: Request<pb::ExtendRequest>) -> Answer<pb::ExtendReply> {
        let pb::ExtendRequest { job_id, limit_s } = *request.get_ref();
        Ok(Response::new(match self.0.extend(&caller_on_own_jobs(&request)?, JobId(job_id), limit_s).await {
            Ok(obstacle) => {
                pb::ExtendReply { obstacle: obstacle.as_ref().map(encode).unwrap_or_default(), ..Default::default() }
            }
            Err(error) => pb::ExtendReply { refusal: refusal(error)?, ..Default::default() },
        }))
    }
}

#[tonic::async_trait]
impl Web for Grpc {
    async fn make_token(&self, request: Request<pb::MakeTokenRequest>) -> Answer<pb::MakeTokenReply> {
        Ok(Response::new(pb::MakeTokenReply {
            token: self.0.make_token(&caller(&request)?, request.into_inner()).await?,
        }))
    }

    async fn show_token_key(&self, request: Request<pb::ShowTokenKeyRequest>) -> Answer<pb::ShowTokenKeyReply> {
        Ok(Response::new(pb::ShowTokenKeyReply { key: self.0.show_token_key(&caller(&request)?).await? }))
    }

    async fn make_link(&self, request: Request<pb::MakeLinkRequest>) -> Answer<pb::MakeLinkReply> {
        Ok(Response::new(self.0.make_link(&caller_on_own_jobs(&request)?, request.into_inner())?))
    }
}

#[tonic::async_trait]
impl Lists for Grpc {
    type ListNodesStream = ReplyPieces;
    type ListPartitionsStream = ReplyPieces;
    type ListReservationsStream = ReplyPieces;
    type ShowAccountingStream = ReplyPieces;
    type MeasureJobsStream = ReplyPieces;
    type ShowMembersStream = ReplyPieces;
    type ShowContactStream = ReplyPieces;
    type WhyStream = ReplyPieces;

    async fn list_nodes(&self, request: Request<pb::ListNodesRequest>) -> Answer<ReplyPieces> {
        Controller::list_nodes(self, request).await.map(in_pieces)
    }

    async fn list_partitions(&self, request: Request<pb::ListPartitionsRequest>) -> Answer<ReplyPieces> {
        Controller::list_partitions(self, request).await.map(in_pieces)
    }

    async fn list_reservations(&self, request: Request<pb::ListReservationsRequest>) -> Answer<ReplyPieces> {
        Controller::list_reservations(self, request).await.map(in_pieces)
    }

    async fn show_accounting(&self, request: Request<pb::ShowAccountingRequest>) -> Answer<ReplyPieces> {
        Controller::show_accounting(self, request).await.map(in_pieces)
    }

    async fn measure_jobs(&self, request: Request<pb::MeasureJobsRequest>) -> Answer<ReplyPieces> {
        Controller::measure_jobs(self, request).await.map(in_pieces)
    }

    async fn show_members(&self, request: Request<pb::ShowMembersRequest>) -> Answer<ReplyPieces> {
        Controller::show_members(self, request).await.map(in_pieces)
    }

    async fn show_contact(&self, request: Request<pb::ShowContactRequest>) -> Answer<ReplyPieces> {
        Members::show_contact(self, request).await.map(in_pieces)
    }

    async fn why(&self, request: Request<pb::WhyRequest>) -> Answer<ReplyPieces> {
        let caller = caller(&request)?;
        let wanted = decode(&request.get_ref().job).map_err(Error::unreadable)?;
        Ok(self.send(self.0.why_in_pieces(&caller, wanted).await?, connection(&request)))
    }
}

/// Streams a reply. It keeps its weight, and so counts towards its user's limit until it is read.
fn in_pieces<M: prost::Message + 'static>(reply: Response<M>) -> Response<ReplyPieces> {
    reply.map(|reply| Box::pin(tokio_stream::iter(cut_reply(reply).map(Ok))) as ReplyPieces)
}

impl Grpc {
    fn send<T: Send + 'static>(&self, listing: Listing<T>, connection: Handle) -> Response<Chunks<T>> {
        let answer = self.0.listings.send(listing, connection);
        Response::new(Box::pin(answer.map(|chunk| chunk.map_err(Status::from))))
    }
}

/// A refusal is an answer of its own; anything else ends the call.
fn refusal(error: Error) -> Result<Vec<u8>, Error> {
    match error {
        Error::Refused(refusal) => Ok(encode(&refusal)),
        error => Err(error),
    }
}

fn request_id(bytes: &[u8]) -> Result<RequestId, Error> {
    bytes.try_into().map(RequestId).map_err(Error::unreadable)
}

fn caller<T>(request: &Request<T>) -> Result<Caller, Error> {
    Caller::on(request.extensions().get())
}

/// For calls that look at each job whether the caller may speak of it.
fn caller_on_own_jobs<T>(request: &Request<T>) -> Result<Caller, Error> {
    Caller::on_own_jobs(request.extensions().get())
}

fn connection<T>(request: &Request<T>) -> Handle {
    let peer = request.extensions().get::<Peer<User>>();
    peer.map(|peer| peer.connection.clone()).unwrap_or_default()
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        match error {
            Error::Refused(_) => Self::failed_precondition(text),
            Error::Invalid(_) => Self::invalid_argument(text),
            Error::Nobody(_) => Self::unauthenticated(text),
            Error::Denied(_) => Self::permission_denied(text),
            Error::NotFound(_) => Self::not_found(text),
            Error::Full(_) => Self::resource_exhausted(text),
            Error::Unavailable(_) => Self::unavailable(text),
            Error::Uncertain(_) => Self::aborted(text),
            Error::Internal(_) => Self::internal(text),
        }
    }
}
