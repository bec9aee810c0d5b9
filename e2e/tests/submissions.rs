//! What a submission may ask for and how large it may be: by `sbatch`, and by whoever speaks to the controller without it.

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

/// A connection of a user without our commands. The kernel notes who connects.
fn raw(cluster: &Cluster) -> BlockingClient {
    seteuid(Uid::from_raw(UID)).expect("root may be anybody");
    let quick = BlockingClient::connect(&cluster.dir().join(CONTROLLER_SOCKET));
    seteuid(Uid::from_raw(0)).expect("back to root");
    quick.expect("the controller answers")
}

// One test: the process changes its user while it connects.
#[test]
fn a_submission_takes_no_more_than_its_user_may_have() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], TOML);

    let usual = cluster.sbatch(USER, &["-H", "-b", "now+1hour", "--wrap", "true"]);
    cluster.run(User::Root, "scontrol", &["release", &usual.to_string()]);
    let usual = cluster.shown(usual, "Priority");
    let above = (usual.parse::<u32>().expect("a number") + 1).to_string();
    let rows: [(User, &[&str], Result<&str, &str>); 6] = [
        (USER, &["--priority=4000000000"], Ok(&usual)),
        (USER, &["--priority=TOP"], Ok(&usual)),
        (USER, &["--nice=-1"], Err("Invalid --nice value")),
        (User::Root, &["--priority=4000000000"], Ok("4000000000")),
        (User::Root, &["--priority=4000000000", "--uid=61001"], Ok("4000000000")),
        (User::Root, &["--nice=-1"], Ok(&above)),
    ];
    for (user, asked, want) in rows {
        let args: Vec<&str> =
            asked.iter().copied().chain(["-b", "now+1hour", "--parsable", "--wrap", "true"]).collect();
        let ran = cluster.run(user, "sbatch", &args);
        match want {
            Ok(priority) => {
                let job = ran.out.trim().parse().unwrap_or_else(|_| panic!("{asked:?}: {ran:?}"));
                assert_eq!(cluster.shown(job, "Priority"), priority, "{asked:?} by {user:?}");
            }
            Err(why) => assert_eq!((ran.code, ran.err), (1, format!("{FAILED} {why}\n")), "{asked:?} by {user:?}"),
        }
    }

    let long = "x".repeat(1025);
    let by_wire = [
        (JobSpec { admin_comment: Some("x".into()), ..JobSpec::default() }, Refusal::AccessDenied),
        (JobSpec { nice: -5, ..JobSpec::default() }, Refusal::Nice),
        (
            JobSpec { name: long.clone(), ..JobSpec::default() },
            Refusal::TooLong { what: "the job's name has 1025 bytes, at most 1024 are allowed".into() },
        ),
    ];
    let mut quick = raw(&cluster);
    for (number, (spec, refusal)) in (0..).zip(by_wire) {
        let got = submit(&mut quick, RequestId([number; 16]), &spec).expect("an answer");
        assert_eq!(got, Err(refusal));
    }
    let job = submit(&mut quick, RequestId([99; 16]), &JobSpec { priority: Some(4_000_000_000), ..JobSpec::default() });
    assert_eq!(cluster.shown(job.expect("an answer").expect("accepted"), "Priority"), usual);

    let ran = cluster.run(USER, "sbatch", &["-J", &long, "--wrap", "true"]);
    assert_eq!((ran.code, ran.err), (1, format!("{FAILED} {TOO_LONG}\n")));

    // The largest script runs, with a large environment; one byte more is refused by the command and by the controller.
    let mut script = b"#!/bin/sh\necho ran\nexit 0\n".to_vec();
    script.resize(4 << 20, b'#');
    let job = cluster.sbatch_script(USER, &["-o", "large.out"], &script);
    assert_eq!(cluster.wait_over(job), "COMPLETED");
    assert_eq!(cluster.read("large.out"), "ran\n");
    let request = |script: &[u8], environment: usize| pb::SubmitRequest {
        request_id: vec![7; 16],
        spec: encode(&JobSpec { hold: true, ..JobSpec::default() }),
        script: script.to_vec(),
        environment: vec![b'x'; environment],
        ..Default::default()
    };
    let accepted = quick.submit(&request(&script, 2 << 20)).expect("an answer").result;
    assert!(matches!(accepted, Some(Reply::JobId(_))), "{accepted:?}");
    script.push(b'#');
    let ran = cluster.run_with(USER, "sbatch", &[], Some(&script));
    assert_eq!((ran.code, ran.err), (1, format!("{FAILED} {TOO_LONG}\n")));
    for (request, what) in
        [(request(&script, 0), "the script"), (request(b"#!/bin/sh\n", (2 << 20) + 1), "the environment")]
    {
        let Some(Reply::Refusal(refusal)) = quick.submit(&request).expect("an answer").result else {
            panic!("{what} is too large");
        };
        let refusal: Refusal = decode(&refusal).expect("a refusal");
        assert!(matches!(&refusal, Refusal::TooLong { what: text } if text.starts_with(what)), "{refusal:?}");
    }
}
