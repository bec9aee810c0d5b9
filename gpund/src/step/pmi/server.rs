//! Answers the PMI-1 and PMI-2 requests of an MPI program's tasks on one node. This module does no I/O: it takes bytes
//! and events, and returns actions.
//!
//! Tasks put values, meet in a fence, and then read what all the others have put. A node collects what its own tasks
//! put. srun joins the nodes' parts, because it alone is connected to all of them.

use std::collections::BTreeMap;

use super::wire::{NotPmi, Reader, Request, Version};

/// The longest key and value, as they are reported to MPICH.
const KEY_MAX: usize = 256;
const VALUE_MAX: usize = 1024;

/// The most bytes that the tasks of a node may put between two fences. MPICH puts 600 for each task.
const PUT_MAX: usize = 4 << 20;

/// The most bytes that all tasks may put together. The process that stores them is root's, and counts for no job.
const KNOWN_MAX: usize = 32 << 20;

/// The most node attributes, and the most requests that may wait for one.
const NODE_ATTRIBUTES_MAX: usize = 4096;

/// The field of an answer that reports success.
const OK: (&str, &str) = ("rc", "0");

/// The field of an answer that reports failure.
const FAILED: (&str, &str) = ("rc", "-1");

/// The facts about an MPI program that its tasks can ask for.
#[derive(Debug, Clone, Default)]
pub struct ProgramInfo {
    /// The name of the step, which also names its key-value space.
    pub name: String,
    /// The number of tasks on all nodes.
    pub size: u32,
    /// The distribution of tasks over nodes, as `(vector,(first node,nodes,tasks on each),...)`.
    pub mapping: String,
}

/// An action that the caller of a [`Server`] must carry out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerAction {
    /// Send these bytes to this task.
    Answer(u32, Vec<u8>),
    /// All tasks on this node wait in the fence. Send srun what they have put.
    Fence(Vec<u8>),
    /// The program cannot continue, for this reason. End the step.
    Abort(String),
}

/// The PMI server for the tasks of one step on one node.
#[derive(Debug, Default)]
pub struct Server {
    program: ProgramInfo,
    clients: BTreeMap<u32, Client>,
    /// The values that the tasks of all nodes have put before the last fence.
    values: BTreeMap<String, String>,
    /// The encoded size of everything that went into `values`.
    known_bytes: usize,
    /// The encoded keys and values that this node's tasks have put since the last fence.
    contribution: Vec<u8>,
    /// The values that only this node's tasks share. They need no fence.
    node_attributes: BTreeMap<String, String>,
    /// The requests that wait for a node attribute, each with its task.
    attribute_waiters: Vec<(u32, Request)>,
    is_aborted: bool,
}

#[derive(Debug, Default)]
struct Client {
    reader: Reader,
    /// True between the task's `init` and `finalize`, when the others count on it.
    takes_part: bool,
    /// The request with which the task waits in the fence.
    fence: Option<Request>,
    has_ended: bool,
}

impl Server {
    /// Creates a server for the tasks with these numbers.
    pub fn new(program: ProgramInfo, tasks: impl IntoIterator<Item = u32>) -> Self {
        let clients = tasks.into_iter().map(|task| (task, Client::default())).collect();
        Self { program, clients, ..Self::default() }
    }

    /// Handles bytes from a task.
    pub(crate) fn hear(&mut self, task: u32, bytes: &[u8]) -> Vec<ServerAction> {
        let mut actions = Vec::new();
        // After an abort no request is read any more, so the bytes would pile up.
        if self.is_aborted {
            return actions;
        }
        if let Some(client) = self.clients.get_mut(&task) {
            client.reader.push(bytes);
        }
        while !self.is_aborted
            && let Some(client) = self.clients.get_mut(&task)
        {
            match client.reader.next_request() {
                Ok(Some(request)) => self.handle(task, request, &mut actions),
                Ok(None) => break,
                Err(NotPmi) => self.abort(format!("task {task} sent an invalid PMI message"), &mut actions),
            }
        }
        actions
    }

