use std::{
    fs::{self, Permissions},
    io::ErrorKind,
    os::unix::fs::{MetadataExt, PermissionsExt},
    time::{Duration, SystemTime},
};

use gpun_core::Digest;

use super::*;
use crate::{
    KEPT_FOR,
    client::Each,
    walk::{ListingPurpose, tests::folder, walk},
};

/// A depot that has the contents of a row, and fails after a number of files.
struct Texts {
    texts: Vec<String>,
    files_left: usize,
}

impl Texts {
    fn of(row: &str, files_left: usize) -> Self {
        let texts = row.split(' ').filter_map(|word| word.split_once('=')).map(|(_, text)| text.replace('|', "\n"));
        Self { texts: texts.collect(), files_left }
    }
}

impl Source for Texts {
    fn get(&mut self, names: &[Digest], each: &mut Each<'_>) -> io::Result<()> {
        for (number, name) in names.iter().enumerate() {
            let text = self.texts.iter().find(|text| blake3::hash(text.as_bytes()) == name.0).unwrap();
            self.files_left = self.files_left.checked_sub(1).ok_or(ErrorKind::TimedOut)?;
            each(number, text.len() as u64, &mut text.as_bytes())?;
        }
        Ok(())
    }
}

/// In a row `a/` is a folder, `a>b` a link and `a=text` a file, in which `|` is a line feed.
fn list(row: &str) -> FileList {
    let mut list = list::tests::list(&row.replace('|', "\u{1}"));
    for (entry, word) in list.entries.iter_mut().zip(row.split_whitespace()) {
        if let (Kind::File, Some((_, text))) = (entry.kind(), word.split_once('=')) {
            entry.content = blake3::hash(text.replace('|', "\n").as_bytes()).as_bytes().to_vec();
        }
    }
    list
}

/// Returns a folder as a row, without the kept copies.
fn shown(root: &Path) -> String {
    let mut words = Vec::new();
    for entry in walk(root, ListingPurpose::Whole).unwrap().entries {
        let path = list::path(&entry);
        if path.starts_with(kept::KEPT_IN_WORKSPACE) {
            continue;
        }
        words.push(match entry.kind() {
            Kind::Folder => format!("{}/", path.display()),
            Kind::Link => format!("{}>{}", path.display(), String::from_utf8_lossy(&entry.content)),
            Kind::File => {
                format!("{}={}", path.display(), fs::read_to_string(root.join(path)).unwrap().replace('\n', "|"))
            }
        });
    }
    words.join(" ")
}

