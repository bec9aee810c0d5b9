//! Control groups, version 1 (each controller mounted apart) and version 2, as found at run time.
//!
//! A job's groups and limits are made at its start; here they are read, killed and removed.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use gpun_node::phase::Usage;

use crate::sys::{Sys, ensure_dir, ensure_dirs, gone_is_fine, raw};

/// Version 2: the group of a job's own processes, once one of its steps has a limit of memory or a container.
pub const BESIDE: &str = "beside_steps";

/// One mounted hierarchy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hierarchy {
    /// Where it is mounted.
    pub mount: PathBuf,
    /// Its controllers; empty for version 2.
    pub controllers: Vec<String>,
}

/// Has the kernel move processes between groups without waiting for every processor (`favordynmods`, an option of version 2 that holds
/// for version 1 too). Without it each move takes about 8 ms, a container needs ten of them, and no process of the machine can start
/// or end meanwhile.
///
/// # Errors
/// The kernel is older than 6.0, or does not let this process change it.
pub fn favor_moves(sys: &dyn Sys) -> io::Result<()> {
    const OPTION: &str = "favordynmods";
    let mounts = sys.read(Path::new("/proc/self/mountinfo"))?;
    let mounted = v2_options(&String::from_utf8_lossy(&mounts));
    if mounted.as_ref().is_some_and(|(_, options)| options.iter().any(|option| option == OPTION)) {
        return Ok(());
    }
    let (mount, mut options) = mounted.unzip();
    // Those that are not named again would be switched off.
    options.get_or_insert_default().push(OPTION.to_owned());
    raw::configure_cgroup2(mount.as_deref(), &options.unwrap_or_default())
}

/// Where version 2 is mounted, and the options that hold for all its mounts.
fn v2_options(mountinfo: &str) -> Option<(PathBuf, Vec<String>)> {
    mountinfo.lines().find_map(|line| {
        let (left, right) = line.split_once(" - cgroup2 ")?;
        let options = right.split(' ').nth(1)?.split(',').filter(|option| !matches!(*option, "rw" | "ro"));
        Some((PathBuf::from(unescape(left.split(' ').nth(4)?)), options.map(str::to_owned).collect()))
    })
}

/// The mounted hierarchies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cgroups {
    v1: Vec<Hierarchy>,
    v2: Option<PathBuf>,
}

impl Cgroups {
    /// Looks at this process's mounts.
    pub fn detect(sys: &dyn Sys) -> io::Result<Self> {
        let mounts = sys.read(Path::new("/proc/self/mountinfo"))?;
        Ok(Self::parse(&String::from_utf8_lossy(&mounts)))
    }

    /// Reads `/proc/PID/mountinfo`. A hierarchy mounted twice counts once, at its first place.
    pub fn parse(mountinfo: &str) -> Self {
        let mut found = Self { v1: Vec::new(), v2: None };
        for line in mountinfo.lines() {
            let Some((left, right)) = line.split_once(" - ") else { continue };
            let (Some(mount), mut right) = (left.split(' ').nth(4), right.split(' ')) else { continue };
            let mount = PathBuf::from(unescape(mount));
            match right.next() {
                Some("cgroup2") if found.v2.is_none() => found.v2 = Some(mount),
                Some("cgroup") => {
                    let options = right.nth(1).unwrap_or_default();
                    let controllers: Vec<String> = options
                        .split(',')
                        .filter(|o| !matches!(*o, "rw" | "ro" | "xattr" | "clone_children"))
                        .filter(|o| !o.starts_with("release_agent="))
                        .map(str::to_owned)
                        .collect();
                    if !found.v1.iter().any(|h| h.controllers == controllers) {
                        found.v1.push(Hierarchy { mount, controllers });
                    }
                }
                _ => {}
            }
        }
        found
    }

    /// Whether limits go through version 2: no controller is mounted the old way.
    pub fn is_v2(&self) -> bool {
        self.v2.is_some() && !self.v1.iter().any(|h| h.controllers.iter().any(|c| c == "memory" || c == "cpu"))
    }

    /// Folder of a group in every hierarchy. `group` is absolute.
    pub fn folders(&self, group: &str) -> Vec<PathBuf> {
        let mounts = self.v1.iter().map(|h| &h.mount).chain(&self.v2);
        mounts.map(|m| m.join(group.trim_start_matches('/'))).collect()
    }

