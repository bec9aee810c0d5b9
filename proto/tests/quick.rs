//! Tests the blocking client, which has its own HTTP/2 code, against tonic's server and against peers that misbehave.

#![allow(clippy::unwrap_used, clippy::panic, reason = "helpers fail their test in these ways")]

use std::{
    io::{self, Write as _},
    os::unix::net::{UnixListener, UnixStream},
    path::PathBuf,
    pin::Pin,
    thread::JoinHandle,
    time::Duration,
};

use gpun_proto::{
    pb::{
        self,
        controller_server::{Controller, ControllerServer},
    },
    quick::{self, BlockingClient, CallError},
};
use tokio::sync::oneshot;
use tokio_stream::{Stream, StreamExt, wrappers::UnixListenerStream};
use tonic::{Request, Response, Status};

/// A timeout that is far above any expected time, and serves only to end a test that hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// A controller whose answers are derived from the request, so that a test can check that both arrived intact.
///
/// - `submit` returns the sum of the script's bytes as the job id.
/// - `act` returns the request's bytes. But it never answers `slow`, and refuses `down` as if it had no leader.
/// - `list_jobs` reads the number of chunks from the first name, and their size from the first user. A chunk's
///   `now_ms` is its position.
struct EchoController;

type Answer<T> = Result<Response<T>, Status>;

fn not_implemented<T>() -> Answer<T> {
    Err(Status::unimplemented("not in this test"))
}

#[tonic::async_trait]
impl Controller for EchoController {
    type HoldStream = tokio_stream::Empty<Result<pb::HoldReply, Status>>;

    async fn hold(&self, _: Request<pb::HoldRequest>) -> Result<Response<Self::HoldStream>, Status> {
        Ok(Response::new(tokio_stream::empty()))
    }

    async fn submit(&self, request: Request<pb::SubmitRequest>) -> Answer<pb::SubmitReply> {
        let sum: u32 = request.get_ref().script.iter().map(|byte| u32::from(*byte)).sum();
        Ok(Response::new(pb::SubmitReply { result: Some(pb::submit_reply::Result::JobId(sum)), filter: None }))
    }

    async fn act(&self, request: Request<pb::ActRequest>) -> Answer<pb::ActReply> {
        match request.get_ref().act.as_slice() {
            b"slow" => std::future::pending().await,
            b"down" => Err(Status::unavailable("no leader: 50 % of the members, Größe é")),
            act => Ok(Response::new(pb::ActReply { outcome: act.to_vec(), filter: None })),
        }
    }

    type ListRecordsStream = Pin<Box<dyn Stream<Item = Result<pb::ListRecordsReply, Status>> + Send>>;

    async fn list_records(&self, _: Request<pb::ListRecordsRequest>) -> Answer<Self::ListRecordsStream> {
        Err(Status::unimplemented(""))
    }

    type ListJobsStream = Pin<Box<dyn Stream<Item = Result<pb::ListJobsReply, Status>> + Send>>;

    async fn list_jobs(&self, request: Request<pb::ListJobsRequest>) -> Answer<Self::ListJobsStream> {
        let chunks: u64 = request.get_ref().names.first().map_or(0, |text| text.parse().unwrap());
        let size: usize = request.get_ref().users.first().map_or(0, |text| text.parse().unwrap());
        let stream = tokio_stream::iter(0..chunks).map(move |now_ms| {
            if now_ms == 999_999 {
                return Err(Status::internal("in the middle"));
            }
            Ok(pb::ListJobsReply { jobs: vec![vec![7; size]], now_ms, ..Default::default() })
        });
        Ok(Response::new(Box::pin(stream)))
    }

    async fn show_cluster(&self, _: Request<pb::ShowClusterRequest>) -> Answer<pb::ShowClusterReply> {
        not_implemented()
    }

    async fn show_script(&self, _: Request<pb::ShowScriptRequest>) -> Answer<pb::ShowScriptReply> {
        not_implemented()
    }

