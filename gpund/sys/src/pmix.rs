//! Runs the PMIx server that Open MPI's tasks talk to, using the host's libpmix, which is loaded at run time.
//!
//! Numbers and layouts are those of the library's headers, and are the same in versions 4.0 to 6.0. The library has
//! threads of its own and may crash, so only the helper process of an MPI step (`gpund::step::pmi::helper`) calls
//! this module.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::ptr;
use std::sync::OnceLock;

use gpun_host::distribution::{Distribution, Package};

type Status = c_int;
type OpCallback = Option<unsafe extern "C" fn(Status, *mut c_void)>;
type ModexCallback = Option<
    unsafe extern "C" fn(
        Status,
        *const c_char,
        usize,
        *mut c_void,
        Option<unsafe extern "C" fn(*mut c_void)>,
        *mut c_void,
    ),
>;

const SUCCESS: Status = 0;
const NOT_FOUND: Status = -46;
const NOT_SUPPORTED: Status = -47;
/// The operation is complete, and no callback follows.
const OPERATION_SUCCEEDED: Status = -157;

// The library's codes for the types of values.
const STRING: u16 = 3;
const UINT32: u16 = 14;
const REGEX: u16 = 49;

/// `pmix_proc_t`.
#[repr(C)]
struct Proc {
    nspace: [c_char; 256],
    rank: u32,
}

/// `pmix_info_t`.
#[repr(C, align(8))]
struct Info([u8; 552]);

/// The offset of the value in an [`Info`]. The key is at offset 0.
const INFO_VALUE_OFFSET: usize = 520;

/// The size of the table of callbacks. The library's has 28 or 29 entries, and later versions add more.
const CALLBACK_SLOTS: usize = 64;

/// Receives the events of this node's tasks. The methods are called on the library's own thread.
pub trait TaskEvents: Send + Sync {
    /// Reports that a task has connected to the server.
    fn connected(&self, rank: u32);
    /// Reports that a task has finished with PMIx.
    fn finalized(&self, rank: u32);
    /// Reports that a task asks to abort the whole program.
    fn aborted(&self, rank: u32, status: i32);
    /// Reports that all tasks on this node have reached a fence and contributed `data`. They wait for [`Fence::open`].
    fn fence(&self, data: Vec<u8>, fence: Fence);
}

/// A barrier at which this node's tasks are waiting.
pub struct Fence {
    callback: ModexCallback,
    /// The library's argument for `callback`.
    context: *mut c_void,
}

// SAFETY: the pointer belongs to the library, which accepts it back on any thread.
unsafe impl Send for Fence {}

impl Fence {
    /// Lets the tasks continue. `joined` holds the data that the tasks of all nodes have contributed.
    pub fn open(self, joined: Vec<u8>) {
        let Some(callback) = self.callback else { return };
        let joined = Box::into_raw(Box::new(joined));
        // SAFETY: the bytes live until the library calls `release_joined`, which it does once.
        unsafe {
            let bytes = (*joined).as_ptr().cast();
            callback(SUCCESS, bytes, (*joined).len(), self.context, Some(release_joined), joined.cast());
        }
    }
}

unsafe extern "C" fn release_joined(joined: *mut c_void) {
    // SAFETY: this is the box that `Fence::open` made, and the library returns it only once.
    drop(unsafe { Box::from_raw(joined.cast::<Vec<u8>>()) });
}

static EVENTS: OnceLock<Box<dyn TaskEvents>> = OnceLock::new();

fn rank_of(task: *const Proc) -> u32 {
    // SAFETY: the library passes a process that lives through the call, or null.
    unsafe { task.as_ref() }.map_or(0, |task| task.rank)
}

unsafe extern "C" fn on_connected(
    task: *const Proc,
    _object: *mut c_void,
    _info: *const Info,
    _infos: usize,
    _done: OpCallback,
    _data: *mut c_void,
) -> Status {
    if let Some(events) = EVENTS.get() {
        events.connected(rank_of(task));
    }
    OPERATION_SUCCEEDED
}

