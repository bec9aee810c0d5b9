//! What people's scripts do, with the answers that Slurm 24.11 gave to the same.

use std::{fs, os::unix::fs::PermissionsExt};

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nname = \"campus\"\nkill_wait_s = 10\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

/// With `T` in the place of each time.
fn without_times(text: &str) -> String {
    let is_time = |word: &str| word.len() == 8 && word.split(':').count() == 3;
    text.split(' ')
        .map(|word| if is_time(word.trim_end_matches(',')) { "T" } else { word })
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn mail_comes_when_slurm_would_send_it() {
    let folder = tempfile::tempdir().unwrap();
    let (program, sent) = (folder.path().join("program"), folder.path().join("sent"));
    fs::write(&program, format!("#!/bin/sh\necho \"$3: $2\" >> {}\n", sent.display())).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let toml = format!("{TOML}[mail]\nprogram = {:?}\n", program.display().to_string());
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], &toml);
    let rows: [(&[&str], &[&str]); 12] = [
        (
            &["--mail-type=ALL", "--wrap", "true"],
            &[
                "61001: Slurm Job_id=# Name=x Began, Queued time T",
                "61001: Slurm Job_id=# Name=x Ended, Run time T COMPLETED, ExitCode 0",
            ],
        ),
        (
            &["--mail-type=ALL", "--mail-user=x@y.z,bob", "--wrap", "exit 3"],
            &[
                "x@y.z,bob: Slurm Job_id=# Name=x Began, Queued time T",
                "x@y.z,bob: Slurm Job_id=# Name=x Failed, Run time T FAILED, ExitCode 3",
            ],
        ),
        (
            &["--mail-type=END", "--wrap", "exit 3"],
            &["61001: Slurm Job_id=# Name=x Ended, Run time T FAILED, ExitCode 3"],
        ),
        (&["--mail-type=FAIL", "--wrap", "true"], &[]),
        (&["--mail-type=none,all", "--wrap", "true"], &[]),
        (&["--mail-user=bob", "--wrap", "true"], &[]),
        (
            &["--mail-type=ALL", "-a", "1-3", "--wrap", "exit $((SLURM_ARRAY_TASK_ID - 1))"],
            &[
                "61001: Slurm Array Summary Job_id=#_* (#) Name=x Began",
                "61001: Slurm Array Summary Job_id=#_* (#) Name=x Failed, Mixed, ExitCode [0-2]",
            ],
        ),
        (
            &["--mail-type=ALL", "-a", "1-2", "--wrap", "true"],
            &[
                "61001: Slurm Array Summary Job_id=#_* (#) Name=x Began",
                "61001: Slurm Array Summary Job_id=#_* (#) Name=x Ended, COMPLETED, ExitCode [0-0]",
            ],
        ),
        (
            &["--mail-type=END,ARRAY_TASKS", "-a", "5", "--wrap", "true"],
            &["61001: Slurm Array Task Job_id=#_5 (#) Name=x Ended, Run time T COMPLETED, ExitCode 0"],
        ),
        (
            &["--mail-type=ALL", "-d", "afternotok:1", "--kill-on-invalid-dep=yes", "--wrap", "true"],
            &[
                "61001: Slurm Job_id=# Name=x Ended, Run time T CANCELLED, ExitCode 0",
                "61001: Slurm Job_id=# Name=x Invalid dependency",
            ],
        ),
        (
            &["--mail-type=TIME_LIMIT_50", "--time=0:02", "--wrap", "sleep 100"],
            &["61001: Slurm Job_id=# Name=x Reached 50% of time limit, Run time T"],
        ),
        (
            &[
                "--mail-type=REQUEUE",
                "--wrap",
                "[ $SLURM_RESTART_COUNT ] || { scontrol requeue $SLURM_JOB_ID; sleep 100; }",
            ],
            &["61001: Slurm Job_id=# Name=x Requeued, Run time T"],
        ),
    ];
    let mut right = Vec::new();
    for (args, letters) in rows {
        let args: Vec<&str> = ["-J", "x", "--mem=10", "-o", "/dev/null"].iter().chain(args).copied().collect();
        let job = cluster.sbatch(ALICE, &args);
        right.extend(letters.iter().map(|letter| letter.replace('#', &job.to_string())));
        cluster.wait_over(job);
    }
    right.sort();
    let found = || {
        let text = fs::read_to_string(&sent).unwrap_or_default();
        let mut lines: Vec<String> = text.lines().map(without_times).collect();
        lines.sort();
        lines
    };
    let all = || (found().len() >= right.len()).then_some(());
    cluster.wait(&format!("{} letters", right.len()), all);
    assert_eq!(found(), right);
    let bad = cluster.run(ALICE, "sbatch", &["--mail-type=foo", "--wrap", "true"]);
    assert_eq!((bad.code, bad.err.as_str()), (255, "sbatch: error: Invalid --mail-type specification\n"));
    let option = cluster.run(ALICE, "sbatch", &["--mail-type=ALL", "--mail-user=-oQ/tmp", "--wrap", "true"]);
    assert_eq!(option.code, 1, "{option:?}");
}

