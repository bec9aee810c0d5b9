//! What the audit trail says about commands, and how `gpun audit` and `sacctmgr` print it.

use gpun_compat::{
    audit::{self, describe},
    option::Context,
    sacctmgr::{events::EventQuery, show::TableOptions, table::TableStyle, transactions::TransactionQuery},
};
use gpun_core::{
    Command, Digest, Entry, JobId, MemoryMib, State, TimeLimit, TimeMs,
    accounting::{AdminLevel, AssociationChange, Change, Limit, Rule, change::AssociationKey, limit::LimitEdit},
    audit::{Actor, AuditEntry, AuditedCall},
    authz::{Call, Caller},
    command::{Act, ENTRY_VERSION, Identity, JobChange, JobRef, NodeChange},
    machine::Role,
    mirror::Discard,
    node::Inventory,
    settings::{Settings, SettingsSource},
};
use jiff::tz::TimeZone;

fn act(act: Act) -> Command {
    Command::Act { who: Identity::ROOT, act }
}

fn entries(command: &Command) -> Vec<AuditEntry> {
    let state = State::default();
    let entry = |action| AuditEntry {
        call: AuditedCall::new(Actor::of(&state, &Caller::User(Identity::ROOT), "ctl"), Some(Call::ChangeAccounts)),
        action,
        ..AuditEntry::default()
    };
    describe::command(&state, command).into_iter().map(entry).collect()
}

fn accounting() -> Command {
    let place = AssociationKey { account: "phys".into(), user: Some("alice".into()), partition: None };
    let limits = [(Rule::MaxJobs, Some(3)), (Rule::MaxWallMin, None)];
    let limits = limits.map(|(rule, value)| LimitEdit { limit: Limit { rule, tres: None }, value }).to_vec();
    let admin = Some(AdminLevel::Operator);
    act(Act::Account(vec![
        Change::AddUser { name: "alice".into(), uid: None },
        Change::ChangeAssociation { place, change: Box::new(AssociationChange { limits, ..Default::default() }) },
        Change::ChangeUser { name: "alice".into(), uid: None, default_account: None, admin, default_wckey: None },
        Change::RemoveQos { name: "fast".into() },
    ]))
}

#[test]
fn a_command_is_described_with_what_it_changes_and_users_text_stays_text() {
    let jobs = JobRef { job: JobId(7), tasks: None, component: None };
    let comment = Some("x\" priority=1\nforged line\u{1b}[2J".to_owned());
    let change = Box::new(JobChange { time_limit: Some(TimeLimit::Seconds(3600)), comment, ..Default::default() });
    let source = Some(SettingsSource { revision: 1, text: "[accounting]\nkeep_days = 1\n".into() });
    let drain = NodeChange::Drain { reason: "fan broken".into() };
    let rows: [(Command, &[&str]); 6] = [
        (
            act(Act::UpdateJob { jobs, change }),
            &[r#"update job 7: time_limit=01:00:00 comment="x\" priority=1\nforged line\u001b[2J""#],
        ),
        (act(Act::UpdateNode { name: "n1".into(), change: drain }), &[r#"drain node n1: reason="fan broken""#]),
        (
            act(Act::Invite { secret: Digest([0xab; 32]), role: Role::Submit, valid_s: 60 }),
            &["invite: invitation=abababab role=submit machines=1 valid_s=60"],
        ),
        (
            Command::Configure {
                settings: Box::new(Settings { source, ..Default::default() }),
                partitions: Vec::new(),
            },
            &["change setting: [accounting] keep_days: not set -> 1"],
        ),
        (
            accounting(),
            &[
                "add user alice",
                "modify association, user alice, account phys: MaxJobs=3 MaxWall=-1",
                "modify user alice: admin_level=Operator",
                "remove qos fast",
            ],
        ),
        (Command::Tick, &[]),
    ];
    for (command, wanted) in rows {
        let lines: Vec<_> = entries(&command).iter().map(|entry| audit::line(entry, &TimeZone::UTC)).collect();
        let wanted: Vec<_> = wanted
            .iter()
            .map(|what| format!("1970-01-01T00:00:00  root        {:24}  done     {what}", "ctl"))
            .collect();
        assert_eq!(lines, wanted);
    }
}

const PARSABLE: TableOptions = TableOptions { style: TableStyle::Parsable2, bare: true, associations: false };

fn words(line: &str) -> Vec<String> {
    line.split(';').filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

#[test]
fn transactions_have_slurms_columns_actions_and_conditions() {
    let context = Context { now_s: 0, zone: &TimeZone::UTC, is_root: true };
    let show = |line, look| {
        let query = TransactionQuery::parse(&words(line), &context).map_err(|stop| stop.out + &stop.err)?;
        Ok::<_, String>(query.print(&entries(&accounting()), "ref", look, &context))
    };
    let head = "               Time               Action      Actor                Where                 Info \n";
    assert!(show("", TableOptions::default()).unwrap().starts_with(head));
    let rows = [
        ("action=add users", Ok("1970-01-01T00:00:00|Add Users|root|alice|\n")),
        ("accounts=phys;format=where,info", Ok("(user='alice') && (acct='phys')|MaxJobs=3 MaxWall=-1\n")),
        ("users=alice;action=Modify Users;format=where,user,cluster", Ok("(name='alice')|alice|ref\n")),
        ("actor=bob", Ok("")),
        ("action=add", Err("sacctmgr: error: You gave a bad action 'add'.\n")),
        ("foo=1", Err(" Unknown condition: foo=1\n")),
    ];
    for (line, wanted) in rows {
        assert_eq!(show(line, PARSABLE), wanted.map(str::to_owned).map_err(str::to_owned), "{line}");
    }
}

#[test]
fn events_have_slurms_columns_and_conditions() {
    let inventory = Box::new(Inventory { cpus: 8, memory: MemoryMib(16_000), ..Inventory::default() });
    let fail = act(Act::UpdateNode { name: "n3".into(), change: NodeChange::Fail { reason: "fan".into() } });
    let commands = vec![Command::RegisterNode { name: "n3".into(), inventory }, fail];
    let mut state = State::default();
    state.apply(Entry { version: ENTRY_VERSION, stamp: TimeMs(1000), commands }, &mut Discard);
    let events = state.open_events(state.node_named("n3").unwrap());

    let context = Context { now_s: 8, zone: &TimeZone::UTC, is_root: true };
    let show = |line, look| EventQuery::parse(&words(line), &context).unwrap().print(&events, "ref", look, &context);
    let table = show("", TableOptions::default());
    let head = "   Cluster NodeName                  TimeStart             TimeEnd  State                         Reason       User ";
    let row = "       ref n3              1970-01-01T00:00:01             Unknown   FAIL                            fan    root(0) ";
    assert_eq!([table.lines().next(), table.lines().last()], [Some(head), Some(row)]);
    let rows = [
        ("nodes=n[1-3];format=duration,event,stateraw,tres", "00:00:07|Node|8194|billing=8,cpu=8,mem=16000M\n"),
        ("node;condflags=open;user=root;reason=fa;states=fail;format=nodename", "n3\n"),
        ("nodes=n[1-2]", ""),
        ("states=down", ""),
    ];
    for (line, wanted) in rows {
        assert_eq!(show(line, PARSABLE), wanted, "{line}");
    }
}
