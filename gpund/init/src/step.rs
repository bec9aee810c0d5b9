//! Tasks of steps: started by order, each in a session of its own, and told of through a datagram socket. The kernel tells
//! who sends there, so the job's own processes cannot speak for process 1.
//!
//! A message says what became of a task: `start N PID` once it was forked, `open N`, by the task itself, when its streams are
//! open and it waits for its byte, `exit N CODE SIGNAL RSS_KIB USER_US SYSTEM_US` at its end.

use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;

use gpun_init::{Order, RUN_DIR, STEP_TASKS, Task};

use crate::raw::{self, Used};
use crate::{c_string, complain, enter, exec_problem, interpreter, signal_group, temporary_folder};

/// Tasks that run.
#[derive(Default)]
pub struct Steps {
    live: Vec<Live>,
    /// All processes of the job have had SIGTERM.
    is_ending: bool,
    /// See [`Order::AwaitAll`].
    pub awaits_all: bool,
}

struct Live {
    pid: i32,
    number: u32,
    status: CString,
    /// It was told to end. A second SIGTERM could interrupt it while it saves its work.
    is_ending: bool,
    /// The node's side of its terminal: CRIU saves a terminal only if both sides are in the job.
    _terminal: Option<OwnedFd>,
}

impl Steps {
    /// Starts the task of that number. Where its file can't be used there is nobody to tell: who wrote it waits no longer than
    /// its own time.
    pub fn start(&mut self, number: u32) {
        let Ok(bytes) = std::fs::read(format!("{RUN_DIR}/steps/{number}")) else { return };
        let Ok(task) = Task::decode(&bytes) else { return };
        let Ok(status) = c_string(&task.status) else { return };
        let offered = (!task.terminal.is_empty()).then(|| format!("{RUN_DIR}/steps/{number}.tty"));
        let _terminal = offered.and_then(|path| raw::fetch_descriptor(&path).ok());
        match raw::fork(|| become_task(&task, number, &status)) {
            Ok(pid) => {
                say(&status, &format!("start {number} {pid}"));
                self.live.push(Live { pid, number, status, is_ending: false, _terminal });
            }
            Err(error) => say(&status, &format!("exit {number} {} 0 0 0 0", error.raw_os_error().unwrap_or(1))),
        }
    }

    /// Signals the tasks of one step, or of all: a task leads a process group of its own.
    pub fn signal(&mut self, step: Option<u32>, signal: u8) {
        for task in self.live.iter_mut().filter(|task| step.is_none_or(|step| task.number / STEP_TASKS == step)) {
            if signal != Order::TERMINATE {
                signal_group(task.pid, signal);
            } else if !std::mem::replace(&mut task.is_ending, true) {
                [libc::SIGCONT, libc::SIGTERM].iter().for_each(|signal| signal_group(task.pid, *signal as u8));
            }
        }
    }

    /// Notes that all processes of the job have had SIGTERM.
    pub fn note_ending(&mut self) {
        self.is_ending = true;
        self.live.iter_mut().for_each(|task| task.is_ending = true);
    }

    /// See [`Steps::note_ending`].
    pub fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// True while a task runs.
    pub fn run(&self) -> bool {
        !self.live.is_empty()
    }

    /// A child ended; if it was a task, that is told.
    pub fn ended(&mut self, pid: i32, status: i32, used: Used) {
        let Some(at) = self.live.iter().position(|live| live.pid == pid) else { return };
        let live = self.live.swap_remove(at);
        let (code, signal) = raw::split_status(status);
        let Used { max_rss_kib, user_us, system_us } = used;
        say(&live.status, &format!("exit {} {code} {signal} {max_rss_kib} {user_us} {system_us}", live.number));
    }
}

fn say(status: &CString, message: &str) {
    // Whoever listened may be gone, and the step with it.
    let _ = raw::send_to(status, message.as_bytes());
}

