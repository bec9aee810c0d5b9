//! Tests that REST bodies about jobs and nodes mean the same as the corresponding options of `sbatch` and `scontrol`.

use gpun_compat::{
    option::Context,
    rest::{
        answer::Problem,
        fields::{self, Warnings},
        submit::{self, Job},
        update,
    },
    scontrol::update::{Update, parse},
    submit::{directive::Directives, sbatch},
    text::hostlist::MAX_HOSTS,
};
use gpun_core::command::Act;
use serde_json::{Value, json};

use crate::common::{UTC, words};

static CONTEXT: Context<'static> = Context { now_s: 1_800_000_000, zone: &UTC, is_root: false };

/// Reads a submission that has the required fields, with `fields` added or replacing them.
fn read_submission(fields: &Value) -> Result<Job, Problem> {
    let mut job =
        json!({"script": "#!/bin/sh\n#SBATCH -n9", "current_working_directory": "/w", "environment": ["A=1"]});
    job.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    submit::read(json!({"job": job}), &CONTEXT, &Warnings::default())
}

#[test]
fn fields_are_options_of_sbatch() {
    // Each row has the fields of a job, and the options that mean the same.
    let rows = [
        (json!({}), ""),
        (
            json!({"tasks": 0, "begin_time": 0, "account": "", "hold": false, "time_limit": {"set": false, "number": 7}}),
            "",
        ),
        (
            json!({"time_limit": "7", "time_minimum": {"number": 2}, "begin_time": 2_000_000_000}),
            "-t7 --time-min=2 -b uts2000000000",
        ),
        (json!({"time_limit": {"infinite": true}, "memory_per_node": 0, "nice": 5}), "-t UNLIMITED --mem=0 --nice=5"),
        (
            json!({"tres_per_node": "gres/gpu:a100=2", "cpus_per_tres": "gres/gpu:4"}),
            "--gres=gpu:a100:2 --cpus-per-gpu=4",
        ),
        (json!({"tres_per_job": "gres:gpu:a100:2", "memory_per_tres": "gres/gpu=100"}), "-G a100:2 --mem-per-gpu=100"),
        (json!({"minimum_nodes": 2, "maximum_nodes": 4, "excluded_nodes": "n[1,3]"}), "-N2-4 -x n1,n3"),
        (
            json!({"shared": ["none"], "requeue": false, "open_mode": ["append"]}),
            "--exclusive --no-requeue --open-mode=append",
        ),
        (
            json!({"kill_warning_signal": "USR1", "kill_warning_delay": 9, "kill_warning_flags": "BATCH_JOB"}),
            "--signal=B:USR1@9",
        ),
        (json!({"checkpoint": "training,every=30m"}), "--checkpoint=training,every=30m"),
        (json!({"name": "--wrap=x", "mail_type": ["END", "FAIL"]}), "--job-name=--wrap=x --mail-type=END,FAIL"),
    ];
    for (fields, options) in rows {
        let line = sbatch::Line::parse(&words(&format!("-D /w {options}"))).unwrap();
        let expected = sbatch::resolve(&line, &Directives::default(), &|_| None, &CONTEXT).unwrap().submission.spec;
        assert_eq!(read_submission(&fields).unwrap().spec, expected, "{fields}");
    }
}

#[test]
fn a_sealed_job_keeps_its_options_for_sbatch() {
    let fields = json!({
        "script": "#!/bin/sh", "current_working_directory": "/w", "environment": ["A=1"],
        "workspace": "sync", "container_image": "ubuntu", "env": ".venv", "data": ["~/a", "b:scratch"], "workspace_every": "5m",
    });
    let (job, found) = submit::read_with_options(json!({"job": fields}), &CONTEXT, &Warnings::default()).unwrap();
    let options = "--chdir=/w --workspace=sync --container-image=ubuntu --workspace-every=5m --env=.venv --data=~/a \
                   --data=b:scratch";
    assert!(job.spec.is_sealed());
    assert_eq!(found, words(options));

    // Without `workspace`, the other fields are unknown, whatever their type.
    let plain = json!({
        "script": "#!/bin/sh", "current_working_directory": "/w", "environment": ["A=1"],
        "container_image": "ubuntu", "env": {"A": "1"}, "data": 7,
    });
    let (_, found) = submit::read_with_options(json!({"job": plain}), &CONTEXT, &Warnings::default()).unwrap();
    assert_eq!(found, ["--chdir=/w"]);

    let component = json!({"script": "#!/bin/sh", "current_working_directory": "/w", "environment": ["A=1"]});
    for (second, is_accepted) in [(json!({"tasks": 1}), true), (json!({"workspace": "sync"}), false)] {
        let read = submit::read(json!({"jobs": [component, second]}), &CONTEXT, &Warnings::default());
        assert_eq!(read.is_ok(), is_accepted, "{second}");
    }
}

/// Returns the field of a job, with its value, that means the same as an option of `sizes.txt`.
fn size_field(option: &str) -> (&'static str, Value) {
    let (name, value) = option.split_once('=').unwrap_or_else(|| option.split_at(2));
    match name {
        "-N" => ("nodes", json!(value)),
        "-n" => ("tasks", json!(value)),
        "-w" => ("required_nodes", json!(value)),
        "--ntasks-per-node" => ("tasks_per_node", json!(value)),
        "--ntasks-per-gpu" => ("ntasks_per_tres", json!(value)),
        "--gres" => ("tres_per_node", json!(format!("gres/{value}"))),
        "--gpus-per-node" => ("tres_per_node", json!(format!("gres/gpu:{value}"))),
        "--ntasks-per-socket" => ("tasks_per_socket", json!(value)),
        "--sockets-per-node" => ("sockets_per_node", json!(value)),
        "--gpus-per-socket" => ("tres_per_socket", json!(format!("gres/gpu:{value}"))),
        "-G" => ("tres_per_job", json!(format!("gres/gpu:{value}"))),
        "--gpus-per-task" => ("tres_per_task", json!(format!("gres/gpu:{value}"))),
        _ => panic!("{option} has no field"),
    }
}

