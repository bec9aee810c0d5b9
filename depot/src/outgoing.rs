//! Decides which files of a user's folder are sent to a job. The first row that applies to a path decides:
//!
//! | path | outcome |
//! | --- | --- |
//! | `.git`, `.ssh`, gpunion's own folders | stays |
//! | a data folder of the job | is sent empty, for the data to be mounted on |
//! | a link to the job's data, or a folder on the way to one or to a data folder | is sent |
//! | matched by a `.gpunignore` | as that line says |
//! | `.gpun-training/NUMBER/`, a job's saved training | stays |
//! | a built part of a Python package, if the job brings an environment | is sent |
//! | matched by git's rules | as that line says, unless git tracks it or an earlier job has returned it |
//! | `.env` files, `slurm-*.out`, `__pycache__`, environments | stays |
//! | any other | is sent |
//!
//! As in git, a line with `!` does not reach into a folder that is ignored. Most folders that git ignores are sent empty,
//! because scripts write there.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    fmt, fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use gpun_proto::pb::{FileEntry, FileList, file_entry::Kind};

use crate::{
    error::with_path,
    folder::{OpenFolder, ScannedEntry, any_below, unix_time_s},
    git_index,
    ignore_rules::{IgnoreMatch, IgnoreRules, repository_top},
    list, program_state,
    training::is_state_of_a_job,
    walk::{IGNORE_FILE, is_protected},
};

/// An ignored folder with more entries than this is sent without its subfolders.
const IGNORED_ENTRIES_MAX: usize = 1000;

/// The most subfolders of ignored folders that are sent, for a whole workspace.
const IGNORED_SUBFOLDERS_MAX: usize = 100;

/// A user's folder, divided into what is sent and what stays. The contents of files are not read yet.
///
/// In the paths for users, a folder's ends with a slash.
#[derive(Debug, Default)]
pub struct OutgoingFiles {
    pub list: FileList,
    /// The outermost paths that stay.
    pub left_behind: Vec<(PathBuf, StayReason)>,
    /// The outermost paths that git ignores and a `.gpunignore` sends.
    pub sent_despite_git: Vec<PathBuf>,
    /// The Python and conda environments among the paths that stay, except for the job's data folders.
    pub environments: Vec<PathBuf>,
    /// The outermost paths that git's rules match, and of which files are sent for this reason.
    pub exempted: BTreeSet<(PathBuf, Exemption)>,
    /// The paths in `list` of the files and links that are sent only because an earlier job has returned them.
    pub earlier_results: HashSet<Vec<u8>>,
    /// For each outermost path that git ignores, the first path in it that stays and looks like a program's own state.
    pub state_left_behind: BTreeMap<PathBuf, PathBuf>,
    /// A line for each repository of which it is not known what git tracks.
    pub git_problems: Vec<String>,
}

impl OutgoingFiles {
    /// Returns the list without [`Self::earlier_results`], which may stay if the quota has no room for them.
    pub fn required(&self) -> FileList {
        let entries = self.list.entries.iter().filter(|entry| !self.earlier_results.contains(&entry.path));
        FileList { entries: entries.cloned().collect() }
    }
}

/// Why git's rules do not hold a path back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    Tracked,
    Returned,
}

/// Why a path is not sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StayReason {
    /// A line of an ignore file. The file's path is relative if it is in the workspace.
    Rule {
        file: PathBuf,
        line: String,
    },
    /// `.git`, `.ssh` or a folder of gpunion's.
    Protected,
    Secrets,
    Environment,
    /// `__pycache__`, or the output of an earlier job.
    Generated,
    /// A data folder of the job, which travels by itself.
    Data,
    /// A socket, a pipe or a device.
    Special,
    /// The saved training of a job.
    Training,
}

impl fmt::Display for StayReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rule { file, line } => write!(formatter, "`{line}` in {}", file.display()),
            Self::Protected => formatter.write_str("it is never sent"),
            Self::Secrets => formatter.write_str("it may hold secrets"),
            Self::Environment => formatter.write_str("it is a Python or conda environment"),
            Self::Generated => formatter.write_str("it is a cache, or a job's output"),
            Self::Data => formatter.write_str("it is sent as data"),
            Self::Special => formatter.write_str("it is a socket, a pipe or a device"),
            Self::Training => formatter.write_str("it is the saved training of a job"),
        }
    }
}