unsafe extern "C" fn on_finalized(
    task: *const Proc,
    _object: *mut c_void,
    _done: OpCallback,
    _data: *mut c_void,
) -> Status {
    if let Some(events) = EVENTS.get() {
        events.finalized(rank_of(task));
    }
    OPERATION_SUCCEEDED
}

unsafe extern "C" fn on_aborted(
    task: *const Proc,
    _object: *mut c_void,
    status: c_int,
    _message: *const c_char,
    _procs: *mut Proc,
    _count: usize,
    _done: OpCallback,
    _data: *mut c_void,
) -> Status {
    if let Some(events) = EVENTS.get() {
        events.aborted(rank_of(task), status);
    }
    OPERATION_SUCCEEDED
}

unsafe extern "C" fn on_fence(
    _procs: *const Proc,
    _count: usize,
    _info: *const Info,
    _infos: usize,
    data: *const c_char,
    length: usize,
    callback: ModexCallback,
    context: *mut c_void,
) -> Status {
    let Some(events) = EVENTS.get() else { return NOT_SUPPORTED };
    let bytes = if data.is_null() {
        Vec::new()
    } else {
        // SAFETY: the library passes `length` bytes, which live through the call.
        unsafe { std::slice::from_raw_parts(data.cast::<u8>(), length) }.to_vec()
    };
    events.fence(bytes, Fence { callback, context });
    SUCCESS
}

/// Answers a request for the data of a task on another node. Such data is exchanged only at fences.
unsafe extern "C" fn on_direct_modex(
    _task: *const Proc,
    _info: *const Info,
    _infos: usize,
    _done: ModexCallback,
    _data: *mut c_void,
) -> Status {
    NOT_FOUND
}

/// The tasks of an MPI program on all its nodes.
#[derive(Debug, Clone, Default)]
pub struct MpiProgram {
    /// The PMIx namespace. Whoever knows it may join the program, so it must be hard to guess.
    pub name: String,
    /// The names of all nodes.
    pub nodes: Vec<String>,
    /// The ranks on each node, in the order of `nodes`.
    pub ranks: Vec<Vec<u32>>,
    /// This node's index in `nodes`.
    pub here: usize,
    /// The tasks' uid and gid.
    pub owner: (u32, u32),
}

/// The library's function that fills an [`Info`].
#[derive(Clone, Copy)]
enum InfoLoader {
    /// Sets the key and the value. Exists since version 4.1.3.
    Info(unsafe extern "C" fn(*mut Info, *const c_char, *const c_void, u16) -> Status),
    /// Sets only the value. Earlier headers set the key with a macro.
    Value(unsafe extern "C" fn(*mut c_void, *const c_void, u16)),
}

/// Converts a list of nodes or of ranks into the library's compact form.
type MapGenerator = unsafe extern "C" fn(*const c_char, *mut *mut c_char) -> Status;

/// The functions of libpmix that this module calls.
struct Library {
    server_init: unsafe extern "C" fn(*mut c_void, *const Info, usize) -> Status,
    generate_regex: MapGenerator,
    generate_ppn: MapGenerator,
    info_loader: InfoLoader,
    register_nspace: unsafe extern "C" fn(*const c_char, c_int, *const Info, usize, OpCallback, *mut c_void) -> Status,
    register_client: unsafe extern "C" fn(*const Proc, u32, u32, *mut c_void, OpCallback, *mut c_void) -> Status,
    setup_fork: unsafe extern "C" fn(*const Proc, *mut *mut *mut c_char) -> Status,
    server_finalize: unsafe extern "C" fn() -> Status,
}

static LIBRARY: OnceLock<Library> = OnceLock::new();