#[test]
fn sizes_are_derived_as_for_sbatch() {
    for row in include_str!("sizes.txt").lines().filter(|row| !row.starts_with('#')) {
        let options = row.split('|').next().unwrap().replace("-w ", "-w");
        let fields = options.split_whitespace().map(size_field).map(|(name, value)| (name.to_owned(), value));
        let found = read_submission(&Value::Object(fields.collect())).ok().map(|job| job.spec);

        let line = sbatch::Line::parse(&words(&format!("-D /w {options}"))).unwrap();
        let expected = sbatch::resolve(&line, &Directives::default(), &|_| None, &CONTEXT).ok();
        assert_eq!(found, expected.map(|resolved| resolved.submission.spec), "{options}");
    }
}

#[test]
fn what_is_wrong_has_the_number_of_slurm() {
    let many_nodes: Vec<_> = (0..4).map(|row| format!("r{row}n[1-{}]", MAX_HOSTS / 4)).collect();
    // Each row has invalid fields of a job, and the number of Slurm's error.
    let rows = [
        (json!({"script": null}), 9000),
        (json!({"script": ""}), 2009),
        (json!({"environment": []}), 2019),
        (json!({"environment": ["A=\0"]}), 9000),
        (json!({"current_working_directory": "here"}), 2063),
        (json!({"tasks": "many"}), 9202),
        (json!({"time_limit": "00:07:00"}), 9202),
        (json!({"flags": ["NO_SUCH"]}), 9207),
        (json!({"array": "5-1"}), 2081),
        (json!({"comment": "x".repeat(5 << 20)}), 2012),
        (json!({"required_nodes": many_nodes, "excluded_nodes": "b"}), 2012),
    ];
    for (fields, number) in rows {
        assert_eq!(read_submission(&fields).unwrap_err().number, number, "{fields}");
    }
}

/// Reads a script with one `#SBATCH` line, as the dashboard submits it.
fn read_script(directive: &str) -> Result<Job, String> {
    submit::of_script(format!("#!/bin/sh\n#SBATCH {directive}\n"), "/w/", vec![("A".into(), "1".into())], &CONTEXT)
}

#[test]
fn a_script_of_the_dashboard_has_its_directives() {
    let job = read_script("-n2 -D below --export=ALL,B=2").unwrap();
    assert_eq!((job.spec.ntasks, job.spec.name.as_str(), job.spec.work_dir.as_str()), (Some(2), "sbatch", "/w/below"));
    assert!(job.environment.starts_with(b"A=1\0B=2\0"));

    assert!(read_script("--workspace=sync --container-image=ubuntu --data=d").unwrap().spec.is_sealed());
    assert_eq!(read_script("--data=d").unwrap_err(), "--data needs --workspace=sync");

    for line in [
        "--workspace=sync --get-user-env",
        "--container-image=ubuntu",
        "--export-file=/etc/shadow",
        "-F /etc/shadow",
        "hetjob",
        &"-n1 ".repeat(101),
    ] {
        assert!(read_script(line).unwrap_err().ends_with("works only with the command sbatch"), "{line}");
    }
}

#[test]
fn changes_are_words_of_scontrol() {
    let warnings = Warnings::default();
    let jobs = update::selector("7_2").unwrap().reference();
    let body = json!({"name": "x", "time_limit": {"set": true, "number": 3}, "comment": "", "hold": false});
    let Ok(Update::Jobs { change, .. }) = parse(&words("job=7 name=x timelimit=3 comment="), &CONTEXT) else {
        panic!("the words are not an update of jobs")
    };
    let acts = update::job(&jobs, body, &CONTEXT, &warnings).unwrap();
    assert_eq!(acts, [Act::UpdateJob { jobs: jobs.clone(), change }, Act::Release(jobs.clone())]);
    assert_eq!(update::job(&jobs, json!({}), &CONTEXT, &warnings).unwrap(), []);

    let body = json!({"name": ["n[1-2]"], "state": "drain", "reason": "fan"});
    let Ok(Update::Nodes { changes, .. }) = parse(&words("node=n state=drain reason=fan"), &CONTEXT) else {
        panic!("the words are not an update of nodes")
    };
    let expected = ["n1", "n2"].map(|name| Act::UpdateNode { name: name.to_owned(), change: changes[0].clone() });
    assert_eq!(update::nodes(None, body, &CONTEXT, &warnings).unwrap(), expected);

    // Empty filters must not mean all jobs.
    for body in [json!({}), json!({"jobs": [], "job_name": "", "user_id": ",", "account": [""], "partition": ["", ""]})]
    {
        assert_eq!(update::signal_many(body, &CONTEXT, &warnings).unwrap_err().number, 2173);
    }
}

#[test]
fn a_body_is_bounded_by_its_values_and_not_by_its_texts() {
    let commas = ",".repeat(300_000);
    // An escaped quote does not end the string, so the commas are text.
    let inside_string = format!("\u{feff}[\"\\\"{commas}\"]\r\n");
    assert_eq!(fields::parse(inside_string.as_bytes()).unwrap()[0], format!("\"{commas}"));

    // A quote after an escaped backslash does end it, so the commas count as values.
    let after_string = format!("[\"\\\\\"{commas}]");
    assert!(fields::parse(after_string.as_bytes()).unwrap_err().contains("more than"));

    assert_eq!(fields::parse(b" \n").unwrap(), json!({}));
}