    /// Takes in what the tasks of all nodes have put, and releases this node's tasks from the fence.
    pub(crate) fn fenced(&mut self, joined: &[u8]) -> Vec<ServerAction> {
        let mut actions = Vec::new();
        self.known_bytes += joined.len();
        if self.known_bytes > KNOWN_MAX {
            self.abort("its tasks exchange too much data through PMI".to_owned(), &mut actions);
            return actions;
        }
        self.values.extend(decode_pairs(joined));
        for (task, client) in &mut self.clients {
            let Some(request) = client.fence.take() else { continue };
            let command = match request.version {
                Version::One => "barrier_out",
                Version::Two => "kvs-fence-response",
            };
            actions.push(ServerAction::Answer(*task, request.answer(command, &[OK])));
        }
        actions
    }

    /// Handles the end of a task. Aborts the program if the others would wait for that task for ever.
    pub fn ended(&mut self, task: u32) -> Vec<ServerAction> {
        let mut actions = Vec::new();
        let Some(client) = self.clients.get_mut(&task) else { return actions };
        client.has_ended = true;
        if std::mem::take(&mut client.takes_part) {
            self.abort(format!("task {task} exited before MPI_Finalize"), &mut actions);
        } else {
            self.abort_if_fence_is_stuck(&mut actions);
        }
        actions
    }

    fn abort_if_fence_is_stuck(&mut self, actions: &mut Vec<ServerAction>) {
        if self.clients.values().any(|client| client.fence.is_some())
            && let Some((task, _)) = self.clients.iter().find(|(_, client)| client.has_ended)
        {
            self.abort(format!("task {task} exited before MPI_Init, and the others are waiting for it"), actions);
        }
    }

    fn abort(&mut self, why: String, actions: &mut Vec<ServerAction>) {
        if !self.is_aborted {
            self.is_aborted = true;
            actions.push(ServerAction::Abort(why));
        }
    }

    /// Handles the requests that concern other tasks or may have to wait, and leaves the rest to [`Server::answer`].
    fn handle(&mut self, task: u32, request: Request, actions: &mut Vec<ServerAction>) {
        match request.command.as_str() {
            "barrier_in" | "kvs-fence" => self.enter_fence(task, request, actions),
            "abort" => {
                let why = request.get("msg").or(request.get("exitcode")).unwrap_or_default();
                self.abort(format!("task {task} called MPI_Abort ({why})"), actions);
            }
            "info-putnodeattr" => {
                actions.push(ServerAction::Answer(task, request.answer("info-putnodeattr-response", &[OK])));
                self.put_node_attribute(&request, actions);
            }
            "info-getnodeattr" => self.get_node_attribute(task, request, actions),
            // This is one of the lines of a spawn request, which is answered at its `endcmd`.
            "" => {}
            _ => actions.push(ServerAction::Answer(task, self.answer(task, &request))),
        }
    }

    /// Carries out a request that has exactly one immediate answer, and returns that answer.
    fn answer(&mut self, task: u32, request: &Request) -> Vec<u8> {
        let size = self.program.size.to_string();
        match request.command.as_str() {
            "init" => {
                self.set_takes_part(task, true);
                let version = request.get("pmi_version").unwrap_or("1");
                let subversion = if version == "2" { "0" } else { "1" };
                // This request is answered in PMI-1, whichever protocol follows.
                request.answer("response_to_init", &[("pmi_version", version), ("pmi_subversion", subversion), OK])
            }
            "finalize" => {
                self.set_takes_part(task, false);
                match request.version {
                    Version::One => request.answer("finalize_ack", &[OK]),
                    Version::Two => request.answer("finalize-response", &[OK]),
                }
            }

            // The requests of PMI-1.
            "get_maxes" => {
                let key = KEY_MAX.to_string();
                let value = VALUE_MAX.to_string();
                request.answer("maxes", &[("kvsname_max", &key), ("keylen_max", &key), ("vallen_max", &value)])
            }
            "get_appnum" => request.answer("appnum", &[("appnum", "0")]),
            "get_universe_size" => request.answer("universe_size", &[("size", &size)]),
            "get_my_kvsname" => request.answer("my_kvsname", &[("kvsname", &self.program.name)]),
            "get" => match self.value(request.get("key")) {
                Some(value) => request.answer("get_result", &[OK, ("msg", "success"), ("value", &value)]),
                None => request.answer("get_result", &[FAILED, ("msg", "key_not_found"), ("value", "unknown")]),
            },
            "put" => match self.put(request) {
                Ok(()) => request.answer("put_result", &[OK, ("msg", "success")]),
                Err(why) => request.answer("put_result", &[FAILED, ("msg", why)]),
            },
            "endcmd" => request.answer("spawn_result", &[FAILED, ("msg", "not_supported")]),

            // The requests of PMI-2.
            "fullinit" => {
                let fields = [
                    OK,
                    ("pmi-version", "2"),
                    ("pmi-subversion", "0"),
                    ("rank", &task.to_string()),
                    ("size", &size),
                    ("appnum", "0"),
                    ("debugged", "FALSE"),
                    ("pmiverbose", "FALSE"),
                ];
                request.answer("fullinit-response", &fields)
            }
            "job-getid" => request.answer("job-getid-response", &[OK, ("jobid", &self.program.name)]),
            "info-getjobattr" | "kvs-get" => lookup_answer(request, self.value(request.get("key")).as_deref()),
            "kvs-put" => match self.put(request) {
                Ok(()) => request.answer("kvs-put-response", &[OK]),
                Err(why) => request.answer("kvs-put-response", &[FAILED, ("errmsg", why)]),
            },

            other => {
                let command = match request.version {
                    Version::One => format!("{other}_result"),
                    Version::Two => format!("{other}-response"),
                };
                request.answer(&command, &[FAILED, ("errmsg", "not_supported")])
            }
        }
    }