#[test]
fn nothing_of_the_users_is_lost_and_nothing_outside_is_touched() {
    // As it was sent, as it is at home, as the job has it → as it is afterwards, and words of the notes.
    let rows = [
        ("a=old", "a=old", "a=job d/ d/b=job l>d/b", "a=job d/ l>d/b d/b=job", ""),
        ("a=old", "a=mine", "a=old", "a=mine", ""),
        ("a=old", "a=mine", "a=job", "a=mine a.job-7=job", "the job's version is \"a.job-7\""),
        ("", "a=mine a.job-7=mine", "a=job", "a=mine a.job-7=mine a.job-7.2=job", "a.job-7.2"),
        ("", "a=two", "a=job", "a=two a.job-7=job", "was changed here"),
        ("a=old", "", "a=old", "", ""),
        ("a=old d/ d/b=old", "a=old d/ d/b=old", "", "", ""),
        ("a=old d/", "a=mine d/ d/b=mine", "", "a=mine d/ d/b=mine", "the job deleted it"),
        ("a=old d/ d/b=old", "a=old d/ d/b=old", "a/ a/b=job d=job", "a/ d=job a/b=job", ""),
        ("d/", "", "d/ d/b=job", "d/ d/b=job", ""),
        ("", "a/", "a=job", "a/ a.job-7=job", "is a folder here"),
        ("", "d>../x", "d/ d/b=job", "d>../x d.job-7/ d.job-7/b=job", "the job's version is \"d.job-7\""),
        ("d/ d/b=old", "d>../x", "", "d>../x", ""),
        ("d/ d/b=old", "d>../x", "d/ d/b=job", "d>../x d.job-7/ d.job-7/b=job", "is a link or a file here"),
        ("", "a>../x/b", "a=job", "a>../x/b a.job-7=job", "is a link here"),
        ("", ".git/", ".git/ .git/config=job d/ d/.GIT=job", ".git/ d/", "nothing comes back into .git"),
        ("", ".ssh/", ".ssh/ .ssh/authorized_keys=job", ".ssh/", "nothing comes back into"),
        ("", "", ".gpun-job-7.part/ .gpun-job-7.part/journal=job", "", "was left out"),
        ("", "", "a>/etc b>../x c>.git/config", "", "may point outside"),
    ];
    for (sent, mine, theirs, right, words) in rows {
        let inside: String = mine.split_whitespace().map(|word| format!(" w/{word}")).collect();
        let temp = folder(&format!("x/ x/b=old w/{inside}"));
        let root = temp.path().join("w");
        // Broken off, done, and done again.
        for (files, is_whole) in [(1, false), (9, true), (9, true)] {
            let order = MergeOrder {
                workspace: &root,
                state_folder: None,
                job_id: 7,
                label: "7",
                umask: 0o022,
                sent: &list(sent),
                before: &list(sent),
                after: &list(theirs),
                interim: None,
                restorable: &FileList::default(),
                copied_ms: None,
                is_other_folder: false,
                diversions: &[],
                may_append: false,
            };
            let report = merge(&order, &mut Texts::of(theirs, files));
            if is_whole {
                let mut notes = report.unwrap().notes;
                tidy(&root, None, 7).unwrap();
                notes.retain(|note| !note.contains("are kept for 14 days"));
                let notes = notes.join("\n");
                assert!(notes.contains(words) && notes.is_empty() == words.is_empty(), "{theirs}: {notes}");
                assert_eq!(shown(&root), right, "{sent}, {mine}, {theirs}");
            }
        }
        assert_eq!(shown(&temp.path().join("x")), "b=old");
    }
}

/// When the files at home were last changed.
#[derive(Clone, Copy)]
enum Changed {
    BeforeTheCopy,
    AfterTheCopy,
}

/// A workspace `w` and a state folder beside it.
struct Project {
    temp: tempfile::TempDir,
    label: &'static str,
    changed: Changed,
    diversions: Vec<DepotDiversion>,
}

impl Project {
    fn new(label: &'static str, changed: Changed, at_home: &str) -> Self {
        let inside: String = at_home.split_whitespace().map(|word| format!(" w/{word}")).collect();
        Self { temp: folder(&format!("w/{inside}")), label, changed, diversions: Vec::new() }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.temp.path().join(path)
    }

    /// Merges twice, as after a sync agent that was killed before it could report, and returns the notes.
    fn deliver(&mut self, lists: [&FileList; 3], contents: &str) -> String {
        let order = MergeOrder {
            workspace: &self.path("w"),
            state_folder: Some(&self.path("state")),
            job_id: 7,
            label: self.label,
            umask: 0o022,
            sent: lists[0],
            before: lists[1],
            after: lists[2],
            interim: None,
            restorable: &FileList::default(),
            is_other_folder: false,
            copied_ms: Some(match self.changed {
                Changed::BeforeTheCopy => i64::MAX as u64,
                Changed::AfterTheCopy => 1,
            }),
            diversions: &self.diversions,
            may_append: true,
        };
        let first = merge(&order, &mut Texts::of(contents, 99)).unwrap();
        let second = merge(&order, &mut Texts::of(contents, 0)).unwrap();
        assert_eq!(first.notes, second.notes);
        tidy(order.workspace, order.state_folder, 7).unwrap();
        self.diversions = second.diversions;
        second.notes.join("\n")
    }

    fn deliver_rows(&mut self, sent: &str, before: &str, after: &str) -> String {
        self.deliver([&list(sent), &list(before), &list(after)], after)
    }

    fn kept(&self) -> String {
        if self.path("state/kept").exists() {
            shown(&self.path(&format!("state/kept/job-{}", self.label)))
        } else {
            String::new()
        }
    }
}