    async fn create_step(&self, _: Request<pb::CreateStepRequest>) -> Answer<pb::CreateStepReply> {
        not_implemented()
    }

    async fn find_step(&self, _: Request<pb::FindStepRequest>) -> Answer<pb::FindStepReply> {
        not_implemented()
    }

    async fn backup(&self, _: Request<pb::BackupRequest>) -> Answer<pb::BackupReply> {
        not_implemented()
    }

    async fn change_member(&self, _: Request<pb::ChangeMemberRequest>) -> Answer<pb::ChangeMemberReply> {
        not_implemented()
    }

    async fn show_stats(&self, _: Request<pb::ShowStatsRequest>) -> Answer<pb::ShowStatsReply> {
        not_implemented()
    }

    async fn admit(&self, _: Request<pb::AdmitRequest>) -> Answer<pb::AdmitReply> {
        not_implemented()
    }
}

/// Serves [`EchoController`] on a socket in a temporary folder, until it is dropped.
struct TestServer {
    dir: tempfile::TempDir,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl TestServer {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (stop, stopped) = oneshot::channel();
        let path = dir.path().join("ctl.sock");
        let std_listener = UnixListener::bind(path).unwrap();
        std_listener.set_nonblocking(true).unwrap();
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(async {
                let incoming = UnixListenerStream::new(tokio::net::UnixListener::from_std(std_listener).unwrap());
                let service =
                    ControllerServer::new(EchoController).max_decoding_message_size(gpun_proto::MESSAGE_MAX_BYTES);
                let serving = tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming);
                tokio::select! { served = serving => served.unwrap(), _ = stopped => {} }
            });
        });
        Self { dir, stop: Some(stop), thread: Some(thread) }
    }

    fn socket(&self) -> PathBuf {
        self.dir.path().join("ctl.sock")
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

#[test]
fn bodies_of_every_size_arrive_whole() {
    let server = TestServer::start();
    let mut client = BlockingClient::connect(&server.socket()).unwrap();
    // The sizes are around HTTP/2's frame size, around its initial window, and far above both.
    for len in [0, 1, 16_000, 16_384, 16_400, 65_530, 65_536, 70_000, 1 << 20, 9 << 20] {
        let request = pb::SubmitRequest { script: vec![1; len], ..Default::default() };
        let reply = client.submit(&request).unwrap();
        assert_eq!(reply.result, Some(pb::submit_reply::Result::JobId(len as u32)), "{len} bytes");
    }
}

#[test]
fn listings_of_every_length_arrive_whole() {
    let server = TestServer::start();
    let mut client = BlockingClient::connect(&server.socket()).unwrap();
    for (chunks, size) in [(0, 0), (1, 0), (3, 10), (1, 100_000), (50, 400_000), (20_000, 100)] {
        let request = pb::ListJobsRequest {
            names: vec![chunks.to_string()],
            users: vec![size.to_string()],
            ..Default::default()
        };
        let mut positions = Vec::new();
        client
            .list_jobs(&request, |reply| {
                assert!(reply.jobs[0].len() == size && reply.jobs[0].iter().all(|byte| *byte == 7));
                positions.push(reply.now_ms);
            })
            .unwrap();
        assert_eq!(positions, (0..chunks).collect::<Vec<u64>>(), "{chunks} chunks of {size}");
    }
}

#[test]
fn refusals_come_with_their_words() {
    let server = TestServer::start();
    let mut client = BlockingClient::connect(&server.socket()).unwrap();
    let echo = client.act(&pb::ActRequest { act: b"x".to_vec() }).unwrap();
    assert_eq!(echo.outcome, b"x");

    match client.act(&pb::ActRequest { act: b"down".to_vec() }).unwrap_err() {
        error @ CallError::Status { .. } => {
            assert!(error.is_unreachable());
            let text = error.to_string();
            assert_eq!(text, "the controller refused: no leader: 50 % of the members, Größe é");
        }
        other => panic!("{other:?}"),
    }

    // gRPC's code 12 is UNIMPLEMENTED.
    match client.show_members(&pb::ShowMembersRequest {}).unwrap_err() {
        CallError::Status { code: 12, .. } => {}
        other => panic!("{other:?}"),
    }
}

/// Returns true for the requests of [`numbered_request`] that the controller refuses, which is one in fifty.
fn is_refused(nth: usize) -> bool {
    nth % 50 == 7
}

/// Returns a request that holds its own number, padded to `size` bytes, or one that the controller refuses.
fn numbered_request(nth: usize, size: usize) -> pb::ActRequest {
    let act = if is_refused(nth) { b"down".to_vec() } else { format!("{nth:>size$}").into_bytes() };
    pb::ActRequest { act }
}

#[test]
fn many_changes_are_each_answered_once() {
    let server = TestServer::start();
    let mut client = BlockingClient::connect(&server.socket()).unwrap();
    for (count, size) in [(0, 10), (1, 10), (99, 10), (1000, 10), (300, 3000)] {
        let requests: Vec<_> = (0..count).map(|nth| numbered_request(nth, size)).collect();
        let mut answer_counts = vec![0; count];
        client
            .acts(&requests, |nth, answer| {
                answer_counts[nth] += 1;
                match answer {
                    Ok(reply) => assert_eq!(reply.outcome, requests[nth].act),
                    Err(error) => assert!(is_refused(nth) && error.is_unreachable(), "{error}"),
                }
            })
            .unwrap();
        assert!(answer_counts.iter().all(|times| *times == 1), "{count} of {size}: {answer_counts:?}");
    }

    // The connection is still usable.
    assert_eq!(client.act(&pb::ActRequest { act: b"x".to_vec() }).unwrap().outcome, b"x");
}

#[test]
fn a_silent_or_missing_peer_is_an_error() {
    let server = TestServer::start();
    let mut client = BlockingClient::connect(&server.socket()).unwrap();
    client.set_timeout(Some(Duration::from_millis(50))).unwrap();
    let slow = client.act(&pb::ActRequest { act: b"slow".to_vec() }).unwrap_err();
    assert!(matches!(slow, CallError::Io(_)) && slow.is_unreachable(), "{slow:?}");

    let missing = BlockingClient::connect(&server.dir.path().join("none")).unwrap_err();
    assert!(matches!(missing, CallError::Connect { .. }), "{missing:?}");

    // The first peer closes the connection at once, and the second speaks another protocol.
    for reply in [&b""[..], b"HTTP/1.1 400 Bad Request\r\n\r\n"] {
        let path = server.dir.path().join(format!("odd{}", reply.len()));
        let listener = UnixListener::bind(&path).unwrap();
        let peer = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(reply).unwrap();
        });
        let error = BlockingClient::connect(&path).unwrap().act(&pb::ActRequest::default()).unwrap_err();
        assert!(matches!(error, CallError::Io(_) | CallError::Protocol(_)), "{error:?}");
        peer.join().unwrap();
    }
}