    fn set_takes_part(&mut self, task: u32, takes_part: bool) {
        if let Some(client) = self.clients.get_mut(&task) {
            client.takes_part = takes_part;
        }
    }

    fn value(&self, key: Option<&str>) -> Option<String> {
        match key? {
            "PMI_process_mapping" => Some(self.program.mapping.clone()),
            "universeSize" => Some(self.program.size.to_string()),
            key => self.values.get(key).cloned(),
        }
    }

    /// Adds a key and its value to this node's part of the next fence. The error is the message for the task.
    fn put(&mut self, request: &Request) -> Result<(), &'static str> {
        let (Some(key), Some(value)) = (request.get("key"), request.get("value")) else { return Err("no_key") };
        if key.len() > KEY_MAX || value.len() > VALUE_MAX {
            return Err("too_long");
        }
        if self.contribution.len() + key.len() + value.len() > PUT_MAX {
            return Err("too_many");
        }
        for text in [key, value] {
            // Both lengths are below 64 KiB.
            self.contribution.extend((text.len() as u16).to_le_bytes());
            self.contribution.extend(text.as_bytes());
        }
        Ok(())
    }

    fn get_node_attribute(&mut self, task: u32, request: Request, actions: &mut Vec<ServerAction>) {
        let value = self.node_attributes.get(request.get("key").unwrap_or_default());
        let wants_to_wait = request.get("wait").is_some_and(|wait| wait.eq_ignore_ascii_case("true"));
        if value.is_none() && wants_to_wait && self.attribute_waiters.len() < NODE_ATTRIBUTES_MAX {
            self.attribute_waiters.push((task, request));
        } else {
            actions.push(ServerAction::Answer(task, lookup_answer(&request, value.map(String::as_str))));
        }
    }

    /// Stores a node attribute, and answers the requests that wait for it. One that exceeds a limit is ignored.
    fn put_node_attribute(&mut self, request: &Request, actions: &mut Vec<ServerAction>) {
        let (Some(key), Some(value)) = (request.get("key"), request.get("value")) else { return };
        if self.node_attributes.len() >= NODE_ATTRIBUTES_MAX || key.len() > KEY_MAX || value.len() > VALUE_MAX {
            return;
        }
        self.node_attributes.insert(key.to_owned(), value.to_owned());
        for (task, waiting) in self.attribute_waiters.extract_if(.., |(_, waiting)| waiting.get("key") == Some(key)) {
            actions.push(ServerAction::Answer(task, lookup_answer(&waiting, Some(value))));
        }
    }

    fn enter_fence(&mut self, task: u32, request: Request, actions: &mut Vec<ServerAction>) {
        if let Some(client) = self.clients.get_mut(&task) {
            client.fence = Some(request);
        }
        if self.clients.values().all(|client| client.fence.is_some()) {
            actions.push(ServerAction::Fence(std::mem::take(&mut self.contribution)));
        } else {
            self.abort_if_fence_is_stuck(actions);
        }
    }
}

