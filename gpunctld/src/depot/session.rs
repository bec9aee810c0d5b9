//! One connection to the depot. A user gets at the own files only, and a node at what the jobs name that run there now.

use std::{
    collections::{BTreeSet, HashSet},
    convert::Infallible,
    fs::{self, File},
    io::{self, BufReader, BufWriter, ErrorKind, Read, Write},
    os::unix::net::UnixStream,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use gpun_core::{Digest, JobId, Shared, State, depot::News, job::Job};
use gpun_depot::{
    client::{BUFFER, NAMES_MAX, is_passing, name, names, read_frame},
    list, merge,
    name::{self, Name},
    size,
};
use gpun_proto::{
    encode, file,
    known::User,
    pb::{
        DepotAnswer, DepotAsk, DepotDone, DepotDue, DepotEnter, DepotJob, DepotObject, DepotPin, DepotTask, DepotTerms,
        FileList, depot_ask::Ask, depot_object::Act, depot_task::What,
    },
    step::frame,
};

use super::{
    Depot,
    jobs::Work,
    registry::Login,
    settings,
    shelf::{entries, in_folder, lists_of, name_of, read_list, touch},
};
use crate::leader::launch::output_files;

/// How long a client may be silent: a porter is while it writes a job's results.
const IDLE: Duration = Duration::from_secs(3600);

/// How long this member's state may be behind the leader's.
const BEHIND: Duration = Duration::from_secs(5);

/// Between two looks at the state, for who waits for it.
const LOOK_EVERY: Duration = Duration::from_millis(25);

/// How long a porter waits for tasks, and a pull for the job's node.
const DUE_WAIT: Duration = Duration::from_secs(30);
const PULL_WAIT: Duration = Duration::from_secs(240);

/// A job whose files a porter has failed to write for so long ends without them.
const FAILING_MAX: Duration = Duration::from_secs(60);

/// No more tasks are added to an answer of so many bytes.
const TASKS_BYTES: usize = 4 << 20;

struct Session<'a> {
    depot: &'a Depot,
    user: User,
    from: BufReader<&'a UnixStream>,
    to: BufWriter<&'a UnixStream>,
    /// See [`DepotJob`].
    about: Option<DepotJob>,
    /// Files that are not settled yet, or why one was not stored.
    put: io::Result<Vec<(Digest, PathBuf)>>,
    /// What a node may fetch: of the user's files, once they were looked for; and of images.
    sent: Option<HashSet<Digest>>,
    blobs: HashSet<Digest>,
    /// The jobs whose tasks this porter has.
    taken: Vec<JobId>,
    /// A running job's node was asked for its files.
    has_wanted: bool,
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

/// Answers until the connection ends.
pub fn serve(depot: &Depot, stream: &UnixStream, user: User) -> io::Result<Infallible> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IDLE))?;
    stream.set_write_timeout(Some(IDLE))?;
    let mut session = Session {
        depot,
        user,
        from: BufReader::with_capacity(BUFFER, stream),
        to: BufWriter::with_capacity(BUFFER, stream),
        about: None,
        put: Ok(Vec::new()),
        sent: None,
        blobs: HashSet::new(),
        taken: Vec::new(),
        has_wanted: false,
    };
    loop {
        match read_frame::<DepotAsk>(&mut session.from)?.ask {
            Some(Ask::Put(file)) => drop(session.receive(file.size, None)?),
            Some(Ask::Get(all)) => {
                for name in names(&all) {
                    let path = session.find(name);
                    if !session.send_file(path)? {
                        break;
                    }
                }
            }
            Some(Ask::Object(object)) => session.object(&object)?,
            Some(ask) => {
                let answer = session.answer(ask);
                session.say(answer)?;
            }
            None => session
                .say(Err(io::Error::other("the depot is of an earlier version, and does not know the request")))?,
        }
        session.to.flush()?;
    }
}

fn denied(why: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, why)
}

fn missing() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "the depot does not have the file")
}

fn with_names(names: impl IntoIterator<Item = Digest>) -> DepotAnswer {
    DepotAnswer { names: names.into_iter().flat_map(|name| name.0).collect(), ..DepotAnswer::default() }
}

fn login(pin: DepotPin) -> Login {
    Login { user: pin.user, password: pin.password }
}