#[test]
fn a_folder_comes_back_as_a_shared_one_would_be() {
    use Changed::{AfterTheCopy as After, BeforeTheCopy as Before};
    // The job, when home was changed, as sent, at home, the job's → afterwards, the kept copies, and words of the
    // notes.
    let rows = [
        ("7", Before, "a=old b=x", "a=old b=x", "a=job", "a=job", "a=old b=x", "are kept for 14 days in"),
        ("7", Before, "", "o/ o/m=first", "o/ o/m=second", "o/ o/m=second", "o/ o/m=first", "was not sent"),
        ("7", Before, "", "o/ o/a=1 o/b=1", "o/ o/c=2", "o/ o/a=1 o/b=1 o/c=2", "", "were kept: \"o/a\" and 1 more"),
        ("7", After, "", "o/ o/a=1", "o/ o/c=2", "o/ o/a=1 o/c=2", "", ""),
        ("7", After, "a=old", "", "a=job", "a=job", "", "was deleted here in the meantime"),
        ("7", Before, "", "l>x", "l=job", "l>x l.job-7=job", "", "is a link here"),
        ("7", After, "r=h|", "r=h|1|", "r=h|2|", "r=h|1|2|", "", ""),
        ("7", After, "r=h|", "r=h|1|", "r=h|1|2|", "r=h|1|1|2|", "", "lines were appended to them"),
        ("7", After, "r=h|", "r=h|ok|", "r=h|ok|", "r=h|ok|ok|", "", "lines were appended to them"),
        ("7", After, "r.txt=", "r.txt=ok|", "r.txt=ok|", "r.txt=ok|ok|", "", "were appended"),
        ("7", After, "r=h|", "r=g|1|", "r=h|2|", "r=g|1| r.job-7=h|2|", "", "was changed here"),
        ("7", After, "r=h|", "r=h|\u{0}", "r=h|2|", "r=h|\u{0} r.job-7=h|2|", "", "was changed here"),
        ("7", After, "r.csv=", "r.csv=1|", "r.csv=2|", "r.csv=1|2|", "", "were appended"),
        ("7", After, "", "r.csv=1|", "r.csv=2|", "r.csv=1| r.csv.job-7=2|", "", "was changed here"),
        ("9_1", After, "r=h|", "r=h|ok|", "r=h|ok|", "r=h|ok|ok|", "", "lines were appended to them"),
        ("9_1", After, "", "r.csv=1|", "r.csv=2|", "r.csv=1|2|", "", "were appended"),
        ("9_1", After, "", "r.csv=h|1|", "r.csv=h|2|", "r.csv=h|1|2|", "", "looks like a table header"),
        ("9_1", After, "", "r.csv=0,2.3|1|", "r.csv=0,2.3|2|", "r.csv=0,2.3|1|0,2.3|2|", "", "were appended"),
        ("9_1", After, "", "c.txt=a|b|", "c.txt=a|b|", "c.txt=a|b|", "", "now has them only once"),
        ("9_1", Before, "", "c.txt=a|b|", "c.txt=a|b|", "c.txt=a|b|", "", ""),
        ("9_1", After, "", "m.json={1}|", "m.json={2}|", "m.json={1}| m.json.job-9_1={2}|", "", "m.json.job-9_1"),
        (
            "9_1",
            Before,
            "",
            "version_0/",
            "version_0/ version_0/m=2",
            "version_0/ version_0.job-9_1/ version_0.job-9_1/m=2",
            "",
            "another run",
        ),
        (
            "9_1",
            After,
            "",
            "r1/ r1/c/ r1/c/m=1",
            "r1/ r1/e=2 r1/c/ r1/c/m=2",
            "r1/ r1.job-9_1/ r1.job-9_1/c/ r1.job-9_1/e=2 r1.job-9_1/c/m=2 r1/c/ r1/c/m=1",
            "",
            "also created here",
        ),
        (
            "9_1",
            After,
            "",
            "o/ o/h=1 o/m=1",
            "o/ o/h=1 o/m=2",
            "o/ o.job-9_1/ o.job-9_1/h=1 o.job-9_1/m=2 o/h=1 o/m=1",
            "",
            "also created here",
        ),
        (
            "9_1",
            After,
            "",
            "o/ o/s=1 o/t0=1",
            "o/ o/s=2 o/t1=2",
            "o/ o/s=1 o/s.job-9_1=2 o/t0=1 o/t1=2",
            "",
            "o/s.job-9_1",
        ),
    ];
    for (label, changed, sent, mine, theirs, right, kept, words) in rows {
        let mut project = Project::new(label, changed, mine);
        let notes = project.deliver_rows(sent, sent, theirs);
        assert_eq!(
            (shown(&project.path("w")), project.kept()),
            (right.to_owned(), kept.to_owned()),
            "{mine}, {theirs}"
        );
        assert!(notes.contains(words) && notes.is_empty() == words.is_empty(), "{mine}, {theirs}: {notes}");
    }
}

