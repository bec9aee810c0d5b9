//! Accepts HTTP, on every member. TLS ends here; the leader alone reads the requests.

use std::{
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use gpun_proto::{
    admission::{Handle, Newcomers},
    http::TlsAcceptor,
    trust::carry,
};
use tokio::{
    net::{TcpListener, TcpStream, UnixStream},
    time::{sleep, timeout},
};

use super::listeners::Listeners;
use crate::api::http::SEND_WAIT;

/// Between two tries to listen or to accept.
const RETRY: Duration = Duration::from_millis(200);

/// Listens on an address as soon as it is free. Of several controllers on one machine, one has it at a time.
pub async fn listen(address: SocketAddr, what: &str) -> TcpListener {
    let mut told = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if !std::mem::replace(&mut told, true) => {
                tracing::warn!(%address, %error, "{what} can't be served yet")
            }
            Err(_) => {}
        }
        sleep(RETRY).await;
    }
}

/// Lets in those who come to `rest_address`.
pub async fn serve(listeners: Arc<Listeners>, address: SocketAddr, tls: Option<TlsAcceptor>) {
    let listener = listen(address, "HTTP").await;
    let handshakes = Arc::new(Mutex::new(Newcomers::new(listeners.limits.total / 4)));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(RETRY).await;
            continue;
        };
        let (listeners, tls, newcomer) = (listeners.clone(), tls.clone(), Handle::default());
        handshakes.lock().unwrap_or_else(PoisonError::into_inner).add(newcomer.clone());
        tokio::spawn(async move {
            let opened = tokio::select! {
                opened = open(stream, tls) => opened,
                () = newcomer.hung_up() => return,
            };
            drop(newcomer);
            if let Ok(stream) = opened {
                listeners.let_stranger_in(stream).await;
            }
        });
    }
}

async fn open(stream: TcpStream, tls: Option<TlsAcceptor>) -> io::Result<UnixStream> {
    stream.set_nodelay(true)?;
    match tls {
        Some(tls) => carry(timeout(SEND_WAIT, tls.accept(stream)).await??),
        None => carry(stream),
    }
}
