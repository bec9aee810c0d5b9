//! Handles the requests of a client on one connection.
//!
//! Every client is let in, because only the job's user can start the step by which a connection arrives.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use gpun_ssh::flow::FlowControl;
use nix::unistd::Pid;
use russh::server::{Auth, ChannelOpenHandle, Handler, Msg, Session, VerifiedPublicKey};
use russh::{ChannelId, Error, Pty, Sig};
use tokio::net::UnixStream;

use crate::command::{PendingChannel, ProgramRequest, UNKNOWN_EXIT_STATUS};
use crate::forward::{self, ForwardingListener, SocketPeer};
use crate::home::LoginEnvironment;
use crate::signals;
use crate::terminal::Terminal;

pub(crate) struct Connection {
    login: Arc<LoginEnvironment>,
    flow: FlowControl,
    /// See [`gpun_ssh::PROXY_USER`].
    is_proxy: bool,
    /// The session channels on which no program runs yet.
    pending: HashMap<ChannelId, PendingChannel>,
    /// The references are weak, so that a terminal closes with its channel's task, which sends its program SIGHUP.
    terminals: HashMap<ChannelId, Weak<Terminal>>,
    /// The pid of the program on each channel, for as long as it runs.
    programs: HashMap<ChannelId, Weak<Pid>>,
    /// The forwarded ports by address and port, and the forwarded sockets by path and port 0.
    listeners: HashMap<(String, u32), ForwardingListener>,
    /// The socket through which programs reach the client's agent. All channels share it.
    agent: Option<(PathBuf, ForwardingListener)>,
}

impl Connection {
    pub(crate) fn new(login: Arc<LoginEnvironment>) -> Self {
        Self {
            login,
            flow: FlowControl::default(),
            is_proxy: false,
            pending: HashMap::new(),
            terminals: HashMap::new(),
            programs: HashMap::new(),
            listeners: HashMap::new(),
            agent: None,
        }
    }

    /// Counts a login or a channel's data as input. Keep-alives are neither.
    fn note_traffic(&self) {
        if !self.is_proxy {
            crate::input::record();
        }
    }

    /// Starts a program on a pending channel. If that fails, the client sees a program that has exited with a message.
    fn start(&mut self, id: ChannelId, request: &ProgramRequest<'_>, session: &mut Session) -> Result<(), Error> {
        let Some(channel) = self.pending.remove(&id) else { return session.channel_failure(id) };
        session.channel_success(id)?;
        match channel.start(&self.login, request, session.handle()) {
            Ok(pid) => {
                self.programs.retain(|_, program| program.strong_count() > 0);
                self.programs.insert(id, pid);
            }
            Err(error) => {
                session.extended_data(id, 1, format!("gpun ssh: cannot start a process in the job: {error}\r\n"))?;
                session.exit_status_request(id, UNKNOWN_EXIT_STATUS)?;
                session.close(id)?;
            }
        }
        Ok(())
    }
}

impl Handler for Connection {
    type Error = Error;

    async fn auth_none(&mut self, user: &str) -> Result<Auth, Error> {
        self.is_proxy = user == gpun_ssh::PROXY_USER;
        self.note_traffic();
        Ok(Auth::Accept)
    }

    async fn auth_password(&mut self, _: &str, _: &str) -> Result<Auth, Error> {
        Ok(Auth::Accept)
    }

    async fn auth_publickey(&mut self, _: &str, _: VerifiedPublicKey<'_>) -> Result<Auth, Error> {
        Ok(Auth::Accept)
    }

    fn adjust_window(&mut self, id: ChannelId, _: u32) -> u32 {
        self.flow.window(id)
    }

    async fn data(&mut self, id: ChannelId, data: &[u8], _: &mut Session) -> Result<(), Error> {
        self.note_traffic();
        self.flow.pace(id, data).await;
        Ok(())
    }

    async fn channel_open_session(
        &mut self,
        channel: russh::Channel<Msg>,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        crate::input::record();
        let (reader, output) = channel.split();
        let (input, closed) = self.flow.read(output.id(), reader);
        self.pending
            .insert(output.id(), PendingChannel { input, output, closed, variables: Vec::new(), terminal: None });
        reply.accept().await;
        Ok(())
    }

    async fn channel_close(&mut self, id: ChannelId, _: &mut Session) -> Result<(), Error> {
        self.pending.remove(&id);
        self.programs.remove(&id);
        self.terminals.retain(|_, terminal| terminal.strong_count() > 0);
        Ok(())
    }

    async fn pty_request(
        &mut self,
        id: ChannelId,
        term: &str,
        columns: u32,
        rows: u32,
        _: u32,
        _: u32,
        modes: &[(Pty, u32)],
        session: &mut Session,
    ) -> Result<(), Error> {
        let Some(channel) = self.pending.get_mut(&id) else { return session.channel_failure(id) };
        let Ok(terminal) = Terminal::open(modes) else { return session.channel_failure(id) };
        terminal.resize(columns, rows);
        channel.variables.push(("TERM".into(), term.into()));
        channel.variables.push(("SSH_TTY".into(), terminal.path.clone().into()));
        let terminal = Arc::new(terminal);
        self.terminals.insert(id, Arc::downgrade(&terminal));
        channel.terminal = Some(terminal);
        session.channel_success(id)
    }

