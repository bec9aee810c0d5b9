//! Tests the output of `sprio`, `sshare` and `sreport` for given views and records, in the layouts of Slurm 24.11.

use gpun_compat::{
    option::Context,
    sprio,
    sreport::{self, query::Query, usage::Usage},
    sshare,
};
use gpun_core::{
    JobId, MemoryMib, NodeId, Shared, TimeMs,
    accounting::{Book, book::BookView},
    history::{AttemptEnd, AttemptRecord},
    job::{GresAlloc, Job, NodeAlloc, Owner, Suspension},
    node::Inventory,
    priority::{ONE, Weights},
    reservation::{Reservation, ReservationFlag},
    run::Run,
    spec::JobSpec,
    view::{Factors, JobView, PriorityView, ShareView},
};

use crate::common::{UTC, idle_node, job_view, option_context, words};

/// 2026-11-30T00:00:00Z, the start of the day that `sreport` covers by default.
const YESTERDAY_S: i64 = 1_795_996_800;
/// The time of the tests, in hours since [`YESTERDAY_S`].
const NOW_H: i64 = 27;

fn context() -> Context<'static> {
    option_context(YESTERDAY_S + NOW_H * 3600)
}

fn at(hours: i64) -> TimeMs {
    TimeMs((YESTERDAY_S + hours * 3600).unsigned_abs() * 1000)
}

/// Returns empty accounting records, as Alice sees them.
fn accounting() -> BookView {
    BookView { caller: "alice".into(), ..Book::default().view("ref") }
}

fn priority_view(job: u32, user: &str, priority: u32, lent: u64) -> PriorityView {
    PriorityView {
        job: JobId(job),
        partition: "long".into(),
        user: user.into(),
        account: Some("physics".into()),
        priority,
        nice: 7,
        factors: Some(Factors {
            fairshare: 142_857,
            job_size: 562_500,
            partition: 100_000,
            lent,
            ..Factors::default()
        }),
        ..PriorityView::default()
    }
}

#[test]
fn priorities() {
    let views = [priority_view(70004, "alice", 2084, 0), priority_view(70005, "bob", 3334, ONE / 2)];
    let weights = Weights { association: 0, job_size: 1000, ..Weights::default() };
    #[rustfmt::skip]
    let rows: [(&str, &[&str]); 7] = [
        ("-j 70004", &[
            "          JOBID PARTITION   PRIORITY       SITE        AGE  FAIRSHARE    JOBSIZE  PARTITION        QOS",
            "          70004 long            2084          0          0       1429        562        100          0",
        ]),
        ("-hn -u alice", &["          70004 long         alice 0.00000048 0.0000000  0.1428570  0.5625000  0.1000000  0.0000000 "]),
        ("-hl -j70004", &["          70004 long         alice  physics       2084          0          0          0       1429        562        100     normal          0           7                     "]),
        ("-w", &[
            "          JOBID PARTITION   PRIORITY       SITE        AGE  FAIRSHARE    JOBSIZE  PARTITION        QOS       LENT",
            "        Weights                               1       1000      10000       1000       1000       2000       2500",
        ]),
        ("-S -y -o %i|%l|%L|%c", &["JOBID|LENT|LENT|CLUSTER", "70005|0.5000000|1250|ref", "70004|0.0000000|0|ref"]),
        ("-h -p debug", &[]),
        ("-S z", &["sprio: error: Invalid sort specification: z"]),
    ];
    for (line, expected) in rows {
        let text = match sprio::options::parse(&words(line), &|_| None, &context()) {
            Ok(options) => sprio::report::report(&options, &views, &weights, "ref").stdout,
            Err(error) => error.text,
        };
        assert_eq!(text.lines().collect::<Vec<_>>(), expected, "{line}");
    }
}

/// Returns the entry of a user in the fair tree, or of the account itself if `user` is `None`.
fn share_view(depth: u32, account: &str, user: Option<&str>) -> ShareView {
    ShareView {
        depth,
        account: account.into(),
        user: user.map(str::to_owned),
        shares: Some(1),
        normal_shares: if depth == 0 { 0 } else { ONE / 2 },
        usage_s: 2,
        effective_usage: ONE,
        fairshare: user.is_some().then_some(142_857),
        ..ShareView::default()
    }
}

