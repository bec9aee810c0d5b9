//! Tests `scrontab`, and the commands of `scontrol` that reach into a running job.

use gpun_e2e::{Clock, Cluster, User};

const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

#[test]
fn a_table_recurs_and_survives_errors() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], "");
    let work = cluster.work().display();
    let table = format!("WORD=tick\r\n#SCRON -J each -D {work} -o runs --open-mode=append\r\n* * * * * echo $WORD\r\n");
    let installed = cluster.run_with(User::Root, "scrontab", &["-"], Some(table.as_bytes()));
    assert_eq!((installed.code, installed.err.as_str()), (0, ""));
    let job: u32 = cluster.sh(User::Root, "squeue -h -n each -o %i").trim().parse().unwrap();

    let refused = cluster.run_with(User::Root, "scrontab", &[], Some(b"@daily a\n#SCRON -p none\n@daily b\n"));
    assert!(refused.code == 1 && refused.err.contains("lines 2-3: Invalid partition"), "{}", refused.err);
    let edit = format!("TMPDIR={work} VISUAL='sed -i -e s/tick/kept/ -e 3s/./61/' scrontab -e </dev/null");
    cluster.sh(User::Root, &format!("! {edit} && grep kept {work}/scrontab-*"));
    for option in ["-l", "-r"] {
        assert_eq!(cluster.run(ALICE, "scrontab", &["-u", "root", option]).code, 1);
    }
    assert_eq!(cluster.run(User::Root, "scrontab", &["-l"]).out, table);

    // The table outlasts the controller, which returns when the first run is due.
    cluster.kill("ctl.pid");
    let clock = Clock::new(&cluster, "clock");
    clock.set(60);
    clock.start(&cluster);
    cluster.wait("the second run is queued", || (cluster.shown(job, "Restarts") != "0").then_some(()));
    assert!(cluster.read("runs").starts_with("tick\n"));
    cluster.sh(User::Root, &format!("scancel {job}"));
    assert!(cluster.run(User::Root, "scrontab", &["-l"]).out.contains("\n#DISABLED: * * * * * echo $WORD"));
    cluster.sh(User::Root, "scrontab -r");
    assert_eq!(cluster.run(User::Root, "scrontab", &["-l"]).err, "no crontab for root\n");
}

#[test]
fn a_job_is_told_and_its_processes_are_listed() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "2000"], "");
    let script =
        "PATH=$GPUN_DIR/bin:$PATH; scontrol listpids | grep \"^$$ \"; scontrol pidinfo $$; echo ready; sleep 600";
    let job = cluster.sbatch(ALICE, &["-t", "20", "-o", "out", "--wrap", script]);
    let inside = cluster.wait("the script's lines", || cluster.read_if("out").filter(|text| text.contains("ready")));
    assert!(inside.contains("batch    0       0") && inside.contains(&format!("JobId={job} ends at ")), "{inside}");

    let id = job.to_string();
    let outside = cluster.sh(ALICE, &format!("scontrol listpids {job}.batch"));
    assert!(outside.contains("batch    0       0"), "{outside}");
    let pid = outside.lines().nth(1).and_then(|line| line.split(' ').next()).unwrap();
    assert!(cluster.sh(ALICE, &format!("scontrol pidinfo {pid}")).contains(&format!("JobId={job} ")));
    for args in [&["listpids", &id][..], &["pidinfo", pid], &["notify", &id, "foreign"]] {
        assert_eq!(cluster.run(BOB, "scontrol", args).code, 1, "{args:?}");
    }

    let controller_log = || std::fs::read_to_string(cluster.dir().join("log/gpunctld.log")).unwrap();
    cluster.sh(User::Root, "scontrol setdebug debug");
    assert_eq!(cluster.run(ALICE, "scontrol", &["notify", &id, "at", "{time}\x1b"]).code, 0);
    cluster.wait("the message", || cluster.read("out").contains(": error: at {time}\\u001b\n").then_some(()));
    cluster.sh(ALICE, &format!("scancel {job}"));
    assert!(controller_log().contains(&format!("Cancel job {job} by uid 61001")), "{}", cluster.logs());

    let line =
        "salloc sh -c 'scontrol notify $SLURM_JOB_ID hello; until grep -q hello told; do sleep 0.1; done' 2>told";
    cluster.sh(ALICE, line);
    assert!(cluster.read("told").contains("salloc: hello\n"));
}