impl Library {
    #[expect(clippy::missing_transmute_annotations, reason = "the fields say the types")]
    fn open() -> io::Result<Self> {
        /// Looks up a function, and casts it to the type that the context requires.
        macro_rules! function {
            ($library:ident, $name:literal) => {{
                let address = libc::dlsym($library, $name.as_ptr());
                if address.is_null() {
                    let name = $name.to_string_lossy();
                    return Err(io::Error::other(format!("libpmix.so.2 has no {name}: it is older than version 4")));
                }
                std::mem::transmute::<*mut c_void, _>(address)
            }};
        }
        // SAFETY: the names end in NUL; each address is that of the function that the headers declare with that type.
        unsafe {
            let library = libc::dlopen(c"libpmix.so.2".as_ptr(), libc::RTLD_NOW | libc::RTLD_GLOBAL);
            if library.is_null() {
                let advice = Distribution::current().install_advice(&[Package::PMIX]);
                return Err(io::Error::other(format!("there is no libpmix.so.2; on this node, {advice}")));
            }
            Ok(Self {
                server_init: function!(library, c"PMIx_server_init"),
                generate_regex: function!(library, c"PMIx_generate_regex"),
                generate_ppn: function!(library, c"PMIx_generate_ppn"),
                info_loader: if libc::dlsym(library, c"PMIx_Info_load".as_ptr()).is_null() {
                    InfoLoader::Value(function!(library, c"pmix_value_load"))
                } else {
                    InfoLoader::Info(function!(library, c"PMIx_Info_load"))
                },
                register_nspace: function!(library, c"PMIx_server_register_nspace"),
                register_client: function!(library, c"PMIx_server_register_client"),
                setup_fork: function!(library, c"PMIx_server_setup_fork"),
                server_finalize: function!(library, c"PMIx_server_finalize"),
            })
        }
    }

    /// Makes an [`Info`]. `value` must point to a value of the type `kind`.
    fn make_info(&self, key: &CStr, value: *const c_void, kind: u16) -> io::Result<Info> {
        let mut info = Info([0; 552]);
        match self.info_loader {
            InfoLoader::Info(load) => {
                // SAFETY: the key ends in NUL. The value has that type and lives through the call, which copies it.
                check(c"PMIx_Info_load", unsafe { load(&raw mut info, key.as_ptr(), value, kind) })?;
            }
            InfoLoader::Value(load) => {
                for (slot, byte) in info.0.iter_mut().zip(key.to_bytes()) {
                    *slot = *byte;
                }
                // SAFETY: the value is valid as above. A `pmix_value_t` fills the remaining bytes, and is aligned
                // there.
                unsafe { load(info.0[INFO_VALUE_OFFSET..].as_mut_ptr().cast(), value, kind) };
            }
        }
        Ok(info)
    }

    fn number_info(&self, key: &CStr, value: u32) -> io::Result<Info> {
        self.make_info(key, ptr::from_ref(&value).cast(), UINT32)
    }

    /// Makes an [`Info`] that holds `list` in the compact form that `generate` returns.
    fn map_info(&self, generate: MapGenerator, key: &CStr, list: &str) -> io::Result<Info> {
        let list = CString::new(list)?;
        let mut map = ptr::null_mut();
        // SAFETY: the text ends in NUL; the result is a new string of the library's.
        check(c"PMIx_generate_regex", unsafe { generate(list.as_ptr(), &raw mut map) })?;
        self.make_info(key, map.cast(), REGEX)
    }

    fn start_server(&self) -> io::Result<()> {
        // The indices are the positions in `pmix_server_module_t`.
        let mut callbacks = [ptr::null::<c_void>(); CALLBACK_SLOTS];
        callbacks[1] = on_finalized as *const c_void;
        callbacks[2] = on_aborted as *const c_void;
        callbacks[3] = on_fence as *const c_void;
        callbacks[4] = on_direct_modex as *const c_void;
        callbacks[27] = on_connected as *const c_void;
        // The library keeps the table.
        let callbacks = Box::leak(Box::new(callbacks));
        // SAFETY: the table has the callbacks at the header's positions, and is longer than the library reads.
        check(c"PMIx_server_init", unsafe { (self.server_init)(callbacks.as_mut_ptr().cast(), ptr::null(), 0) })
    }

