//! Sends the letters of jobs, one after the other, in the way that `[mail]` of `gpunion.toml` names.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::Context;
use gpun_compat::{submit::mail, text::hostlist};
use gpun_core::{State, job::Job, mail::Letter};
use lettre::{
    AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor,
    message::{
        Mailbox,
        header::{ContentType, MIME_VERSION_1_0},
    },
    transport::smtp,
};
use serde::Deserialize;
use tokio::{io::AsyncWriteExt, sync::mpsc, time::timeout};

/// Letters that wait to be sent at most; more are dropped and said so.
const WAITING_MAX: usize = 10_000;

/// What one letter may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// After so long a letter is tried again that a server has put off, or that reached none. Greylisting asks for some minutes.
const AGAIN_AFTER_S: [u64; 4] = [5, 360, 900, 3600];

/// Letters that one user's jobs may send each hour.
const EACH_HOUR: u32 = 500;

/// Where a system's own mail program is.
const SENDMAIL: [&str; 2] = ["/usr/sbin/sendmail", "/usr/lib/sendmail"];

/// `[mail]`, as written.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MailFile {
    /// A program as Slurm's `MailProg`.
    program: Option<PathBuf>,
    /// As `smtp://USER:PASSWORD@HOST:PORT?tls=required`.
    smtp: Option<String>,
    /// The sender.
    from: Option<String>,
    /// Behind names that are no addresses.
    domain: Option<String>,
}

/// How letters are sent.
#[derive(Debug, Clone)]
enum Way {
    /// A program that is called with `-s SUBJECT ADDRESS`, with variables that say more.
    Program(PathBuf),
    /// The system's own.
    Sendmail(&'static str),
    /// A server.
    Smtp(AsyncSmtpTransport<Tokio1Executor>),
}

/// The way to send letters, checked.
#[derive(Debug, Clone)]
pub struct Mailer {
    way: Way,
    from: Mailbox,
    domain: Option<String>,
}

/// A letter as it is sent.
#[derive(Debug)]
pub struct Mail {
    uid: u32,
    to: String,
    subject: String,
    body: String,
    variables: Vec<(&'static str, String)>,
    /// How often it was tried.
    tries: usize,
}

impl Mailer {
    /// What the file names, else the system's own program. None: there is no way to send mail.
    ///
    /// # Errors
    /// A program is not there, or an address is none.
    pub fn new(file: &MailFile) -> anyhow::Result<Option<Self>> {
        let host = || nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default();
        let way = match (&file.program, &file.smtp) {
            (Some(program), None) if program.is_file() => Way::Program(program.clone()),
            (Some(program), None) => anyhow::bail!("mail.program: {} does not exist", program.display()),
            (None, Some(url)) => {
                // Its first word may hold a password.
                let server =
                    AsyncSmtpTransport::<Tokio1Executor>::from_url(url).context("mail.smtp is not a valid address")?;
                // The address's path is the name to greet with. Servers distrust the library's own, which is 127.0.0.1.
                let has_name = url.split(['/', '?']).nth(3).is_some_and(|part| !part.is_empty() && !part.contains('='));
                let server =
                    if has_name { server } else { server.hello_name(smtp::extension::ClientId::Domain(host())) };
                Way::Smtp(server.timeout(Some(PATIENCE)).build())
            }
            (Some(_), Some(_)) => anyhow::bail!("[mail] names a program and an smtp server: leave one out"),
            (None, None) => match SENDMAIL.iter().find(|path| Path::new(path).is_file()) {
                Some(path) => Way::Sendmail(path),
                None => return Ok(None),
            },
        };
        let domain = file.domain.clone();
        let from = match &file.from {
            Some(from) => from.clone(),
            None => format!("gpunion@{}", domain.clone().filter(|name| !name.is_empty()).unwrap_or_else(host)),
        };
        let from = from.parse().with_context(|| format!("mail.from: `{from}` is not a valid address"))?;
        Ok(Some(Self { way, from, domain }))
    }

