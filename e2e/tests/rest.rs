//! Slurm's REST interface on a real cluster.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use gpun_compat::rest::{Version, shapes};
use gpun_e2e::{
    Account, Cluster, DEADLINE, User, assert_safe, assert_safe_eq,
    http::{Answered, request},
};
use gpun_proto::token;
use serde_json::{Value, json};

const ADDRESS: &str = "127.0.0.1:6820";

fn cluster(args: &[&str]) -> Cluster {
    let toml = format!(
        "[cluster]\nname = \"rest\"\nkill_wait_s = 1\ndef_mem_per_cpu = 100\nlicenses = \"matlab:2\"\n[controller]\nrest_address = \"{ADDRESS}\"\n"
    );
    Cluster::up(&[&["--nodes", "2", "--cpus", "2", "--mem", "2000"], args].concat(), &toml)
}

/// Calls with a token, and checks that each answer fits the table of its version.
struct Client(String);

impl Client {
    fn of(said: &str) -> Self {
        Self(said.trim().strip_prefix("SLURM_JWT=").expect(said).to_owned())
    }

    /// `line` is such as `GET slurm/jobs`.
    #[track_caller]
    fn call_with(&self, version: Version, line: &str, options: &[&str], body: Option<Value>) -> Answered {
        let (method, (root, rest)) =
            line.split_once(' ').and_then(|(method, path)| Some((method, path.split_once('/')?))).unwrap();
        let header = format!("X-SLURM-USER-TOKEN: {}", self.0);
        let url = format!("{method} http://{ADDRESS}/{root}/{version}/{rest}");
        let answered = request(&url, &[&["-H", &header], options].concat(), body.as_ref());
        let path: Vec<&str> = [root].into_iter().chain(rest.split('?').next().unwrap().split('/')).collect();
        if let Some((operation, document)) = shapes::operation(version, method, &path).zip(answered.json.as_object()) {
            assert_eq!(operation.misfits(version, document), [""; 0], "{url}");
        }
        answered
    }

    #[track_caller]
    fn call(&self, line: &str, body: Option<Value>) -> Answered {
        self.call_with(Version(45), line, &[], body)
    }

    #[track_caller]
    fn ok(&self, line: &str, body: Option<Value>) -> Value {
        let answered = self.call(line, body);
        assert_eq!((answered.status, &answered.json["errors"]), (200, &json!([])), "{line}: {}", answered.text);
        answered.json
    }
}

fn job(more: Value) -> Option<Value> {
    let mut job = json!({"script": "#!/bin/sh\nsleep 600", "current_working_directory": "/tmp", "environment": ["PATH=/usr/bin:/bin"], "standard_output": "/dev/null"});
    job.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    Some(json!({"job": job}))
}

