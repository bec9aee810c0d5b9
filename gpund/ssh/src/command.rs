//! Runs a shell, a command or the sftp subsystem on one channel, and carries its streams.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Weak};

use gpun_init::ssh_files;
use gpun_ssh::flow::{QueueReader, READ_BYTES, send};
use nix::unistd::Pid;
use russh::ChannelWriteHalf;
use russh::server::{Handle, Msg};
use tokio::io::{AsyncReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use crate::home::LoginEnvironment;
use crate::terminal::{self, Terminal};
use crate::{last_output, news, node_file, signals};

/// The most reads from a terminal after its program has exited. Another process may write to it for ever.
const READS_AFTER_EXIT_MAX: usize = 64;

/// The exit status that is reported when a program's own is not known.
pub(crate) const UNKNOWN_EXIT_STATUS: u32 = 255;

/// The program that a client asks to run on a channel.
pub(crate) enum ProgramRequest<'a> {
    Shell,
    /// A command line for the shell.
    Command(&'a [u8]),
    Sftp,
}

/// A session channel on which no program runs yet.
pub(crate) struct PendingChannel {
    pub input: QueueReader,
    pub output: ChannelWriteHalf<Msg>,
    /// Completes when the channel is closed.
    pub closed: oneshot::Receiver<()>,
    /// The variables that the client's requests have added to the environment.
    pub variables: Vec<(OsString, OsString)>,
    pub terminal: Option<Arc<Terminal>>,
}

impl PendingChannel {
    /// Starts the program, and a task that carries its streams. The returned pid lasts until the program has exited.
    ///
    /// The pid may then be reused, so a client's signal must no longer be sent to it.
    pub(crate) fn start(
        self,
        login: &LoginEnvironment,
        request: &ProgramRequest<'_>,
        connection: Handle,
    ) -> io::Result<Weak<Pid>> {
        let mut command = Command::new(node_file(ssh_files::PROGRAM));
        match request {
            ProgramRequest::Shell => {
                // A leading `-` in its name makes it a login shell.
                let mut login_name = OsString::from("-");
                login_name.push(login.shell.file_name().unwrap_or_default());
                command.arg("run").arg(&login.shell).arg(login_name)
            }
            ProgramRequest::Command(line) => {
                command.arg("run").arg(&login.shell).arg(&login.shell).arg("-c").arg(OsStr::from_bytes(line))
            }
            ProgramRequest::Sftp => command.arg("sftp"),
        };
        command.env_clear().envs(&login.variables).envs(self.variables.iter().cloned()).current_dir(&login.folder);
        let child = command.stdin(self.stdio()?).stdout(self.stdio()?).stderr(self.stdio()?).spawn()?;
        let pid = Arc::new(Pid::from_raw(child.id() as i32));
        let while_running = Arc::downgrade(&pid);
        let is_login_shell = matches!(request, ProgramRequest::Shell);
        let outputs = [child.stdout.as_ref().map(AsFd::as_fd), child.stderr.as_ref().map(AsFd::as_fd)];
        // Without a spare descriptor the command runs all the same.
        let kept: Vec<_> = outputs.into_iter().flatten().flat_map(last_output::keep).collect();
        tokio::spawn(async move {
            let served = self.serve(child, pid, connection, is_login_shell).await;
            tokio::time::sleep(last_output::LINGER).await;
            drop(kept);
            served
        });
        Ok(while_running)
    }

    /// Returns a standard stream for the program: the terminal if there is one, otherwise a pipe.
    fn stdio(&self) -> io::Result<Stdio> {
        match &self.terminal {
            Some(terminal) => Ok(terminal.open_slave()?.into()),
            None => Ok(Stdio::piped()),
        }
    }

    /// Carries the program's streams, and reports its exit to the client.
    ///
    /// If the client closes the channel first, a program with a terminal gets SIGHUP and any other runs on, as with
    /// OpenSSH.
    async fn serve(self, mut child: Child, pid: Arc<Pid>, connection: Handle, is_login_shell: bool) -> io::Result<()> {
        let Self { input, output, closed, terminal, .. } = self;
        let pipes = ChildPipes::take(&mut child);
        let exited = wait_in_thread(child, pid)?;
        let carried = async {
            let Some(terminal) = &terminal else {
                return carry_pipes(pipes.ok_or(io::ErrorKind::NotFound)?, input, &output, exited).await;
            };
            if is_login_shell {
                send(terminal::with_crlf(&news::greeting()).as_bytes(), &output, false).await?;
            }
            tokio::select! {
                never = forward_keys(input, terminal) => never,
                status = forward_screen(terminal, &output, exited) => status,
            }
        };
        let status = tokio::select! {
            status = carried => status.ok(),
            _ = closed => return Ok(()),
        };
        report_exit(status, &output, &connection).await
    }
}

/// The standard streams of a program that has no terminal.
struct ChildPipes {
    stdin: ChildStdin,
    stdout: ChildStdout,
    stderr: ChildStderr,
}

impl ChildPipes {
    fn take(child: &mut Child) -> Option<Self> {
        Some(Self { stdin: child.stdin.take()?, stdout: child.stdout.take()?, stderr: child.stderr.take()? })
    }
}

/// Returns a future for the child's exit status, and drops `pid` once the child is reaped. A thread does the waiting,
/// because tokio would wait on a pidfd, which not every kernel lets CRIU save.
fn wait_in_thread(mut child: Child, pid: Arc<Pid>) -> io::Result<impl Future<Output = io::Result<ExitStatus>>> {
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().stack_size(64 << 10).spawn(move || {
        let status = child.wait();
        drop(pid);
        sender.send(status)
    })?;
    Ok(async { receiver.await.map_err(io::Error::other)? })
}

/// Carries a program's pipes, until it has exited and both of its outputs have ended.
async fn carry_pipes(
    pipes: ChildPipes,
    input: QueueReader,
    output: &ChannelWriteHalf<Msg>,
    exited: impl Future<Output = io::Result<ExitStatus>>,
) -> io::Result<ExitStatus> {
    let mut stdin = pipe::Sender::from_owned_fd(pipes.stdin.into())?;
    // The input has a task of its own, so that the program gets all of it even after the client has closed the channel.
    tokio::spawn(
        async move { tokio::io::copy_buf(&mut BufReader::with_capacity(READ_BYTES, input), &mut stdin).await },
    );
    let stdout = send(pipe::Receiver::from_owned_fd(pipes.stdout.into())?, output, false);
    let stderr = send(pipe::Receiver::from_owned_fd(pipes.stderr.into())?, output, true);
    let ((), (), status) = tokio::try_join!(stdout, stderr, exited)?;
    Ok(status)
}

/// Writes the client's input to the terminal. Never completes, because the end of the input does not end the program.
async fn forward_keys<T>(mut input: QueueReader, terminal: &Terminal) -> T {
    let mut buffer = vec![0; 4096];
    while let Ok(count @ 1..) = input.read(&mut buffer).await {
        if terminal.write(&buffer[..count]).await.is_err() {
            break;
        }
    }
    std::future::pending().await
}

/// Sends the terminal's output to the client until the program has exited, and then what is left of it.
async fn forward_screen(
    terminal: &Terminal,
    output: &ChannelWriteHalf<Msg>,
    exited: impl Future<Output = io::Result<ExitStatus>>,
) -> io::Result<ExitStatus> {
    let mut buffer = vec![0; READ_BYTES];
    let mut exited = std::pin::pin!(exited);
    let status = loop {
        tokio::select! {
            status = &mut exited => break status,
            Ok(count @ 1..) = terminal.read(&mut buffer) => send(&buffer[..count], output, false).await?,
        }
    };
    for _ in 0..READS_AFTER_EXIT_MAX {
        let Ok(count @ 1..) = terminal.try_read(&mut buffer) else { break };
        send(&buffer[..count], output, false).await?;
    }
    status
}

/// Tells the client how the program has ended, and closes the channel.
async fn report_exit(
    status: Option<ExitStatus>,
    output: &ChannelWriteHalf<Msg>,
    connection: &Handle,
) -> io::Result<()> {
    let mut code = status.and_then(|status| status.code());
    if let Some(status) = status
        && let Some(signal) = status.signal()
    {
        let name = signals::name_of(signal);
        #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
        let _ =
            connection.exit_signal_request(output.id(), name, status.core_dumped(), String::new(), String::new()).await;
        // A killed program gets an exit status too, because OpenSSH's client and others ignore the signal's name.
        code = Some(128 + signal);
    }
    #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
    let _ = output.exit_status(code.map_or(UNKNOWN_EXIT_STATUS, i32::unsigned_abs)).await;
    #[expect(clippy::let_underscore_must_use, reason = "the peer may have closed the connection")]
    let _ = output.eof().await;
    output.close().await.map_err(io::Error::other)
}

/// The role `run`: starts a session, and replaces this process by a program. `args` are the program, the name by which
/// it is called, and its arguments. Returns only on failure.
pub(crate) fn exec_in_new_session(mut args: impl Iterator<Item = OsString>) -> io::Error {
    #[expect(clippy::let_underscore_must_use, reason = "the command also runs without a controlling terminal")]
    let _ = rustix::process::setsid();
    #[expect(
        clippy::let_underscore_must_use,
        reason = "this makes standard input the controlling terminal, and fails if it is a pipe"
    )]
    let _ = rustix::process::ioctl_tiocsctty(io::stdin());
    let program = args.next().unwrap_or_default();
    let name = args.next().unwrap_or_default();
    let error = Command::new(&program).arg0(name).args(args).exec();
    io::Error::other(format!("cannot start the shell {} in this job: {error}", program.display()))
}
