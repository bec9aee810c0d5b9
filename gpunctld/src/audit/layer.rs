//! Runs each call of gRPC inside [`super::serve`].

use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use gpun_core::{Refusal, authz::Caller};
use gpun_proto::{admission::Peer, peers::HOST_HEADER};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{Request, Response},
};
use tower::{Layer, Service};

use super::Ending;
use crate::log::propose::Proposer;

#[derive(Clone)]
pub(crate) struct AuditLayer(pub Proposer);

#[derive(Clone)]
pub(crate) struct AuditedService<S> {
    service: S,
    proposer: Proposer,
}

impl<S> Layer<S> for AuditLayer {
    type Service = AuditedService<S>;

    fn layer(&self, service: S) -> Self::Service {
        AuditedService { service, proposer: self.0.clone() }
    }
}

impl<S> Service<Request<Body>> for AuditedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Send, Future: Send + 'static>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let proposer = self.proposer.clone();
        let origin = origin_of(&request).unwrap_or_default().to_owned();
        let uri = request.uri().clone();
        let work = self.service.call(request);
        Box::pin(async move {
            let method = in_words(uri.path());
            let served = super::serve(&proposer, &origin, &method, work, |answer| ending_of(answer.as_ref().ok()?));
            served.await.unwrap_or_else(|error| Ok(Status::from(error).into_http()))
        })
    }
}

/// Root's commands dial any controller with the cluster's key, so their connection has only an address.
fn origin_of(request: &Request<Body>) -> Option<&str> {
    let peer = request.extensions().get::<Peer<Caller>>()?;
    let stated = request.headers().get(HOST_HEADER).filter(|_| matches!(&peer.info, Caller::User(who) if who.uid == 0));
    Some(stated.and_then(|host| host.to_str().ok()).unwrap_or(peer.connection.origin()))
}

/// Turns `/gpunion.v1.Members/SetLogLevel` into `set log level`.
fn in_words(path: &str) -> String {
    let mut words = String::new();
    for letter in path.rsplit('/').next().unwrap_or_default().chars() {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}

/// An error that comes before any message is in the answer's head.
fn ending_of(answer: &Response<Body>) -> Option<Ending> {
    let status = Status::from_header_map(answer.headers()).filter(|status| status.code() != Code::Ok)?;
    let is_refusal = status.code() == Code::PermissionDenied || status.message() == Refusal::AccessDenied.to_string();
    Some(if is_refusal { Ending::refused(status.message()) } else { Ending::failed(status.message()) })
}