    /// Sends what comes, until nobody can give it more.
    pub fn start(self) -> mpsc::Sender<Mail> {
        let (to_it, mut letters) = mpsc::channel::<Mail>(WAITING_MAX);
        let again = to_it.downgrade();
        tokio::spawn(async move {
            let mut sent = Sent::default();
            while let Some(mail) = letters.recv().await {
                if mail.tries == 0 && !sent.may_send(mail.uid, std::time::Instant::now()) {
                    continue;
                }
                let Err(error) = timeout(PATIENCE, self.send(&mail)).await.unwrap_or_else(|late| Err(late.into()))
                else {
                    tracing::debug!(to = mail.to, subject = mail.subject, "mail sent");
                    continue;
                };
                let may_pass = error.downcast_ref::<smtp::Error>().is_some_and(|error| !error.is_permanent());
                let again_after_s = AGAIN_AFTER_S.get(mail.tries).copied().filter(|_| may_pass);
                let error = format!("{error:#}");
                tracing::warn!(to = mail.to, subject = mail.subject, error, again_after_s, "mail not sent");
                if let Some((wait_s, again)) = again_after_s.zip(again.upgrade()) {
                    tokio::spawn(async move {
                        tokio::time::sleep(Duration::from_secs(wait_s)).await;
                        let _ = again.try_send(Mail { tries: mail.tries + 1, ..mail });
                    });
                }
            }
        });
        to_it
    }

    async fn send(&self, mail: &Mail) -> anyhow::Result<()> {
        if let Way::Program(program) = &self.way {
            return call(program, mail, &self.addresses(mail).join(",")).await;
        }
        let id = format!("<{:032x}@{}>", rand::random::<u128>(), self.from.email.domain());
        let message = Message::builder().message_id(Some(id)).header(MIME_VERSION_1_0).header(ContentType::TEXT_PLAIN);
        let mut message = message.from(self.from.clone()).subject(&mail.subject);
        for address in self.addresses(mail) {
            message = message.to(address.parse().with_context(|| format!("`{address}` is not a valid address"))?);
        }
        let message = message.body(mail.body.clone())?;
        match &self.way {
            Way::Sendmail(program) => hand_over(program, &message).await?,
            Way::Smtp(server) => drop(server.send(message).await?),
            Way::Program(_) => {}
        }
        Ok(())
    }

