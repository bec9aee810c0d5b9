//! The process that runs the script: `gpunctld` itself, started under another name with a socket as standard input.

use std::{
    fs::File,
    io::{self, Read, Write},
    os::{fd::AsFd, unix::net::UnixStream},
    process::ExitCode,
    rc::Rc,
};

use gpun_host::log::Discard as _;
use minicbor::Decode;
use nix::unistd::{alarm, dup2_stdin};

use super::{
    TIME_LIMIT,
    script::ScriptRunner,
    wire::{self, Call, Datum, Reply},
};

/// The first word of the process's command line.
pub(crate) const NAME: &str = "gpun-filter";

/// Answers calls until the controller closes the socket.
pub(crate) fn main() -> ExitCode {
    match serve() {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => ExitCode::SUCCESS,
        Err(error) => {
            #[expect(clippy::let_underscore_must_use, reason = "nobody reads a closed output")]
            let _ = writeln!(io::stderr(), "{NAME}: {error}");
            ExitCode::FAILURE
        }
        Ok(never) => match never {},
    }
}

fn serve() -> io::Result<std::convert::Infallible> {
    // The copy is closed on exec, so neither the script nor a program that it starts reads the controller's messages.
    let socket = Rc::new(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?));
    dup2_stdin(File::open("/dev/null")?)?;
    // A script that loops must not do so at the controller's priority. This fails if that is already lower.
    rustix::process::setpriority_process(None, 0).log_err();

    let for_questions = socket.clone();
    let mut runner = ScriptRunner::new(Rc::new(move |topic: String, key: String| {
        send(&for_questions, &Reply::Question { topic, key })?;
        receive::<Datum>(&for_questions)
    }));
    loop {
        let call: Call = receive(&socket)?;
        // The controller enforces the limit. The alarm ends a script that loops after the controller has been killed.
        alarm::set(2 * TIME_LIMIT.as_secs() as u32);
        let verdict = runner.call(&call);
        alarm::cancel();
        send(&socket, &Reply::Done(verdict))?;
    }
}

fn send(mut socket: &UnixStream, reply: &Reply) -> io::Result<()> {
    socket.write_all(&wire::frame(reply))
}

fn receive<T: for<'b> Decode<'b, ()>>(mut socket: &UnixStream) -> io::Result<T> {
    let mut prefix = [0; 4];
    socket.read_exact(&mut prefix)?;
    let mut body = wire::buffer_for(prefix)?;
    socket.read_exact(&mut body)?;
    wire::parse(&body)
}
