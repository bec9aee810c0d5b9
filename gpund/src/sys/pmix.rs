//! The host's PMIx library, opened at run time: the server that Open MPI's tasks speak with.
//!
//! Names, numbers and layouts are those of its headers, equal in versions 4.0 to 6.0. Only the helper process of an MPI step
//! ([`crate::step::pmi::helper`]) calls this: the library has threads of its own, and may crash.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::ptr;
use std::sync::OnceLock;

type Status = c_int;
type OpDone = Option<unsafe extern "C" fn(Status, *mut c_void)>;
type ModexDone = Option<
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
const DONE_AT_ONCE: Status = -157;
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

/// Where an [`Info`] has its value; its key stands first.
const VALUE_AT: usize = 520;

/// How many callbacks the table has room for; the library's has 28 or 29, and more in time.
const CALLBACKS: usize = 64;

/// What the tasks do. Called on the library's own thread.
pub trait Told: Send + Sync {
    /// A task has begun to take part.
    fn connected(&self, rank: u32);
    /// It has finished.
    fn finalized(&self, rank: u32);
    /// It gives up for all.
    fn aborted(&self, rank: u32, status: i32);
    /// All tasks here have come to a fence, with this. They wait for [`Fence::open`].
    fn fence(&self, data: Vec<u8>, fence: Fence);
}

/// Tasks that wait.
pub struct Fence {
    done: ModexDone,
    data: *mut c_void,
}

// SAFETY: the pointer is the library's own; it takes it back on any thread.
unsafe impl Send for Fence {}

impl Fence {
    /// Lets them go on with what the tasks of all nodes said.
    pub fn open(self, joined: Vec<u8>) {
        let Some(done) = self.done else { return };
        let joined = Box::into_raw(Box::new(joined));
        // SAFETY: the bytes live until the library calls `release`, once.
        unsafe { done(SUCCESS, (*joined).as_ptr().cast(), (*joined).len(), self.data, Some(release), joined.cast()) }
    }
}

unsafe extern "C" fn release(joined: *mut c_void) {
    // SAFETY: it is the box that `open` made, and comes back once.
    drop(unsafe { Box::from_raw(joined.cast::<Vec<u8>>()) });
}

static TOLD: OnceLock<Box<dyn Told>> = OnceLock::new();

fn rank(of: *const Proc) -> u32 {
    // SAFETY: the library passes a process that lives through the call, or null.
    unsafe { of.as_ref() }.map_or(0, |of| of.rank)
}

unsafe extern "C" fn connected(
    of: *const Proc,
    _object: *mut c_void,
    _info: *const Info,
    _infos: usize,
    _done: OpDone,
    _data: *mut c_void,
) -> Status {
    TOLD.get().inspect(|told| told.connected(rank(of)));
    DONE_AT_ONCE
}

unsafe extern "C" fn finalized(of: *const Proc, _object: *mut c_void, _done: OpDone, _data: *mut c_void) -> Status {
    TOLD.get().inspect(|told| told.finalized(rank(of)));
    DONE_AT_ONCE
}

unsafe extern "C" fn aborted(
    of: *const Proc,
    _object: *mut c_void,
    status: c_int,
    _message: *const c_char,
    _procs: *mut Proc,
    _count: usize,
    _done: OpDone,
    _data: *mut c_void,
) -> Status {
    TOLD.get().inspect(|told| told.aborted(rank(of), status));
    DONE_AT_ONCE
}

unsafe extern "C" fn fence(
    _procs: *const Proc,
    _count: usize,
    _info: *const Info,
    _infos: usize,
    data: *const c_char,
    length: usize,
    done: ModexDone,
    with: *mut c_void,
) -> Status {
    let Some(told) = TOLD.get() else { return NOT_SUPPORTED };
    let bytes = if data.is_null() {
        Vec::new()
    } else {
        // SAFETY: the library passes so many bytes, which live through the call.
        unsafe { std::slice::from_raw_parts(data.cast::<u8>(), length) }.to_vec()
    };
    told.fence(bytes, Fence { done, data: with });
    SUCCESS
}

unsafe extern "C" fn other_nodes_data(
    _of: *const Proc,
    _info: *const Info,
    _infos: usize,
    _done: ModexDone,
    _data: *mut c_void,
) -> Status {
    NOT_FOUND
}

