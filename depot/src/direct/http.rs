//! Makes presigned requests with `ureq`, which opens its sockets on the calling thread, and so in that thread's network.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    sync::OnceLock,
    time::Duration,
};

use gpun_proto::{background::TrafficClass, pb::DepotLink};
use ureq::{
    Agent, Error,
    tls::{RootCerts, TlsConfig},
    unversioned::{
        resolver::DefaultResolver,
        transport::{Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, RustlsConnector, Transport},
    },
};

use super::{PART_BYTES, StoreClient};
use crate::{
    bucket::install_tls_provider,
    client::{BUFFER, read_whole},
};

/// A paused job loses this time if a firewall drops the connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a request may make no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct HttpClient {
    class: TrafficClass,
    /// Most connections to the depot never need it.
    agent: OnceLock<Agent>,
}

impl HttpClient {
    pub fn new(class: TrafficClass) -> Self {
        Self { class, agent: OnceLock::new() }
    }

    fn agent(&self) -> &Agent {
        self.agent.get_or_init(|| {
            install_tls_provider();
            let config = Agent::config_builder()
                .proxy(None)
                .max_redirects(0)
                .timeout_resolve(Some(CONNECT_TIMEOUT))
                .tls_config(TlsConfig::builder().root_certs(RootCerts::PlatformVerifier).build());
            let connector = ClassedConnector(self.class).chain(RustlsConnector::default());
            Agent::with_parts(config.build(), connector, DefaultResolver::default())
        })
    }
}

impl StoreClient for HttpClient {
    fn put(&self, link: &DepotLink, bytes: &[u8]) -> io::Result<()> {
        let mut request = self.agent().put(&link.url);
        for (name, value) in &link.headers {
            request = request.header(name, value);
        }
        let status = request.send(bytes).map_err(Error::into_io)?.status();
        if status.is_success() { Ok(()) } else { Err(io::Error::other(format!("it has answered {status}"))) }
    }

    fn get(&self, link: &DepotLink) -> io::Result<Vec<u8>> {
        let response = self.agent().get(&link.url).call().map_err(Error::into_io)?;
        let status = response.status();
        let mut body = response.into_body().into_reader();
        let object = read_whole(&mut body, link.size, PART_BYTES)?;
        if status.is_success() && object.len() as u64 == link.size && body.read(&mut [0])? == 0 {
            return Ok(object);
        }
        Err(io::Error::other(format!("it has answered {status} without the object's {} bytes", link.size)))
    }
}

/// Opens sockets of a traffic class, which `ureq`'s own connector cannot.
#[derive(Debug)]
struct ClassedConnector(TrafficClass);

impl Connector for ClassedConnector {
    type Out = Socket;

    fn connect(&self, details: &ConnectionDetails<'_>, _: Option<()>) -> Result<Option<Socket>, Error> {
        let mut connected = Err(io::ErrorKind::HostUnreachable.into());
        for address in &details.addrs {
            connected = connected.or_else(|_| TcpStream::connect_timeout(address, CONNECT_TIMEOUT));
        }
        let stream = connected?;
        self.0.apply_to(&stream);
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(STALL_TIMEOUT))?;
        stream.set_write_timeout(Some(STALL_TIMEOUT))?;
        Ok(Some(Socket { stream, buffers: LazyBuffers::new(BUFFER, BUFFER) }))
    }
}

#[derive(Debug)]
struct Socket {
    stream: TcpStream,
    buffers: LazyBuffers,
}

impl Transport for Socket {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, _: NextTimeout) -> Result<(), Error> {
        Ok(self.stream.write_all(&self.buffers.output()[..amount])?)
    }

    fn await_input(&mut self, _: NextTimeout) -> Result<bool, Error> {
        let count = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(count);
        Ok(count > 0)
    }

    /// An idle connection that can be read has been closed by the store.
    fn is_open(&mut self) -> bool {
        let peeked = self.stream.set_nonblocking(true).and_then(|()| self.stream.peek(&mut [0]));
        peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
            && self.stream.set_nonblocking(false).is_ok()
    }
}