impl Session<'_> {
    fn say(&mut self, answer: io::Result<DepotAnswer>) -> io::Result<()> {
        let answer = answer.unwrap_or_else(|error| DepotAnswer {
            refusal: error.to_string(),
            passing: is_passing(&error),
            missing: error.kind() == ErrorKind::NotFound,
            ..DepotAnswer::default()
        });
        self.to.write_all(&frame(&answer))
    }

    /// The user, on a machine whose word counts.
    fn uid(&self) -> io::Result<u32> {
        match &self.user.lent {
            Some(machine) => {
                Err(denied(&format!("{machine} is a lent machine: this works only where jobs are submitted")))
            }
            None => Ok(self.user.who.uid),
        }
    }

    /// The same; or on a lent machine one who has a plain job there, and so a home.
    fn uid_for_images(&self, state: &State) -> io::Result<u32> {
        let uid = self.user.who.uid;
        let node = self.user.lent.as_deref().and_then(|machine| state.node_named(machine));
        let mut jobs = node.iter().flat_map(|node| &node.taken.jobs).filter_map(|id| state.job(*id));
        if jobs.any(|job| job.owner.uid == uid && !job.spec.is_sealed()) { Ok(uid) } else { self.uid() }
    }

    /// A job of the user's own.
    fn own_job(&self, state: &State, id: u32) -> io::Result<Shared<Job>> {
        let uid = self.uid()?;
        let job = state.job(JobId(id)).filter(|job| job.owner.uid == uid && job.spec.is_sealed());
        job.cloned()
            .ok_or_else(|| denied(&format!("you have no job {id} with --workspace=sync, or it ended some minutes ago")))
    }

    /// The job that the connection is about, if this machine runs that attempt now.
    fn running(&self, state: &State) -> io::Result<Shared<Job>> {
        let is_here = |job: &&Shared<Job>| match &self.user.lent {
            Some(machine) => {
                state.node_named(machine).zip(job.run.as_ref()).is_some_and(|(node, run)| run.holds(node.id))
            }
            None => job.holds_resources(),
        };
        let about = self.about.filter(|_| self.user.who.uid == 0);
        let job = about.and_then(|about| state.job(JobId(about.job_id)).filter(|job| job.attempt.0 == about.attempt));
        job.filter(is_here).cloned().ok_or_else(|| denied("the job does not run on this machine"))
    }

    fn running_sealed(&self, state: &State) -> io::Result<Shared<Job>> {
        self.running(state)
            .and_then(|job| if job.spec.is_sealed() { Ok(job) } else { Err(denied("the job is not sealed")) })
    }

    fn open(&mut self, about: DepotJob) -> io::Result<()> {
        (self.about, self.sent, self.blobs) = (Some(about), None, HashSet::new());
        if about.attempt == 0 {
            return self.own_job(&self.depot.state(), about.job_id).map(drop);
        }
        let begun = Instant::now();
        while self.depot.state().job(JobId(about.job_id)).is_none_or(|job| job.attempt.0 < about.attempt) {
            if begun.elapsed() > BEHIND {
                return Err(io::Error::new(ErrorKind::TimedOut, "the depot has not heard of the job yet"));
            }
            std::thread::sleep(LOOK_EVERY);
        }
        self.running(&self.depot.state()).map(drop)
    }

    fn answer(&mut self, ask: Ask) -> io::Result<DepotAnswer> {
        let (depot, state, nothing) = (self.depot, self.depot.state(), DepotAnswer::default());
        match ask {
            Ask::Terms(_) => {
                let terms = DepotTerms {
                    default_image: depot.settings.default_image.clone(),
                    bytes_max: settings::bytes(depot.settings.workspace_gib),
                    files_max: depot.settings.workspace_files,
                };
                Ok(DepotAnswer { terms: Some(terms), ..nothing })
            }
            Ask::Pin(pin) => {
                let (uid, name) = (self.uid_for_images(&state)?, Name::parse(&pin.name).map_err(io::Error::other)?);
                let nodes = state.nodes().filter(|node| !node.is_gone()).map(|node| node.inventory.arch.clone());
                let mut machines: BTreeSet<String> = nodes.collect();
                machines.extend(machines.is_empty().then(|| std::env::consts::ARCH.to_owned()));
                // The user is to hear at once of a registry that does not answer.
                let pinned = depot
                    .images
                    .pin(uid, &name, login(pin), &machines)
                    .map_err(|error| io::Error::other(error.to_string()))?;
                Ok(DepotAnswer { pinned: encode(&pinned), ..nothing })
            }
            Ask::Login(pin) => {
                depot.images.log_in(self.uid()?, &name::registry(&pin.name), &login(pin)).map(|()| nothing)
            }
            Ask::Progress(digest) => {
                self.uid_for_images(&state)?;
                Ok(DepotAnswer { progress: Some(depot.images.progress(name(&digest)?)), ..nothing })
            }
            Ask::Latest(folder) => {
                let latest = depot.shelf.latest(self.uid()?, &folder);
                Ok(with_names(touch(&latest).and_then(|()| name(&fs::read(latest)?))))
            }
            Ask::Due(due) => Ok(DepotAnswer { tasks: self.due(&due)?, ..nothing }),
            Ask::Done(done) => self.done(&state, done).map(|()| nothing),
            Ask::Job(about) => self.open(about).map(|()| nothing),
            Ask::Settle(_) => {
                let (names, paths): (Vec<_>, Vec<_>) =
                    std::mem::replace(&mut self.put, Ok(Vec::new()))?.into_iter().unzip();
                depot.shelf.settle(&paths).map(|()| with_names(names))
            }
            Ask::Enter(enter) => self.enter(&state, &enter).map(|()| nothing),
            Ask::Image(digest) => {
                let (job, digest) = (self.running(&state)?, name(&digest)?);
                match job.spec.image.as_ref().filter(|image| image.digest == digest) {
                    Some(image) if image.is_sent => {}
                    // A step of a plain job may have another.
                    None if job.spec.is_sealed() => return Err(denied("the job has another image")),
                    _ => self.blobs = depot.images.open(job.owner.uid, digest)?,
                }
                Ok(nothing)
            }
            Ask::Begin(begin) => {
                let job = self.running_sealed(&state)?;
                depot.jobs.begin(&job, &begin.lengths, output_files(&state, &job))
            }
            Ask::Append(more) => {
                let job = self.running_sealed(&state)?;
                if !more.bytes.is_empty() {
                    depot.shelf.charge(&state, job.owner.uid, more.bytes.len() as u64)?;
                }
                depot.jobs.append(&job, &more)
            }
            Ask::Put(_) | Ask::Get(_) | Ask::Object(_) => Err(ErrorKind::InvalidInput.into()),
        }
    }

    /// Stores the bytes that follow: under their own name, or at that place. The outer error is the connection's.
    fn receive(&mut self, bytes: u64, at: Option<io::Result<PathBuf>>) -> io::Result<io::Result<()>> {
        let (shelf, state) = (&self.depot.shelf, self.depot.state());
        let job = self.about.map(|_| self.running_sealed(&state)).transpose();
        let uid = job.and_then(|job| Ok((job.as_ref().map_or_else(|| self.uid(), |job| Ok(job.owner.uid))?, job)));
        let (mut body, is_named) = ((&mut self.from).take(bytes), at.is_some());
        let Ok(put) = &mut self.put else { return io::copy(&mut body, &mut io::sink()).map(|_| Ok(())) };
        let stored = uid.and_then(|(uid, job)| {
            if put.len() >= NAMES_MAX {
                return Err(io::Error::other("too many files are not settled"));
            }
            let at = at.transpose()?;
            shelf.charge(&state, uid, bytes)?;
            let (new, name) = shelf.receive(&mut body, bytes)?;
            let own = || job.map_or_else(|| shelf.file(uid, name), |job| shelf.job(&job).join(format!("files/{name}")));
            let path = at.unwrap_or_else(own);
            new.keep(&path).map(|()| put.extend((!is_named).then_some((name, path))))
        });
        io::copy(&mut body, &mut io::sink())?;
        match stored {
            Err(error) if !is_named => {
                self.put = Err(error);
                Ok(Ok(()))
            }
            stored => Ok(stored),
        }
    }

    /// False: it was refused.
    fn send_file(&mut self, path: io::Result<PathBuf>) -> io::Result<bool> {
        let opened = path.and_then(|path| File::open(path).map_err(|_| missing()));
        match opened.and_then(|file| Ok((file.metadata()?.len(), file))) {
            Ok((size, file)) => {
                self.say(Ok(DepotAnswer { size, ..DepotAnswer::default() }))?;
                io::copy(&mut file.take(size), &mut self.to).map(|_| true)
            }
            Err(error) => self.say(Err(error)).map(|()| false),
        }
    }

    /// Where a file lies that the caller may have.
    fn find(&mut self, name: Digest) -> io::Result<PathBuf> {
        let (shelf, state) = (&self.depot.shelf, self.depot.state());
        let job = match self.about {
            None => return Ok(shelf.file(self.uid()?, name)),
            Some(DepotJob { job_id, attempt: 0 }) => self.own_job(&state, job_id)?,
            Some(_) => self.running(&state)?,
        };
        let (own, of_user) = (shelf.job(&job).join(format!("files/{name}")), |name| shelf.file(job.owner.uid, name));
        if self.blobs.contains(&name) {
            return Ok(self.depot.images.blob(name));
        }
        let sent = self.sent.get_or_insert_with(|| {
            let lists = lists_of(&job).filter_map(|name| read_list(&of_user(name)).ok());
            lists.flat_map(|list| list::contents(&list).collect::<Vec<_>>()).chain(lists_of(&job)).collect()
        });
        Ok(if sent.contains(&name) { of_user(name) } else { own })
    }

    fn list(&mut self, list: &[u8]) -> io::Result<FileList> {
        read_list(&self.find(name(list)?)?)
    }

    fn enter(&mut self, state: &State, enter: &DepotEnter) -> io::Result<()> {
        let list = self.list(&enter.list)?;
        for entry in list::files(&list) {
            if fs::metadata(self.find(name(&entry.content)?)?).map_err(|_| missing())?.len() != entry.size {
                return Err(io::Error::other("a list gives a wrong size"));
            }
        }
        if self.about.is_some() {
            return self.depot.jobs.enter(&*self.running_sealed(state)?, name(&enter.list)?);
        }
        let (uid, shelf) = (self.uid()?, &self.depot.shelf);
        let latest = shelf.latest(uid, &enter.folder);
        shelf.charge(state, uid, 0)?;
        in_folder(&latest, || file::replace_unsynced(&latest, &enter.list, 0o600))
    }

    fn object(&mut self, object: &DepotObject) -> io::Result<()> {
        let folder = self.running_sealed(&self.depot.state()).and_then(|job| {
            let is_kind =
                (1..=16).contains(&object.kind.len()) && object.kind.bytes().all(|byte| byte.is_ascii_lowercase());
            let folder = self.depot.shelf.job(&job).join("vault").join(&object.kind);
            is_kind.then_some(folder).ok_or_else(|| ErrorKind::InvalidInput.into())
        });
        let path = |folder: PathBuf| Ok(folder.join(name(&object.name)?.to_string()));
        let answer = match object.act() {
            Act::Get => return self.send_file(folder.and_then(path)).map(drop),
            Act::Put => self.receive(object.size, Some(folder.and_then(path)))?.map(|()| DepotAnswer::default()),
            Act::Delete => {
                file::gone_is_fine(folder.and_then(path).and_then(fs::remove_file)).map(|()| DepotAnswer::default())
            }
            Act::List => folder.map(|folder| with_names(entries(&folder).filter_map(|path| name_of(&path)))),
            Act::Head => folder.and_then(path).and_then(|path| fs::metadata(path)?.modified()).map(|at| {
                let since = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
                DepotAnswer { written_ms: since.as_millis() as u64, ..DepotAnswer::default() }
            }),
            Act::Settle => folder.and_then(|_| self.depot.shelf.settle_all()).map(|()| DepotAnswer::default()),
        };
        self.say(answer)
    }

    fn release(&mut self) {
        self.taken.drain(..).for_each(|job| self.depot.jobs.release(job));
    }

    fn due(&mut self, due: &DepotDue) -> io::Result<Vec<DepotTask>> {
        self.release();
        let (uid, begun) = (self.uid()?, Instant::now());
        let (mut seen, mut changes) = (None, 0);
        loop {
            let view = self.depot.store.view();
            let now = Some((view.applied_index, changes, begun.elapsed().as_secs()));
            if std::mem::replace(&mut seen, now) != now {
                let tasks = if due.pull > 0 {
                    self.pull(&view.view, due.pull)?
                } else {
                    self.carry(&view.view, &due.node, uid)?
                };
                if let Some(tasks) = tasks {
                    return Ok(tasks);
                }
            }
            match begun.elapsed() {
                waited if due.pull == 0 && waited > DUE_WAIT => return Ok(Vec::new()),
                waited if waited > PULL_WAIT => return Err(io::Error::other("the job's node has not sent its files")),
                _ => changes = self.depot.jobs.wait(changes, LOOK_EVERY),
            }
        }
    }

    /// The tasks of a porter; none: it has to wait.
    fn carry(&mut self, state: &State, node: &str, uid: u32) -> io::Result<Option<Vec<DepotTask>>> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        let failing_max = FAILING_MAX.min(Duration::from_secs(self.depot.settings.deliver_within_s / 2));
        for job in state.ported(node, uid) {
            let news = match self.depot.jobs.take(job, (true, job.is_returning()), false)? {
                Work::Tasks(tasks) if tasks.is_empty() => job.is_returning().then_some(News::Delivered(job.id)),
                Work::Tasks(mut tasks) => {
                    self.taken.push(job.id);
                    let too_large = tasks.last().and_then(|task| self.too_large(job, task));
                    tasks.truncate(tasks.len() - usize::from(too_large.is_some()));
                    // Its output comes first.
                    let news = too_large.filter(|_| tasks.is_empty()).map(|why| News::Kept(job.id, why));
                    bytes += tasks.iter().map(prost::Message::encoded_len).sum::<usize>();
                    all.append(&mut tasks);
                    news
                }
                Work::Failing(since, why) if job.is_returning() && since >= failing_max => {
                    Some(News::Kept(job.id, why))
                }
                Work::Failing(..) | Work::Later => None,
            };
            news.iter().try_for_each(|news| self.depot.tell(news))?;
            if bytes > TASKS_BYTES {
                break;
            }
        }
        if all.is_empty() {
            self.release();
        }
        Ok(Some(all).filter(|all| !all.is_empty()))
    }

    /// Why a job's files are not brought without being asked for.
    fn too_large(&self, job: &Job, task: &DepotTask) -> Option<String> {
        let Some(What::Files(files)) = &task.what else { return None };
        let shelf = &self.depot.shelf;
        let read = |list: &[u8]| {
            let name = name(list).ok()?;
            read_list(&shelf.job(job).join(format!("files/{name}")))
                .or_else(|_| read_list(&shelf.file(job.owner.uid, name)))
                .ok()
        };
        let (before, after) = (read(&files.before)?, read(&files.after)?);
        let bytes = merge::changed(&before, &after).iter().fold(0_u64, |sum, entry| sum.saturating_add(entry.size));
        let most = settings::bytes(self.depot.settings.results_gib);
        (bytes > most).then(|| format!("they have {}, and only {} come back by themselves", size(bytes), size(most)))
    }

    /// The tasks of `gpun workspace pull`; none: it has to wait.
    fn pull(&mut self, state: &State, id: u32) -> io::Result<Option<Vec<DepotTask>>> {
        let (job, jobs) = (self.own_job(state, id)?, &self.depot.jobs);
        if job.awaits_copy()
            || (job.holds_resources() && jobs.want(&job, !std::mem::replace(&mut self.has_wanted, true)))
        {
            return Ok(job.awaits_copy().then(Vec::new));
        }
        let has_ended = job.state.is_final() && !job.holds_resources();
        let Work::Tasks(tasks) = jobs.take(&job, (has_ended, true), true)? else { return Ok(None) };
        if !tasks.is_empty() {
            self.taken.push(job.id);
        } else if has_ended && job.undelivered.is_some() {
            self.depot.tell(&News::Delivered(job.id))?;
        }
        Ok(Some(tasks))
    }

    fn done(&mut self, state: &State, mut done: DepotDone) -> io::Result<()> {
        let task = done.task.take().ok_or(ErrorKind::InvalidInput)?;
        let (job, what) = (self.own_job(state, task.job_id)?, task.what.ok_or(ErrorKind::InvalidInput)?);
        let notes = done.notes.iter().map(|note| note.len() as u64).sum();
        match what {
            What::Copy(_) if done.problem.is_empty() => {
                self.depot.tell(&News::Copied(job.id, name(&done.list)?, done.bytes))
            }
            What::Copy(_) if job.awaits_copy() => self.depot.tell(&News::Failed(job.id, done.problem)),
            // Beyond the quota, what a porter says of conflicts is dropped.
            _ if notes > 0 && self.depot.shelf.charge(state, job.owner.uid, notes).is_err() => {
                self.depot.jobs.done(&job, &what, &DepotDone { notes: Vec::new(), ..done })
            }
            _ => self.depot.jobs.done(&job, &what, &done),
        }
    }
}
