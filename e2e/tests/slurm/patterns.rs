//! Runs what people's scripts commonly do, and compares the results with those of Slurm 24.11.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use gpun_e2e::{Cluster, User};

const TOML: &str = "[cluster]\nname = \"campus\"\nkill_wait_s = 10\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

/// Replaces each time of the form `HH:MM:SS`, together with a comma that follows it, by `T`.
fn without_times(text: &str) -> String {
    let words: Vec<&str> = text.split(' ').map(|word| if is_time(word) { "T" } else { word }).collect();
    words.join(" ")
}

fn is_time(word: &str) -> bool {
    let word = word.trim_end_matches(',');
    word.len() == 8 && word.split(':').count() == 3
}

/// Returns the lines that the mail program has logged, without their times and sorted.
fn sent_mails(log: &Path) -> Vec<String> {
    let text = fs::read_to_string(log).unwrap_or_default();
    let mut lines: Vec<String> = text.lines().map(without_times).collect();
    lines.sort();
    lines
}

#[test]
fn mail_comes_when_slurm_would_send_it() {
    // The mail program logs a line `RECIPIENT: SUBJECT` for each mail.
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("program");
    let log = folder.path().join("sent");
    fs::write(&program, format!("#!/bin/sh\necho \"$3: $2\" >> {}\n", log.display())).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let toml = format!("{TOML}[mail]\nprogram = {:?}\n", program.display().to_string());
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], &toml);

    // Each row has the options of a job, and the mails that it causes. `#` is replaced by the job's id.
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
    let mut expected = Vec::new();
    for (args, mails) in rows {
        let args: Vec<&str> = ["-J", "x", "--mem=10", "-o", "/dev/null"].iter().chain(args).copied().collect();
        let job = cluster.sbatch(ALICE, &args);
        expected.extend(mails.iter().map(|mail| mail.replace('#', &job.to_string())));
        cluster.wait_over(job);
    }
    expected.sort();
    cluster.wait(&format!("{} mails are sent", expected.len()), || {
        (sent_mails(&log).len() >= expected.len()).then_some(())
    });
    assert_eq!(sent_mails(&log), expected);

    // An unknown type is refused. A recipient that the mail program would take for an option is dropped.
    let bad_type = cluster.run(ALICE, "sbatch", &["--mail-type=foo", "--wrap", "true"]);
    assert_eq!((bad_type.code, bad_type.err.as_str()), (255, "sbatch: error: Invalid --mail-type specification\n"));
    let bad_user = cluster.run(ALICE, "sbatch", &["-H", "--mail-type=ALL", "--mail-user=-oQ/tmp", "--wrap", "true"]);
    assert!(bad_user.code == 0 && bad_user.err.contains("is not a user name or address"), "{bad_user:?}");
}

/// Defines the shell function `over JOB`, which waits for a job and prints its state and exit code. It is a copy of the
/// one in `e2e/patterns/record`.
const OVER_FUNCTION: &str = r#"over() {
    until sacct -n -X -P -j "$1" -o state | grep -q . && ! sacct -n -X -P -j "$1" -o state | grep -qE 'PEND|RUN|REQ|COMPLETING'; do sleep 0.2; done
    sacct -n -X -P -j "$1" -o state,exitcode | sort -u
}
"#;

const PARALLEL_SCRIPTS: usize = 6;

/// A script in `e2e/patterns/scripts.sh`, with the output that it had on Slurm.
struct RecordedScript<'a> {
    title: &'a str,
    script: String,
    slurm_output: Vec<&'a str>,
}

impl<'a> RecordedScript<'a> {
    /// Parses the text after a `#: `. Its first line is the title, and the lines that begin with `#=` are the output.
    fn parse(text: &'a str) -> Self {
        let (title, body) = text.split_once('\n').expect("a script follows the title");
        let (output, script): (Vec<&str>, Vec<&str>) = body.lines().partition(|line| line.starts_with("#="));
        let slurm_output = output.into_iter().map(|line| line.get(3..).unwrap_or_default()).collect();
        Self { title, script: script.join("\n"), slurm_output }
    }

    /// Runs the script in a folder of its own. If its output differs from Slurm's, returns a report with both.
    fn find_difference(&self, cluster: &Cluster) -> Option<String> {
        let Self { title, script, slurm_output } = self;
        let folder = format!("case-{}", title.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
        let line = format!("mkdir {folder}; cd {folder}; exec 2>&1\n{OVER_FUNCTION}{script}\n");
        let mut shell = cluster.shell(ALICE, "exec timeout 240 bash -c \"$SCRIPT\"");
        let ran = shell.env("SCRIPT", line).output().expect("the shell starts");
        let text = String::from_utf8_lossy(&ran.stdout);
        let output: Vec<&str> = text.lines().collect();
        if output == *slurm_output {
            return None;
        }
        Some(format!("{title}\n  slurm {slurm_output:?}\n  here  {output:?}"))
    }
}

#[test]
fn scripts_get_the_answers_that_slurm_gave() {
    // Job ids begin at a high number, so that none equals another number in the scripts' output.
    let toml = TOML.replace("kill_wait_s", "first_job_id = 4321\nkill_wait_s");
    let cluster = Cluster::up(&["--nodes", "3", "--cpus", "8", "--mem", "4000", "--gres", "gpu:a100:2"], &toml);
    // The output was recorded by a user with another id.
    let recorded = include_str!("../../patterns/scripts.sh").replace("by 7001", "by 61001");
    let scripts: Vec<RecordedScript<'_>> = recorded.split("\n#: ").skip(1).map(RecordedScript::parse).collect();
    assert!(scripts.len() >= 40);

    let next = AtomicUsize::new(0);
    let differences: Mutex<Vec<String>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL_SCRIPTS {
            scope.spawn(|| {
                while let Some(script) = scripts.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Some(difference) = script.find_difference(&cluster) {
                        differences.lock().expect("no thread has panicked").push(difference);
                    }
                }
            });
        }
    });
    let differences = differences.into_inner().expect("no thread has panicked");
    assert!(differences.is_empty(), "{} of {}:\n{}", differences.len(), scripts.len(), differences.join("\n"));
}
