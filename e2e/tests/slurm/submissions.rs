//! Tests the limits on a submission's priority and size, both through `sbatch` and directly through the protocol.

use gpun_core::{Refusal, RequestId, spec::JobSpec};
use gpun_e2e::{Cluster, User, submit};
use gpun_proto::{
    CONTROLLER_SOCKET, decode, encode,
    pb::{self, submit_reply::Result as Reply},
    quick::BlockingClient,
};
use nix::unistd::{Uid, seteuid};

const TOML: &str = "[cluster]\nname = \"submissions\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const UID: u32 = 61001;
const USER: User = User::Guest(UID);
const FAILED: &str = "sbatch: error: Batch job submission failed:";
const TOO_LONG: &str = "Pathname of a file, directory or other parameter too long";

/// Connects to the controller as [`USER`], which bypasses the checks in our commands.
fn connect_as_user(cluster: &Cluster) -> BlockingClient {
    // The controller learns from the kernel which user has connected.
    let _paused = gpun_e2e::pause_traffic();
    seteuid(Uid::from_raw(UID)).expect("root may become any user");
    let client = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET));
    seteuid(Uid::from_raw(0)).expect("the process may become root again");
    client.expect("the controller answers")
}

/// All checks are in one test, because the whole process changes its user while it connects.
#[test]
fn a_submission_takes_no_more_than_its_user_may_have() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);
    let ordinary_job = cluster.sbatch(USER, &["-H", "-b", "now+1hour", "--wrap", "true"]);
    cluster.run(User::Root, "scontrol", &["release", &ordinary_job.to_string()]);
    let usual_priority = cluster.shown(ordinary_job, "Priority");

    check_priorities_through_sbatch(&cluster, &usual_priority);
    let mut client = connect_as_user(&cluster);
    check_options_through_protocol(&cluster, &mut client, &usual_priority);
    check_sizes(&cluster, &mut client);
}

/// Checks that only root can raise a job's priority.
fn check_priorities_through_sbatch(cluster: &Cluster, usual_priority: &str) {
    let one_higher = (usual_priority.parse::<u32>().expect("a priority is a number") + 1).to_string();
    // Each row has a user, options, and the job's priority or the reason for the refusal.
    let rows: [(User, &[&str], Result<&str, &str>); 6] = [
        (USER, &["--priority=4000000000"], Ok(usual_priority)),
        (USER, &["--priority=TOP"], Ok(usual_priority)),
        (USER, &["--nice=-1"], Err("Invalid --nice value")),
        (User::Root, &["--priority=4000000000"], Ok("4000000000")),
        (User::Root, &["--priority=4000000000", "--uid=61001"], Ok("4000000000")),
        (User::Root, &["--nice=-1"], Ok(&one_higher)),
    ];
    for (user, options, expected) in rows {
        let mut args = options.to_vec();
        args.extend(["-b", "now+1hour", "--parsable", "--wrap", "true"]);
        let ran = cluster.run(user, "sbatch", &args);
        match expected {
            Ok(priority) => {
                let job = ran.out.trim().parse().unwrap_or_else(|_| panic!("{options:?}: {ran:?}"));
                assert_eq!(cluster.shown(job, "Priority"), priority, "{options:?} by {user:?}");
            }
            Err(why) => assert_eq!((ran.code, ran.err), (1, format!("{FAILED} {why}\n")), "{options:?} by {user:?}"),
        }
    }
}

/// Checks that the controller itself refuses or ignores the options that a user may not set.
fn check_options_through_protocol(cluster: &Cluster, client: &mut BlockingClient, usual_priority: &str) {
    let rows = [
        (JobSpec { admin_comment: Some("x".into()), ..JobSpec::default() }, Refusal::AccessDenied),
        (JobSpec { nice: -5, ..JobSpec::default() }, Refusal::Nice),
        (
            JobSpec { name: "x".repeat(1025), ..JobSpec::default() },
            Refusal::TooLong { what: "the job's name has 1025 bytes, at most 1024 are allowed".into() },
        ),
    ];
    for (number, (spec, refusal)) in (0..).zip(rows) {
        let answer = submit(client, RequestId([number; 16]), &spec).expect("the controller answers");
        assert_eq!(answer, Err(refusal));
    }

    let spec = JobSpec { priority: Some(4_000_000_000), ..JobSpec::default() };
    let answer = submit(client, RequestId([99; 16]), &spec).expect("the controller answers");
    assert_eq!(cluster.shown(answer.expect("the job is accepted"), "Priority"), usual_priority);
}

/// Returns the request for a held job with this script, and with an environment of the given size.
fn submit_request(script: &[u8], environment_bytes: usize) -> pb::SubmitRequest {
    pb::SubmitRequest {
        request_id: vec![7; 16],
        spec: encode(&JobSpec { hold: true, ..JobSpec::default() }),
        script: script.to_vec(),
        environment: vec![b'x'; environment_bytes],
        ..Default::default()
    }
}

/// Checks the limits on the sizes of a job's name, script and environment.
fn check_sizes(cluster: &Cluster, client: &mut BlockingClient) {
    let ran = cluster.run(USER, "sbatch", &["-J", &"x".repeat(1025), "--wrap", "true"]);
    assert_eq!((ran.code, ran.err), (1, format!("{FAILED} {TOO_LONG}\n")));

    // The largest script runs, and is also accepted together with the largest environment.
    let mut script = b"#!/bin/sh\necho ran\nexit 0\n".to_vec();
    script.resize(4 << 20, b'#');
    let job = cluster.sbatch_script(USER, &["-o", "large.out"], &script);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("large.out"), "ran\n");
    let accepted = client.submit(&submit_request(&script, 2 << 20)).expect("the controller answers").result;
    assert!(matches!(accepted, Some(Reply::JobId(_))), "{accepted:?}");

    // A script or environment with one byte more is refused, by the command and by the controller.
    script.push(b'#');
    let ran = cluster.run_with(USER, "sbatch", &[], Some(&script));
    assert_eq!((ran.code, ran.err), (1, format!("{FAILED} {TOO_LONG}\n")));
    let too_large = [
        (submit_request(&script, 0), "the script"),
        (submit_request(b"#!/bin/sh\n", (2 << 20) + 1), "the environment"),
    ];
    for (request, what) in too_large {
        let Some(Reply::Refusal(refusal)) = client.submit(&request).expect("the controller answers").result else {
            panic!("{what} is too large, but was not refused");
        };
        let refusal: Refusal = decode(&refusal).expect("a refusal can be decoded");
        assert!(matches!(&refusal, Refusal::TooLong { what: text } if text.starts_with(what)), "{refusal:?}");
    }
}
