//! Tests that a sealed job's files come home after the submitting machine has fallen silent or was removed.

use std::fs;

use gpun_e2e::{COUNT, Campus, Site, add_account, assert_counted, dashboard::Client, small_image};
use serde_json::Value;

use super::lost_depot::{ALICE, submit};

fn start_counting(login: &Site, name: &str) -> u32 {
    let job = submit(login, name, "-w m2", &format!("{COUNT}; echo {name} > result"));
    login.wait("the job counts", || login.read_if(&format!("{name}/out")).filter(|out| !out.is_empty()));
    job
}

fn stop_counting(lab: &Site, job: u32) {
    fs::write(lab.dir().join(format!("nodes/m2/jobs/{job}.1/workspace/stop")), "").unwrap();
}

#[test]
fn another_machine_delivers_to_the_same_folder_and_to_no_other() {
    let campus = Campus::empty();
    let [head, lab, namesake, login] = &campus.0;
    head.begin_with("[cluster]\nnode_down_s = 10\ndef_mem_per_cpu = 200\n", "rest_address = \"127.0.0.1:6820\"\n");
    lab.join(head, "--apart");
    add_account("alice", 61001);
    login.join(head, "--submit");
    small_image(login);
    let finished = submit(login, "finished", "-w m2", "echo long ago");
    let silent = start_counting(login, "silent");
    assert_eq!(head.wait_over(finished), "COMPLETED");

    login.kill("run/gpund-m4.pid");
    head.wait("the machine is silent", || head.sh(ALICE, "sinfo -h -n m4 -o %T").contains("down").then_some(()));
    login.wait_more_lines("silent/out", 5);
    login.gpun("up");
    let removed = start_counting(login, "removed");
    let local = start_counting(login, "local");
    let invitation = head.gpun("invite --submit");
    let refused =
        namesake.try_gpun(&format!("join {} --name m4", invitation.rsplit_once("gpun join ").unwrap().1.trim()));
    assert!(refused.err.contains("`gpun machines remove m4`"), "{refused:?}");

    // The remaining machines have only a copy of the folder `local`.
    login.power_off();
    login.sh(ALICE, "mv local lost; cp -a lost local");
    let said = head.try_gpun("machines remove m4");
    assert!(said.code == 0 && said.err.contains(&format!("job {local} of ")), "{said:?}");
    login.wait_more_lines("removed/out", 5);
    for (name, job) in [("silent", silent), ("removed", removed)] {
        stop_counting(lab, job);
        assert_eq!(head.wait_over(job), "COMPLETED");
        assert_counted(&login.read(&format!("{name}/out")));
    }
    let sbatch = "sbatch -W -w m2 --workspace=sync --container-image=../e.tar -o next --wrap 'cat result'";
    head.sh(ALICE, &format!("cd {}/removed; {sbatch}", login.work().display()));
    assert_eq!(login.read("removed/next"), "removed\n");

    stop_counting(lab, local);
    let why = head.wait("the job is stranded", || {
        Some(head.sh(ALICE, &format!("gpun why {local}")))
            .filter(|why| why.contains("completed") && why.contains("Asked m1"))
    });
    assert!(why.contains("m4, which was removed") && !why.contains("on their way"), "{why}");
    let listed: Value = serde_json::from_str(&head.gpun("machines --json")).unwrap();
    let [waiting] = &listed["waiting_deliveries"].as_array().unwrap()[..] else { panic!("{listed}") };
    assert!(waiting["job"] == local && waiting["is_stranded"] == true, "{listed}");
    assert_eq!(login.read("local/out"), login.read("lost/out"));
    assert_eq!(login.read_if("local/result"), None);

    let link = head.gpun("web");
    head.machine.within(|| {
        let browser = Client::log_in(&link);
        for (job, text) in [(finished, "long ago"), (removed, "last "), (local, "m4 was removed")] {
            let answer = browser.get(&format!("jobs/{job}/output"));
            assert!(answer.text.contains(text), "{answer:?}");
        }
    });

    login.sh(ALICE, "mv local aside");
    let refusal = head.sh(ALICE, &format!("! gpun workspace pull {local} 2>&1"));
    assert!(refusal.contains("is missing on this machine"), "{refusal}");
    login.sh(ALICE, "mv aside local");
    let pulled = head.sh(ALICE, &format!("gpun workspace pull {local}"));
    assert!(pulled.contains("another folder than on m4"), "{pulled}");
    assert_eq!(head.wait_over(local), "COMPLETED");
    assert_eq!(login.read("local/result"), "local\n");
    assert_counted(&login.read("local/out"));
}
