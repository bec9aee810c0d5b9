//! Sends jobs' mail, one message after the other, by the transport that `[mail]` of `gpunion.toml` names.
//!
//! Delivery is best effort. The queue is in memory only, messages beyond a [`MailLimit`] are dropped, and only
//! an SMTP server's timeouts and temporary errors are retried.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::Context;
use gpun_compat::{submit::mail, text::hostlist, why};
use gpun_core::{JobId, State, job::Job, mail::Letter, notice::Notice};
use gpun_host::log::Discard as _;
use jiff::tz::TimeZone;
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

use super::mail_limit::MailLimit;
use crate::config::{preset::NotebookApp, rest::RestSettings};

/// Most messages that wait to be sent. Further ones are dropped with a warning.
const QUEUE_MAX: usize = 10_000;

const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The delays before each retry of a message that a server has deferred, or that reached no server. Greylisting needs
/// a delay of several minutes.
const RETRY_DELAYS_S: [u64; 4] = [5, 360, 900, 3600];

/// Simulated controllers must not send real mail.
const SENDMAIL_PATHS: &[&str] = if cfg!(test) { &[] } else { &["/usr/sbin/sendmail", "/usr/lib/sendmail"] };

/// The `[mail]` table of `gpunion.toml`, as written.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct MailTable {
    /// A program that is called like Slurm's `MailProg`.
    program: Option<PathBuf>,
    /// A URL such as `smtp://USER:PASSWORD@HOST:PORT?tls=required`.
    smtp: Option<String>,
    from: Option<String>,
    /// The domain that is appended to recipients without an `@`.
    domain: Option<String>,
}

#[derive(Debug, Clone)]
enum MailTransport {
    /// A program that is called with `-s SUBJECT ADDRESS`, and finds the body on its input and the details in its
    /// environment.
    Program(PathBuf),
    /// The system's `sendmail` at this path.
    Sendmail(&'static str),
    Smtp(AsyncSmtpTransport<Tokio1Executor>),
}

/// The checked settings with which mail is sent.
#[derive(Debug, Clone)]
pub(crate) struct Mailer {
    transport: MailTransport,
    from: Mailbox,
    domain: Option<String>,
    /// The URL of the dashboard, without a slash at its end.
    dashboard: Option<String>,
}

/// A message that is ready to be sent.
#[derive(Debug, Default)]
pub(crate) struct Mail {
    /// The job's owner, whose hourly limit the message counts towards.
    uid: u32,
    /// Set for a notice, with the job or array that it is about.
    notice: Option<(JobId, Notice)>,
    /// Whether the job has no mail options.
    is_unasked: bool,
    /// User names or addresses, separated by commas.
    to: String,
    subject: String,
    body: String,
    /// The job's page in the dashboard.
    page: String,
    /// The environment for [`MailTransport::Program`].
    variables: Vec<(&'static str, String)>,
    /// The number of failed tries so far.
    tries: usize,
}

impl Mailer {
    /// Checks the settings. Returns `None` if they name no transport and the system has no `sendmail`.
    pub(crate) fn new(table: &MailTable, rest: &RestSettings) -> anyhow::Result<Option<Self>> {
        let transport = match (&table.program, &table.smtp) {
            (Some(program), None) => MailTransport::Program(program.clone()),
            (None, Some(url)) => MailTransport::Smtp(smtp_transport(url)?),
            (Some(_), Some(_)) => anyhow::bail!("[mail] has both a program and an smtp server: remove one of them"),
            (None, None) => match SENDMAIL_PATHS.iter().find(|path| Path::new(path).is_file()) {
                Some(path) => MailTransport::Sendmail(path),
                None => return Ok(None),
            },
        };
        let from = match (&table.from, &table.domain) {
            (Some(from), _) => from.clone(),
            (None, Some(domain)) if !domain.is_empty() => format!("gpunion@{domain}"),
            (None, _) => format!("gpunion@{}", host_name()),
        };
        let from = from.parse().with_context(|| format!("mail.from: `{from}` is not a valid address"))?;
        // The campus login makes user names from the addresses of its domain.
        let domain = table.domain.clone().or_else(|| rest.login.as_ref()?.domain.clone());
        Ok(Some(Self { transport, from, domain, dashboard: rest.url.clone() }))
    }

