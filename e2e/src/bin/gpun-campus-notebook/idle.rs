//! Two notebooks idle with their tabs open, give their GPUs to a waiting job, and wake at their next cells.
//!
//! Alice's is of `gpun notebook`, and keeps a number in GPU memory. Bob's is of the dashboard, and so is sealed. It
//! cannot reach the folder in which the doubles keep GPU memory.

use std::{fs, path::Path, time::Duration};

use gpun_e2e::{
    Account, Cluster, User,
    browser::Browser,
    dashboard::{REST_TOML, login_link},
    gpus::{World, gpu},
    poll,
};

use crate::{CONTROL, run_cell, save_notebook, start_cell, start_web_proxy, write_first_cell};

const IMAGE: &str = "/var/tmp/jupyterlab.tar";
/// This is longer than the 10 s between a tab's polls, so that a poll that counts as input fails the trial.
const YIELD_S: u64 = 20;
/// This outlasts the proxy's timeouts, the server's 90 s for a ping, and the 120 s between a tab's autosaves.
const SLEEP: Duration = Duration::from_secs(150);
/// This outlasts the 30 s for which the proxy waits for a job.
const WAIT_IN_QUEUE: Duration = Duration::from_secs(45);

const WRITE_TO_GPU: &str = "from ctypes import *; cuda = CDLL('libcuda.so.1'); context = c_void_p(); at = c_uint64(); \
    'errors: %d' % sum([cuda.cuInit(0), cuda.cuDevicePrimaryCtxRetain(byref(context), 0), \
    cuda.cuCtxSetCurrent(context), cuda.cuMemAlloc_v2(byref(at), 4), cuda.cuMemcpyHtoD_v2(at, byref(c_int(1002)), 4)])";
const READ_FROM_GPU: &str = "word = c_int(); cuda.cuMemcpyDtoH_v2(byref(word), at, 4); number * word.value";

fn start_cluster(programs: &Path) -> World {
    fs::copy(programs.join("jupyterlab.tar"), IMAGE).unwrap();
    let toml = format!(
        "session_yield_s = {YIELD_S}\n{REST_TOML}\
         [[preset]]\nname = 'JupyterLab'\nimage = '{IMAGE}'\ngpus = 1\nmem = 1500\ntime = '1:00:00'\n"
    );
    let world = World::up(&[("n1", "", gpu("A100", 128, 0, 1) + &gpu("A100", 128, 1, 2))], &toml, "");
    world.gpun(&["doctor", "--gpu"]);
    world
}

fn open_by_command(world: &World, user: &Account) -> Browser {
    let browser = Browser::start(9515);
    let doubles = world.path("");
    let mounts = format!("--container-mounts={0}:{0},$PWD:$PWD", doubles.display());
    let said = user.sh(&format!("gpun notebook -- --gres=gpu:1 --mem=1500 --container-image={IMAGE} {mounts}"));
    browser.open(said.split_whitespace().find(|word| word.contains("/enter/")).expect(&said));
    write_first_cell(&browser);
    browser
}

fn open_from_dashboard(user: &Account) -> Browser {
    let browser = Browser::start(9516);
    browser.open(&login_link(&user.sh("gpun web")));
    browser.activate("Notebooks");
    browser.fill("Project", "thesis");
    browser.activate("Start a notebook");
    write_first_cell(&browser);
    browser
}

/// Returns `runs`, `sleeps` or `waits` for each notebook, or else its job's state.
fn states(cluster: &Cluster) -> [String; 2] {
    [1, 2].map(|job| match cluster.state(job).as_str() {
        "RUNNING" => "runs".to_owned(),
        "PENDING" if cluster.sh(User::Root, &format!("gpun why {job}")).contains("is asleep") => "sleeps".to_owned(),
        "PENDING" => "waits".to_owned(),
        other => other.to_owned(),
    })
}

/// Waits until the notebooks have these states, and checks that they keep them for `time`.
#[track_caller]
fn assert_states_last(cluster: &Cluster, expected: [&str; 2], time: Duration) {
    cluster.wait(&format!("the states are {expected:?}"), || (states(cluster) == expected).then_some(()));
    let changed = poll(time, || Some(states(cluster)).filter(|states| *states != expected));
    assert_eq!(changed, None, "{}", cluster.logs());
    println!("for {time:?}, one notebook {} and the other {}", expected[0], expected[1]);
}

pub(crate) fn run(programs: &Path) {
    let world = start_cluster(programs);
    let cluster = &world.cluster;
    let alice = Account::new(cluster, "alice", 61001);
    let bob = Account::new(cluster, "bob", 61002);
    let carol = Account::new(cluster, "carol", 61003);
    let _proxy = start_web_proxy(cluster);
    let alices_tab = open_by_command(&world, &alice);
    run_cell(&alices_tab, 1, WRITE_TO_GPU, "errors: 0");
    // Otherwise the autosave, which is over long before a real cluster's `session_yield_s`, would come during the sleep.
    save_notebook(&alices_tab, "errors: 0");
    let bobs_tab = open_from_dashboard(&bob);

    assert_states_last(cluster, ["runs", "runs"], Duration::from_secs(3 * YIELD_S));

    // A job that may be requeued would have to return the GPU at a wake, so no cell would wait.
    carol.sh("sbatch --no-requeue --gres=gpu:2 --wrap 'sleep infinity'");
    cluster.wait("the waiting job has the GPUs", || (cluster.state(3) == "RUNNING").then_some(()));
    print!("{}", alice.sh("gpun why 1"));
    assert_states_last(cluster, ["sleeps", "sleeps"], SLEEP);
    alices_tab.screenshot("jupyterlab-asleep");

    // No tab is reloaded. Alice's cell and save wait for the job's end, and Bob's cell finds a free GPU.
    start_cell(&alices_tab, 2, READ_FROM_GPU);
    alices_tab.press_with(CONTROL, "s");
    assert_states_last(cluster, ["waits", "sleeps"], WAIT_IN_QUEUE);
    alices_tab.screenshot("jupyterlab-waits");
    carol.sh("scancel 3");
    alices_tab.until(&["42084"]);
    assert_eq!(states(cluster), ["runs", "sleeps"]);
    run_cell(&bobs_tab, 1, "number * 1002", "42084");
    for tab in [&alices_tab, &bobs_tab] {
        save_notebook(tab, "42084");
        assert_eq!(tab.eval("document.querySelector('.jp-Dialog')?.innerText ?? ''"), "");
    }

    cluster.sh(User::Root, "scancel 1 2");
    cluster.wait_clean();
    println!("both notebooks gave way with their tabs open, and their next cells found their variables");
}