#[test]
fn the_list_of_users_names_no_account_that_a_user_was_not_given() {
    let alice = ShareView { uid: Some(7001), ..share_view(1, "root", Some("alice")) };
    let views = [share_view(0, "root", None), alice];
    for (line, expected) in [("-U -nP -o account,user", ""), ("-nP -o account,user", "root|\n root|alice\n")] {
        let options = sshare::options::parse(&words(line), &context()).unwrap();
        assert_eq!(sshare::report::text(&options, &views, &accounting()).unwrap(), expected, "{line}");
    }
}

#[test]
fn shares() {
    let lab = ShareView { shares: None, lent_s: 60, ..share_view(1, "lab", None) };
    let views =
        [share_view(0, "root", None), share_view(1, "root", Some("bob")), lab, share_view(2, "lab", Some("alice"))];
    #[rustfmt::skip]
    let rows: [(&str, &[&str]); 6] = [
        ("", &[
            "Account                    User  RawShares  NormShares    RawUsage  EffectvUsage  FairShare ",
            "-------------------- ---------- ---------- ----------- ----------- ------------- ---------- ",
            "root                                          0.000000           2      1.000000            ",
            " lab                                parent    0.000000           2      1.000000            ",
            "  lab                     alice          1    0.500000           2      1.000000   0.142857 ",
        ]),
        ("-U --format Account%8 --noheader", &["     lab "]),
        ("-nP -A lab -o account,levelfs,lent", &["lab||60", " lab|inf|"]),
        ("-anpU -o account,user", &["root|bob|", "lab|alice|"]),
        ("-nPlm --users=bob --Users", &["root|bob||1|0.500000|2|0.000000|1.000000|0.142857|inf||"]),
        ("-o foo", &["Invalid field requested: \"foo\""]),
    ];
    for (line, expected) in rows {
        let options = sshare::options::parse(&words(line), &context()).unwrap();
        let text = sshare::report::text(&options, &views, &accounting()).unwrap_or_else(|message| message);
        assert_eq!(text.lines().collect::<Vec<_>>(), expected, "{line}");
    }

    let options = sshare::options::parse(&words("--json --accounts=lab"), &context()).unwrap();
    let alice = &sshare::report::value(&options, &views, &accounting())["shares"][1];
    assert_eq!(alice["name"], "alice");
    assert_eq!(alice["parent"], "lab");
    assert_eq!(alice["fairshare"]["level"]["infinite"], true);
}

/// Returns the record of a run with one GPU. Its start and end are in hours since [`YESTERDAY_S`], and it was suspended
/// for `paused_h` hours in between.
fn run_record(
    user: &str,
    account: Option<&str>,
    cpus: u32,
    start_h: i64,
    end_h: Option<i64>,
    paused_h: u64,
) -> AttemptRecord {
    let gres = vec![GresAlloc { name: "gpu".into(), kind: None, indexes: [0].into_iter().collect() }];
    let alloc = NodeAlloc { node: NodeId(0), cpus: (0..cpus).collect(), memory: MemoryMib(100), tasks: 1, gres };
    let job = Job {
        owner: Shared::new(Owner { user: user.into(), ..Owner::default() }),
        spec: Shared::new(JobSpec { account: account.map(str::to_owned), ..JobSpec::default() }),
        run: Some(Run::new("debug".into(), vec![alloc], at(start_h))),
        ended: end_h.map(at),
        suspension: Some(Suspension { since: None, total_ms: paused_h * 3_600_000, changed: at(start_h), ran_s: 0 }),
        ..gpun_core::testing::job()
    };
    let view = JobView { partitions: Vec::new(), memory_per_node: MemoryMib(100), ..job_view(job, vec!["n1".into()]) };
    AttemptRecord { view, end: AttemptEnd::WithJob, steps: Vec::new(), step_places: 0 }
}

fn maintenance(start_h: i64, end_h: i64) -> Reservation {
    Reservation {
        start: at(start_h),
        end: at(end_h),
        nodes: vec!["n1".into()],
        flags: vec![ReservationFlag::Maint],
        ..Reservation::default()
    }
}

