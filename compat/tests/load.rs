//! `sacctmgr load` of what Slurm 24.11 writes.

use gpun_compat::{
    sacctmgr::{AccountingContext, delete::delete, dump::dump, load::load},
    text::saved::decode,
};

fn world() -> AccountingContext {
    AccountingContext { cluster: "ref".to_owned(), is_operator: true, ..AccountingContext::default() }
}

/// Loads a file, and returns what was printed.
fn apply(world: &mut AccountingContext, text: &str) -> String {
    let proposal = load(world, text).unwrap();
    proposal.changes.iter().for_each(|change| world.book.change(change).unwrap());
    proposal.text
}

const QOS: &str = "\
Name|Priority|GraceTime|Preempt|PreemptExemptTime|PreemptMode|Flags|UsageThres|UsageFactor|GrpTRES|GrpTRESMins|GrpTRESRunMins|GrpJobs|GrpSubmit|\
GrpWall|MaxTRES|MaxTRESPerNode|MaxTRESMins|MaxWall|MaxTRESPU|MaxJobsPU|MaxSubmitPU|MaxTRESPA|MaxTRESRunMinsPA|MaxTRESRunMinsPU|MaxJobsPA|MaxSubmitPA|MinTRES
normal|0|00:00:00|||cluster|||1.000000|||||||||||||||||||
high|100|00:00:00|low||cluster|||1.000000|||||||||||||||||||
low|0|00:00:00|||cluster|DenyOnLimit||1.000000||||||||||00:05:00|cpu=4|2|||||||
";

const DUMP: &[u8] = b"\
# a comment\r
Cluster - 'ref':Fairshare=1:QOS='normal'\r
Parent - 'root'\r
User - 'bob':DefaultAccount='lab':Coordinator='lab,gone':Fairshare=1:QOS='low,normal'\r
Account - 'lab':Description='Ren\xe9's lab: optics':Fairshare=2147483647:GrpTRES=cpu=8,gres/gpu:a100=2:GrpWall=90:MaxTRESRunMins=cpu=5\r
Parent - 'lab'\r
user - 'bob':WCKeys='k,l':Comment='hi':MaxWallDurationPerJob=1:00:00:QOS='+high'\r
";

#[test]
fn a_condition_that_does_not_apply_deletes_nothing() {
    let mut world = world();
    apply(&mut world, QOS);
    apply(&mut world, &decode(DUMP));
    apply(&mut world, "Cluster - 'ref'\nParent - 'root'\nAccount - 'empty'\n");
    let rows = [
        ("user bob", true),
        ("user bob cluster=ref", true),
        ("user bob cluster=other", false),
        ("user description=x", false),
        ("account empty", true),
        ("account empty cluster=other", false),
        ("account user=bob", false),
        ("coordinator bob", true),
        ("coordinator bob cluster=other", false),
    ];
    for (line, deletes) in rows {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        assert_eq!(delete(&world, &words).is_ok(), deletes, "{line}");
    }
}

#[test]
fn all_missing_qualities_of_service_are_named_with_the_way_to_bring_them() {
    let said = load(&world(), &decode(DUMP)).unwrap_err().err;
    assert!(said.contains("does not define: high (line 7), low (line 4)\n"), "{said}");
    assert!(said.contains("`sacctmgr -P show qos > qos.txt`"), "{said}");
}

#[test]
fn a_dump_is_loaded_and_what_differs_is_named_with_its_line() {
    let mut world = world();
    let said = apply(&mut world, QOS);
    assert_eq!(said, " QOS\n  high\n  low\n", "priorities and preemption are in force, so they get no note");
    assert_eq!(world.book.qos_named("low").unwrap().limits.plain(gpun_core::accounting::Rule::MaxWallMin), Some(5));
    let said = apply(&mut world, &decode(DUMP));
    let notes = " Kept, but without effect on jobs\n  line 5: GrpWall=90\n \
        Not kept\n  line 5: MaxTRESRunMins=cpu=5\n  line 7: WCKeys=k,l\n  line 7: Comment=hi\n  line 4: Coordinator=lab,gone\n";
    assert!(said.ends_with(notes), "{said}");
    let (_, lines) = dump(&world.book, "ref");
    for line in [
        "User - 'bob':DefaultAccount='lab':Coordinator='lab':Fairshare=1:QOS='low,normal'",
        "Account - 'lab':Description='Ren\u{e9}'s lab: optics':Organization='root':Fairshare=parent:\
         GrpTRES='cpu=8,gres/gpu:a100=2':GrpWall='01:30:00'",
        "User - 'bob':DefaultAccount='lab':Coordinator='lab':Fairshare=1:MaxWallDurationPerJob='01:00:00':QOS='+high'",
    ] {
        assert!(lines.iter().any(|have| have == line), "{line}\n{lines:#?}");
    }
    // Our own dump gives the same records.
    let mut again = self::world();
    for text in [QOS, &lines.join("\n")] {
        apply(&mut again, text);
    }
    assert_eq!(dump(&again.book, "ref").1, lines);
}

#[test]
fn a_mistake_is_named_with_its_line() {
    for (text, said) in [
        ("Cluster - 'ref'\n\nAccount - 'a':MaxJbos=1", "line 3: Unknown option: MaxJbos=1"),
        ("Name|Priority\nlow", "line 2: misformatted line: low"),
        ("QOS - 'low':MaxWall=soon", "line 1: Bad MaxWall value: soon"),
    ] {
        assert_eq!(load(&world(), text).unwrap_err().err, format!("sacctmgr: error: {said}\n"));
    }
}