/// What the rules say of a path. A folder that is entered passes it on to its contents.
#[derive(Default, Clone)]
enum Verdict {
    #[default]
    Sent,
    /// The path stays unless it has an [`Exemption`]. `outermost` is the path that git's rule has matched.
    IgnoredByGit {
        rule: StayReason,
        outermost: PathBuf,
    },
    Stays(StayReason),
}

/// A folder that is still to be scanned.
#[derive(Default)]
struct PendingFolder {
    path: Vec<u8>,
    own_rules: IgnoreRules,
    git_rules: IgnoreRules,
    verdict: Verdict,
}

struct OutgoingScan<'a> {
    root: PathBuf,
    top: OpenFolder,
    /// This set and the next also have the folders above their paths.
    returned: HashSet<&'a [u8]>,
    tracked: HashSet<Vec<u8>>,
    /// The job's data folders, by their paths without links.
    data: Vec<PathBuf>,
    has_environment: bool,
    ignored_subfolders_left: usize,
    now_s: i64,
    has_ignored_paths: bool,
    found: OutgoingFiles,
    pending: Vec<PendingFolder>,
}

/// Scans a workspace. `returned` lists what [earlier jobs have returned](crate::returned) to it.
pub fn scan(root: &Path, returned: &FileList) -> io::Result<OutgoingFiles> {
    scan_with_data(root, returned, &[])
}

/// Like [`scan`], for a job with these data folders. One that does not exist here is passed over.
pub fn scan_with_data(root: &Path, returned: &FileList, data: &[PathBuf]) -> io::Result<OutgoingFiles> {
    let root = root.canonicalize().map_err(with_path(root))?;
    let mut scan = OutgoingScan {
        top: OpenFolder::open(&root)?,
        returned: returned.entries.iter().map(|entry| entry.path.as_slice()).collect(),
        tracked: HashSet::new(),
        data: data.iter().filter_map(|folder| folder.canonicalize().ok()).collect(),
        has_environment: data.iter().any(|folder| OpenFolder::open(folder).is_ok_and(|top| top.is_environment(b""))),
        ignored_subfolders_left: IGNORED_SUBFOLDERS_MAX,
        now_s: unix_time_s(),
        has_ignored_paths: false,
        found: OutgoingFiles::default(),
        pending: vec![PendingFolder { git_rules: IgnoreRules::of_git_above(&root)?, ..PendingFolder::default() }],
        root,
    };
    while let Some(folder) = scan.pending.pop() {
        scan.visit(folder)?;
    }
    if !scan.has_ignored_paths {
        scan.found.git_problems.clear();
    }
    Ok(scan.found)
}