/// As `e2e/patterns/record` has it.
const OVER: &str = r#"over() {
    until sacct -n -X -P -j "$1" -o state | grep -q . && ! sacct -n -X -P -j "$1" -o state | grep -qE 'PEND|RUN|REQ|COMPLETING'; do sleep 0.2; done
    sacct -n -X -P -j "$1" -o state,exitcode | sort -u
}
"#;

/// Scripts that run at the same time.
const AT_ONCE: usize = 6;

/// What people write for Slurm does here what it does there.
#[test]
fn scripts_get_the_answers_that_slurm_gave() {
    // No number of a job is another number of the answers.
    let toml = TOML.replace("kill_wait_s", "first_job_id = 4321\nkill_wait_s");
    let cluster = Cluster::up(&["--nodes", "3", "--cpus", "8", "--mem", "4000", "--gres", "gpu:a100:2"], &toml);
    // The answers were recorded by a user with another number.
    let recorded = include_str!("../patterns/scripts.sh").replace("by 7001", "by 61001");
    let cases: Vec<(&str, &str)> =
        recorded.split("\n#: ").skip(1).map(|part| part.split_once('\n').expect("a script")).collect();
    assert!(cases.len() >= 40);
    let next = std::sync::atomic::AtomicUsize::new(0);
    let wrong = std::sync::Mutex::new(Vec::new());
    let work = || {
        while let Some((title, part)) = cases.get(next.fetch_add(1, std::sync::atomic::Ordering::Relaxed)) {
            let (answer, script): (Vec<&str>, Vec<&str>) = part.lines().partition(|line| line.starts_with("#="));
            let folder = format!("case-{}", title.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
            let line = format!("mkdir {folder}; cd {folder}; exec 2>&1\n{OVER}{}\n", script.join("\n"));
            let mut shell = cluster.shell(ALICE, "exec timeout 240 bash -c \"$SCRIPT\"");
            let ran = shell.env("SCRIPT", line).output().expect("a shell");
            let got = String::from_utf8_lossy(&ran.stdout).into_owned();
            let right: Vec<&str> = answer.iter().map(|line| line.get(3..).unwrap_or_default()).collect();
            if got.lines().ne(right.iter().copied()) {
                wrong
                    .lock()
                    .expect("nobody failed")
                    .push(format!("{title}\n  slurm {right:?}\n  here  {:?}", got.lines().collect::<Vec<_>>()));
            }
        }
    };
    std::thread::scope(|scope| (0..AT_ONCE).for_each(|_| drop(scope.spawn(work))));
    let wrong = wrong.into_inner().expect("nobody failed");
    assert!(wrong.is_empty(), "{} of {}:\n{}", wrong.len(), cases.len(), wrong.join("\n"));
}