    /// Returns false if the site has said nothing on how to reach its users, and the system merely has a `sendmail`.
    fn is_set_up(&self) -> bool {
        self.domain.is_some() || !matches!(self.transport, MailTransport::Sendmail(_))
    }

    /// Starts the task that sends mail, and returns its queue. The task exits when all senders are dropped.
    ///
    /// `current` is asked for each message, and returns `None` while this machine cannot send mail.
    pub(crate) fn start(current: impl Fn() -> Option<Self> + Send + 'static) -> mpsc::Sender<Mail> {
        let (sender, queue) = mpsc::channel(QUEUE_MAX);
        // Retries use the same queue. The task holds only a weak sender, or it would keep itself alive.
        tokio::spawn(Self::send_queued(current, queue, sender.downgrade()));
        sender
    }

    async fn send_queued(
        current: impl Fn() -> Option<Self>,
        mut queue: mpsc::Receiver<Mail>,
        retries: mpsc::WeakSender<Mail>,
    ) {
        let mut limit = MailLimit::default();
        while let Some(mail) = queue.recv().await {
            let mailer = current();
            if mail.is_unasked && !mailer.as_ref().is_some_and(Self::is_set_up) {
                continue;
            }
            if mail.tries == 0 && !limit.admit(mail.uid, mail.notice, Instant::now()) {
                continue;
            }
            let Some(mailer) = mailer else {
                tracing::warn!(
                    to = mail.to,
                    "mail dropped: sendmail is not installed; configure [mail] in gpunion.toml"
                );
                continue;
            };
            match timeout(SEND_TIMEOUT, mailer.send(&mail)).await {
                Ok(Ok(())) => tracing::debug!(to = mail.to, subject = mail.subject, "mail sent"),
                Ok(Err(error)) => retry_or_drop(mail, &error, &retries),
                Err(_) if matches!(mailer.transport, MailTransport::Smtp(..)) => {
                    retry_or_drop(mail, &SmtpTimeout.into(), &retries);
                }
                Err(elapsed) => retry_or_drop(mail, &elapsed.into(), &retries),
            }
        }
    }

    async fn send(&self, mail: &Mail) -> anyhow::Result<()> {
        match &self.transport {
            MailTransport::Program(program) => {
                run_mail_program(program, mail, &self.addresses(mail).join(","), &self.body_of(mail)).await
            }
            MailTransport::Sendmail(program) => run_sendmail(program, &self.build_message(mail)?).await,
            MailTransport::Smtp(server) => {
                server.send(self.build_message(mail)?).await?;
                Ok(())
            }
        }
    }

    fn build_message(&self, mail: &Mail) -> anyhow::Result<Message> {
        let id = format!("<{:032x}@{}>", rand::random::<u128>(), self.from.email.domain());
        let mut builder = Message::builder()
            .message_id(Some(id))
            .header(MIME_VERSION_1_0)
            .header(ContentType::TEXT_PLAIN)
            .from(self.from.clone())
            .subject(&mail.subject);
        for address in self.addresses(mail) {
            builder = builder.to(address.parse().with_context(|| format!("`{address}` is not a valid address"))?);
        }
        Ok(builder.body(self.body_of(mail))?)
    }

    fn body_of(&self, mail: &Mail) -> String {
        match &self.dashboard {
            Some(url) => format!("{}In the dashboard: {url}/{}\n", mail.body, mail.page),
            None => mail.body.clone(),
        }
    }

    fn addresses(&self, mail: &Mail) -> Vec<String> {
        mail.to.split(',').map(|recipient| self.address_of(recipient)).collect()
    }