/// The tasks that the server knows.
#[derive(Debug, Clone, Default)]
pub struct Program {
    /// Names the program. Whoever knows it may join, so it has to be hard to guess.
    pub name: String,
    /// Names of all nodes.
    pub nodes: Vec<String>,
    /// The ranks on each.
    pub ranks: Vec<Vec<u32>>,
    /// Which of the nodes this is.
    pub here: usize,
    /// The tasks' user and group.
    pub owner: (u32, u32),
}

/// How a value gets into an [`Info`].
#[derive(Clone, Copy)]
enum Load {
    /// With its key, from version 4.1.3 on.
    Info(unsafe extern "C" fn(*mut Info, *const c_char, *const c_void, u16) -> Status),
    /// Alone; earlier headers add the key by a macro.
    Value(unsafe extern "C" fn(*mut c_void, *const c_void, u16)),
}

/// The library, as far as it is used.
struct Library {
    init: unsafe extern "C" fn(*mut c_void, *const Info, usize) -> Status,
    regex: unsafe extern "C" fn(*const c_char, *mut *mut c_char) -> Status,
    ppn: unsafe extern "C" fn(*const c_char, *mut *mut c_char) -> Status,
    load: Load,
    register: unsafe extern "C" fn(*const c_char, c_int, *const Info, usize, OpDone, *mut c_void) -> Status,
    register_task: unsafe extern "C" fn(*const Proc, u32, u32, *mut c_void, OpDone, *mut c_void) -> Status,
    variables: unsafe extern "C" fn(*const Proc, *mut *mut *mut c_char) -> Status,
    finish: unsafe extern "C" fn() -> Status,
}

static LIBRARY: OnceLock<Library> = OnceLock::new();

impl Library {
    #[expect(clippy::missing_transmute_annotations, reason = "the fields say the types")]
    fn open() -> io::Result<Self> {
        /// Turns an address into a function of the type that is wanted.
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
        // SAFETY: the names end in NUL; each address is that of the function whose type the headers give to its name.
        unsafe {
            let library = libc::dlopen(c"libpmix.so.2".as_ptr(), libc::RTLD_NOW | libc::RTLD_GLOBAL);
            if library.is_null() {
                return Err(io::Error::other("there is no libpmix.so.2; install the package libpmix2"));
            }
            Ok(Self {
                init: function!(library, c"PMIx_server_init"),
                regex: function!(library, c"PMIx_generate_regex"),
                ppn: function!(library, c"PMIx_generate_ppn"),
                load: match libc::dlsym(library, c"PMIx_Info_load".as_ptr()).is_null() {
                    false => Load::Info(function!(library, c"PMIx_Info_load")),
                    true => Load::Value(function!(library, c"pmix_value_load")),
                },
                register: function!(library, c"PMIx_server_register_nspace"),
                register_task: function!(library, c"PMIx_server_register_client"),
                variables: function!(library, c"PMIx_server_setup_fork"),
                finish: function!(library, c"PMIx_server_finalize"),
            })
        }
    }

    fn info(&self, key: &CStr, value: *const c_void, kind: u16) -> io::Result<Info> {
        let mut info = Info([0; 552]);
        match self.load {
            // SAFETY: the key ends in NUL, and the value is of that kind and lives through the call, which copies it.
            Load::Info(load) => done(c"PMIx_Info_load", unsafe { load(&raw mut info, key.as_ptr(), value, kind) })?,
            Load::Value(load) => {
                info.0.iter_mut().zip(key.to_bytes()).for_each(|(to, from)| *to = *from);
                // SAFETY: the same; a `pmix_value_t` fills the rest of the bytes, and is aligned there.
                unsafe { load(info.0[VALUE_AT..].as_mut_ptr().cast(), value, kind) };
            }
        }
        Ok(info)
    }

    /// A map in the library's own form.
    fn map(
        &self,
        make: unsafe extern "C" fn(*const c_char, *mut *mut c_char) -> Status,
        key: &CStr,
        of: &str,
    ) -> io::Result<Info> {
        let of = CString::new(of)?;
        let mut made = ptr::null_mut();
        // SAFETY: the text ends in NUL; the result is a new string of the library's.
        done(c"PMIx_generate_regex", unsafe { make(of.as_ptr(), &raw mut made) })?;
        self.info(key, made.cast(), REGEX)
    }
}