impl OutgoingScan<'_> {
    fn visit(&mut self, mut folder: PendingFolder) -> io::Result<()> {
        let location = self.root.join(list::as_path(&folder.path));
        let entries = self.top.scan(&folder.path).map_err(with_path(&location))?;
        folder.own_rules = folder.own_rules.with_file(&location, &location.join(IGNORE_FILE))?;
        folder.git_rules = folder.git_rules.with_git_files_of(&location)?;
        // Otherwise a job could have an ignored repository sent, by returning one file into it.
        let is_wanted = matches!(folder.verdict, Verdict::Sent) || self.tracked.contains(&folder.path);
        if folder.path.is_empty() || (is_wanted && entries.iter().any(|scanned| scanned.name() == b".git")) {
            self.add_tracked(&folder.path, &location);
        }
        for scanned in entries {
            if self.is_data_folder(&scanned) {
                self.found.left_behind.push((shown_path(&scanned), StayReason::Data));
                add_entry(&mut self.found.list, scanned.entry)?;
                continue;
            }
            let verdict = self.judge(&folder, &scanned);
            if !self.admit(&scanned, &verdict) {
                if matches!(verdict, Verdict::IgnoredByGit { .. }) {
                    self.add_emptied(scanned)?;
                }
                continue;
            }
            if scanned.is_folder() {
                self.pending.push(PendingFolder {
                    path: scanned.entry.path.clone(),
                    own_rules: folder.own_rules.clone(),
                    git_rules: folder.git_rules.clone(),
                    verdict,
                });
            }
            add_entry(&mut self.found.list, scanned.into_entry(self.now_s))?;
        }
        Ok(())
    }

    /// Adds an ignored folder and its subfolders without their files, unless a program could be misled by that.
    fn add_emptied(&mut self, scanned: ScannedEntry) -> io::Result<()> {
        let path = list::path(&scanned.entry).to_owned();
        if !scanned.is_folder() || self.default_reason(&scanned).is_some() || is_protected(scanned.name()) {
            return Ok(());
        }
        let location = self.root.join(&path);
        // An ignored folder need not be readable.
        let Ok(count) = fs::read_dir(&location).map(|entries| entries.take(IGNORED_ENTRIES_MAX + 1).count()) else {
            return Ok(());
        };
        if count > 0 && (program_state::may_mark_finished_work(&path) || location.join(".git").exists()) {
            return Ok(());
        }
        let is_entered = count <= IGNORED_ENTRIES_MAX && !program_state::holds_state(&self.root, &path, true);
        let inside = if is_entered { self.top.scan(&scanned.entry.path).unwrap_or_default() } else { Vec::new() };
        add_entry(&mut self.found.list, scanned.into_entry(self.now_s))?;
        for subfolder in inside.into_iter().filter(ScannedEntry::is_folder) {
            let Some(left) = self.ignored_subfolders_left.checked_sub(1) else { break };
            self.ignored_subfolders_left = left;
            self.add_emptied(subfolder)?;
        }
        Ok(())
    }

    /// Adds what git tracks in a folder, whose path in the workspace is `path`.
    fn add_tracked(&mut self, path: &[u8], location: &Path) {
        let Some(top) = repository_top(location) else { return };
        match git_index::tracked_paths(top, location) {
            Ok(paths) => {
                for inside in paths {
                    let tracked = list::join_path(path, &inside);
                    for part in list::ancestors(&tracked).chain([tracked.as_slice()]).rev() {
                        if !self.tracked.insert(part.to_vec()) {
                            break;
                        }
                    }
                }
            }
            Err(error) => self.found.git_problems.push(format!(
                "cannot tell which files git tracks in {}: {error}. Those that an ignore pattern names are not sent; a \
                 line with `!` in {IGNORE_FILE} sends them",
                top.components().as_path().display()
            )),
        }
    }

    /// Returns true if a path is sent, and records what its user may want to know about it.
    fn admit(&mut self, scanned: &ScannedEntry, verdict: &Verdict) -> bool {
        let path = list::path(&scanned.entry);
        let reason = match verdict {
            Verdict::Sent => return true,
            Verdict::Stays(reason) => reason,
            Verdict::IgnoredByGit { rule, outermost } => {
                if self.exempt(scanned, outermost) {
                    return true;
                }
                rule
            }
        };
        if self.is_way_to_data(scanned, reason) {
            return true;
        }
        if scanned.is_folder() && self.top.is_environment(&scanned.entry.path) {
            self.found.environments.push(path.to_owned());
        } else if let Verdict::IgnoredByGit { outermost, .. } = verdict {
            self.has_ignored_paths = true;
            if !self.found.state_left_behind.contains_key(outermost)
                && scanned.entry.kind() != Kind::Link
                && reason_by_name(scanned.name(), scanned.is_folder()).is_none()
                && program_state::holds_state(&self.root, path, scanned.is_folder())
            {
                self.found.state_left_behind.insert(outermost.clone(), shown_path(scanned));
            }
        }
        self.found.left_behind.push((shown_path(scanned), reason.clone()));
        false
    }

    /// Returns true if a path that git's rules match is sent nevertheless, and records why.
    fn exempt(&mut self, scanned: &ScannedEntry, outermost: &Path) -> bool {
        let Some(exemption) = self.exemption(scanned) else { return false };
        if !scanned.is_folder() {
            self.found.exempted.insert((outermost.to_owned(), exemption));
            if exemption == Exemption::Returned {
                self.found.earlier_results.insert(scanned.entry.path.clone());
            }
        }
        true
    }

    fn exemption(&self, scanned: &ScannedEntry) -> Option<Exemption> {
        let path = scanned.entry.path.as_slice();
        if self.tracked.contains(path) {
            Some(Exemption::Tracked)
        } else {
            self.returned.contains(path).then_some(Exemption::Returned)
        }
    }

    fn is_data_folder(&self, scanned: &ScannedEntry) -> bool {
        let is_candidate = scanned.is_folder() && !is_protected(scanned.name());
        is_candidate && self.data.contains(&self.root.join(list::path(&scanned.entry)))
    }

    /// True if the job would not find its data without a path that is to stay for this reason.
    fn is_way_to_data(&self, scanned: &ScannedEntry, reason: &StayReason) -> bool {
        if self.data.is_empty() || *reason == StayReason::Protected {
            return false;
        }
        let location = self.root.join(list::path(&scanned.entry));
        match scanned.entry.kind() {
            Kind::File => false,
            Kind::Link => self.leads_to_data(&location),
            Kind::Folder if self.data.iter().any(|folder| folder.starts_with(&location)) => true,
            // The links of an environment that stays are of no use without it.
            Kind::Folder if self.top.is_environment(&scanned.entry.path) => false,
            Kind::Folder => any_below(&location, |_| true, |path, kind| kind.is_symlink() && self.leads_to_data(path)),
        }
    }

    /// True if a link leads into a data folder, or to a folder above one.
    fn leads_to_data(&self, link: &Path) -> bool {
        let Ok(target) = link.canonicalize() else { return false };
        self.data.iter().any(|folder| target.starts_with(folder) || folder.starts_with(&target))
    }

    fn judge(&mut self, folder: &PendingFolder, scanned: &ScannedEntry) -> Verdict {
        if is_protected(scanned.name()) {
            return Verdict::Stays(StayReason::Protected);
        }
        if matches!(folder.verdict, Verdict::Stays(_)) {
            return folder.verdict.clone();
        }
        let location = self.root.join(list::path(&scanned.entry));
        let own = folder.own_rules.find(&location, scanned.is_folder());
        let of_git = folder.git_rules.find(&location, scanned.is_folder());
        let ignored = match (own, of_git) {
            (Some(own), _) if own.is_ignored => return Verdict::Stays(self.reason_of(&own)),
            (None, _) if scanned.is_folder() && is_state_of_a_job(&scanned.entry.path) => {
                return Verdict::Stays(StayReason::Training);
            }
            _ if !matches!(folder.verdict, Verdict::Sent) => folder.verdict.clone(),
            (None, Some(of_git)) if of_git.is_ignored && !(self.has_environment && is_built_part(scanned)) => {
                Verdict::IgnoredByGit { rule: self.reason_of(&of_git), outermost: shown_path(scanned) }
            }
            (None, None) => return self.default_reason(scanned).map_or(Verdict::Sent, Verdict::Stays),
            (_, of_git) => {
                if of_git.is_some_and(|of_git| of_git.is_ignored) {
                    self.found.sent_despite_git.push(shown_path(scanned));
                }
                return Verdict::Sent;
            }
        };
        // An exemption lifts only git's rules.
        match self.exemption(scanned).and_then(|_| self.default_reason(scanned)) {
            Some(reason) => Verdict::Stays(reason),
            None => ignored,
        }
    }

    fn reason_of(&self, rule: &IgnoreMatch<'_>) -> StayReason {
        let file = rule.file.strip_prefix(&self.root).unwrap_or(rule.file);
        StayReason::Rule { file: file.to_owned(), line: rule.line.to_owned() }
    }

    fn default_reason(&self, scanned: &ScannedEntry) -> Option<StayReason> {
        if scanned.is_folder() && self.top.is_environment(&scanned.entry.path) {
            return Some(StayReason::Environment);
        }
        reason_by_name(scanned.name(), scanned.is_folder())
    }
}