#[test]
fn jobs_nodes_and_accounts_are_read_and_changed_in_every_version() {
    let cluster = cluster(&[]);
    let [alice, bob] = [("alice", 61001), ("bob", 61002)]
        .map(|(name, uid)| Client::of(&Account::new(&cluster, name, uid).sh("scontrol token")));
    let root = Client::of(&cluster.sh(User::Root, "scontrol token"));
    let first = job(json!({
        "script": "#!/bin/sh\n#SBATCH -J ignored\necho $A $1 $(id -u) $(ulimit -n)", "name": "\"<b>\n", "argv": ["job", "word"],
        "environment": ["A=a,b", "PATH=/usr/bin:/bin"], "rlimits": {"nofile": 99}, "user_id": "61001",
        "current_working_directory": cluster.work().join("alice"), "standard_output": "out",
    }));
    let twice = [0; 2]
        .map(|_| alice.call_with(Version(42), "POST slurm/job/submit", &["-H", "Idempotency-Key: k"], first.clone()));
    assert_safe!(twice.iter().all(|answered| answered.json["job_id"] == 1), "{twice:?}");
    assert_eq!((cluster.wait_over(1), cluster.read("alice/out")), ("COMPLETED".into(), "a,b word 61001 99\n".into()));
    assert_eq!(alice.ok("GET slurmdb/job/1", None)["jobs"][0]["name"], "\"<b>\n");
    for (id, more) in [(2, json!({"time_limit": 5})), (3, json!({"hold": true, "array": "1-3", "name": "sweep"}))] {
        assert_eq!(alice.ok("POST slurm/job/submit", job(more))["job_id"], id);
    }
    cluster.wait_state(2, "RUNNING");

    let refused = [
        (&bob, "POST slurm/job/2", Some(json!({"name": "x"})), 500, 2010),
        (&alice, "POST slurm/job/2", Some(json!({"time_limit": 50})), 500, 2002),
        (&bob, "POST slurm/job/submit", job(json!({"user_id": "alice"})), 500, 2010),
        (&bob, "POST slurm/job/submit", job(json!({"flags": ["NO_SUCH"]})), 500, 9207),
        (&bob, "POST slurm/job/submit", job(json!({"partition": "none"})), 500, 2000),
        (&bob, "POST slurm/node/n1", Some(json!({"state": ["DRAIN"]})), 500, 2010),
        (
            &bob,
            "POST slurmdb/accounts",
            Some(json!({"accounts": [{"name": "a", "description": "", "organization": ""}]})),
            500,
            2002,
        ),
        (&bob, "GET slurm/job/99", None, 404, 2017),
        (&bob, "GET slurm/job/abc", None, 422, 9000),
        (&root, "GET slurm/reconfigure", None, 500, 2036),
    ];
    for (who, line, body, status, number) in refused {
        let answered = who.call(line, body);
        assert_safe_eq!(
            (answered.status, &answered.json["errors"][0]["error_number"]),
            (status, &json!(number)),
            "{line}"
        );
    }
    assert_safe_eq!(bob.ok("DELETE slurm/job/2", None)["status"][0]["error"]["code"], 2002);
    assert_safe_eq!(cluster.sh(User::Root, "squeue -h -o '%i %T %u'"), "3_[1-3] PENDING alice\n2 RUNNING alice\n");

    alice.ok("POST slurm/job/2", Some(json!({"comment": "a b=c", "time_limit": {"set": true, "number": 3}})));
    assert_eq!(cluster.field(2, "%k %l").unwrap(), "a b=c 3:00");
    root.ok("POST slurm/node/n2", Some(json!({"state": ["DRAIN"], "reason": "fan"})));
    assert_eq!(cluster.sh(User::Root, "sinfo -h -n n2 -o '%E'"), "fan\n");
    let wish = json!({"name": "class", "users": ["bob"], "node_list": ["n1"], "start_time": 4_000_000_000_u64, "duration": 60});
    assert_eq!(root.ok("POST slurm/reservation", Some(wish))["reservations"][0]["name"], "class");
    root.ok(
        "POST slurmdb/accounts_association",
        Some(json!({"association_condition": {"accounts": ["lab"]}, "account": {}})),
    );
    let condition = json!({"users": ["alice"], "accounts": ["lab"]});
    root.ok("POST slurmdb/users_association", Some(json!({"association_condition": condition, "user": {}})));
    assert_eq!(cluster.sh(User::Root, "sacctmgr -nP show assoc user=alice format=account"), "lab\n");

    // Whatever the document lists can be read.
    let document = request(&format!("GET http://{ADDRESS}/openapi/v3"), &["--oauth2-bearer", &root.0], None).json;
    let names =
        [("{job_id}", "2"), ("{node_name}", "n1"), ("{partition_name}", "main"), ("{reservation_name}", "class")];
    let readable = document["paths"].as_object().unwrap().iter().filter(|(_, methods)| methods.get("get").is_some());
    let mut read = 0;
    for (path, _) in readable {
        let path = names.iter().fold(path.clone(), |path, (name, value)| path.replace(name, value));
        let [_, root_name, version, rest] = path.trim_end_matches('/').splitn(4, '/').collect::<Vec<_>>()[..] else {
            continue;
        };
        let answered = root.call_with(
            Version::parse(version).unwrap(),
            &format!("GET {root_name}/{rest}"),
            &["--compressed"],
            None,
        );
        assert_eq!((answered.status, &answered.json["errors"]), (200, &json!([])), "{path}: {}", answered.text);
        read += 1;
    }
    assert!(read > 4 * 30, "{read}");
    assert_eq!(root.call("GET slurm/nodes?update_time=4000000000", None).status, 304);

    root.ok("DELETE slurm/reservation/class", None);
    alice.ok("DELETE slurm/jobs", Some(json!({"job_name": "sweep"})));
    assert_eq!(cluster.sh(User::Root, "squeue -h -o %i"), "2\n");
    assert_eq!(alice.ok("DELETE slurm/job/2", None)["status"], json!([]));
    assert_eq!(cluster.wait_over(2), "CANCELLED");
    cluster.wait_clean();
}