    async fn window_change_request(
        &mut self,
        id: ChannelId,
        columns: u32,
        rows: u32,
        _: u32,
        _: u32,
        _: &mut Session,
    ) -> Result<(), Error> {
        if let Some(terminal) = self.terminals.get(&id).and_then(Weak::upgrade) {
            terminal.resize(columns, rows);
        }
        Ok(())
    }

    async fn env_request(
        &mut self,
        id: ChannelId,
        name: &str,
        value: &str,
        session: &mut Session,
    ) -> Result<(), Error> {
        let Some(channel) = self.pending.get_mut(&id) else { return session.channel_failure(id) };
        channel.variables.push((name.into(), value.into()));
        session.channel_success(id)
    }

    async fn signal(&mut self, id: ChannelId, name: Sig, session: &mut Session) -> Result<(), Error> {
        let program = self.programs.get(&id).and_then(Weak::upgrade);
        let is_sent = program.is_some_and(|pid| signals::send(*pid, &name));
        if is_sent { session.channel_success(id) } else { session.channel_failure(id) }
    }

    /// Refuses X11 forwarding. russh's default handler would not answer the request at all.
    async fn x11_request(
        &mut self,
        id: ChannelId,
        _: bool,
        _: &str,
        _: &str,
        _: u32,
        session: &mut Session,
    ) -> Result<(), Error> {
        session.channel_failure(id)
    }

    async fn agent_request(&mut self, id: ChannelId, session: &mut Session) -> Result<bool, Error> {
        static NEXT_AGENT_NUMBER: AtomicU32 = AtomicU32::new(0);
        if self.agent.is_none() {
            let path = crate::private_file(&format!("agent.{}", NEXT_AGENT_NUMBER.fetch_add(1, Ordering::Relaxed)));
            let listener = ForwardingListener::on_socket(self.flow.clone(), session.handle(), &path, SocketPeer::Agent);
            self.agent = listener.ok().map(|listener| (path, listener));
        }
        let Some(channel) = self.pending.get_mut(&id) else { return Ok(false) };
        let Some((path, _)) = &self.agent else { return Ok(false) };
        channel.variables.push(("SSH_AUTH_SOCK".into(), path.into()));
        Ok(true)
    }

    async fn shell_request(&mut self, id: ChannelId, session: &mut Session) -> Result<(), Error> {
        self.start(id, &ProgramRequest::Shell, session)
    }

    async fn exec_request(&mut self, id: ChannelId, line: &[u8], session: &mut Session) -> Result<(), Error> {
        self.start(id, &ProgramRequest::Command(line), session)
    }

    async fn subsystem_request(&mut self, id: ChannelId, name: &str, session: &mut Session) -> Result<(), Error> {
        if name == "sftp" { self.start(id, &ProgramRequest::Sftp, session) } else { session.channel_failure(id) }
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        channel: russh::Channel<Msg>,
        host: &str,
        port: u32,
        _: &str,
        _: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        forward::open(&self.flow, channel, reply, forward::connect(host.to_owned(), port));
        Ok(())
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        channel: russh::Channel<Msg>,
        path: &str,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Result<(), Error> {
        forward::open(&self.flow, channel, reply, UnixStream::connect(self.login.folder.join(path)));
        Ok(())
    }

    async fn tcpip_forward(&mut self, address: &str, port: &mut u32, session: &mut Session) -> Result<bool, Error> {
        let opened = ForwardingListener::on_port(self.flow.clone(), session.handle(), address.to_owned(), *port).await;
        let Ok((listener, bound)) = opened else { return Ok(false) };
        *port = bound;
        self.listeners.insert((address.to_owned(), bound), listener);
        Ok(true)
    }

    async fn cancel_tcpip_forward(&mut self, address: &str, port: u32, _: &mut Session) -> Result<bool, Error> {
        Ok(self.listeners.remove(&(address.to_owned(), port)).is_some())
    }

    async fn streamlocal_forward(&mut self, path: &str, session: &mut Session) -> Result<bool, Error> {
        let opened = ForwardingListener::on_socket(
            self.flow.clone(),
            session.handle(),
            Path::new(path),
            SocketPeer::NamedSocket,
        );
        let Ok(listener) = opened else { return Ok(false) };
        self.listeners.insert((path.to_owned(), 0), listener);
        Ok(true)
    }

    async fn cancel_streamlocal_forward(&mut self, path: &str, _: &mut Session) -> Result<bool, Error> {
        Ok(self.listeners.remove(&(path.to_owned(), 0)).is_some())
    }
}
