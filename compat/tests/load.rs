//! Tests `sacctmgr load` with files as Slurm 24.11 writes them.

use gpun_compat::{
    sacctmgr::{AccountingContext, delete::delete, dump::dump, load::load, modify::modify},
    text::saved::decode,
};
use gpun_core::accounting::{Change, Rule};

use crate::common::words;

fn empty_context() -> AccountingContext {
    AccountingContext { cluster: "ref".to_owned(), is_operator: true, ..AccountingContext::default() }
}

/// Loads a file, and returns what was printed.
fn load_and_apply(context: &mut AccountingContext, text: &str) -> String {
    let proposal = load(context, text).unwrap();
    for change in &proposal.changes {
        context.book.change(change).unwrap();
    }
    proposal.text
}

/// The output of `sacctmgr -P show qos`.
const QOS: &str = "\
Name|Priority|GraceTime|Preempt|PreemptExemptTime|PreemptMode|Flags|UsageThres|UsageFactor|GrpTRES|GrpTRESMins|GrpTRESRunMins|GrpJobs|GrpSubmit|\
GrpWall|MaxTRES|MaxTRESPerNode|MaxTRESMins|MaxWall|MaxTRESPU|MaxJobsPU|MaxSubmitPU|MaxTRESPA|MaxTRESRunMinsPA|MaxTRESRunMinsPU|MaxJobsPA|MaxSubmitPA|MinTRES
normal|0|00:00:00|||cluster|||1.000000|||||||||||||||||||
high|100|00:00:00|low||cluster|||1.000000|||||||||||||||||||
low|0|00:00:00|||cluster|DenyOnLimit||1.000000||||||||||00:05:00|cpu=4|2|||||||
";

/// A dump with DOS line ends and a Latin-1 character. It refers to the qualities of service in [`QOS`].
const DUMP: &[u8] = b"\
# a comment\r
Cluster - 'ref':Fairshare=1:QOS='normal'\r
Parent - 'root'\r
User - 'bob':DefaultAccount='lab':Coordinator='lab,gone':Fairshare=1:QOS='low,normal'\r
Account - 'lab':Description='Ren\xe9's lab: optics':Fairshare=2147483647:GrpTRES=cpu=8,gres/gpu:a100=2:GrpJobsAccrue=9:GrpWall=90:MaxTRESRunMins=cpu=5\r
Parent - 'lab'\r
user - 'bob':WCKeys='k,l':Comment='hi':MaxWallDurationPerJob=1:00:00:QOS='+high'\r
";

#[test]
fn a_condition_that_does_not_apply_deletes_nothing() {
    let mut context = empty_context();
    load_and_apply(&mut context, QOS);
    load_and_apply(&mut context, &decode(DUMP));
    load_and_apply(&mut context, "Cluster - 'ref'\nParent - 'root'\nAccount - 'empty'\n");

    // Each row has the words after `sacctmgr delete`, and whether they match anything.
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
        assert_eq!(delete(&context, &words(line)).is_ok(), deletes, "{line}");
    }
}

#[test]
fn a_repeated_list_of_qos_adds_to_the_first() {
    let mut context = lab_context();
    load_and_apply(&mut context, QOS);
    let rows = [
        ("account lab set QOS=normal,low QOS=high", "account lab set QOS=normal,low,high"),
        ("account lab set QOS=low QOS=low", "account lab set QOS=low"),
        ("qos high set Preempt=low Preempt=normal", "qos high set Preempt=low,normal"),
    ];
    for (repeated, joined) in rows {
        let expected = modify(&context, &words(joined)).unwrap().changes;
        assert_eq!(modify(&context, &words(repeated)).unwrap().changes, expected, "{repeated}");
    }
}

/// Returns a context with the account `lab`, its user `ann`, and the user `ben` outside it.
fn lab_context() -> AccountingContext {
    let mut context = empty_context();
    load_and_apply(&mut context, "Account - 'lab'\nUser - 'ben'\nParent - 'lab'\nUser - 'ann'\n");
    context
}

#[test]
fn a_condition_that_cannot_be_applied_is_refused() {
    let context = lab_context();
    for (records, condition) in [
        ("account lab", "user=ann"),
        ("account lab", "partition=gpu"),
        ("account lab", "defaultaccount=lab"),
        ("user ann", "parent=root"),
        ("user ann", "description=x"),
        ("user ann", "organization=x"),
        ("user ann", "account="),
        ("user ann", "account-=lab"),
        ("qos", "name="),
    ] {
        let message = format!(" Unknown condition: {condition}\n");
        let line = format!("{records} {condition}");
        assert_eq!(delete(&context, &words(&line)).unwrap_err().out, message, "{line}");
        assert_eq!(modify(&context, &words(&format!("{line} set priority=1"))).unwrap_err().out, message, "{line}");
    }
    let refusal = delete(&context, &words("coordinator ann partition=gpu")).unwrap_err();
    assert_eq!(refusal.out, " Unknown condition: partition=gpu\n");
    let refusal = modify(&context, &words("cluster ref account=lab set maxjobs=1")).unwrap_err();
    assert_eq!(refusal.out, " Unknown condition: account=lab\n");
}

