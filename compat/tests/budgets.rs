//! Tests how budgets are shown and reset. The expected lines are those of Slurm 24.11, without its GPU statistics.

use gpun_compat::{
    sacctmgr::{AccountingContext, add::add, modify::modify},
    sshare::{self, assoc_mgr},
};
use gpun_core::{
    AssocId, QosId,
    accounting::{Change, Tres, UsageGroup, book::BookView, budget::UsageReport, change::AssociationKey},
    view::ShareView,
};

use crate::common::{option_context, words};

/// The association of the account `bud`, which follows the two of `root`.
const BUD: AssocId = AssocId(3);

fn site() -> AccountingContext {
    let mut site = AccountingContext {
        cluster: "ref".into(),
        is_operator: true,
        gres: vec!["gpu".into()],
        ..AccountingContext::default()
    };
    site.book.change(&Change::Found).unwrap();
    for line in [
        "account bud GrpTRESMins=gres/gpu=10,cpu=100 GrpWall=30",
        "qos bq MaxTRESRunMinsPerUser=cpu=9",
        "user alice account=bud",
    ] {
        for change in add(&site, &words(line)).unwrap().changes {
            site.book.change(&change).unwrap();
        }
    }
    site
}

fn report(group: UsageGroup) -> UsageReport {
    UsageReport {
        group,
        jobs: 4,
        submitted: 10,
        held: vec![(Tres::Cpu, 4)],
        used_s: vec![(None, 220), (Some(Tres::Cpu), 220)],
        reserved_s: vec![(Some(Tres::Cpu), 2480)],
    }
}

fn accounting() -> BookView {
    let usage = vec![report(UsageGroup::Association(BUD)), report(UsageGroup::QosAccount(QosId(2), "bud".into()))];
    BookView { gres: vec!["gpu".into()], usage, ..site().book.view("ref") }
}

fn shares() -> Vec<ShareView> {
    vec![ShareView {
        depth: 1,
        account: "bud".into(),
        association: Some(BUD),
        shares: Some(1),
        normal_shares: 250_000,
        usage_s: 1072,
        normal_usage: 1_000_000,
        effective_usage: 1_000_000,
        ..ShareView::default()
    }]
}

fn reset(user: Option<&str>) -> Change {
    Change::ResetAssociationUsage {
        place: AssociationKey { account: "bud".into(), user: user.map(Into::into), partition: None },
    }
}

fn show(line: &str, one_line: bool) -> Result<String, String> {
    Ok(assoc_mgr::text(&assoc_mgr::Selection::parse(&words(line))?, &accounting(), &shares(), one_line))
}

#[test]
fn assoc_mgr_shows_each_limit_with_its_usage() {
    const OTHERS: &str = "mem=N(0),energy=N(0),node=N(0),billing=N(0),fs/disk=N(0),vmem=N(0),pages=N(0)";
    let expected = format!(
        "Current Association Manager state

Association Records

ClusterName=ref Account=bud UserName= Partition= Priority=0 ID=3
    SharesRaw/Norm/Level/Factor=1/0.25/4/0.00
    UsageRaw/Norm/Efctv=1072.00/1.00/1.00
    ParentAccount=root(1) Lineage=/bud/ DefAssoc=No
    GrpJobs=N(4) GrpJobsAccrue=N(6)
    GrpSubmitJobs=N(10) GrpWall=30(3.67)
    GrpTRES=cpu=N(4),{OTHERS},gres/gpu=N(0)
    GrpTRESMins=cpu=100(3),{OTHERS},gres/gpu=10(0)
    GrpTRESRunMins=cpu=N(41),{OTHERS},gres/gpu=N(0)
    MaxJobs= MaxJobsAccrue= MaxSubmitJobs= MaxWallPJ=
    MaxTRESPJ=
    MaxTRESPN=
    MaxTRESMinsPJ=
    MinPrioThresh=
    Comment=(null)
"
    );
    assert_eq!(show("accounts=bud users=bob flags=assoc", false), Ok(expected));
    assert_eq!(show("accounts=bud flags=assoc", true).unwrap().lines().count(), 4);

    let qos = show("qos=bq flags=qos", false).unwrap();
    let member = "    Account Limits\n      bud\n        MaxJobsPA=N(4) MaxJobsAccruePA=N(6) MaxSubmitJobsPA=N(10)\n";
    assert!(qos.contains("\nQOS=bq(2)\n") && qos.contains(member) && !qos.contains("normal"), "{qos}");

    let nobody = "Current Association Manager state\n\nNo users currently cached in Slurm.\n\n";
    assert_eq!(show("users=nobody flags=users", false).as_deref(), Ok(nobody));
    assert_eq!(show("foo=1", false).unwrap_err(), "invalid entity: foo=1 for keyword:show assoc_mgr");
    assert!(show("flags=zz", false).unwrap_err().starts_with("invalid flag 'zz'"));
}