/// Returns what `sreport` prints for a cluster with one node of ten CPUs and five runs, or its error message.
fn usage_report(line: &str) -> Result<String, String> {
    let options = sreport::options::parse(&words(line), &|_| None, &context()).map_err(|error| error.text)?;
    let query = Query::read(&options, &context())?;
    let accounting = accounting();
    let mut usage = Usage::new(&options, &query, &accounting, at(NOW_H));

    // The two reservations overlap, so the node was in maintenance for three hours.
    let node = idle_node(0, "n1", Inventory { cpus: 10, ..Inventory::default() }, at(0));
    usage.add_node(&node, &[maintenance(10, 12), maintenance(11, 13)]);

    // Yesterday these runs used 4, 3, 16 and 0 CPU hours.
    usage.add(&run_record("alice", Some("physics"), 2, -5, Some(2), 0));
    usage.add(&run_record("alice", None, 1, 3, Some(7), 1));
    usage.add(&run_record("bob", Some("physics"), 4, 20, None, 0));
    usage.add(&run_record("carol", None, 1, 25, Some(26), 0));
    // This attempt was lost with its node. Although it has no end, it does not count as still running.
    usage.add(&AttemptRecord { end: AttemptEnd::NodeFail, ..run_record("dave", None, 1, -9, None, 0) });
    sreport::report::text(&options, &usage, &UTC)
}

#[test]
fn usage() {
    let rule = &"-".repeat(80);
    #[rustfmt::skip]
    let rows: [(&str, &[&str]); 16] = [
        ("cluster utilization", &[
            rule, "Cluster Utilization 2026-11-30T00:00:00 - 2026-11-30T23:59:59", "Usage reported in CPU Minutes", rule,
            "  Cluster Allocate     Down  Planned     Idle  Planned Reported ",
            "--------- -------- -------- -------- -------- -------- -------- ",
            "      ref     1380        0        0    11220        0    14400 ",
        ]),
        ("-nP -t hourper cluster util format=count,planneddown", &["10|30(12.50%)"]),
        ("-nP -t hours cluster util start=today end=now format=alloc,reported", &["13|30"]),
        ("-nP -t hours cluster AccountUtilizationByUser tree", &[
            "ref|root|||23|0", "ref| root|alice||3|0", "ref| physics|||20|0", "ref|  physics|alice||4|0", "ref|  physics|bob||16|0",
        ]),
        ("-nP -t hours cluster account accounts=physics format=login,used", &["|20", "alice|4", "bob|16"]),
        ("-nP -t hours cluster user format=login,account,used", &["bob|physics|16", "alice|physics|4", "alice|root|3"]),
        ("-t hours -T gres/gpu,cpu user top group topcount=1", &[
            rule, "Top 1 Users 2026-11-30T00:00:00 - 2026-11-30T23:59:59 (86400 secs)", "Usage reported in TRES Hours", rule,
            "  Cluster     Login     Proper Name         Account      TRES Name     Used ",
            "--------- --------- --------------- --------------- -------------- -------- ",
            "      ref     alice                   physics, root       gres/gpu        5 ",
            "      ref     alice                   physics, root            cpu        7 ",
        ]),
        ("job sizesbyaccount grouping=2,4 printjobcount", &[
            rule, "Job Sizes 2026-11-30T00:00:00 - 2026-11-30T23:59:59 (86400 secs)", "Units are in number of jobs ran", rule,
            "  Cluster   Account      0-1 CPUs      2-3 CPUs     >= 4 CPUs Total Count % of cluster ",
            "--------- --------- ------------- ------------- ------------- ----------- ------------ ",
            "      ref      root             1             1             1           3      100.00% ",
        ]),
        ("-nP -t hours job sizes grouping=individual flatview", &["ref|physics|0|4|16|20|86.96%", "ref|root|3|0|0|3|13.04%"]),
        ("-nP -t hours user top start=11/30-21:40 end=11/30-22:10 format=login,used", &["bob|4"]),
        ("job sizes grouping=4,2", &[" Bad value: grouping=4,2"]),
        ("job sizes nodes=n1", &["sreport: error: the condition nodes=n1 is not supported"]),
        ("cluster utilization users=bob", &[" Unknown condition: users=bob"]),
        ("user top format=foo", &[" Unknown field 'foo'"]),
        ("-T foo user top", &["sreport: fatal: No valid TRES given"]),
        ("cluster", &["too few arguments for keyword:cluster"]),
    ];
    for (line, expected) in rows {
        let text = usage_report(line).unwrap_or_else(|message| message);
        assert_eq!(text.lines().collect::<Vec<_>>(), expected, "{line}");
    }
    assert!(usage_report("reservation utilization").unwrap_err().contains("is not supported"));
}
