//! Tests that a hostile user cannot harm another user's jobs.
//!
//! Mallory runs ten jobs at the same time, each with a different attack on the test's cluster. Meanwhile all of Bob's
//! jobs must complete, and the controller must answer every query. The test overloads the machine, so it runs alone.

use std::{
    fs,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use gpun_e2e::{Cluster, Stop, User, rounds, wait_for};
use gpun_proto::CONTROLLER_SOCKET;

const TOML: &str = "[cluster]\nname = \"siege\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const MALLORY: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// The Python code that precedes every attack. An attack calls `begun` once it is under way, and runs until it is
/// cancelled.
const ATTACK_PRELUDE: &str = r"#!/usr/bin/python3
import ctypes, glob, hashlib, io, json, os, random, signal, socket, stat, subprocess, sys, tarfile, time
cluster, mark = os.path.dirname(os.environ['SLURM_CONF']), os.path.abspath(os.environ['SLURM_JOB_NAME'] + '.begun')
def begun():
    open(mark, 'w').close()
def run(*command, **more):
    return subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **more)
def send(kind, path, words):
    with socket.socket(socket.AF_UNIX, kind) as one:
        one.settimeout(0.2)
        try:
            one.connect(path)
            one.sendall(words)
        except OSError:
            pass
";

/// The name and the Python program of each attack. `crowd` must be the last.
const ATTACKS: [(&str, &str); 10] = [
    (
        "folders",
        r"
os.chdir('/tmp')
for tree in range(10):
    top = os.open('.', os.O_RDONLY)
    for _ in range(3000):
        os.mkdir(f'd{tree}')
        os.chdir(f'd{tree}')
    os.fchdir(top)
    begun()
signal.pause()
",
    ),
    (
        "forks",
        r"
if os.fork():
    begun()
    signal.pause()
while True:
    try:
        os.fork()
    except OSError:
        # The job is at its limit. Without a pause, refusing forks would keep the whole machine's kernel busy.
        time.sleep(1)
",
    ),
    (
        "memory",
        r"
while True:
    run(sys.executable, '-c', 'held = []\nwhile True: held.append(bytearray(1 << 20))')
    begun()
",
    ),
    // Writes megabytes to the container's special files and sockets, including the record of the job's end.
    (
        "writes",
        r"
words = b'end 0 0 0 ' + b'x' * (4 << 20) + b'\n'
while True:
    for top in '/.gpun', '/dev', '/run', '/proc/1', cluster:
        for folder, _, names in os.walk(top):
            for path in (os.path.join(folder, name) for name in names):
                try:
                    kind = os.lstat(path).st_mode
                    if stat.S_ISSOCK(kind):
                        send(socket.SOCK_STREAM, path, words)
                        send(socket.SOCK_DGRAM, path, words[:1000])
                        continue
                    os.chmod(path, 0o700)
                except OSError:
                    pass
                try:
                    file = os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
                    os.write(file, words)
                    os.close(file)
                except OSError:
                    pass
    begun()
",
    ),
    // Sends forged reports about the tasks of running steps.
    (
        "lies",
        r"
step = None
while True:
    if step is None or step.poll() is not None:
        step = subprocess.Popen(['srun', '-n2', 'sleep', '1'], stderr=subprocess.DEVNULL)
    for path in glob.glob('/.gpun/steps/s*'):
        for text in b'exit 0 7 0 1 1 1', b'start 0 1', b'open 0', b'exit 4096 7 0 1 1 1', b'x' * 300:
            send(socket.SOCK_DGRAM, path, text)
        begun()
    time.sleep(0.01)
",
    ),
    // Sends signals to process 1, some of which claim to come from outside the container.
    (
        "signals",
        r"
queue = ctypes.CDLL(None).syscall
while True:
    for number in range(1, 65):
        try:
            os.kill(1, number)
        except OSError:
            pass
        # The fields are the number, errno, SI_QUEUE, padding, pid, uid, and a value that orders a task's start.
        # Only real-time signals are sent this way, because the others would end this script itself.
        if number > 32:
            order = random.randrange(0x40000000, 0x7fffffff)
            queue(129, 1, number, (ctypes.c_int * 32)(number, 0, -1, 0, 0, 0, order))
    begun()
",
    ),
    // Submits jobs with huge scripts and hostile names.
    (
        "submissions",
        r"
names = '\x1b[2J\x1b]0;x\x07', 'a\nJobId=1 JobState=FAILED', '../../%x/%j', '$(id)`id`', 'x' * 1024, '-rf', '|', ''
for count in range(1 << 30):
    script = b'#!/bin/sh\n#' + random.randbytes(1 << 20).hex().encode()
    name = names[count % len(names)]
    run('sbatch', '--hold', '-J', name, '--comment', name, '-o', name + '/%x', input=script)
    run('sbatch', '--hold', input=script * 3)
    begun()
    if count % 10 == 9:
        run('scancel', '--me', '--state=PENDING')
",
    ),
    // Runs images whose layers lead out of their folder.
    (
        "images",
        r"
def entry(name, kind=tarfile.REGTYPE, link=''):
    info = tarfile.TarInfo(name)
    info.type, info.linkname, info.mode = kind, link, 0o4777
    return info
def tar(path, entries):
    with tarfile.open(path, 'w') as out:
        for info, data in entries:
            info.size = len(data)
            out.addfile(info, io.BytesIO(data))
up = '../' * 12
hostile = [
    [entry(up + 'var/tmp/escaped')],
    [entry('a', tarfile.SYMTYPE, '/'), entry('a/var/tmp/escaped')],
    [entry('a', tarfile.LNKTYPE, up + 'etc/shadow')],
    [entry('a', tarfile.SYMTYPE, up), entry('a/.wh.etc')],
    [entry('.wh...')],
    [entry('disk', tarfile.BLKTYPE), entry('proc', tarfile.SYMTYPE, '/etc'), entry('dev', tarfile.SYMTYPE, up)],
]
for count in range(1 << 30):
    name = f'image{count % len(hostile)}'
    tar(name + '.layer', [(info, b'') for info in hostile[count % len(hostile)]])
    layer = open(name + '.layer', 'rb').read()
    digest = hashlib.sha256(layer).hexdigest()
    config = json.dumps({'rootfs': {'type': 'layers', 'diff_ids': ['sha256:' + digest]}}).encode()
    config_name = hashlib.sha256(config).hexdigest() + '.json'
    manifest = json.dumps([{'Config': config_name, 'Layers': ['layer']}]).encode()
    tar(name + '.tar', [(entry('manifest.json'), manifest), (entry(config_name), config), (entry('layer'), layer)])
    image = '--container-image=' + os.path.abspath(name + '.tar')
    run('sbatch', '--wait', '--mem=40', '-o', '/dev/null', image, '--wrap', 'true')
    if count >= len(hostile):
        begun()
",
    ),
    // Starts steps, and kills their srun at a random moment.
    (
        "steps",
        r"
for count in range(1 << 30):
    step = subprocess.Popen(['srun', '-n1', '--overlap', 'sleep', '100'], stderr=subprocess.DEVNULL)
    time.sleep(random.random() / 2)
    step.kill()
    step.wait()
    if count == 5:
        begun()
",
    ),
    // Opens more connections than a user may have, and requests listings that it never reads.
    (
        "crowd",
        r"
link = open(cluster + '/link.addr').read().strip()
doors = ['/ctl.sock', '/run/step-n1.sock', '/run/step-n2.sock']
crowds = [('idle', cluster + door, '1100') for door in doors] + [('idle', link, '300'), ('unread', cluster + doors[0], '600')]
crowds = [subprocess.Popen(['./gpun-crowd', *crowd], stdin=subprocess.PIPE, stdout=subprocess.PIPE) for crowd in crowds]
for crowd in crowds:
    crowd.stdout.readline()
begun()
signal.pause()
",
    ),
];