/// Returns an HTTP/2 frame for stream 1 that has no flags. Its payload repeats the header `:status: 200`.
fn header_frame(kind: u8, len: u32) -> Vec<u8> {
    let [_, high, middle, low] = len.to_be_bytes();
    let mut frame = vec![high, middle, low, kind, 0, 0, 0, 0, 1];
    frame.resize(frame.len() + len as usize, 0x88);
    frame
}

/// Sends a block of headers that never ends. Returns when the client has hung up.
fn send_endless_headers(mut peer: UnixStream) {
    const HEADERS: u8 = 1;
    const CONTINUATION: u8 = 9;
    let mut frame = header_frame(HEADERS, 10);
    while peer.write_all(&frame).is_ok() {
        frame = header_frame(CONTINUATION, 16_384);
    }
}

#[test]
fn headers_without_an_end_are_refused() {
    let (ours, peer) = UnixStream::pair().unwrap();
    let sender = std::thread::spawn(move || send_endless_headers(peer));
    match BlockingClient::over(ours).submit(&pb::SubmitRequest::default()) {
        Err(CallError::Protocol(_)) => {}
        other => panic!("{other:?}"),
    }
    sender.join().unwrap();
}

#[test]
fn who_is_refused_learns_why_or_gets_in_later() {
    // The peer has sent its refusal and hung up before the client writes the request.
    let (ours, mut peer) = UnixStream::pair().unwrap();
    peer.write_all(&quick::refusal("too many: größer")).unwrap();
    drop(peer);
    let refused = BlockingClient::over(ours).submit(&pb::SubmitRequest::default()).unwrap_err();
    assert!(
        refused.is_unreachable() && matches!(&refused, CallError::Busy(why) if why == "too many: größer"),
        "{refused:?}"
    );

    // Three connections are refused, and then the real server's socket takes over the path.
    let server = TestServer::start();
    let path = server.dir.path().join("busy.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let real_socket = server.socket();
    let busy_socket = path.clone();
    let busy_controller = std::thread::spawn(move || {
        for nth in 1..=3 {
            let (mut stream, _) = listener.accept().unwrap();
            if nth == 3 {
                std::fs::rename(&real_socket, &busy_socket).unwrap();
            }
            stream.write_all(&quick::refusal("not yet")).unwrap();
        }
    });

    let mut client = BlockingClient::connect(&path).unwrap();
    client.set_timeout(Some(HANG_TIMEOUT)).unwrap();
    let requests: Vec<_> = (0..50).map(|n| pb::ActRequest { act: vec![n] }).collect();
    let mut answers = 0;
    client
        .acts(&requests, |nth, reply| {
            assert_eq!(reply.unwrap().outcome, [nth as u8]);
            answers += 1;
        })
        .unwrap();
    assert_eq!(answers, 50);
    busy_controller.join().unwrap();
}

#[test]
fn a_denial_is_final_whether_or_not_the_request_was_written() {
    for stays_open in [false, true] {
        let (ours, mut peer) = UnixStream::pair().unwrap();
        peer.write_all(&quick::denial("unknown user")).unwrap();
        if !stays_open {
            drop(peer);
        }

        // gRPC's code 16 is UNAUTHENTICATED.
        let denied = BlockingClient::over(ours).submit(&pb::SubmitRequest::default()).unwrap_err();
        assert!(matches!(&denied, CallError::Status { code: 16, message } if message == "unknown user"), "{denied:?}");
    }
}

#[test]
fn a_controller_that_hangs_during_a_call_is_given_up_where_there_are_others() {
    let dir = tempfile::tempdir().unwrap();
    // This folder tells the client that the cluster has other controllers.
    std::fs::create_dir_all(dir.path().join("controllers/2")).unwrap();
    let listener = UnixListener::bind(dir.path().join("ctl.sock")).unwrap();
    let greeter = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        // The controller greets with an empty SETTINGS frame. It then stays silent, and the thread's result keeps the
        // connection open.
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
        stream
    });
    let error =
        BlockingClient::connect(&dir.path().join("ctl.sock")).unwrap().act(&pb::ActRequest::default()).unwrap_err();
    assert!(matches!(&error, CallError::Io(error) if error.kind() == io::ErrorKind::TimedOut), "{error:?}");
    greeter.join().unwrap();
}

#[tokio::test]
async fn it_works_inside_a_runtime() {
    let server = TestServer::start();
    let reply = BlockingClient::connect(&server.socket()).unwrap().act(&pb::ActRequest { act: vec![1] }).unwrap();
    assert_eq!(reply.outcome, [1]);
}
