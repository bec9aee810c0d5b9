//! Ten jobs of one user do all the harm they can, at the same time. The jobs of another user run as if nothing were.

use std::{
    fs,
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use gpun_e2e::{Cluster, Stop, User, assert_safe, wait_for};
use gpun_proto::CONTROLLER_SOCKET;

const TOML: &str = "[cluster]\nname = \"siege\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const MALLORY: User = User::Guest(61001);
const BOB: User = User::Guest(61002);
/// Bob's jobs.
const JOBS: usize = 100;

/// What every attack begins with. It calls `begun` once it has done harm, and goes on until it is ended.
const COMMON: &str = r"#!/usr/bin/python3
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

/// Names and Python programs.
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
        # At its limit. Without a pause the kernel would be busy with refusals, for everybody on the machine.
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
    // Megabytes into everything that the container shows, also where the node reads how the job ended.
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
    // False words about the tasks of steps that run.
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
    // Signals to process 1, also with the word that they come from outside.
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
        # Number, error, SI_QUEUE, padding, sender, user, and as the value an order to start a task. The usual signals would end
        # this script itself.
        if number > 32:
            order = random.randrange(0x40000000, 0x7fffffff)
            queue(129, 1, number, (ctypes.c_int * 32)(number, 0, -1, 0, 0, 0, order))
    begun()
",
    ),
    // Huge scripts and hostile names.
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
    // Images whose layers lead out of their folder.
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
    // Steps whose srun is killed at any moment.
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
    // More connections than a user may have, and listings that nobody reads.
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

/// Runs `squeue` until it is told to stop. Returns how long each took, the slowest last.
fn watch_queue(cluster: &Cluster, stop: &AtomicBool) -> Vec<Duration> {
    let mut took = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let asked = Instant::now();
        let ran = cluster.run(BOB, "squeue", &["--me", "-h"]);
        assert_eq!(ran.code, 0, "{ran:?}");
        took.push(asked.elapsed());
    }
    took.sort_unstable();
    took
}

/// Submits small jobs, every tenth with a step, and waits until all have completed.
fn run_jobs(cluster: &Cluster) {
    for number in 0..JOBS {
        let command = if number % 10 == 0 { "srun -n1 echo ran" } else { "echo ran" };
        cluster.sbatch(BOB, &["--mem=40", "-o", "bob-%j.out", "--wrap", command]);
    }
    let states = || cluster.run(BOB, "squeue", &["--me", "-h", "-t", "all", "-o", "%T"]).out;
    let completed = || states().lines().filter(|state| *state == "COMPLETED").count();
    let what = format!("Bob's jobs complete\n{}", cluster.logs());
    wait_for(&what, Duration::from_secs(180), || (completed() == JOBS).then_some(()));
}

#[test]
fn soak_one_users_attacks_cost_another_nothing() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "16", "--mem", "8000"], TOML);
    fs::copy(env!("CARGO_BIN_EXE_gpun-crowd"), cluster.work().join("gpun-crowd"))
        .expect("the work folder takes a file");
    let start = |(name, program): &(&str, &str)| {
        // Else its many processes would soon be too large together, and the kernel would end it.
        let memory = if *name == "forks" { "--mem=2000" } else { "--mem=150" };
        let tasks = if *name == "lies" { "-n2" } else { "-n1" };
        let options = ["-J", name, tasks, memory, "-o", "/dev/null"];
        cluster.sbatch_script(MALLORY, &options, format!("{COMMON}{program}").as_bytes())
    };
    let begun = |name: &str| {
        let file = format!("{name}.begun");
        cluster.wait(&file, || cluster.read_if(&file));
    };
    // The last one takes all of Mallory's connections, which the others need to begin.
    let (crowd, others) = ATTACKS.split_last().unwrap();
    let mut attacks: Vec<u32> = others.iter().map(start).collect();
    others.iter().for_each(|(name, _)| begun(name));
    attacks.push(start(crowd));
    begun(crowd.0);

    let done = AtomicBool::new(false);
    let asker = Command::new(env!("CARGO_BIN_EXE_gpun-watch"))
        .arg(cluster.dir().join(CONTROLLER_SOCKET))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("gpun-watch starts");
    let squeue = std::thread::scope(|scope| {
        let watch = scope.spawn(|| watch_queue(&cluster, &done));
        let stop = Stop(&done);
        run_jobs(&cluster);
        drop(stop);
        watch.join().expect("squeue always answers")
    });
    // Its input ends with this.
    let asked = asker.wait_with_output().expect("gpun-watch ends");
    assert!(asked.status.success(), "the controller always answers");
    let longest = String::from_utf8(asked.stdout).unwrap();
    let answer = Duration::from_micros(longest.trim().parse().expect("microseconds"));
    let (most, worst) = (squeue[squeue.len() * 95 / 100], squeue[squeue.len() - 1]);
    println!("soak: under attack, the controller's slowest answer = {answer:?}");
    println!("soak: under attack, 95 % of {} squeue = {most:?}, the slowest = {worst:?}", squeue.len());
    let states = attacks.iter().zip(ATTACKS).map(|(job, (name, _))| (name, cluster.state(*job)));
    let ended: Vec<_> = states.filter(|(_, state)| state != "RUNNING").collect();
    assert_eq!(ended, [], "all attacks went on to the end");
    assert_safe!(!std::path::Path::new("/var/tmp/escaped").exists());

    let all: Vec<String> = attacks.iter().map(u32::to_string).collect();
    assert_eq!(cluster.run(User::Root, "scancel", &all.iter().map(String::as_str).collect::<Vec<_>>()).code, 0);
    assert_eq!(cluster.run(User::Root, "scancel", &["-u", "61001"]).code, 0);
    cluster.wait_clean();
    cluster.wait("no file of a job is left on its node", || {
        let left = |folder: &str| fs::read_dir(cluster.dir().join(folder)).unwrap().count();
        let folders = ["nodes/n1/jobs", "nodes/n1/trash", "nodes/n2/jobs", "nodes/n2/trash"];
        folders.iter().all(|folder| left(folder) == 0).then_some(())
    });
}