    /// Tells the server how the program's tasks are spread over its nodes.
    fn register_program(&self, program: &MpiProgram, local_ranks: &[u32]) -> io::Result<()> {
        let task_count: u32 = program.ranks.iter().map(|ranks| ranks.len() as u32).sum();
        let local_count = local_ranks.len() as u32;
        let ranks_by_node: Vec<String> = program.ranks.iter().map(|ranks| join_ranks(ranks)).collect();
        let local_peers = CString::new(join_ranks(local_ranks))?;
        let info = [
            self.map_info(self.generate_regex, c"pmix.nmap", &program.nodes.join(","))?,
            self.map_info(self.generate_ppn, c"pmix.pmap", &ranks_by_node.join(";"))?,
            self.number_info(c"pmix.univ.size", task_count)?,
            self.number_info(c"pmix.job.size", task_count)?,
            self.number_info(c"pmix.max.size", task_count)?,
            self.number_info(c"pmix.local.size", local_count)?,
            self.number_info(c"pmix.node.size", local_count)?,
            self.number_info(c"pmix.num.nodes", program.nodes.len() as u32)?,
            self.make_info(c"pmix.lpeers", local_peers.as_ptr().cast(), STRING)?,
        ];
        let name = CString::new(program.name.as_str())?;
        // SAFETY: the name and the list live through the call, which blocks until it is done because it has no
        // callback.
        let status = unsafe {
            (self.register_nspace)(
                name.as_ptr(),
                local_count as c_int,
                info.as_ptr(),
                info.len(),
                None,
                ptr::null_mut(),
            )
        };
        check(c"PMIx_server_register_nspace", status)
    }

    /// Allows a task to connect, and returns the environment variables that it needs for that.
    fn register_task(&self, program: &MpiProgram, rank: u32) -> io::Result<Vec<Vec<u8>>> {
        let task = task(&program.name, rank);
        let (uid, gid) = program.owner;
        let mut list: *mut *mut c_char = ptr::null_mut();
        // SAFETY: `task` lives through both calls. The second leaves `list` null, or sets it to an array of new strings
        // that ends in null.
        unsafe {
            let status = (self.register_client)(&raw const task, uid, gid, ptr::null_mut(), None, ptr::null_mut());
            check(c"PMIx_server_register_client", status)?;
            check(c"PMIx_server_setup_fork", (self.setup_fork)(&raw const task, &raw mut list))?;
            let mut variables = Vec::new();
            while !list.is_null() && !(*list).is_null() {
                variables.push(CStr::from_ptr(*list).to_bytes().to_vec());
                list = list.add(1);
            }
            Ok(variables)
        }
    }
}

fn check(function: &CStr, status: Status) -> io::Result<()> {
    if matches!(status, SUCCESS | OPERATION_SUCCEEDED) {
        return Ok(());
    }
    Err(io::Error::other(format!("{} failed with {status}", function.to_string_lossy())))
}

fn join_ranks(ranks: &[u32]) -> String {
    ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(",")
}

/// Returns the library's name for a task. A namespace of more than 255 bytes is cut.
fn task(namespace: &str, rank: u32) -> Proc {
    let mut nspace = [0; 256];
    for (slot, byte) in nspace.iter_mut().zip(namespace.bytes().take(255)) {
        *slot = byte as c_char;
    }
    Proc { nspace, rank }
}

/// Starts the server, which a process can do only once. Returns the rank and the environment variables of each task on
/// this node.
pub fn serve(program: &MpiProgram, events: Box<dyn TaskEvents>) -> io::Result<Vec<(u32, Vec<Vec<u8>>)>> {
    let opened = Library::open()?;
    let library = LIBRARY.get_or_init(|| opened);
    if EVENTS.set(events).is_err() {
        return Err(io::Error::other("the PMIx server is already running"));
    }
    let local_ranks = program.ranks.get(program.here).map_or(&[][..], Vec::as_slice);
    library.start_server()?;
    library.register_program(program, local_ranks)?;
    local_ranks.iter().map(|&rank| Ok((rank, library.register_task(program, rank)?))).collect()
}

/// Stops the server, which then removes its files.
pub fn finish() {
    if let Some(library) = LIBRARY.get() {
        // SAFETY: only `serve` opens the library, and it starts the server.
        unsafe {
            (library.server_finalize)();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_are_the_headers() {
        assert_eq!((size_of::<Proc>(), size_of::<Info>()), (260, 552));
        let one = task("gpunion.7", 3);
        assert_eq!((one.nspace[0] as u8, one.nspace[9], one.rank), (b'g', 0, 3));
        assert_eq!(task(&"x".repeat(300), 0).nspace[255], 0);
    }
}