#[test]
fn a_caller_is_known_by_the_kernel_or_by_a_token_whichever_controller_leads() {
    let cluster = cluster(&["--controllers", "3"]);
    let alice = Account::new(&cluster, "alice", 61001);
    Account::new(&cluster, "bob", 61002);
    let (own, root) = (
        Client::of(&alice.sh("scontrol token")),
        Client::of(&cluster.sh(User::Root, "scontrol token lifespan=infinite")),
    );
    for line in
        ["scontrol token username=bob", "gpun token --user=root", "gpun token --key", "scontrol token lifespan=x"]
    {
        let ran = alice.run(line);
        assert_safe_eq!((ran.code, ran.out.as_str()), (1, ""), "{line}");
    }
    let key = cluster.sh(User::Root, "gpun token --key");
    let signed =
        |key: &str, name: &str, exp: u64| Client(token::sign(key.as_bytes(), &json!({"sun": name, "exp": exp})));
    let user = |client: &Client, name: &str| {
        let answered =
            client.call_with(Version(42), "GET slurm/ping", &["-H", &format!("X-SLURM-USER-NAME: {name}")], None);
        answered.json["meta"]["client"]["user"]
            .as_str()
            .filter(|_| answered.status == 200)
            .map(str::to_owned)
            .ok_or(answered.status)
    };
    let rows = [
        (&own, "", Ok("alice")),
        (&own, "alice", Ok("alice")),
        (&own, "bob", Err(401)),
        (&root, "bob", Ok("bob")),
        (&root, "nobody-at-all", Err(401)),
        (&signed(&key, "bob", u64::MAX), "", Ok("bob")),
        (&signed(&key, "bob", 1), "", Err(401)),
        (&signed(&key, "deleted", u64::MAX), "", Err(401)),
        (&signed("another key", "root", u64::MAX), "", Err(401)),
        (&Client(String::new()), "root", Err(401)),
    ];
    for (client, name, wanted) in rows {
        assert_safe_eq!(user(client, name), wanted.map(str::to_owned), "{} as {name}", client.0);
    }
    let by_socket = |options: &str| {
        alice.sh(&format!("curl -s --unix-socket $GPUN_DIR/rest.sock {options} http://any/slurm/v0.0.44/ping"))
    };
    assert_safe!(by_socket("").contains(r#""user":"alice""#));
    assert_safe!(by_socket("-H 'X-SLURM-USER-NAME: root'").contains("1007"));

    // One of the others takes the address, and they elect a leader.
    cluster.kill("ctl.pid");
    cluster.wait("another controller answers", || user(&own, "").ok());
    cluster.start();
    cluster.wait("the key is replaced", || {
        (cluster.shell(User::Root, "gpun controller rekey").output().unwrap().status.success()).then_some(())
    });
    assert_safe_eq!(
        cluster.wait("an answer", || Some(user(&root, "")).filter(|got| ![Err(0), Err(503)].contains(got))),
        Err(401)
    );
}

#[test]
fn tls_and_a_key_of_the_site_are_used() {
    let files = tempfile::tempdir().unwrap();
    let [certificate, key, jwt] = ["certificate", "key", "jwt"].map(|name| files.path().join(name));
    let mut openssl = std::process::Command::new("openssl");
    openssl
        .args("req -x509 -newkey ed25519 -nodes -subj /CN=ctl -addext subjectAltName=DNS:localhost -keyout".split(' '));
    assert!(openssl.arg(&key).arg("-out").arg(&certificate).output().unwrap().status.success());
    fs::write(&jwt, [0xff; 32]).unwrap();
    let toml = format!(
        "[controller]\nrest_address = \"0.0.0.0:6820\"\nrest_url = \"https://localhost:6820\"\nrest_certificate = {certificate:?}\n\
         rest_certificate_key = {key:?}\nrest_jwt_key = {jwt:?}\nrest_slurm_user = \"portal\"\n"
    );
    let cluster = Cluster::up(&["--nodes", "1"], &toml);
    let token = token::sign(&[0xff; 32], &json!({"sun": "root", "exp": u64::MAX}));
    let trust = ["--cacert", certificate.to_str().unwrap()];
    let ping = |scheme: &str| {
        request(
            &format!("GET {scheme}://localhost:6820/slurm/v0.0.42/ping"),
            &[&trust[..], &["--oauth2-bearer", &token]].concat(),
            None,
        )
    };
    assert_safe_eq!((ping("https").status, ping("http").status), (200, 0));
    // A portal signs as the site's SlurmUser, which is no user here, and names the person who uses it.
    for (signer, named, wanted) in
        [("portal", "nobody", Some("nobody")), ("portal", "portal", Some("root")), ("daemon", "nobody", None)]
    {
        let token = token::sign(&[0xff; 32], &json!({"sun": signer, "exp": u64::MAX}));
        let name = format!("X-SLURM-USER-NAME: {named}");
        let options = [&trust[..], &["--oauth2-bearer", &token, "--header", &name]].concat();
        let reply = request("GET https://localhost:6820/slurm/v0.0.42/ping", &options, None);
        let body: Value = serde_json::from_str(&reply.text).unwrap();
        assert_safe_eq!(reply.status, if wanted.is_some() { 200 } else { 401 }, "{signer} as {named}");
        assert_safe_eq!(body["meta"]["client"]["user"], wanted.unwrap_or_default());
    }
    fs::write(&jwt, [0xfe; 32]).unwrap();
    assert_safe_eq!(ping("https").status, 401, "another file revokes all tokens");
    let said = cluster.sh(User::Root, "gpun web");
    let link = json!({"link": said.split_once("https://localhost:6820/#login=").expect(&said).1.trim()});
    let head =
        request("POST https://localhost:6820/gpunion/v1/login", &[&trust[..], &["--include"]].concat(), Some(&link))
            .text;
    assert_safe!(head.contains("HttpOnly; SameSite=Strict; Secure") && head.contains("default-src 'none'"), "{head}");
}

#[test]
fn requests_that_are_too_large_or_too_slow_are_refused_and_keep_nobody_out() {
    let cluster = cluster(&[]);
    let root = Client::of(&cluster.sh(User::Root, "scontrol token"));
    let head = |more: &str| {
        let fixed = "POST /slurm/v0.0.42/job/submit HTTP/1.1\r\nConnection: close\r\nContent-Type: application/json";
        format!("{fixed}\r\nX-SLURM-USER-TOKEN: {}\r\n{more}\r\n\r\n", root.0)
    };
    let with = |body: String| head(&format!("Content-Length: {}", body.len())) + &body;
    let rows = [
        (head("Content-Length: 16777217"), "HTTP/1.1 413"),
        // These are refused while they are still being sent.
        (with(" ".repeat(17 << 20)), "HTTP/1.1 413"),
        (with(" ".repeat(8 << 20)).replacen(&root.0, "forged", 1), "HTTP/1.1 401"),
        (head(&format!("Long: {}", "x".repeat(17_000))), "HTTP/1.1 431"),
        (with("[".repeat(100_000)), "HTTP/1.1 400"),
        (with(format!("[{}0]", "0,".repeat(300_000))), "HTTP/1.1 400"),
        (head("Content-Length: 100") + "{", "HTTP/1.1 408"),
        (head("Unfinished: head").trim_end().to_owned(), ""),
    ];
    let send = |bytes: &str| {
        let mut stream = TcpStream::connect(ADDRESS).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).and_then(|()| stream.write_all(bytes.as_bytes())).unwrap();
        stream
    };
    let streams: Vec<_> = rows.iter().map(|(bytes, _)| send(bytes)).collect();
    for (mut stream, (_, wanted)) in streams.into_iter().zip(&rows) {
        let mut got = Vec::new();
        (&mut stream).take(12).read_to_end(&mut got).unwrap();
        assert_eq!(String::from_utf8_lossy(&got), *wanted);
    }
    let _idle: Vec<_> = (0..1500).map(|_| send("")).collect();
    root.ok("GET slurm/ping", None);
}

/// Sends the head of a submission whose body has that many bytes, and returns once the controller begins to read the body.
fn begin_submission(client: &Client, body_bytes: usize) -> TcpStream {
    let mut stream = TcpStream::connect(ADDRESS).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let fixed = "POST /slurm/v0.0.42/job/submit HTTP/1.1\r\nContent-Type: application/json\r\nExpect: 100-continue";
    write!(stream, "{fixed}\r\nX-SLURM-USER-TOKEN: {}\r\nContent-Length: {body_bytes}\r\n\r\n", client.0).unwrap();
    let mut answer = [0; 25];
    stream.read_exact(&mut answer).unwrap();
    assert_eq!(String::from_utf8_lossy(&answer), "HTTP/1.1 100 Continue\r\n\r\n");
    stream
}

/// Sends a body of 16 MiB, except for `unsent_bytes`. That is more than the sockets hold, so the controller has read some of it.
fn send_large(client: &Client, unsent_bytes: usize) -> TcpStream {
    let body = vec![b' '; 16 << 20];
    let mut stream = begin_submission(client, body.len());
    stream.write_all(&body[unsent_bytes..]).unwrap();
    stream
}

/// An unfinished request keeps its place for ten seconds. One over a limit is served no sooner, however slow the machine is.
#[test]
fn a_user_has_sixteen_requests_under_way_and_all_together_eight_large_ones() {
    const KEPT_FOR: Duration = Duration::from_secs(10);
    let cluster = Cluster::up(&["--nodes", "1"], &format!("[controller]\nrest_address = \"{ADDRESS}\"\n"));
    let [alice, bob] = [("alice", 61001), ("bob", 61002)]
        .map(|(name, uid)| Client::of(&Account::new(&cluster, name, uid).sh("scontrol token")));
    let begun = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _unfinished: Vec<_> = (0..16).map(|_| begin_submission(&alice, 1)).collect();
            begin_submission(&alice, 1);
            assert!(begun.elapsed() >= KEPT_FOR, "the seventeenth request has not waited");
        });
        let _unfinished: Vec<_> = (0..8).map(|_| send_large(&bob, 1)).collect();
        send_large(&bob, 0).read_exact(&mut [0]).unwrap();
        assert!(begun.elapsed() >= KEPT_FOR, "the ninth large body has not waited");
    });
}

