//! A shell, a command or the sftp subsystem on one channel.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Weak};

use gpun_init::door;
use gpun_ssh::flow::{Input, PIECE, send};
use nix::unistd::Pid;
use russh::ChannelWriteHalf;
use russh::server::{Handle, Msg};
use tokio::io::{AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use crate::home::Home;
use crate::terminal::{self, Terminal};
use crate::{news, of_node, signals};

/// What is asked for.
pub enum What<'a> {
    Shell,
    Command(&'a [u8]),
    Sftp,
}

/// A channel on which nothing runs yet.
pub struct Channel {
    pub input: Input,
    pub output: ChannelWriteHalf<Msg>,
    pub closed: oneshot::Receiver<()>,
    pub variables: Vec<(OsString, OsString)>,
    pub terminal: Option<Arc<Terminal>>,
}

impl Channel {
    /// Starts the program, and a task that carries its streams. The returned pid lasts until the program has exited.
    pub fn start(self, home: &Home, what: &What<'_>, connection: Handle) -> io::Result<Weak<Pid>> {
        let mut command = Command::new(of_node(door::PROGRAM));
        let mut login_name = OsString::from("-");
        login_name.push(home.shell.file_name().unwrap_or_default());
        match what {
            What::Shell => command.arg("run").arg(&home.shell).arg(login_name),
            What::Command(line) => command.arg("run").args([&home.shell; 2]).arg("-c").arg(OsStr::from_bytes(line)),
            What::Sftp => command.arg("sftp"),
        };
        command.env_clear().envs(&home.variables).envs(self.variables.iter().cloned()).current_dir(&home.folder);
        let stream = || self.terminal.as_ref().map_or(Ok(Stdio::piped()), |one| one.other_side().map(Stdio::from));
        let child = command.stdin(stream()?).stdout(stream()?).stderr(stream()?).spawn()?;
        let pid = Arc::new(Pid::from_raw(child.id() as i32));
        let while_running = Arc::downgrade(&pid);
        tokio::spawn(self.attend(child, pid, connection, matches!(what, What::Shell)));
        Ok(while_running)
    }

    /// When the client closes first, a program with a terminal gets SIGHUP, and others go on, as with OpenSSH.
    async fn attend(self, mut child: Child, pid: Arc<Pid>, connection: Handle, greets: bool) -> io::Result<()> {
        let Self { input, output, closed, terminal, .. } = self;
        let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
        // In a thread: tokio would wait on a pidfd, which not every kernel lets CRIU save.
        let (tell, ended) = oneshot::channel();
        std::thread::Builder::new().stack_size(64 << 10).spawn(move || {
            let status = child.wait();
            drop(pid);
            tell.send(status)
        })?;
        let ended = async { ended.await.map_err(io::Error::other)? };
        let carried = async {
            if let Some(terminal) = &terminal {
                let greeting = if greets { terminal::lines(&news::greeting()) } else { String::new() };
                send(greeting.as_bytes(), &output, false).await?;
                return through_terminal(terminal, input, &output, ended).await;
            }
            let ((stdin, stdout), stderr) = pipes.ok_or(io::ErrorKind::NotFound)?;
            let mut stdin = pipe::Sender::from_owned_fd(stdin.into())?;
            // What the program has not read when the client closes is still for it.
            tokio::spawn(
                async move { tokio::io::copy_buf(&mut BufReader::with_capacity(PIECE, input), &mut stdin).await },
            );
            let stdout = send(pipe::Receiver::from_owned_fd(stdout.into())?, &output, false);
            let stderr = send(pipe::Receiver::from_owned_fd(stderr.into())?, &output, true);
            tokio::try_join!(stdout, stderr, ended).map(|(.., status)| status)
        };
        let status = tokio::select! {
            status = carried => status.ok(),
            _ = closed => return Ok(()),
        };
        if let Some(status) = status
            && let Some(signal) = status.signal()
        {
            let name = signals::name_of(signal);
            let _ = connection
                .exit_signal_request(output.id(), name, status.core_dumped(), String::new(), String::new())
                .await;
        }
        // A killed program gets an exit status too, because OpenSSH's client and others ignore the signal's name.
        let code = status.and_then(|status| status.code().or(status.signal().map(|signal| 128 + signal)));
        let _ = output.exit_status(code.map_or(255, i32::unsigned_abs)).await;
        let _ = output.eof().await;
        output.close().await.map_err(io::Error::other)
    }
}

/// What is still read from a terminal after its program has ended, in pieces: another process may write to it for ever.
const LAST_PIECES: usize = 64;

async fn through_terminal(
    terminal: &Terminal,
    mut input: Input,
    output: &ChannelWriteHalf<Msg>,
    ended: impl Future<Output = io::Result<ExitStatus>>,
) -> io::Result<ExitStatus> {
    let keys = async {
        let mut keys = vec![0; 4096];
        while let Ok(count @ 1..) = input.read(&mut keys).await
            && terminal.write(&keys[..count]).await.is_ok()
        {}
        std::future::pending().await
    };
    let screen = async {
        let (mut screen, mut ended) = (vec![0; PIECE], std::pin::pin!(ended));
        let status = loop {
            tokio::select! {
                status = &mut ended => break status,
                Ok(count @ 1..) = terminal.read(&mut screen) => send(&screen[..count], output, false).await?,
            }
        };
        for _ in 0..LAST_PIECES {
            let Ok(count @ 1..) = terminal.read_now(&mut screen) else { break };
            send(&screen[..count], output, false).await?;
        }
        status
    };
    tokio::select! {
        never = keys => never,
        status = screen => status,
    }
}

/// The role `run`, with a program, the name that it is called by, and its arguments. Returns only if that fails.
pub fn become_it(mut args: impl Iterator<Item = OsString>) -> io::Error {
    let _ = rustix::process::setsid();
    // It fails for a pipe.
    let _ = rustix::process::ioctl_tiocsctty(io::stdin());
    let (program, name) = (args.next().unwrap_or_default(), args.next().unwrap_or_default());
    let error = Command::new(&program).arg0(name).args(args).exec();
    io::Error::other(format!("the shell {} cannot be started in this job: {error}", program.display()))
}