#[test]
fn hidden_usage_is_not_shown_as_zero() {
    let accounting = BookView { usage: Vec::new(), hidden_usage: vec![UsageGroup::Association(BUD)], ..accounting() };
    let selection = assoc_mgr::Selection::parse(&words("accounts=bud users=bob flags=assoc")).unwrap();
    let text = assoc_mgr::text(&selection, &accounting, &[], false);
    assert!(text.contains(",gres/gpu=10(?)\n") && text.contains("GrpWall=30(?)") && !text.contains("(0)"), "{text}");
}

#[test]
fn a_limit_on_a_resource_that_no_node_has_gets_a_warning() {
    let warning = "no node has gres/gpus, so a limit on it has no effect; the nodes have gres/gpu";
    let rows: [(&str, &[&str]); 4] = [
        ("account bud set GrpTRESMins=gres/gpus=5", &[warning]),
        ("qos bq set MaxTRESPerUser=gres/gpus=5 GrpTRES=gres/gpus=9", &[warning]),
        ("account bud set GrpTRESMins=gres/gpus=-1", &[]),
        ("account bud set GrpTRESMins=gres/gpu=5,cpu=1", &[]),
    ];
    for (line, expected) in rows {
        assert_eq!(modify(&site(), &words(line)).unwrap().warnings(&site()), expected, "{line}");
    }
}

#[test]
fn sshare_shows_the_minutes_used_and_those_of_running_jobs() {
    const OTHERS: &str = "mem=0,energy=0,node=0,billing=0,fs/disk=0,vmem=0,pages=0,gres/gpu=0";
    let line = words("-nP -o grptresmins,grptresraw,tresrunmins");
    let options = sshare::options::parse(&line, &option_context(0)).unwrap();
    let text = sshare::report::text(&options, &shares(), &accounting()).unwrap();
    assert_eq!(text, format!("cpu=100,gres/gpu=10|cpu=3,{OTHERS}|cpu=41,{OTHERS}\n"));
}

#[test]
fn raw_usage_can_be_set_to_zero() {
    let rows = [
        ("account bud set RawUsage=0", Ok(vec![reset(None)])),
        ("user alice where account=bud set rawusage=0", Ok(vec![reset(Some("alice"))])),
        ("qos bq set RawUsage=0", Ok(vec![Change::ResetQosUsage { name: "bq".into() }])),
        ("account bud set RawUsage=5", Err("Raw usage can only be set to 0 (zero)")),
        ("account nosuch set RawUsage=0", Err("Request didn't affect anything")),
    ];
    for (line, expected) in rows {
        match (modify(&site(), &words(line)), expected) {
            (Ok(proposal), Ok(changes)) => assert_eq!(proposal.changes, changes, "{line}"),
            (Err(stop), Err(text)) => assert!(stop.err.contains(text), "{line}: {stop:?}"),
            (other, _) => panic!("{line}: {other:?}"),
        }
    }
    let both = modify(&site(), &words("account bud set RawUsage=0 GrpWall=60")).unwrap().changes;
    assert!(matches!(both[..], [Change::ChangeAssociation { .. }, Change::ResetAssociationUsage { .. }]), "{both:?}");
}
