//! What a client may ask for on one connection.
//!
//! Everybody is let in: only the job's user can start the step by which a connection arrives.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use gpun_ssh::flow::Flow;
use nix::unistd::Pid;
use russh::server::{Auth, ChannelOpenHandle, Handler, Msg, Session, VerifiedPublicKey};
use russh::{ChannelId, Error, Pty, Sig};
use tokio::net::UnixStream;

use crate::command::{Channel, What};
use crate::forward::{self, Listening};
use crate::home::Home;
use crate::signals;
use crate::terminal::Terminal;

type Done = Result<(), Error>;

pub struct Connection {
    home: Arc<Home>,
    flow: Flow,
    /// Those on which nothing runs yet.
    channels: HashMap<ChannelId, Channel>,
    terminals: HashMap<ChannelId, Weak<Terminal>>,
    programs: HashMap<ChannelId, Weak<Pid>>,
    /// By the address or path, and the port.
    listening: HashMap<(String, u32), Listening>,
    agent: Option<(PathBuf, Listening)>,
}

impl Connection {
    pub fn new(home: Arc<Home>) -> Self {
        Self {
            home,
            flow: Flow::default(),
            channels: HashMap::new(),
            terminals: HashMap::new(),
            programs: HashMap::new(),
            listening: HashMap::new(),
            agent: None,
        }
    }

    fn start(&mut self, id: ChannelId, what: &What<'_>, session: &mut Session) -> Done {
        let Some(channel) = self.channels.remove(&id) else { return session.channel_failure(id) };
        session.channel_success(id)?;
        match channel.start(&self.home, what, session.handle()) {
            Ok(pid) => {
                self.programs.retain(|_, program| program.strong_count() > 0);
                self.programs.insert(id, pid);
            }
            Err(error) => {
                session.extended_data(id, 1, format!("gpun ssh: no process can be started in the job: {error}\r\n"))?;
                session.exit_status_request(id, 255)?;
                session.close(id)?;
            }
        }
        Ok(())
    }
}

fn answer(session: &mut Session, id: ChannelId, is_done: bool) -> Done {
    if is_done { session.channel_success(id) } else { session.channel_failure(id) }
}

impl Handler for Connection {
    type Error = Error;