/// In the child. Comes back, with the exit code, only when the program cannot be executed.
fn become_task(task: &Task, number: u32, status: &CString) -> i32 {
    raw::fresh_session();
    raw::umask(task.umask);
    let opened = if task.terminal.is_empty() { pipes(task) } else { terminal(&task.terminal) };
    if let Err(error) = opened {
        return error.raw_os_error().unwrap_or(1);
    }
    if let Some(problem) = enter(&task.work_dir) {
        complain(2, task, &problem);
    }
    let mut env = task.env.clone();
    for problem in temporary_folder(&mut env) {
        complain(2, task, &problem);
    }
    env.push(format!("SLURM_TASK_PID={}", raw::own_pid()).into_bytes());
    if !task.pmi.is_empty() {
        match c_string(&task.pmi).and_then(|path| raw::connect(&path)) {
            Ok(fd) => env.push(format!("PMI_FD={fd}").into_bytes()),
            Err(error) => complain(2, task, &format!("the node's MPI server can't be reached: {error}")),
        }
    }
    let strings = |list: &[Vec<u8>]| list.iter().map(|s| c_string(s)).collect::<io::Result<Vec<_>>>();
    let (Ok(argv), Ok(variables)) = (strings(&task.argv), strings(&env)) else {
        complain(2, task, "execve(): an argument or a variable holds a NUL byte");
        return libc::EINVAL;
    };
    say(status, &format!("open {number}"));
    if let Ok(go) = c_string(&task.go).and_then(|path| raw::open(&path, libc::O_RDONLY, 0)) {
        raw::read_byte(go);
    }
    for &(resource, soft) in &task.rlimits {
        raw::soft_limit(resource, soft);
    }
    if task.is_root
        && let Err(error) = become_own_root()
    {
        complain(2, task, &format!("the task can't be root in a user namespace: {error}"));
        return error.raw_os_error().unwrap_or(1);
    }
    let mut problem = None;
    for path in candidates(&task.argv[0], &env) {
        let Ok(path) = c_string(&path) else { continue };
        let error = raw::exec_at(&path, &argv, &variables);
        // A file that may not be executed, or whose interpreter is missing, is more worth telling of than all the folders that lack it.
        let is_there = error.raw_os_error() != Some(libc::ENOENT) || interpreter(path.as_bytes()).is_some();
        if problem.is_none() || is_there {
            problem = Some((path, error, is_there));
        }
    }
    let (path, error, found) =
        problem.unwrap_or_else(|| (c"".into(), io::Error::from_raw_os_error(libc::ENOENT), false));
    let named = if found { path.as_bytes() } else { &task.argv[0] };
    complain(2, task, &exec_problem(named, &error));
    error.raw_os_error().unwrap_or(1)
}

/// Root in a user namespace of its own, as `unshare --map-root-user` makes it: the same user to everybody else.
fn become_own_root() -> io::Result<()> {
    let (uid, gid) = raw::own_ids();
    raw::leave_user_namespace()?;
    // What process 1 keeps to itself would keep this one from saying who it is. It becomes the user's program in a moment.
    raw::set_open(true);
    // Else the kernel lets nobody map a group.
    std::fs::write("/proc/self/setgroups", "deny")?;
    std::fs::write("/proc/self/uid_map", format!("0 {uid} 1"))?;
    std::fs::write("/proc/self/gid_map", format!("0 {gid} 1"))
}

/// A name without a slash is looked for along `PATH`.
fn candidates(program: &[u8], env: &[Vec<u8>]) -> Vec<Vec<u8>> {
    if program.contains(&b'/') {
        return vec![program.to_vec()];
    }
    let path = env.iter().rev().find_map(|entry| entry.strip_prefix(b"PATH=")).unwrap_or(b"/usr/bin:/bin");
    path.split(|&b| b == b':')
        .map(|folder| {
            let folder = if folder.is_empty() { b"." } else { folder };
            [folder, b"/", program].concat()
        })
        .collect()
}

fn pipes(task: &Task) -> io::Result<()> {
    for (fd, path, flags) in
        [(0, &task.stdin, libc::O_RDONLY), (1, &task.stdout, libc::O_WRONLY), (2, &task.stderr, libc::O_WRONLY)]
    {
        let from = raw::open(&c_string(path)?, flags, 0)?;
        raw::dup_to(from, fd)?;
    }
    Ok(())
}

fn terminal(path: &[u8]) -> io::Result<()> {
    let from = raw::open(&c_string(path)?, libc::O_RDWR, 0)?;
    raw::take_terminal(from)?;
    (0..3).try_for_each(|fd| raw::dup_to(from, fd))
}