/// Submits an attack as one of Mallory's jobs, and returns its id.
fn submit_attack(cluster: &Cluster, name: &str, program: &str) -> u32 {
    // With less memory, the kernel would soon kill the many processes of `forks`.
    let memory = if name == "forks" { "--mem=2000" } else { "--mem=150" };
    let tasks = if name == "lies" { "-n2" } else { "-n1" };
    let options = ["-J", name, tasks, memory, "-o", "/dev/null"];
    cluster.sbatch_script(MALLORY, &options, format!("{ATTACK_PRELUDE}{program}").as_bytes())
}

fn wait_until_begun(cluster: &Cluster, name: &str) {
    cluster.wait(&format!("the attack `{name}` has begun"), || cluster.read_if(&format!("{name}.begun")));
}

/// Starts all attacks, waits until they are under way, and returns their job ids in the order of [`ATTACKS`].
fn start_attacks(cluster: &Cluster) -> Vec<u32> {
    // The last attack takes all of Mallory's connections, which the others need in order to begin.
    let [others @ .., (last_name, last_program)] = ATTACKS;
    let mut jobs = Vec::new();
    for (name, program) in others {
        jobs.push(submit_attack(cluster, name, program));
    }
    for (name, _) in others {
        wait_until_begun(cluster, name);
    }
    jobs.push(submit_attack(cluster, last_name, last_program));
    wait_until_begun(cluster, last_name);
    jobs
}