    async fn auth_none(&mut self, _: &str) -> Result<Auth, Error> {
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

    async fn data(&mut self, id: ChannelId, data: &[u8], _: &mut Session) -> Done {
        self.flow.pace(id, data).await;
        Ok(())
    }

    async fn channel_open_session(
        &mut self,
        new: russh::Channel<Msg>,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Done {
        let (from, output) = new.split();
        let (input, closed) = self.flow.read(output.id(), from);
        self.channels.insert(output.id(), Channel { input, output, closed, variables: Vec::new(), terminal: None });
        reply.accept().await;
        Ok(())
    }

    async fn channel_close(&mut self, id: ChannelId, _: &mut Session) -> Done {
        self.channels.remove(&id);
        self.programs.remove(&id);
        self.terminals.retain(|_, terminal| terminal.strong_count() > 0);
        Ok(())
    }

    async fn pty_request(
        &mut self,
        id: ChannelId,
        kind: &str,
        columns: u32,
        rows: u32,
        _: u32,
        _: u32,
        modes: &[(Pty, u32)],
        session: &mut Session,
    ) -> Done {
        let opened = self.channels.get_mut(&id).zip(Terminal::open(modes).ok()).map(|(channel, terminal)| {
            terminal.resize(columns, rows);
            channel.variables.extend([("TERM".into(), kind.into()), ("SSH_TTY".into(), terminal.path.clone().into())]);
            self.terminals.insert(id, Arc::downgrade(channel.terminal.insert(Arc::new(terminal))));
        });
        answer(session, id, opened.is_some())
    }

    async fn window_change_request(
        &mut self,
        id: ChannelId,
        columns: u32,
        rows: u32,
        _: u32,
        _: u32,
        _: &mut Session,
    ) -> Done {
        self.terminals.get(&id).and_then(Weak::upgrade).inspect(|terminal| terminal.resize(columns, rows));
        Ok(())
    }

    async fn env_request(&mut self, id: ChannelId, name: &str, value: &str, session: &mut Session) -> Done {
        let set = self.channels.get_mut(&id).map(|channel| channel.variables.push((name.into(), value.into())));
        answer(session, id, set.is_some())
    }

    async fn signal(&mut self, id: ChannelId, name: Sig, session: &mut Session) -> Done {
        let program = self.programs.get(&id).and_then(Weak::upgrade);
        answer(session, id, program.is_some_and(|pid| signals::send(*pid, &name)))
    }

    async fn x11_request(&mut self, id: ChannelId, _: bool, _: &str, _: &str, _: u32, session: &mut Session) -> Done {
        session.channel_failure(id)
    }

    async fn agent_request(&mut self, id: ChannelId, session: &mut Session) -> Result<bool, Error> {
        static AGENTS: AtomicU32 = AtomicU32::new(0);
        if self.agent.is_none() {
            let path = crate::private(&format!("agent.{}", AGENTS.fetch_add(1, Ordering::Relaxed)));
            let listening = Listening::socket(self.flow.clone(), session.handle(), &path, true);
            self.agent = listening.ok().map(|listening| (path, listening));
        }
        let both = self.channels.get_mut(&id).zip(self.agent.as_ref());
        Ok(both.map(|(channel, (path, _))| channel.variables.push(("SSH_AUTH_SOCK".into(), path.into()))).is_some())
    }

    async fn shell_request(&mut self, id: ChannelId, session: &mut Session) -> Done {
        self.start(id, &What::Shell, session)
    }

    async fn exec_request(&mut self, id: ChannelId, line: &[u8], session: &mut Session) -> Done {
        self.start(id, &What::Command(line), session)
    }

    async fn subsystem_request(&mut self, id: ChannelId, name: &str, session: &mut Session) -> Done {
        if name == "sftp" { self.start(id, &What::Sftp, session) } else { session.channel_failure(id) }
    }

    async fn channel_open_direct_tcpip(
        &mut self,
        new: russh::Channel<Msg>,
        host: &str,
        port: u32,
        _: &str,
        _: u32,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Done {
        forward::open(&self.flow, (new, reply), forward::connect(host.to_owned(), port));
        Ok(())
    }

    async fn channel_open_direct_streamlocal(
        &mut self,
        new: russh::Channel<Msg>,
        path: &str,
        reply: ChannelOpenHandle,
        _: &mut Session,
    ) -> Done {
        forward::open(&self.flow, (new, reply), UnixStream::connect(self.home.folder.join(path)));
        Ok(())
    }

    async fn tcpip_forward(&mut self, address: &str, port: &mut u32, session: &mut Session) -> Result<bool, Error> {
        let made = Listening::port(self.flow.clone(), session.handle(), address.to_owned(), *port).await;
        let Ok((listening, bound)) = made else { return Ok(false) };
        *port = bound;
        self.listening.insert((address.to_owned(), bound), listening);
        Ok(true)
    }

    async fn cancel_tcpip_forward(&mut self, address: &str, port: u32, _: &mut Session) -> Result<bool, Error> {
        Ok(self.listening.remove(&(address.to_owned(), port)).is_some())
    }

    async fn streamlocal_forward(&mut self, path: &str, session: &mut Session) -> Result<bool, Error> {
        let made = Listening::socket(self.flow.clone(), session.handle(), Path::new(path), false);
        Ok(made.map(|listening| self.listening.insert((path.to_owned(), 0), listening)).is_ok())
    }

    async fn cancel_streamlocal_forward(&mut self, path: &str, _: &mut Session) -> Result<bool, Error> {
        Ok(self.listening.remove(&(path.to_owned(), 0)).is_some())
    }
}