#[test]
fn an_account_or_a_partition_limits_whose_user_record_is_modified() {
    let context = lab_context();
    let proposal = modify(&context, &words("user where account=lab set adminlevel=operator")).unwrap();
    assert_eq!(proposal.text, " Modified users...\n  ann\n");
    let refusal = modify(&context, &words("user where partition=gpu set adminlevel=operator")).unwrap_err();
    assert_eq!(refusal.out, " Nothing modified\n");
}

#[test]
fn a_text_is_loaded_as_it_was_dumped() {
    for text in ["x':MaxJobs=-1:Description='y", "x' :MaxJobs=1", "'a'", "\"a\"", r"C:\new\u0027\'", "gres/gpu"] {
        let mut context = lab_context();
        let change = Change::ChangeAccount {
            name: "lab".to_owned(),
            description: Some(text.to_owned()),
            organization: Some(text.to_owned()),
            parent: None,
        };
        context.book.change(&change).unwrap();
        let (_, lines) = dump(&context.book, "ref");

        let mut reloaded = empty_context();
        load_and_apply(&mut reloaded, &lines.join("\n"));
        let account = reloaded.book.account("lab").unwrap();
        assert_eq!((account.description.as_str(), account.organization.as_str()), (text, text));
        assert_eq!(dump(&reloaded.book, "ref").1, lines);
    }
}

#[test]
fn all_missing_qualities_of_service_are_named_with_the_way_to_bring_them() {
    let output = load(&empty_context(), &decode(DUMP)).unwrap_err().err;
    assert!(output.contains("does not define: high (line 7), low (line 4)\n"), "{output}");
    assert!(output.contains("`sacctmgr -P show qos > qos.txt`"), "{output}");
}

#[test]
fn a_change_of_an_existing_record_is_listed() {
    let mut context = empty_context();
    assert_eq!(load_and_apply(&mut context, "Name|MaxTRESPU\nnormal|cpu=4\n"), " Modified\n  QOS normal\n");
    load_and_apply(&mut context, "Account - 'lab'\n");
    let output = load_and_apply(&mut context, "Account - 'lab':GrpJobs=2\n");
    assert!(output.starts_with(" Modified\n") && output.contains("A = lab"), "{output}");
}

#[test]
fn a_dump_is_loaded_and_what_differs_is_named_with_its_line() {
    let mut context = empty_context();
    let output = load_and_apply(&mut context, QOS);
    assert_eq!(output, " QOS\n  high\n  low\n", "priorities and preemption are in force, so they get no note");
    assert_eq!(context.book.qos_named("low").unwrap().limits.plain(Rule::MaxWallMin), Some(5));

    let output = load_and_apply(&mut context, &decode(DUMP));
    let notes = " Kept, but without effect on jobs\n  line 5: GrpJobsAccrue=9\n \
        Not kept\n  line 5: MaxTRESRunMins=cpu=5\n  line 7: WCKeys=k,l\n  line 7: Comment=hi\n  line 4: Coordinator=lab,gone\n";
    assert!(output.ends_with(notes), "{output}");

    let (_, lines) = dump(&context.book, "ref");
    for line in [
        "User - 'bob':DefaultAccount='lab':Coordinator='lab':Fairshare=1:QOS='low,normal'",
        "Account - 'lab':Description='Ren\u{e9}'s lab: optics':Organization='root':Fairshare=parent:\
         GrpTRES='cpu=8,gres/gpu:a100=2':GrpJobsAccrue=9:GrpWall='01:30:00'",
        "User - 'bob':DefaultAccount='lab':Coordinator='lab':Fairshare=1:MaxWallDurationPerJob='01:00:00':QOS='+high'",
    ] {
        assert!(lines.iter().any(|dumped| dumped == line), "{line}\n{lines:#?}");
    }

    // Loading our own dump results in the same records.
    let mut reloaded = empty_context();
    for text in [QOS, &lines.join("\n")] {
        load_and_apply(&mut reloaded, text);
    }
    assert_eq!(dump(&reloaded.book, "ref").1, lines);
}

#[test]
fn a_mistake_is_named_with_its_line() {
    for (text, message) in [
        ("Cluster - 'ref'\n\nAccount - 'a':MaxJbos=1", "line 3: Unknown option: MaxJbos=1"),
        ("Name|Priority\nlow", "line 2: misformatted line: low"),
        ("QOS - 'low':MaxWall=soon", "line 1: Bad MaxWall value: soon"),
    ] {
        assert_eq!(load(&empty_context(), text).unwrap_err().err, format!("sacctmgr: error: {message}\n"));
    }
}