    /// Appends a domain to a recipient that is a bare user name.
    fn address_of(&self, recipient: &str) -> String {
        if recipient.contains('@') {
            return recipient.to_owned();
        }
        match (&self.domain, &self.transport) {
            (Some(domain), _) => format!("{recipient}@{domain}"),
            (None, MailTransport::Program(_)) => recipient.to_owned(),
            // A message's header needs a whole address. The sender's mail server knows its own users.
            (None, _) => format!("{recipient}@{}", self.from.email.domain()),
        }
    }
}

fn smtp_transport(url: &str) -> anyhow::Result<AsyncSmtpTransport<Tokio1Executor>> {
    // The error does not show the URL, because it may contain a password.
    let mut builder =
        AsyncSmtpTransport::<Tokio1Executor>::from_url(url).context("mail.smtp is not a valid address")?;
    // The URL's path is the name to greet with. Servers distrust the library's default, which is 127.0.0.1.
    let has_hello_name = url.split(['/', '?']).nth(3).is_some_and(|part| !part.is_empty() && !part.contains('='));
    if !has_hello_name {
        builder = builder.hello_name(smtp::extension::ClientId::Domain(host_name()));
    }
    Ok(builder.timeout(Some(SEND_TIMEOUT)).build())
}

fn host_name() -> String {
    nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok()).unwrap_or_default()
}

/// An SMTP server did not answer in time. A mail program that hangs is not tried again, because it may have delivered.
#[derive(Debug, thiserror::Error)]
#[error("the SMTP server did not answer in time")]
struct SmtpTimeout;

/// Logs a failure, and queues the message again after a delay if the error may pass and retries are left.
fn retry_or_drop(mail: Mail, error: &anyhow::Error, retries: &mpsc::WeakSender<Mail>) {
    let is_transient =
        error.is::<SmtpTimeout>() || error.downcast_ref::<smtp::Error>().is_some_and(|error| !error.is_permanent());
    let again_after_s = if is_transient { RETRY_DELAYS_S.get(mail.tries).copied() } else { None };
    let error = format!("{error:#}");
    tracing::warn!(to = mail.to, subject = mail.subject, error, again_after_s, "mail not sent");
    if let Some(delay_s) = again_after_s
        && let Some(queue) = retries.upgrade()
    {
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(delay_s)).await;
            queue.try_send(Mail { tries: mail.tries + 1, ..mail }).warn_err("cannot queue a mail again; dropping it");
        });
    }
}

/// Pipes a message into `sendmail`, which takes the recipients from its header.
async fn run_sendmail(program: &str, message: &Message) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new(program);
    // With `-i`, a line that holds a single dot does not end the message.
    command.args(["-i", "-t"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(&message.formatted()).await?;
    }
    let output = child.wait_with_output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{program} ended with {}: {}", output.status, stderr.trim());
    Ok(())
}

/// Calls a program as Slurm calls its `MailProg`, and offers it the body as `mail` expects it.
async fn run_mail_program(program: &Path, mail: &Mail, to: &str, body: &str) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new(program);
    command.args(["-s", &mail.subject, to]).env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin");
    // A value with a NUL would keep the program from starting.
    command.envs(mail.variables.iter().map(|(name, value)| (name, value.replace('\0', ""))));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    if let Some(mut stdin) = child.stdin.take()
        && let Err(error) = stdin.write_all(body.as_bytes()).await
    {
        tracing::debug!(%error, "the mail program has not read the body");
    }
    let output = child.wait_with_output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{} ended with {}: {}", program.display(), output.status, stderr.trim());
    Ok(())
}