#[test]
fn a_later_delivery_continues_where_the_first_has_put_things() {
    let mut project = Project::new("9_1", Changed::AfterTheCopy, "a=mine r=h|x| version_0/");
    let sent = "a=old r=h|";
    let first = "a=one r=h|1| version_0/ version_0/m=one";
    project.deliver_rows(sent, sent, first);
    project.deliver_rows(sent, first, "a=two r=h|1|2| version_0/ version_0/m=two");
    let right = "a=mine a.job-9_1=two r=h|x|1|2| version_0/ version_0.job-9_1/ version_0.job-9_1/m=two";
    assert_eq!(shown(&project.path("w")), right);
}

#[test]
fn a_log_keeps_growing_behind_lines_that_were_added_at_home() {
    // As it was last delivered, at home, the job's → afterwards.
    let rows = [
        ("l.csv=1|2|", "l.csv=1|note|2|", "l.csv=1|2|3|", "l.csv=1|note|2|3|"),
        ("l=1|2|", "l=1|a|2|b|", "l=1|2|3|", "l=1|a|2|b|3|"),
        ("l=1|23|4", "l=1|2note|3|4", "l=1|23|45|", "l=1|2note|3|45|"),
        ("l.csv=1|2|", "l.csv=1|note|", "l.csv=1|2|3|", "l.csv=1|note| l.csv.job-7=1|2|3|"),
        ("l.csv=1|2|", "l.csv=2|1|", "l.csv=1|2|3|", "l.csv=2|1| l.csv.job-7=1|2|3|"),
    ];
    for (delivered, mine, theirs, right) in rows {
        let mut project = Project::new("7", Changed::AfterTheCopy, mine);
        project.deliver_rows("", delivered, theirs);
        assert_eq!(shown(&project.path("w")), right);
    }
}

#[test]
fn modes_and_times_arrive_also_without_new_contents() {
    let mut project = Project::new("7", Changed::BeforeTheCopy, "flag= token=t d/");
    fs::set_permissions(project.path("w/flag"), Permissions::from_mode(0o664)).unwrap();
    let sent = list("flag= token=t d/");
    let mut after = list("flag= token=t d/ private/ open=x");
    after.entries[0].modified_ns = 5_000_000_000;
    for (index, mode) in [(1, 0o600), (2, 0o700), (3, 0o700), (4, 0o6777)] {
        after.entries[index].mode = mode;
    }
    let notes = project.deliver([&sent, &sent, &after], "open=x");
    let found =
        ["flag", "token", "d", "private", "open"].map(|name| fs::metadata(project.path("w").join(name)).unwrap());
    assert_eq!(found[0].mtime(), 5);
    assert_eq!(found.map(|metadata| metadata.mode() & 0o7777), [0o664, 0o600, 0o700, 0o700, 0o755]);
    assert!(notes.contains("your umask 022 removed permissions from 1 file"), "{notes}");
}

#[test]
fn copies_are_removed_once_they_have_expired() {
    let mut project = Project::new("7", Changed::BeforeTheCopy, "a=one");
    project.deliver_rows("a=one", "a=one", "a=two");
    project.deliver_rows("a=one", "a=two", "a=three");
    for (name, age) in [("job-7", KEPT_FOR + Duration::from_secs(60)), ("job-7.2", KEPT_FOR - Duration::from_secs(60))]
    {
        File::open(project.path("state/kept").join(name)).unwrap().set_modified(SystemTime::now() - age).unwrap();
    }
    project.deliver_rows("a=one", "a=three", "a=three b=new");
    assert_eq!(shown(&project.path("state/kept")), "job-7.2/ job-7.2/a=two");
}
