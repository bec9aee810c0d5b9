//! Tests budgets from `sacctmgr` to the job and back to the commands that show them.

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nkill_wait_s = 1\n[accounting]\nenforce = [\"limits\"]\n\
                    [priority]\nhalf_life = 0\nbilling = \"cpu=30\"\n";
/// The user `nobody`, who has an entry in the user database of every Debian system.
const NOBODY: User = User::Guest(65534);

#[test]
fn a_spent_budget_stops_a_job_and_holds_the_next_until_it_is_reset() {
    let cluster = Cluster::up(&["--nodes", "1"], TOML);
    // A job of one CPU spends this in two seconds. The options of sacctmgr count in any position.
    cluster.sh(User::Root, "sacctmgr add account lab GrpTRESMins=billing=1 -i");
    cluster.sh(User::Root, "sacctmgr add -i user nobody account=lab");
    let accounts = cluster.sh(User::Root, "sacctmgr list association account=lab format=Account -p -n");
    assert_eq!(accounts.trim(), "lab|\nlab|");
    assert_eq!(cluster.sh(User::Root, "sacctmgr show qos -n format=name").trim(), "normal");

    let stopped = cluster.sbatch(NOBODY, &["--wrap", "sleep 600"]);
    assert_eq!(cluster.wait_over(stopped), "TIMEOUT");
    assert!(cluster.shown(stopped, "AllocTRES").contains("billing=30"));
    let why = cluster.sh(NOBODY, &format!("gpun why {stopped}"));
    assert!(why.contains("the budget of account lab is spent"), "{why}");

    let next = cluster.sbatch(NOBODY, &["--wrap", "true"]);
    cluster.wait("the reason", || cluster.field(next, "%r").filter(|reason| reason == "AssocGrpBillingMinutes"));
    let why = cluster.sh(NOBODY, &format!("gpun why {next}"));
    assert!(why.contains("of its 1 minutes of billing (GrpTRESMins)"), "{why}");
    let records = cluster.sh(NOBODY, "scontrol show assoc_mgr accounts=lab flags=assoc");
    assert!(records.contains(",billing=1(") && !records.contains(",billing=1(0)"), "{records}");
    let raw = cluster.sh(NOBODY, "sshare -nP -A lab -o GrpTRESRaw");
    assert!(raw.contains(",billing=") && !raw.contains(",billing=0"), "{raw}");

    assert_ne!(cluster.run(NOBODY, "sacctmgr", &["-i", "modify", "account", "lab", "set", "RawUsage=0"]).code, 0);
    cluster.sh(User::Root, "sacctmgr -i modify account lab set RawUsage=0");
    cluster.wait("the start", || (cluster.state(next) != "PENDING").then_some(()));
    cluster.wait_over(next);
    cluster.wait_clean();
}