/// Turns one of a job's letters into a message. Returns `None` for a notice that is no longer true.
pub(crate) fn compose(state: &State, job: &Job, letter: &Letter) -> Option<Mail> {
    if letter.notice.is_some_and(|notice| !notice.is_true_of(job)) {
        return None;
    }
    let nodes = job.run.iter().flat_map(|run| &run.allocs).filter_map(|alloc| state.node(alloc.node));
    let nodes = hostlist::compress(nodes.map(|node| node.name.as_str()));
    let options = job.spec.mail.as_ref();
    let about = match job.array_id() {
        Some(array) if !options.is_some_and(|options| options.each_task) => array,
        _ => job.leader_id(),
    };
    let section = if NotebookApp::of(&job.spec).is_some() { "notebooks" } else { "jobs" };
    Some(Mail {
        uid: job.owner.uid,
        notice: letter.notice.map(|notice| (about, notice)),
        is_unasked: options.is_none(),
        to: options.and_then(|options| options.to.clone()).unwrap_or_else(|| job.owner.user.clone()),
        subject: mail::subject(job, letter),
        body: why::mail::body(job, letter, &nodes, &TimeZone::system()),
        page: format!("#/{section}/{}", job.id),
        variables: mail::variables(job, letter, &state.settings().cluster_name, &nodes),
        tries: 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> anyhow::Result<Option<Mailer>> {
        Mailer::new(&toml::from_str(text).unwrap(), &RestSettings::default())
    }

    #[test]
    fn the_campus_login_gives_the_address_and_the_dashboard_a_link() {
        let login = toml::from_str("proxy_user = 'p'\nheader = 'H'\ndomain = 'example.edu'").unwrap();
        let url = Some("https://gpu.example.edu".to_owned());
        let rest = RestSettings { login: Some(login), url, ..RestSettings::default() };
        let mail = Mail { to: "carol".into(), page: "#/notebooks/7".into(), ..Mail::default() };
        for (key, address) in [("", "carol@example.edu"), ("domain = 'example.org'", "carol@example.org")] {
            let table = toml::from_str(&format!("program = '/bin/sh'\n{key}")).unwrap();
            let mailer = Mailer::new(&table, &rest).unwrap().unwrap();
            assert_eq!(mailer.addresses(&mail), [address]);
            assert!(mailer.body_of(&mail).ends_with(" https://gpu.example.edu/#/notebooks/7\n"));
        }
    }

    #[test]
    fn a_sendmail_that_was_only_found_reaches_nobody_unasked() {
        let program = read("program = '/bin/sh'").unwrap().unwrap();
        let found = Mailer { transport: MailTransport::Sendmail("sendmail"), ..program.clone() };
        let with_domain = Mailer { domain: Some("example.edu".into()), ..found.clone() };
        assert_eq!([program, found, with_domain].map(|mailer| mailer.is_set_up()), [true, false, true]);
    }

    #[tokio::test]
    async fn a_program_need_not_read_the_body() {
        // A pipe does not hold this body, so writing it is certain to fail.
        let mail = Mail { body: "x".repeat(1 << 21), ..Mail::default() };
        for (program, succeeds) in [("/bin/true", true), ("/bin/false", false)] {
            let mailer = read(&format!("program = '{program}'")).unwrap().unwrap();
            assert_eq!(mailer.send(&mail).await.is_ok(), succeeds, "{program}");
        }
    }

    #[test]
    fn what_is_wrong_is_found_at_the_start() {
        for (text, words) in [
            ("smtp = 'mail.example.edu'", "mail.smtp"),
            ("program = '/bin/sh'\nsmtp = 'smtp://x'", "remove one of them"),
            ("program = '/bin/sh'\nfrom = 'nobody'", "mail.from"),
        ] {
            assert!(format!("{:#}", read(text).unwrap_err()).contains(words), "{text}");
        }
        let mailer = read("program = '/bin/sh'\ndomain = 'example.edu'").unwrap().unwrap();
        let mail = Mail { uid: 1, to: "x@y.z,bob".into(), ..Mail::default() };
        assert_eq!(mailer.addresses(&mail), ["x@y.z", "bob@example.edu"]);
    }

    #[tokio::test]
    async fn a_letter_that_is_put_off_comes_again_with_the_headers_that_servers_ask_for() {
        use tokio::io::{AsyncBufReadExt, BufReader};
        let server = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = format!("smtp = 'smtp://{}'\nfrom = 'jobs@example.edu'", server.local_addr().unwrap());
        let mailer = read(&text).unwrap();
        let mailer = Mailer::start(move || mailer.clone());
        let mail = Mail { uid: 1, to: "bob".into(), subject: "s".into(), body: "ü".into(), ..Mail::default() };
        mailer.send(mail).await.unwrap();
        server.accept().await.unwrap().0.write_all(b"421 try again later\r\n").await.unwrap();

        let (from, mut to) = server.accept().await.unwrap().0.into_split();
        let mut lines = BufReader::new(from).lines();
        let mut letter = String::new();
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
