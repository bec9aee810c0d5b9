//! An upgrade, one daemon after the other, while jobs run.
//!
//! `cargo xtask soak` builds the last release and names its programs' folder in `GPUN_RELEASED`. Without that the daemons are
//! replaced by themselves.

use std::path::PathBuf;

use gpun_core::command::ENTRY_VERSION;
use gpun_e2e::{COUNT, Cluster, User, assert_counted, assert_safe_eq, program};

const ALICE: User = User::Guest(61001);
const CONTROLLERS: [&str; 3] = ["ctl.pid", "controllers/2/ctl.pid", "controllers/3/ctl.pid"];

#[test]
fn soak_daemons_are_upgraded_one_after_the_other() {
    let released = std::env::var_os("GPUN_RELEASED").map(|folder| PathBuf::from(folder).join("gpun"));
    let (old, cluster) = (released.clone().unwrap_or_else(|| program("gpun")), Cluster::empty());
    let start_old = |more: &str| {
        let ran = cluster.command_of(User::Root, &old).args(cluster.up_args()).args(more.split_whitespace()).output();
        assert!(ran.as_ref().unwrap().status.success(), "{ran:?}\n{}", cluster.logs());
    };
    start_old("--controllers 3 --nodes 2 --cpus 2 --mem 1000");
    let long = cluster.sbatch(ALICE, &["-o", "count", "--wrap", COUNT]);
    cluster.wait_more_lines("count", 1);
    let list = || cluster.run(User::Root, "gpun", &["controller", "list"]).out;
    let leader = || {
        let number = || list().lines().find(|line| line.contains(" leader "))?.split_whitespace().next()?.parse().ok();
        cluster.wait::<usize>("somebody leads", number) - 1
    };
    let work = || {
        for node in ["n1", "n2"] {
            let job = cluster.sbatch(ALICE, &["-w", node, "-o", "/dev/null", "--wrap", "srun true"]);
            assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
        }
    };
    let jobs = || cluster.run(ALICE, "sacct", &["-nP", "-o", "jobid,state,submit,start,end,nodelist,exitcode"]).out;
    let upgrade = |daemon: &str| {
        cluster.kill(daemon);
        cluster.start();
    };
    // Each controller leads in turn, and shows the same jobs. Those from `upgraded` on are old.
    let compare_replicas = |upgraded: usize, under_a_new_leader: &dyn Fn()| {
        let mut unseen = vec![0, 1, 2];
        loop {
            let leads = leader();
            if unseen.contains(&leads) {
                unseen.retain(|one| *one != leads);
                work();
                (leads < upgraded).then(under_a_new_leader);
            }
            if unseen.is_empty() {
                return;
            }
            let before = jobs();
            cluster.kill(CONTROLLERS[leads]);
            leader();
            assert_safe_eq!(jobs(), before, "replicas differ");
            if leads < upgraded { cluster.start() } else { start_old("") }
        }
    };

    upgrade("run/gpund-n1.pid");
    upgrade(CONTROLLERS[0]);
    upgrade(CONTROLLERS[1]);
    compare_replicas(2, &|| {
        let said = cluster.run(User::Root, "gpun", &["invite", "--controller"]).err;
        assert_eq!(said.contains("needs the new version on all controllers"), released.is_some(), "{said}");
    });
    upgrade(CONTROLLERS[2]);
    cluster.wait("all read the new version", || {
        (list().lines().filter(|line| line.ends_with(&format!(" {ENTRY_VERSION}"))).count() == 3).then_some(())
    });
    assert_eq!(cluster.run(User::Root, "gpun", &["invite", "--controller"]).code, 0);
    work();
    upgrade("run/gpund-n2.pid");
    work();
    cluster.touch("stop");
    assert_eq!(cluster.wait_over(long), "COMPLETED");
    assert_counted(&cluster.read("count"));
}