/// True for what an editable install leaves among a package's sources: compiled modules, its version and its metadata.
fn is_built_part(scanned: &ScannedEntry) -> bool {
    let name = scanned.name();
    if scanned.is_folder() {
        return name.ends_with(b".egg-info");
    }
    name.ends_with(b".so") || name == b"_version.py" || name == b"version.py"
}

fn reason_by_name(name: &[u8], is_folder: bool) -> Option<StayReason> {
    let is_output = name.starts_with(b"slurm-") && name.ends_with(b".out");
    if is_secrets_file(name) {
        Some(StayReason::Secrets)
    } else if is_output || (is_folder && name == b"__pycache__") {
        Some(StayReason::Generated)
    } else {
        None
    }
}

/// True if a path may stay because of one of its names, although a job has returned it.
pub fn may_stay_by_name(path: &[u8]) -> bool {
    let mut parts = list::ancestors(path).chain([path]);
    parts.any(|part| is_state_of_a_job(part) || reason_by_name(list::split_path(part).1, true).is_some())
}

/// True for `.env` and its variants such as `.env.local`, but not for the templates that projects commit.
pub(crate) fn is_secrets_file(name: &[u8]) -> bool {
    match name.strip_prefix(b".env.") {
        Some(variant) => !matches!(variant, b"example" | b"sample" | b"template" | b"dist"),
        None => name == b".env",
    }
}