/// Encodes the answer to a PMI-2 request that looks up a key.
fn lookup_answer(request: &Request, value: Option<&str>) -> Vec<u8> {
    let command = format!("{}-response", request.command);
    match value {
        Some(value) => request.answer(&command, &[OK, ("found", "TRUE"), ("value", value)]),
        None => request.answer(&command, &[OK, ("found", "FALSE")]),
    }
}

/// Decodes the keys and values in the joined contributions of the nodes, up to the first that is cut short.
fn decode_pairs(mut bytes: &[u8]) -> impl Iterator<Item = (String, String)> {
    std::iter::from_fn(move || Some((take_text(&mut bytes)?, take_text(&mut bytes)?)))
}

/// Removes a text from the front of `bytes`. Its length precedes it, in two bytes.
fn take_text(bytes: &mut &[u8]) -> Option<String> {
    let (length, rest) = bytes.split_first_chunk::<2>()?;
    let (text, rest) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
    *bytes = rest;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(tasks: std::ops::Range<u32>) -> Server {
        let program = ProgramInfo { name: "7.0".into(), size: 4, mapping: "(vector,(0,2,2))".into() };
        Server::new(program, tasks)
    }

    /// Sends a task's text to the server, and returns the answers to that task.
    fn ask(server: &mut Server, task: u32, text: &str) -> String {
        let answers = server.hear(task, text.as_bytes()).into_iter().map(|action| match action {
            ServerAction::Answer(to, bytes) if to == task => String::from_utf8(bytes).unwrap(),
            other => format!("{other:?}"),
        });
        answers.collect()
    }

    #[test]
    fn mpich_is_answered_as_it_expects() {
        let mut server = server(0..2);
        for (asked, answer) in [
            ("cmd=init pmi_version=1 pmi_subversion=1\n", "cmd=response_to_init pmi_version=1 pmi_subversion=1 rc=0\n"),
            ("cmd=get_maxes\n", "cmd=maxes kvsname_max=256 keylen_max=256 vallen_max=1024\n"),
            ("cmd=get_appnum\n", "cmd=appnum appnum=0\n"),
            ("cmd=get_my_kvsname\n", "cmd=my_kvsname kvsname=7.0\n"),
            (
                "cmd=get kvsname=7.0 key=PMI_process_mapping\n",
                "cmd=get_result rc=0 msg=success value=(vector,(0,2,2))\n",
            ),
            ("cmd=get kvsname=7.0 key=x\n", "cmd=get_result rc=-1 msg=key_not_found value=unknown\n"),
            ("cmd=put kvsname=7.0 key=a value=1\n", "cmd=put_result rc=0 msg=success\n"),
            ("cmd=what\n", "cmd=what_result rc=-1 errmsg=not_supported\n"),
            ("mcmd=spawn\nnprocs=1\nendcmd\n", "cmd=spawn_result rc=-1 msg=not_supported\n"),
            ("cmd=finalize\n", "cmd=finalize_ack rc=0\n"),
        ] {
            assert_eq!(ask(&mut server, 0, asked), answer, "{asked}");
        }
    }

    #[test]
    fn the_second_protocol_is_spoken_too() {
        let mut server = server(0..2);
        let two = |body: &str| format!("{:>6}{body}", body.len());
        let init = ask(&mut server, 1, "cmd=init pmi_version=2 pmi_subversion=0\n");
        assert_eq!(init, "cmd=response_to_init pmi_version=2 pmi_subversion=0 rc=0\n");
        ask(&mut server, 0, "cmd=init pmi_version=2 pmi_subversion=0\n");
        for (asked, answer) in [
            (
                "cmd=fullinit;pmijobid=7.0;",
                "cmd=fullinit-response;rc=0;pmi-version=2;pmi-subversion=0;rank=1;size=4;appnum=0;debugged=FALSE;pmiverbose=FALSE;",
            ),
            ("cmd=job-getid;", "cmd=job-getid-response;rc=0;jobid=7.0;"),
            (
                "cmd=info-getjobattr;key=PMI_process_mapping;",
                "cmd=info-getjobattr-response;rc=0;found=TRUE;value=(vector,(0,2,2));",
            ),
            ("cmd=info-getnodeattr;key=k;wait=FALSE;", "cmd=info-getnodeattr-response;rc=0;found=FALSE;"),
        ] {
            assert_eq!(ask(&mut server, 1, &two(asked)), two(answer), "{asked}");
        }
        assert_eq!(server.hear(1, two("cmd=info-getnodeattr;thrid=3;key=k;wait=TRUE;").as_bytes()), []);
        let actions = server.hear(0, two("cmd=info-putnodeattr;key=k;value=v;").as_bytes());
        let late = two("cmd=info-getnodeattr-response;thrid=3;rc=0;found=TRUE;value=v;");
        assert_eq!(actions[1], ServerAction::Answer(1, late.into_bytes()));
    }

    #[test]
    fn a_fence_opens_when_all_nodes_have_come_to_it() {
        let mut nodes = [server(0..2), server(2..4)];
        let mut parts = Vec::new();
        for task in 0..4 {
            let node = &mut nodes[task as usize / 2];
            ask(node, task, "cmd=init pmi_version=1 pmi_subversion=1\n");
            ask(node, task, &format!("cmd=put kvsname=7.0 key=k{task} value=v{task}\n"));
        }
        for task in 0..4 {
            let actions = nodes[task as usize / 2].hear(task, b"cmd=barrier_in\n");
            match actions.as_slice() {
                [] => assert!(task.is_multiple_of(2)),
                [ServerAction::Fence(part)] => parts.push(part.clone()),
                other => panic!("{other:?}"),
            }
        }
        for (node, tasks) in nodes.iter_mut().zip([[0, 1], [2, 3]]) {
            let released = node.fenced(&parts.concat());
            assert_eq!(released, tasks.map(|task| ServerAction::Answer(task, b"cmd=barrier_out rc=0\n".to_vec())));
            for key in 0..4 {
                let answer = ask(node, tasks[0], &format!("cmd=get kvsname=7.0 key=k{key}\n"));
                assert!(answer.ends_with(&format!("value=v{key}\n")), "{answer}");
            }
        }
    }

    #[test]
    fn nobody_waits_for_a_task_that_has_ended() {
        let aborted = |actions: &[ServerAction]| matches!(actions, [ServerAction::Abort(_)]);
        let mut died = server(0..2);
        ask(&mut died, 0, "cmd=init pmi_version=1 pmi_subversion=1\n");
        assert!(aborted(&died.ended(0)));
        assert_eq!(died.ended(1), [], "once is enough");

        let mut never_began = server(0..2);
        assert_eq!(never_began.ended(0), [], "a program may do without MPI");
        ask(&mut never_began, 1, "cmd=init pmi_version=1 pmi_subversion=1\n");
        assert!(aborted(&never_began.hear(1, b"cmd=barrier_in\n")));

        let mut finished = server(0..2);
        for task in 0..2 {
            ask(&mut finished, task, "cmd=init pmi_version=1 pmi_subversion=1\ncmd=finalize\n");
            assert_eq!(finished.ended(task), []);
        }
        let mut gave_up = server(0..2);
        assert!(aborted(&gave_up.hear(0, b"cmd=abort exitcode=9\n")));
        let reader = gave_up.clients[&0].reader.clone();
        gave_up.hear(0, &[b'x'; 4096]);
        assert_eq!(gave_up.clients[&0].reader, reader, "nothing is kept after the end");
    }

    #[test]
    fn what_is_known_has_a_limit() {
        let mut server = server(0..1);
        let part = vec![0; PUT_MAX];
        let fences = (0..).find(|_| server.fenced(&part).iter().any(|action| matches!(action, ServerAction::Abort(_))));
        assert_eq!(fences, Some(KNOWN_MAX / PUT_MAX));
    }

    #[test]
    fn damaged_parts_are_read_as_far_as_they_go() {
        let part = b"\x01\0a\x01\0b\x02\0c";
        assert_eq!(decode_pairs(part).collect::<Vec<_>>(), [("a".to_owned(), "b".to_owned())]);
        for cut in 0..part.len() {
            assert!(decode_pairs(&part[..cut]).count() <= 1);
        }
    }
}
