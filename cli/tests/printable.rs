//! Whatever users write into names, comments and reasons: no line of text output is forged, and JSON has it as it is.

use crate::common::{Fake, Ran};
use gpun_proto::core::{
    Command,
    command::{Act, Identity, NodeChange},
};
use serde_json::Value;

/// Line ends, a carriage return, a colour, a title, a C1 control sequence, a separator and a reversal of direction.
const TAIL: &str = "\n  99 forged\r\x1b[31m\x1b]0;title\x07\u{9b}2J\u{85}\u{2028}\u{202e}x\t";

const TEXT: &[&str] = &[
    "squeue",
    "squeue -l --start",
    "squeue -o %all",
    "squeue -O jobid,name:80,comment:80,command:80,workdir:80,stdout:80,account,reservation,partition",
    "sinfo",
    "sinfo -R",
    "sinfo -N -l",
    "sinfo -o %all",
    "scontrol show job",
    "scontrol -o -d show job",
    "scontrol show node",
    "scontrol -o show node",
    "scontrol show partition",
    "scontrol -o show partition",
    "scontrol completing",
    "gpun why 17",
    "gpun why 19",
    "gpun status",
    "scancel -i 17",
    "sacctmgr show account",
    "sacctmgr -P show qos",
    "sacctmgr -p show assoc tree",
];

fn run(fake: &Fake, line: &str) -> Ran {
    fake.run(&line.split(' ').collect::<Vec<_>>())
}

fn assert_printable(text: &str, what: &str) {
    let raw = |c: char| (c.is_control() && c != '\n') || matches!(c, '\u{2028}' | '\u{202e}');
    assert!(!text.contains(raw), "{what}: {text:?}");
}

#[test]
fn no_text_forges_a_line() {
    let fake = Fake::start();
    for line in [
        &["sbatch", "-H", "-J", "held", "--comment=c", "--wrap", "true"][..],
        &["sbatch", "-a", "1-4%2", "--wrap", "true"],
        &["sbatch", "-J", "run", "--wrap", "true"],
    ] {
        assert_eq!(fake.run(line).status, 0);
    }
    {
        let mut held = fake.held.lock().unwrap();
        held.place(19, None);
        let change = NodeChange::Drain { reason: "broken".to_owned() };
        let act = Act::UpdateNode { name: "n2".to_owned(), change };
        held.apply(Command::Act { who: Identity::ROOT, act });
    }
    // Texts that are empty in one answer and not in the other would make a difference of their own.
    "x".clone_into(&mut fake.held.lock().unwrap().tail);
    let plain: Vec<Ran> = TEXT.iter().map(|line| run(&fake, line)).collect();
    TAIL.clone_into(&mut fake.held.lock().unwrap().tail);
    let mut spelled = 0;
    for (line, plain) in TEXT.iter().zip(plain) {
        let got = run(&fake, line);
        assert_printable(&got.out, line);
        assert_printable(&got.err, line);
        let lines = |ran: &Ran| (ran.status, ran.out.lines().count(), ran.err.lines().count());
        assert_eq!(lines(&got), lines(&plain), "{line}:\n{}\n{}", got.out, plain.out);
        spelled += usize::from(got.out.contains(r"\n  99 forged\r\u001b[31m"));
    }
    assert!(spelled > 12, "the text is shown at all: {spelled}");
    let names = |line: &str, list: &str, key: &str| {
        let all: Value = serde_json::from_str(&run(&fake, line).out).unwrap();
        all[list][0][key].as_str().unwrap().to_owned()
    };
    assert_eq!(names("gpun why 17 --json", "jobs", "name"), format!("held{TAIL}"));
    assert_eq!(names("gpun status --json", "nodes", "name"), format!("n1{TAIL}"));
}

#[test]
fn what_was_typed_comes_back_printable() {
    let fake = Fake::start();
    for line in [
        &["squeue", "-w", "n\x1b[31m"][..],
        &["scontrol", "show", "node", "n\x1b[31m\r"],
        &["scontrol", "show", "partition", "p\x1b[31m"],
        &["scontrol", "\x1b[31m"],
        &["sbatch", "-p", "p\x1b[31m", "--wrap", "true"],
        &["sbatch", "--\x1b[31m", "--wrap", "true"],
        &["sacctmgr", "\x1b[31m"],
        &["gpun", "\x1b[31m"],
        &["gpun", "up", "--\x1b[31m"],
    ] {
        let got = fake.run(line);
        assert_ne!(got.status, 0, "{line:?}");
        assert_printable(&got.out, line[0]);
        assert_printable(&got.err, line[0]);
        assert!(format!("{}{}", got.out, got.err).contains(r"\u001b[31m"), "{line:?}: {got:?}");
    }
}