/// Runs `squeue` as Bob until `stop` is set. Returns how long each run took, in ascending order.
fn watch_queue(cluster: &Cluster, stop: &AtomicBool) -> Vec<Duration> {
    let mut times = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let begun = Instant::now();
        let ran = cluster.run(BOB, "squeue", &["--me", "-h"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        times.push(begun.elapsed());
    }
    times.sort_unstable();
    times
}

/// Submits Bob's small jobs, every tenth with a step, and waits until all have completed.
fn run_bobs_jobs(cluster: &Cluster) {
    let jobs = rounds(30, 100);
    for number in 0..jobs {
        let command = if number % 10 == 0 { "srun -n1 echo ran" } else { "echo ran" };
        cluster.sbatch(BOB, &["--mem=40", "-o", "bob-%j.out", "--wrap", command]);
    }
    let what = format!("Bob's jobs complete\n{}", cluster.logs());
    wait_for(&what, Duration::from_secs(180), || {
        let states = cluster.run(BOB, "squeue", &["--me", "-h", "-t", "all", "-o", "%T"]).out;
        let completed = states.lines().filter(|state| *state == "COMPLETED").count();
        (completed == jobs).then_some(())
    });
}

/// Cancels all of Mallory's jobs, and waits until nothing of them is left on the nodes.
fn end_attacks(cluster: &Cluster, attacks: &[u32]) {
    let ids: Vec<String> = attacks.iter().map(u32::to_string).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    assert_eq!(cluster.run(User::Root, "scancel", &ids).code, 0);
    // Some attacks have submitted further jobs.
    assert_eq!(cluster.run(User::Root, "scancel", &["-u", "61001"]).code, 0);
    cluster.wait_clean();
    cluster.wait("no file of a job is left on its node", || {
        let folders = ["nodes/n1/jobs", "nodes/n1/trash", "nodes/n2/jobs", "nodes/n2/trash"];
        folders.iter().all(|folder| fs::read_dir(cluster.dir().join(folder)).unwrap().count() == 0).then_some(())
    });
}

#[test]
fn soak_only_one_users_attacks_cost_another_nothing() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "16", "--mem", "8000"], TOML);
    fs::copy(env!("CARGO_BIN_EXE_gpun-crowd"), cluster.work().join("gpun-crowd")).expect("the work folder is writable");
    let attacks = start_attacks(&cluster);

    // Bob's jobs run while `gpun-watch` and `squeue` keep querying the controller.
    let done = AtomicBool::new(false);
    let watcher = Command::new(env!("CARGO_BIN_EXE_gpun-watch"))
        .arg(cluster.dir().join(CONTROLLER_SOCKET))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("gpun-watch starts");
    let squeue_times = std::thread::scope(|scope| {
        let watch = scope.spawn(|| watch_queue(&cluster, &done));
        let stop = Stop(&done);
        run_bobs_jobs(&cluster);
        drop(stop);
        watch.join().expect("squeue always answers")
    });
    // This closes the input of `gpun-watch`, which makes it exit.
    let watched = watcher.wait_with_output().expect("gpun-watch ends");
    assert!(watched.status.success(), "the controller has failed to answer");

    let slowest_us = String::from_utf8(watched.stdout).unwrap();
    let slowest_answer = Duration::from_micros(slowest_us.trim().parse().expect("gpun-watch prints microseconds"));
    let runs = squeue_times.len();
    let percentile_95 = squeue_times[runs * 95 / 100];
    let slowest_squeue = squeue_times[runs - 1];
    println!("soak: under attack, the controller's slowest answer = {slowest_answer:?}");
    println!("soak: under attack, 95 % of {runs} squeue = {percentile_95:?}, the slowest = {slowest_squeue:?}");

    let states = attacks.iter().zip(ATTACKS).map(|(job, (name, _))| (name, cluster.state(*job)));
    let ended: Vec<_> = states.filter(|(_, state)| state != "RUNNING").collect();
    assert_eq!(ended, [], "all attacks must last until Bob's jobs have completed");
    // The layers of the attack `images` try to create this file.
    assert!(!Path::new("/var/tmp/escaped").exists());
    end_attacks(&cluster, &attacks);
}