    /// Folder of a group in the hierarchy that has that controller; none: not mounted.
    pub fn folder(&self, controller: &str, group: &str) -> Option<PathBuf> {
        let v1 = self.v1.iter().find(|h| h.controllers.iter().any(|c| c == controller)).map(|h| &h.mount);
        let mount = v1.or(self.v2.as_ref().filter(|_| self.is_v2()))?;
        Some(mount.join(group.trim_start_matches('/')))
    }

    /// Whether memory with swap can be limited.
    pub fn can_limit_swap(&self, sys: &dyn Sys) -> bool {
        self.is_v2()
            || self.folder("memory", "/").is_some_and(|f| sys.kind(&f.join("memory.memsw.limit_in_bytes")).is_ok())
    }

    /// Those of these controllers that the machine lacks.
    pub(crate) fn lacking(&self, sys: &dyn Sys, wanted: &[&'static str]) -> Vec<&'static str> {
        let listed = |top: &Path| sys.read(&top.join("cgroup.controllers")).unwrap_or_default();
        let has = |name: &str| match self.folder(name, "/") {
            // Version 2 freezes without a controller.
            Some(top) if self.is_v2() && name != "freezer" => {
                String::from_utf8_lossy(&listed(&top)).split_whitespace().any(|have| have == name)
            }
            other => other.is_some(),
        };
        wanted.iter().copied().filter(|name| !has(name)).collect()
    }

    /// The memory limit of a group in bytes, if that process is in the group.
    pub(crate) fn memory_limit_of(&self, sys: &dyn Sys, group: &str, pid: i32) -> Option<u64> {
        let folder = self.folder("memory", group)?;
        limit_in(sys, &folder.join(self.memory_limit_file()))
            .filter(|_| members(sys, &folder).is_some_and(|all| all.contains(&pid)))
    }

    fn memory_limit_file(&self) -> &'static str {
        if self.is_v2() { "memory.max" } else { "memory.limit_in_bytes" }
    }

    /// A group and those below it, as far as they have a memory limit, each with it in bytes.
    pub(crate) fn memory_limits(&self, sys: &dyn Sys, group: &str) -> Vec<(String, u64)> {
        let Some(folder) = self.folder("memory", group) else { return Vec::new() };
        let own = limit_in(sys, &folder.join(self.memory_limit_file())).map(|bytes| (group.to_owned(), bytes));
        let below = sys.list_dirs(&folder).unwrap_or_default().into_iter();
        own.into_iter().chain(below.flat_map(|name| self.memory_limits(sys, &format!("{group}/{name}")))).collect()
    }

    /// Changes the memory limit of a group, and with it that of memory and swap together.
    pub(crate) fn set_memory(&self, sys: &dyn Sys, group: &str, bytes: u64) -> io::Result<()> {
        let folder = self.folder("memory", group).ok_or(io::ErrorKind::NotFound)?;
        let mut files = vec![folder.join(self.memory_limit_file())];
        let with_swap = folder.join("memory.memsw.limit_in_bytes");
        // That one is never the lower of the two.
        match limit_in(sys, &with_swap) {
            Some(before) if before < bytes => files.insert(0, with_swap),
            Some(_) => files.push(with_swap),
            None => {}
        }
        files.iter().try_for_each(|file| sys.write(file, bytes.to_string().as_bytes()))
    }

    /// Removes the memory limit of a group that has no limit of memory and swap together.
    pub(crate) fn lift_memory_limit(&self, sys: &dyn Sys, group: &str) -> io::Result<()> {
        let folder = self.folder("memory", group).ok_or(io::ErrorKind::NotFound)?;
        let unlimited = if self.is_v2() { "max" } else { "-1" };
        sys.write(&folder.join(self.memory_limit_file()), unlimited.as_bytes())
    }

    /// [`Cgroups::set_memory`], once the group has given back what it had beyond that, or has had its time to.
    pub(crate) fn lower_memory(&self, sys: &dyn Sys, group: &str, bytes: u64) -> io::Result<()> {
        let stat = self.folder("memory", group).ok_or(io::ErrorKind::NotFound)?.join("memory.stat");
        let name = if self.is_v2() { "anon" } else { "total_rss" };
        let is_over = || sys.read(&stat).is_ok_and(|text| field(&String::from_utf8_lossy(&text), name) > bytes);
        (0..250).take_while(|_| is_over()).for_each(|_| sys.pause(Duration::from_millis(20)));
        self.set_memory(sys, group, bytes)
    }

    /// Takes this process out of the service that started it: a service manager that stops gpund by its group must not
    /// stop the jobs. `parent` is the node's own group. Outside a service nothing is done.
    pub fn leave_service(&self, sys: &dyn Sys, parent: &str) -> io::Result<()> {
        let own = sys.read(Path::new("/proc/self/cgroup"))?;
        let Some(mount) = self.service_mount(&String::from_utf8_lossy(&own)) else { return Ok(()) };
        let folder = mount.join(parent.trim_start_matches('/')).join("shims");
        ensure_dirs(sys, &folder)?;
        sys.write(&folder.join("cgroup.procs"), b"0")
    }

    /// The hierarchy in which the service manager keeps the group of a process, if that is a service's.
    fn service_mount(&self, proc_cgroup: &str) -> Option<&Path> {
        let mut lines = proc_cgroup.lines().filter_map(|l| l.split_once(':')?.1.split_once(':'));
        lines.find_map(|(controllers, group)| {
            let service = group.split('/').any(|part| part.ends_with(".service") || part.ends_with(".scope"));
            let mount = match controllers {
                "" => self.v2.as_ref(),
                name => self.v1.iter().find(|h| h.controllers == [name]).map(|h| &h.mount),
            };
            let managed = controllers == "name=systemd" || (controllers.is_empty() && self.is_v2());
            mount.filter(|_| service && managed).map(PathBuf::as_path)
        })
    }

    /// Limits the memory of a group below a job's.
    ///
    /// # Errors
    /// No controller of memory is mounted, or the kernel refuses.
    pub fn limit_memory(&self, sys: &dyn Sys, job: &str, group: &str, bytes: u64) -> io::Result<()> {
        let folder = self.folder("memory", group);
        let folder = folder.ok_or_else(|| io::Error::other("the kernel's controller of memory is not mounted"))?;
        if !self.is_v2() {
            return sys.write(&folder.join("memory.limit_in_bytes"), bytes.to_string().as_bytes());
        }
        self.make_room_below(sys, job)?;
        sys.write(&self.folder("memory", job).unwrap_or_default().join("cgroup.subtree_control"), b"+memory")?;
        sys.write(&folder.join("memory.max"), bytes.to_string().as_bytes())
    }

    /// Lets groups below a job's have limits. Version 2 limits no group that stands beside processes, so those of the job itself
    /// move into [`BESIDE`].
    ///
    /// # Errors
    /// The job's group is gone.
    pub(crate) fn make_room_below(&self, sys: &dyn Sys, job: &str) -> io::Result<()> {
        let Some(above) = self.folder("memory", job).filter(|_| self.is_v2()) else { return Ok(()) };
        let beside = above.join(BESIDE);
        ensure_dir(sys, &beside, 0o755, None)?;
        move_all(sys, &[above], &beside, &|_| true);
        Ok(())
    }

    /// Moves those of a job's own processes that `belongs` names into a group below the job's.
    pub(crate) fn gather(
        &self,
        sys: &dyn Sys,
        controller: &str,
        job: &str,
        group: &str,
        belongs: &dyn Fn(i32) -> bool,
    ) {
        if let (Some(above), Some(folder)) = (self.folder(controller, job), self.folder(controller, group)) {
            move_all(sys, &[above.join(BESIDE), above], &folder, belongs);
        }
    }

    /// Puts a process among those of a job, which count for no step.
    ///
    /// # Errors
    /// The group or the process is gone.
    pub fn adopt(&self, sys: &dyn Sys, job: &str, pid: u32) -> io::Result<()> {
        let mut folders = self.folders(job);
        // A job that was started directly is not in every hierarchy.
        let memory = self.folder("memory", job);
        folders.retain(|folder| Some(folder) == memory.as_ref() || sys.kind(folder).is_ok());
        folders.iter().try_for_each(|folder| {
            let beside = folder.join(BESIDE);
            let folder = if sys.kind(&beside).is_ok() { &beside } else { folder };
            sys.write(&folder.join("cgroup.procs"), pid.to_string().as_bytes())
        })
    }

    /// What a group used so far. Files that are not there count as 0.
    pub fn usage(&self, sys: &dyn Sys, group: &str) -> Usage {
        let read = |controller: &str, file: &str| {
            let text = self.folder(controller, group).and_then(|f| sys.read(&f.join(file)).ok()).unwrap_or_default();
            String::from_utf8_lossy(&text).into_owned()
        };
        if self.is_v2() {
            let cpu = read("cpu", "cpu.stat");
            return Usage {
                max_rss_kib: number(&read("memory", "memory.peak")) / 1024,
                user_us: field(&cpu, "user_usec"),
                sys_us: field(&cpu, "system_usec"),
                gpu: None,
            };
        }
        Usage {
            max_rss_kib: number(&read("memory", "memory.max_usage_in_bytes")) / 1024,
            user_us: number(&read("cpuacct", "cpuacct.usage_user")) / 1000,
            sys_us: number(&read("cpuacct", "cpuacct.usage_sys")) / 1000,
            gpu: None,
        }
    }

    /// The bytes of a group's memory that no file on a disk holds, and a dump therefore has to. Files that are not there count as 0.
    pub(crate) fn anonymous_bytes(&self, sys: &dyn Sys, group: &str) -> u64 {
        let stat = self.memory_file(sys, group, "memory.stat");
        if self.is_v2() {
            field(&stat, "anon") + field(&stat, "shmem") + number(&self.memory_file(sys, group, "memory.swap.current"))
        } else {
            field(&stat, "total_rss") + field(&stat, "total_shmem") + field(&stat, "total_swap")
        }
    }

    fn memory_file(&self, sys: &dyn Sys, group: &str, file: &str) -> String {
        let text = self.folder("memory", group).and_then(|folder| sys.read(&folder.join(file)).ok());
        String::from_utf8_lossy(&text.unwrap_or_default()).into_owned()
    }

    /// How many processes of a group the kernel killed for want of memory.
    pub fn oom_kills(&self, sys: &dyn Sys, group: &str) -> u64 {
        let file = if self.is_v2() { "memory.events" } else { "memory.oom_control" };
        field(&self.memory_file(sys, group, file), "oom_kill")
    }

    /// True if the kernel has killed a process of a group although neither that nor one below it ran out of its own memory. Version 1
    /// does not tell.
    pub(crate) fn has_outside_oom_kill(&self, sys: &dyn Sys, group: &str) -> bool {
        let events = self.memory_file(sys, group, "memory.events");
        field(&events, "oom_kill") > 0 && field(&events, "oom") == 0
    }

    /// Stops every process of a group and of those below it, or lets them go on.
    ///
    /// # Errors
    /// No freezer is mounted, or the group does not exist.
    pub fn freeze(&self, sys: &dyn Sys, group: &str, on: bool) -> io::Result<()> {
        let folder = self.folder("freezer", group);
        let folder = folder.ok_or_else(|| io::Error::other("the kernel's freezer is not mounted"))?;
        match (self.is_v2(), on) {
            (true, true) => sys.write(&folder.join("cgroup.freeze"), b"1"),
            (true, false) => sys.write(&folder.join("cgroup.freeze"), b"0"),
            (false, true) => sys.write(&folder.join("freezer.state"), b"FROZEN"),
            (false, false) => sys.write(&folder.join("freezer.state"), b"THAWED"),
        }
    }

    /// Freezes a group, and waits for up to a second until that is done: a process may be stuck.
    pub(crate) fn freeze_and_wait(&self, sys: &dyn Sys, group: &str) -> io::Result<()> {
        self.freeze(sys, group, true)?;
        (0..1000).take_while(|_| !self.is_frozen(sys, group)).for_each(|_| sys.pause(Duration::from_millis(1)));
        Ok(())
    }

    /// True once all processes of a group that is being frozen have stopped.
    pub(crate) fn is_frozen(&self, sys: &dyn Sys, group: &str) -> bool {
        let (file, line) = if self.is_v2() { ("cgroup.events", "frozen 1") } else { ("freezer.state", "FROZEN") };
        let text = self.folder("freezer", group).and_then(|folder| sys.read(&folder.join(file)).ok());
        String::from_utf8_lossy(&text.unwrap_or_default()).lines().any(|have| have == line)
    }

    /// The processes of a group and of those below it.
    pub(crate) fn processes(&self, sys: &dyn Sys, group: &str) -> Vec<i32> {
        processes(sys, self.folder("freezer", group).as_slice())
    }

    /// SIGKILL to every process of a group and of those below it, until none is left. A process that the kernel cannot
    /// end within `patience` (a hung file server) is an error that names it.
    pub fn kill(&self, sys: &dyn Sys, group: &str, patience: Duration) -> io::Result<()> {
        self.kill_while(sys, group, patience, &|| true)
    }

    /// The same, as long as the group is still the one that is meant: a job that starts again has groups of the same names.
    pub fn kill_while(
        &self,
        sys: &dyn Sys,
        group: &str,
        patience: Duration,
        is_meant: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let folders = self.folders(group);
        let frozen: Option<PathBuf> = self.folder("freezer", group).filter(|_| !self.is_v2());
        let mut waited = Duration::ZERO;
        let mut pause = Duration::from_micros(200);
        while is_meant() {
            if let Some(v2) = folders.last().filter(|_| self.v2.is_some()) {
                // One write, complete also against forks (kernel 5.14).
                let _ = sys.write(&v2.join("cgroup.kill"), b"1");
            }
            let pids = processes(sys, &folders);
            if pids.is_empty() {
                return Ok(());
            }
            if waited >= patience {
                let list: Vec<String> = pids.iter().map(i32::to_string).collect();
                return Err(io::Error::other(format!("processes do not die: {}", list.join(" "))));
            }
            // Frozen, none of them can fork while the list is worked off.
            let _ = frozen.as_ref().map(|folder| sys.write(&folder.join("freezer.state"), b"FROZEN"));
            sys.kill_all(&|| processes(sys, &folders));
            frozen.iter().for_each(|folder| thaw_all(sys, folder));
            sys.pause(pause);
            waited += pause;
            pause = (pause * 2).min(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Removes a group in which nothing is left, which is what a job's end mostly finds. False: something is, or was.
    pub fn remove_idle(&self, sys: &dyn Sys, group: &str) -> bool {
        self.folders(group).iter().all(|folder| gone_is_fine(sys.remove_dir(folder)).is_ok())
    }

    /// Removes a group and those below it from every hierarchy. It must have no process; for the moment that the kernel
    /// takes to forget the last one, it is tried again.
    pub fn remove(&self, sys: &dyn Sys, group: &str) -> io::Result<()> {
        let mut result = Ok(());
        for folder in self.folders(group) {
            for attempt in 0u32.. {
                match remove_below(sys, &folder) {
                    Err(e) if e.raw_os_error() == Some(libc::EBUSY) && attempt < 200 => {
                        sys.pause(Duration::from_millis(u64::from(attempt.min(10))));
                    }
                    other => {
                        result = result.and(other);
                        break;
                    }
                }
            }
        }
        result
    }
}

/// The limit in a file; `None` for `max`, and for version 1's number that means it.
fn limit_in(sys: &dyn Sys, file: &Path) -> Option<u64> {
    String::from_utf8_lossy(&sys.read(file).ok()?).trim().parse().ok().filter(|bytes| *bytes < 1 << 62)
}

/// Moves processes between groups, again and again until none is left: they may fork meanwhile.
fn move_all(sys: &dyn Sys, from: &[PathBuf], to: &Path, is_meant: &dyn Fn(i32) -> bool) {
    const TRIES: usize = 100;
    for _ in 0..TRIES {
        let pids = from.iter().filter_map(|folder| members(sys, folder)).flatten();
        let pids: Vec<i32> = pids.filter(|pid| is_meant(*pid)).collect();
        if pids.is_empty() {
            break;
        }
        // One that has ended meanwhile is no obstacle.
        pids.iter().for_each(|pid| drop(sys.write(&to.join("cgroup.procs"), pid.to_string().as_bytes())));
    }
}

/// The processes of one group; `None`: there is no such group.
fn members(sys: &dyn Sys, folder: &Path) -> Option<Vec<i32>> {
    let text = sys.read(&folder.join("cgroup.procs")).ok()?;
    Some(String::from_utf8_lossy(&text).lines().filter_map(|l| l.parse().ok()).filter(|&p| p > 0).collect())
}

/// The processes of these groups and of those below them, each once.
fn processes(sys: &dyn Sys, folders: &[PathBuf]) -> Vec<i32> {
    let mut pids = Vec::new();
    for folder in folders {
        collect(sys, folder, &mut pids);
    }
    pids.sort_unstable();
    pids.dedup();
    pids
}

/// Version 1: a process does not die while its own group or any above is frozen.
fn thaw_all(sys: &dyn Sys, folder: &Path) {
    let _ = sys.write(&folder.join("freezer.state"), b"THAWED");
    children(sys, folder).into_iter().for_each(|child| thaw_all(sys, &child));
}

fn collect(sys: &dyn Sys, folder: &Path, pids: &mut Vec<i32>) {
    let Some(own) = members(sys, folder) else { return };
    pids.extend(own);
    for child in children(sys, folder) {
        collect(sys, &child, pids);
    }
}

fn children(sys: &dyn Sys, folder: &Path) -> Vec<PathBuf> {
    sys.list_dirs(folder).unwrap_or_default().into_iter().map(|n| folder.join(n)).collect()
}

fn remove_below(sys: &dyn Sys, folder: &Path) -> io::Result<()> {
    match gone_is_fine(sys.remove_dir(folder)) {
        // Only a group with groups in it needs the walk.
        Err(e) if e.raw_os_error() == Some(libc::EBUSY) || e.raw_os_error() == Some(libc::ENOTEMPTY) => {
            for child in children(sys, folder) {
                remove_below(sys, &child)?;
            }
            gone_is_fine(sys.remove_dir(folder))
        }
        other => other,
    }
}

/// The first number in a text; 0: none.
fn number(text: &str) -> u64 {
    text.trim().parse().unwrap_or(0)
}

/// The number after a name in a flat keyed file; 0: none.
fn field(text: &str, name: &str) -> u64 {
    let value = text.lines().filter_map(|l| l.split_once(' ')).find(|(key, _)| *key == name);
    value.map_or(0, |(_, value)| number(value))
}

/// Undoes the octal escapes of mountinfo: `\040` is a blank.
pub fn unescape(text: &str) -> String {
    let mut out = Vec::new();
    let mut rest = text.as_bytes();
    while let Some((&first, after)) = rest.split_first() {
        let code = (first == b'\\').then(|| after.get(..3)).flatten();
        let byte = code.and_then(|c| std::str::from_utf8(c).ok()).and_then(|c| u8::from_str_radix(c, 8).ok());
        out.push(byte.unwrap_or(first));
        rest = if byte.is_some() { &after[3..] } else { after };
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::record::Record;

    /// Only ends a hang.
    const HANG: Duration = Duration::from_secs(120);

    const V1: &str = "30 25 0:26 / /sys/fs/cgroup rw - tmpfs tmpfs rw\n\
        31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
        32 30 0:28 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
        33 30 0:28 / /somewhere/else rw - cgroup cgroup rw,memory\n\
        34 30 0:29 / /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer\n\
        35 30 0:30 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,release_agent=/x,name=systemd\n\
        36 30 0:31 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
    const V2: &str = "30 25 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    #[test]
    fn the_options_of_version_2_are_found() {
        let rows = [
            (V1, Some(("/sys/fs/cgroup/unified", &[][..]))),
            (V2, Some(("/sys/fs/cgroup", &["nsdelegate"][..]))),
            ("30 25 0:26 / /a\\040b ro - cgroup2 none ro,favordynmods,x\n", Some(("/a b", &["favordynmods", "x"][..]))),
            ("31 30 0:27 / /c rw - cgroup cgroup rw,cpu\n", None),
        ];
        for (text, right) in rows {
            let right =
                right.map(|(at, options)| (PathBuf::from(at), options.iter().map(|o| (*o).to_owned()).collect()));
            assert_eq!(v2_options(text), right, "{text}");
        }
    }

    #[test]
    fn the_layout_is_found() {
        let rows: [(&str, bool, &[&str], Option<&str>); 4] = [
            (V1, false, &["/cpu,cpuacct", "/memory", "/freezer", "/systemd", "/unified"], Some("/memory")),
            (V2, true, &[""], Some("")),
            ("", false, &[], None),
            ("30 25 0:26 / /x rw cgroup2\nrubbish - \n - cgroup\n", false, &[], None),
        ];
        for (text, v2, mounts, memory) in rows {
            let found = Cgroups::parse(text);
            let at = |m: &&str| PathBuf::from(format!("/sys/fs/cgroup{m}/n1/job_7"));
            assert_eq!(found.is_v2(), v2, "{text}");
            assert_eq!(found.folders("/n1/job_7"), mounts.iter().map(at).collect::<Vec<_>>());
            assert_eq!(found.folder("memory", "/n1/job_7"), memory.as_ref().map(at));
        }
        let blank = Cgroups::parse("30 25 0:26 / /a\\040b rw - cgroup2 none rw\n");
        assert_eq!(blank.folders("/x"), [PathBuf::from("/a b/x")]);
    }

    #[test]
    fn usage_and_oom_are_read_in_both_versions() {
        let v1 = Record::with(&[
            ("/sys/fs/cgroup/memory/j/memory.max_usage_in_bytes", "2097152\n"),
            ("/sys/fs/cgroup/cpu,cpuacct/j/cpuacct.usage_user", "1500000\n"),
            ("/sys/fs/cgroup/cpu,cpuacct/j/cpuacct.usage_sys", "999\n"),
            ("/sys/fs/cgroup/memory/j/memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"),
        ]);
        let v2 = Record::with(&[
            ("/sys/fs/cgroup/j/memory.peak", "2097152\n"),
            ("/sys/fs/cgroup/j/cpu.stat", "usage_usec 1510\nuser_usec 1500\nsystem_usec 0\nnr_periods 0\n"),
            ("/sys/fs/cgroup/j/memory.events", "low 0\nhigh 0\nmax 9\noom 4\noom_kill 3\noom_group_kill 0\n"),
        ]);
        let full = Usage { max_rss_kib: 2048, user_us: 1500, sys_us: 0, gpu: None };
        let none = Record::default();
        let rows = [
            (V1, &v1, full, 3),
            (V2, &v2, full, 3),
            (V1, &none, Usage::default(), 0),
            (V2, &none, Usage::default(), 0),
        ];
        for (text, sys, usage, kills) in rows {
            let cgroups = Cgroups::parse(text);
            assert_eq!(cgroups.usage(sys, "/j"), usage);
            assert_eq!(cgroups.oom_kills(sys, "/j"), kills);
        }
    }

    #[test]
    fn all_are_frozen_killed_and_thawed_in_version_1() {
        let sys = Record::with(&[
            ("/sys/fs/cgroup/memory/j/cgroup.procs", "11\n12\n"),
            ("/sys/fs/cgroup/memory/j/step_0/cgroup.procs", "13\n"),
            ("/sys/fs/cgroup/freezer/j/cgroup.procs", "11\n"),
        ]);
        Cgroups::parse(V1).kill(&sys, "/j", HANG).unwrap();
        let mut acts = sys.acts.borrow().clone();
        acts.retain(|a| !a.contains("cgroup.kill"));
        let freezer = "write /sys/fs/cgroup/freezer/j/freezer.state";
        let expected = [format!("{freezer} FROZEN"), "kill -9 11".into(), "kill -9 12".into(), "kill -9 13".into()];
        assert_eq!(acts[..4], expected);
        assert_eq!(acts[4], format!("{freezer} THAWED"));
    }

    #[test]
    fn all_are_stopped_in_both_versions() {
        let rows = [
            (V1, true, "write /sys/fs/cgroup/freezer/j/freezer.state FROZEN"),
            (V1, false, "write /sys/fs/cgroup/freezer/j/freezer.state THAWED"),
            (V2, true, "write /sys/fs/cgroup/j/cgroup.freeze 1"),
            (V2, false, "write /sys/fs/cgroup/j/cgroup.freeze 0"),
        ];
        for (mounts, on, want) in rows {
            let sys = Record::with(&[
                ("/sys/fs/cgroup/freezer/j/freezer.state", "THAWED\n"),
                ("/sys/fs/cgroup/j/cgroup.freeze", "0\n"),
            ]);
            Cgroups::parse(mounts).freeze(&sys, "/j", on).unwrap();
            assert_eq!(*sys.acts.borrow(), [want]);
        }
        assert!(Cgroups::parse("").freeze(&Record::default(), "/j", true).is_err());
    }

    #[test]
    fn a_steps_memory_is_limited_beside_the_jobs_processes() {
        let sys = Record::with(&[("/sys/fs/cgroup/j/cgroup.procs", "11\n"), ("/sys/fs/cgroup/j/step_0/x", "")]);
        Cgroups::parse(V2).limit_memory(&sys, "/j", "/j/step_0", 4096).unwrap();
        let mut acts = sys.acts.borrow().clone();
        // Nothing moves in a record, so it is tried again and again.
        acts.dedup();
        assert_eq!(
            acts,
            [
                "mkdir /sys/fs/cgroup/j/beside_steps 755",
                "write /sys/fs/cgroup/j/beside_steps/cgroup.procs 11",
                "write /sys/fs/cgroup/j/cgroup.subtree_control +memory",
                "write /sys/fs/cgroup/j/step_0/memory.max 4096",
            ]
        );
        let sys = Record::with(&[("/sys/fs/cgroup/j/beside_steps/cgroup.procs", "")]);
        Cgroups::parse(V2).adopt(&sys, "/j", 12).unwrap();
        assert_eq!(*sys.acts.borrow(), ["write /sys/fs/cgroup/j/beside_steps/cgroup.procs 12"]);
        let sys = Record::default();
        Cgroups::parse(V1).limit_memory(&sys, "/j", "/j/step_0", 4096).unwrap();
        assert_eq!(*sys.acts.borrow(), ["write /sys/fs/cgroup/memory/j/step_0/memory.limit_in_bytes 4096"]);
    }

    #[test]
    fn what_does_not_die_is_named() {
        let stubborn = Record::with(&[("/sys/fs/cgroup/j/cgroup.procs", "11\n")]);
        *stubborn.fail.borrow_mut() = Some(("kill -9".into(), libc::EPERM));
        let error = Cgroups::parse(V2).kill(&stubborn, "/j", Duration::from_millis(5)).unwrap_err();
        assert_eq!(error.to_string(), "processes do not die: 11");
        assert!(stubborn.acts.borrow().contains(&"write /sys/fs/cgroup/j/cgroup.kill 1".to_owned()));
    }

    #[test]
    fn groups_are_removed_from_the_inside_out() {
        let sys = Record::with(&[("/sys/fs/cgroup/j/step_0/cgroup.procs", ""), ("/sys/fs/cgroup/j/cgroup.procs", "")]);
        // A group with groups in it is busy.
        *sys.fail.borrow_mut() = Some(("rmdir /sys/fs/cgroup/j".into(), libc::EBUSY));
        assert!(Cgroups::parse(V2).remove(&sys, "/j").is_err(), "everything is busy");
        *sys.fail.borrow_mut() = None;
        Cgroups::parse(V2).remove(&sys, "/j").unwrap();
        assert_eq!(sys.acts.borrow().last().unwrap(), "rmdir /sys/fs/cgroup/j");
        Cgroups::parse(V2).remove(&sys, "/j").unwrap();
    }

    #[test]
    fn a_service_is_left_and_nothing_else() {
        let rows = [
            (V2, "0::/system.slice/gpund.service\n", Some("/sys/fs/cgroup")),
            (V2, "0::/user.slice/session-1.scope\n", Some("/sys/fs/cgroup")),
            (V2, "0::/\n", None),
            (
                V1,
                "4:memory:/system.slice/gpund.service\n1:name=systemd:/system.slice/gpund.service\n0::/\n",
                Some("/sys/fs/cgroup/systemd"),
            ),
            (V1, "4:memory:/a\n1:name=systemd:/\n0::/\n", None),
            (V1, "rubbish", None),
        ];
        for (mounts, own, expected) in rows {
            assert_eq!(Cgroups::parse(mounts).service_mount(own), expected.map(Path::new), "{own}");
        }
        let sys = Record::with(&[("/proc/self/cgroup", "0::/system.slice/gpund.service\n"), ("/sys/fs/cgroup/x", "")]);
        Cgroups::parse(V2).leave_service(&sys, "/n1").unwrap();
        let expected = ["mkdir /sys/fs/cgroup/n1/shims 755", "write /sys/fs/cgroup/n1/shims/cgroup.procs 0"];
        assert_eq!(*sys.acts.borrow(), expected);
    }
}
