//! Tests `gpun try`.

use std::fs;

use gpun_e2e::{User, small_image};

use super::{ALICE, start_cluster};

#[test]
fn a_rehearsal_moves_the_job_reports_on_it_and_changes_nothing() {
    let cluster = start_cluster(2);
    cluster.sh(ALICE, "mkdir p; cd p; echo mine > result; echo data > .gitignore; echo 1 > data");
    fs::write(cluster.work().join("p/fit.sh"), include_str!("fit.sh")).unwrap();
    let files = "cd p; ls -A --full-time; cat result";
    let before = cluster.sh(ALICE, files);
    let image = small_image(&cluster);
    let rehearse = |options: &str, script: &str| {
        let line = format!("cd p; gpun try --container-image={image} {options} --wrap '{script}'; echo status $?");
        cluster.sh(ALICE, &line)
    };

    let report = rehearse("--checkpoint=best --workspace-every=1s", "echo job > result; sh fit.sh try");
    for words in ["sent:     3 files", "not sent: data", "memory:   saved", "and resumed there", "move: ", "status 0"] {
        assert!(report.contains(words), "{words}: {report}");
    }

    let report = rehearse("--checkpoint=signal -t 10", "rm result; echo no module torch; exit 3");
    for words in ["it ended as FAILED before it had moved", "no module torch", "status 1"] {
        assert!(report.contains(words), "{words}: {report}");
    }

    assert_eq!(cluster.sh(ALICE, files), before);
    assert_eq!(cluster.sh(User::Root, "sinfo -h -o %T"), "idle\n");
    let kept = cluster.sh(ALICE, "gpun workspace list");
    assert!(!kept.contains("/p"), "{kept}");
}