    fn addresses(&self, mail: &Mail) -> Vec<String> {
        let with_domain = |name: &str| match &self.domain {
            Some(domain) if !name.contains('@') => format!("{name}@{domain}"),
            // Only a mail server knows its own users.
            None if !name.contains('@') && !matches!(self.way, Way::Program(_)) => {
                format!("{name}@{}", self.from.email.domain())
            }
            _ => name.to_owned(),
        };
        mail.to.split(',').map(with_domain).collect()
    }
}

/// Gives a letter to the system's mail program, with the addresses in its head.
async fn hand_over(program: &str, message: &Message) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new(program);
    command.args(["-i", "-t"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut running = command.kill_on_drop(true).spawn()?;
    if let Some(mut input) = running.stdin.take() {
        input.write_all(&message.formatted()).await?;
    }
    let ran = running.wait_with_output().await?;
    let said = String::from_utf8_lossy(&ran.stderr);
    anyhow::ensure!(ran.status.success(), "{program} ended with {}: {}", ran.status, said.trim());
    Ok(())
}

async fn call(program: &Path, mail: &Mail, to: &str) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new(program);
    command.args(["-s", &mail.subject, to]).env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
    command.envs(mail.variables.iter().map(|(name, value)| (name, value.replace('\0', ""))));
    let ran = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    let said = String::from_utf8_lossy(&ran.stderr);
    anyhow::ensure!(ran.status.success(), "{} ended with {}: {}", program.display(), ran.status, said.trim());
    Ok(())
}

/// How much each user sent in this hour.
#[derive(Debug, Default)]
struct Sent {
    since: Option<std::time::Instant>,
    by: BTreeMap<u32, u32>,
}

impl Sent {
    fn may_send(&mut self, uid: u32, now: std::time::Instant) -> bool {
        if self.since.is_none_or(|since| now.duration_since(since) > Duration::from_secs(3600)) {
            (self.since, self.by) = (Some(now), BTreeMap::new());
        }
        let count = self.by.entry(uid).or_default();
        *count += 1;
        if *count == EACH_HOUR + 1 {
            tracing::warn!(
                uid,
                "their jobs sent {EACH_HOUR} letters within an hour; more are dropped until it is over"
            );
        }
        *count <= EACH_HOUR
    }
}

/// A letter of a job, ready to be sent.
pub fn write(state: &State, job: &Job, letter: &Letter) -> Mail {
    let nodes = job.run.iter().flat_map(|run| &run.allocs).filter_map(|alloc| state.node(alloc.node));
    let nodes = hostlist::compress(nodes.map(|node| node.name.as_str()));
    let subject = mail::subject(job, letter);
    let mut body = format!("{subject}\n\nJob {} ({}) of {}", job.id, job.spec.name, job.owner.user);
    if !nodes.is_empty() {
        body.push_str(&format!(" on {nodes}"));
    }
    body.push_str(&format!(", in {}.\n", job.spec.work_dir));
    let to = job.spec.mail.as_ref().and_then(|mail| mail.to.clone()).unwrap_or_else(|| job.owner.user.clone());
    let variables = mail::variables(job, letter, &state.settings().cluster_name, &nodes);
    Mail { uid: job.owner.uid, to, subject, body, variables, tries: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_sends_so_much_and_no_more() {
        let (mut sent, now) = (Sent::default(), std::time::Instant::now());
        let count = (0..EACH_HOUR + 10).filter(|_| sent.may_send(7, now)).count();
        assert_eq!(count, EACH_HOUR as usize);
        assert!(sent.may_send(8, now), "others may");
        assert!(sent.may_send(7, now + Duration::from_secs(3601)));
    }

    #[test]
    fn what_is_wrong_is_found_at_the_start() {
        let read = |text: &str| Mailer::new(&toml::from_str(text).unwrap());
        for (text, words) in [
            ("program = '/no/such'", "/no/such does not exist"),
            ("smtp = 'mail.example.edu'", "mail.smtp"),
            ("program = '/bin/sh'\nsmtp = 'smtp://x'", "leave one out"),
            ("program = '/bin/sh'\nfrom = 'nobody'", "mail.from"),
        ] {
            assert!(format!("{:#}", read(text).unwrap_err()).contains(words), "{text}");
        }
        let mailer = read("program = '/bin/sh'\ndomain = 'example.edu'").unwrap().unwrap();
        let mail =
            Mail { uid: 1, to: "x@y.z,bob".into(), subject: "".into(), body: "".into(), variables: vec![], tries: 0 };
        assert_eq!(mailer.addresses(&mail), ["x@y.z", "bob@example.edu"]);
    }

    #[tokio::test]
    async fn a_letter_that_is_put_off_comes_again_with_the_headers_that_servers_ask_for() {
        use tokio::io::{AsyncBufReadExt, BufReader};
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = format!("smtp = 'smtp://{}'\nfrom = 'jobs@example.edu'", server.local_addr().unwrap());
        let mailer = Mailer::new(&toml::from_str(&text).unwrap()).unwrap().unwrap().start();
        let mail =
            Mail { uid: 1, to: "bob".into(), subject: "s".into(), body: "ü".into(), variables: vec![], tries: 0 };
        mailer.send(mail).await.unwrap();
        server.accept().await.unwrap().0.write_all(b"421 try again later\r\n").await.unwrap();

        let (from, mut to) = server.accept().await.unwrap().0.into_split();
        let (mut lines, mut letter) = (BufReader::new(from).lines(), String::new());
        // The greeting, and the answers to EHLO, MAIL, RCPT and DATA.
        for code in [220, 250, 250, 250, 354] {
            to.write_all(format!("{code} go on\r\n").as_bytes()).await.unwrap();
            letter = lines.next_line().await.unwrap().unwrap();
        }
        while let Some(line) = lines.next_line().await.unwrap().filter(|line| line != ".") {
            letter = format!("{letter}\n{line}");
        }
        for header in ["Message-ID: <", "MIME-Version: 1.0", "Content-Type: text/plain; charset=utf-8"] {
            assert!(letter.contains(header), "{letter}");
        }
    }
}