pub(crate) fn shown_path(scanned: &ScannedEntry) -> PathBuf {
    let path = list::path(&scanned.entry);
    if scanned.is_folder() { path.join("") } else { path.to_owned() }
}

/// Adds an entry to a list that is sent from home, or says which limit it exceeds.
pub(crate) fn add_entry(list: &mut FileList, entry: FileEntry) -> io::Result<()> {
    let problem = if list.entries.len() >= list::ENTRIES_MAX {
        format!("the folder has more than {} files", list::ENTRIES_MAX)
    } else if entry.path.len().max(entry.content.len()) > list::PATH_MAX {
        let start = String::from_utf8_lossy(&entry.path).chars().take(80).collect::<String>();
        format!("{start}…: a path or link may have at most {} bytes; add it to {IGNORE_FILE}", list::PATH_MAX)
    } else {
        list.entries.push(entry);
        return Ok(());
    };
    Err(io::Error::new(ErrorKind::InvalidInput, problem))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::fs;

    use super::*;
    use crate::{list::tests::list, walk::tests::folder};

    pub(crate) fn sent(found: &OutgoingFiles) -> String {
        let paths: Vec<_> = found.list.entries.iter().map(|entry| String::from_utf8_lossy(&entry.path)).collect();
        paths.join(" ")
    }

    #[test]
    fn gits_rules_count_as_git_reads_them() {
        // The files around the workspace `r/w`, and what is sent of its `a`, `secret` and `.env.local`.
        let rows = [
            ("", "a secret"),
            ("r/.git/ r/.gitignore=secret", "a"),
            ("r/.git/ r/.gitignore=/w/secret", "a"),
            ("r/.git/ r/.gitignore=/secret", "a secret"),
            ("r/.gitignore=secret", "a secret"),
            (".gitignore=secret r/.git/", "a secret"),
            ("r/.git/ r/.git/info/ r/.git/info/exclude=secret", "a"),
            ("r/w/.git/ r/w/.git/info/ r/w/.git/info/exclude=secret", "a"),
            ("g/ g/info/ g/info/exclude=secret g/tree/ g/tree/commondir=..| r/.git=gitdir:../g/tree|", "a"),
            ("r/.git/ r/.gitignore=secret r/w/.gitignore=!secret|.gitignore", "a secret"),
            ("r/w/.gitignore=secret|.g* r/w/.gpunignore=!data/", "a"),
        ];
        for (around, right) in rows {
            let temp = folder(&format!("r/ r/w/ r/w/a=1 r/w/secret=1 r/w/.env.local=1 {around}"));
            assert_eq!(sent(&scan(&temp.path().join("r/w"), &list("")).unwrap()), right, "{around}");
        }
    }

    #[test]
    fn an_ignore_file_is_read_as_editors_save_it() {
        let text = "\u{feff}secret\r\n\r\n.gpunignore\r\n";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.into(), text.replace('\n', "").into(), little, big] {
            let temp = folder("a=1 secret=1");
            fs::write(temp.path().join(IGNORE_FILE), bytes).unwrap();
            assert_eq!(sent(&scan(temp.path(), &list("")).unwrap()), "a");
        }
        let temp = folder("");
        fs::write(temp.path().join(IGNORE_FILE), "a\n".repeat(200_000)).unwrap();
        assert!(scan(temp.path(), &list("")).unwrap_err().to_string().contains(".gpunignore: an ignore file may have"));
    }

    #[test]
    fn what_stays_is_named_with_its_rule() {
        let temp = folder(".gitignore=data|out/|*.pt .gpunignore=!out/ data>/x out/ out/a.pt=1 v/ v/pyvenv.cfg=1");
        let found = scan(temp.path(), &list("")).unwrap();
        let lines: Vec<String> =
            found.left_behind.iter().map(|(path, reason)| format!("{}: {reason}", path.display())).collect();
        let right =
            ["data: `data` in .gitignore", "v/: it is a Python or conda environment", "out/a.pt: `*.pt` in .gitignore"];
        assert_eq!(lines, right);
        assert_eq!(found.sent_despite_git, [Path::new("out/")]);
    }

    #[test]
    fn the_way_to_a_jobs_data_is_sent_and_the_data_is_not() {
        // The files in the workspace `w`, the data folder, what is sent, and the environments that stay.
        let rows = [
            ("w/.gitignore=* w/l>../s/d w/m>../s/other", "s/d", "l", ""),
            ("w/.gitignore=* w/l>../s/d/f w/up>../s", "s/d", "l up", ""),
            ("w/.gitignore=* w/i/ w/i/j/ w/i/j/l>../../../s/d w/i/x=1 w/k/ w/k/x=1", "s/d", "i k i/j i/j/l", ""),
            ("w/.git/ w/.git/l>../../s/d", "s/d", "", ""),
            ("w/d/ w/d/x=1 w/a=1", "w/d", "a d", ""),
            ("w/.gitignore=* w/i/ w/i/d/ w/i/d/x=1 w/i/x=1", "w/i/d", "i i/d", ""),
            ("w/v/ w/v/pyvenv.cfg=1", "w/v", "v", ""),
            ("w/.gitignore=* w/v/ w/v/pyvenv.cfg=1 w/v/python>../../s/d/f", "s/d", "", "v"),
            ("w/a=1 w/v/ w/v/conda-meta/", "missing", "a", "v"),
        ];
        for (entries, data, right, environments) in rows {
            let temp = folder(&format!("w/ s/ s/d/ s/d/f=1 s/other/ {entries}"));
            let found = scan_with_data(&temp.path().join("w"), &list(""), &[temp.path().join(data)]).unwrap();
            assert_eq!(sent(&found), right, "{entries}");
            assert_eq!(found.environments, environments.split_whitespace().map(PathBuf::from).collect::<Vec<_>>());
        }
    }

    #[test]
    fn an_ignored_folder_is_sent_empty_unless_it_could_pass_for_finished_work() {
        let rows = [
            ("logs/ logs/a.log=1 logs/train/ logs/train/b=1 logs/version_0/ logs/version_0/c=1", "logs logs/train"),
            ("checkpoints/ checkpoints/best/ checkpoints/best/model.pt=1", "checkpoints"),
            ("data/ data/a=1 checkpoint-500/ checkpoint-500/a=1 p.egg-info/ p.egg-info/a=1", ""),
            ("clone/ clone/.git/ v/ v/pyvenv.cfg=1 __pycache__/", ""),
            ("data/ run1/", "data run1"),
            ("logs/ logs/.ssh/ out/ .gpunignore=out", "logs"),
        ];
        for (entries, right) in rows {
            let found = scan(folder(&format!(".gitignore=* {entries}")).path(), &list("")).unwrap();
            list::check(&found.list).unwrap();
            assert_eq!(sent(&found), right, "{entries}");
        }
    }

    #[test]
    fn the_built_parts_of_a_package_go_with_an_environment() {
        let temp = folder(
            "e/ e/conda-meta/ d/ w/ w/.gitignore=*.so|_*|*-info|build|.g* w/p/ w/p/c.so=1 w/p/_version.py=1 w/p/_key.py=1 \
             w/p.egg-info/ w/p.egg-info/PKG-INFO=1 w/build/ w/build/c.so=1",
        );
        for (data, right) in [("d", "build p"), ("e", "build p p.egg-info p.egg-info/PKG-INFO p/_version.py p/c.so")] {
            let found = scan_with_data(&temp.path().join("w"), &list(""), &[temp.path().join(data)]).unwrap();
            assert_eq!(sent(&found), right);
        }
    }

    #[test]
    fn saved_trainings_are_sent_only_if_gpunignore_asks_for_them() {
        let rows = [("", false), (".gitignore=!7/", false), (".gpunignore=!.gpun-training/7", true)];
        for (rules, is_sent) in rows {
            let files = ".gpun-training/ .gpun-training/7/ .gpun-training/7/weights=1 .gpun-training/notes=1";
            let temp = folder(&format!("{files} {rules}"));
            let sent = sent(&scan(temp.path(), &list("")).unwrap());
            assert_eq!(sent.contains("7/weights"), is_sent, "{rules}");
            assert!(sent.contains("notes"), "{rules}");
        }
    }

    #[test]
    fn what_a_predecessor_returned_is_sent_although_it_is_ignored() {
        let temp = folder(".gitignore=c/|.gitignore c/ c/last.pt=1 c/mine.pt=1 .env=1 .git/");
        let found = scan(temp.path(), &list("c/ c/last.pt=1 c/gone.pt=1 .env=1 .git/")).unwrap();
        assert_eq!(sent(&found), "c c/last.pt");
        assert_eq!(found.exempted, [("c/".into(), Exemption::Returned)].into());
        assert_eq!(found.state_left_behind, [("c/".into(), "c/mine.pt".into())].into());
    }

    #[test]
    fn being_returned_lifts_only_gits_rules_and_only_for_that_path() {
        // The files beside `.gitignore`, what was returned of them, and what is sent.
        let rows = [
            ("c/ c/a=1 c/b=1 .gpunignore=b", "c/ c/a=1 c/b=1", "c c/a"),
            ("c/ c/a=1 .gpunignore=c/", "c/ c/a=1", ""),
            ("c/ c/.env=1 slurm-1.out=1 v/ v/pyvenv.cfg=1", "c/ c/.env=1 slurm-1.out=1 v/ v/pyvenv.cfg=1", "c"),
            (".gpun-training/ .gpun-training/1/", ".gpun-training/ .gpun-training/1/", ".gpun-training"),
            ("c/ c/key=1 l>c/key m>c", "l>c/key m/ m/key=1", "c l m"),
            ("c/ c/key=1 c/.gpunignore=!key", "c/ c/.gpunignore=1", "c c/.gpunignore"),
        ];
        for (entries, returned, right) in rows {
            let temp = folder(&format!(".gitignore=* {entries}"));
            assert_eq!(sent(&scan(temp.path(), &list(returned)).unwrap()), right, "{entries}");
        }
    }

    #[test]
    fn what_stays_and_looks_like_a_programs_state_is_told_from_logs_and_data() {
        let rows = [
            ("results/ results/table.csv=1", "results/"),
            ("out-char/ out-char/a.bin=1 model.pt=1", "model.pt out-char/"),
            ("logs/ logs/run/ logs/run/checkpoints/ logs/run/checkpoints/a=1", "logs/"),
            ("logs/ logs/a.txt=1 runs/ runs/events.out.tfevents.1=1 a.out=1 slurm-1.out=1", ""),
            ("outputs/ outputs/.hydra/ outputs/.hydra/a.yaml=1 outputs/train.log=1 results/", ""),
            ("data/ data/train.pt=1 v/ v/pyvenv.cfg=1 v/a.pth=1 .ipynb_checkpoints/ .ipynb_checkpoints/a=1", ""),
            ("results/ results/last.pt=1 .gpunignore=results/", ""),
        ];
        for (entries, right) in rows {
            let found = scan(folder(&format!(".gitignore=* {entries}")).path(), &list("")).unwrap();
            let named: Vec<_> = found.state_left_behind.keys().map(|path| path.to_string_lossy()).collect();
            assert_eq!(named.join(" "), right, "{entries}");
        }
    }
}