fn done(what: &CStr, status: Status) -> io::Result<()> {
    if matches!(status, SUCCESS | DONE_AT_ONCE) {
        return Ok(());
    }
    Err(io::Error::other(format!("{} failed with {status}", what.to_string_lossy())))
}

fn task(name: &str, rank: u32) -> Proc {
    let mut nspace = [0; 256];
    nspace.iter_mut().zip(name.bytes().take(255)).for_each(|(to, from)| *to = from as c_char);
    Proc { nspace, rank }
}

/// Starts the server; gives the variables of each task here, by its rank.
///
/// # Errors
/// The library is missing, too old, or fails.
pub fn serve(program: &Program, told: Box<dyn Told>) -> io::Result<Vec<(u32, Vec<Vec<u8>>)>> {
    let opened = Library::open()?;
    let library = LIBRARY.get_or_init(|| opened);
    if TOLD.set(told).is_err() {
        return Err(io::Error::other("the server runs already"));
    }
    let here = program.ranks.get(program.here).map_or(&[][..], Vec::as_slice);
    let mut callbacks = [ptr::null::<c_void>(); CALLBACKS];
    callbacks[1] = finalized as *const c_void;
    callbacks[2] = aborted as *const c_void;
    callbacks[3] = fence as *const c_void;
    callbacks[4] = other_nodes_data as *const c_void;
    callbacks[27] = connected as *const c_void;
    // The library keeps the table.
    let callbacks = Box::leak(Box::new(callbacks));
    // SAFETY: the table has the callbacks in the header's places, and is longer than the library reads.
    done(c"PMIx_server_init", unsafe { (library.init)(callbacks.as_mut_ptr().cast(), ptr::null(), 0) })?;

    let size: u32 = program.ranks.iter().map(|ranks| ranks.len() as u32).sum();
    let (local, nodes) = (here.len() as u32, program.nodes.len() as u32);
    let list = |ranks: &[u32]| ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let all: Vec<String> = program.ranks.iter().map(|ranks| list(ranks)).collect();
    let peers = CString::new(list(here))?;
    let number = |key: &CStr, value: &u32| library.info(key, ptr::from_ref(value).cast(), UINT32);
    let info = [
        library.map(library.regex, c"pmix.nmap", &program.nodes.join(","))?,
        library.map(library.ppn, c"pmix.pmap", &all.join(";"))?,
        number(c"pmix.univ.size", &size)?,
        number(c"pmix.job.size", &size)?,
        number(c"pmix.max.size", &size)?,
        number(c"pmix.local.size", &local)?,
        number(c"pmix.node.size", &local)?,
        number(c"pmix.num.nodes", &nodes)?,
        library.info(c"pmix.lpeers", peers.as_ptr().cast(), STRING)?,
    ];
    let name = CString::new(program.name.as_str())?;
    // SAFETY: name and list live through the calls. Without a callback they come back when they are done.
    unsafe {
        let registered =
            (library.register)(name.as_ptr(), local as c_int, info.as_ptr(), info.len(), None, ptr::null_mut());
        done(c"PMIx_server_register_nspace", registered)?;
    }
    here.iter().map(|rank| Ok((*rank, variables(library, program, *rank)?))).collect()
}

/// Ends the server, which removes what it left in the file system.
pub fn finish() {
    if let Some(library) = LIBRARY.get() {
        // SAFETY: the server was started, by whoever opened the library.
        unsafe {
            (library.finish)();
        }
    }
}

fn variables(library: &Library, program: &Program, rank: u32) -> io::Result<Vec<Vec<u8>>> {
    let task = task(&program.name, rank);
    let (uid, gid) = program.owner;
    let mut list: *mut *mut c_char = ptr::null_mut();
    // SAFETY: the process lives through both calls. The second makes a list of new strings that ends in null, or leaves it null.
    unsafe {
        let registered = (library.register_task)(&raw const task, uid, gid, ptr::null_mut(), None, ptr::null_mut());
        done(c"PMIx_server_register_client", registered)?;
        done(c"PMIx_server_setup_fork", (library.variables)(&raw const task, &raw mut list))?;
        let mut all = Vec::new();
        while !list.is_null() && !(*list).is_null() {
            all.push(CStr::from_ptr(*list).to_bytes().to_vec());
            list = list.add(1);
        }
        Ok(all)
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