#[test]
fn a_token_over_the_sites_lifespan_is_neither_made_nor_accepted() {
    let toml = format!("[controller]\nrest_address = \"{ADDRESS}\"\nrest_token_max_s = 3600\n");
    let cluster = Cluster::up(&["--nodes", "1"], &toml);
    for line in ["scontrol token lifespan=3601", "scontrol token lifespan=infinite", "gpun token --for=2h"] {
        let said = cluster.sh(User::Root, &format!("! {line} 2>&1"));
        assert!(said.contains("at most 3600 seconds"), "{line}: {said}");
    }
    let longest = Client::of(&cluster.sh(User::Root, "scontrol token lifespan=3600"));
    assert_eq!(longest.call_with(Version(42), "GET slurm/ping", &[], None).status, 200);

    let key = cluster.sh(User::Root, "gpun token --key");
    let soon_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 1800;
    let rows = [
        (json!({"sun": "root", "exp": soon_s}), 200),
        (json!({"sun": "root", "exp": soon_s, "iat": 1}), 401),
        (json!({"sun": "root", "exp": u64::MAX}), 401),
        (json!({"sun": "root", "exp": u64::MAX, "iat": u64::MAX}), 401),
    ];
    for (claims, status) in rows {
        let client = Client(token::sign(key.as_bytes(), &claims));
        assert_eq!(client.call_with(Version(42), "GET slurm/ping", &[], None).status, status, "{claims}");
    }
}
