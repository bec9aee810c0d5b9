//! Tests data folders and environments of sealed jobs on machines that are apart: what a job sees and may change, how
//! it moves with them, and what the owner's cap does.
//!
//! Jobs are submitted on `home` from the folder `p`, which is their workspace.

use std::{fs, path::PathBuf};

use gpun_e2e::{Account, COUNT, Campus, Site, User, assert_counted, small_image};

const TOML: &str = "[cluster]\nkill_wait_s = 2\ndef_mem_per_cpu = 200\n";
const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

/// Makes alice's project: data behind a link, a cache that takes locks, a virtual environment in the workspace, and a
/// conda environment beside it.
const PROJECT: &str = "mkdir -p p/.venv/bin sets/feat hub conda/{bin,conda-meta,etc/conda/activate.d}
    chmod 777 p; printf 'first\\nsecond\\n' > sets/feat/rows; touch -d @1000 sets/feat/rows; echo weights > hub/model
    ln -s $PWD/sets/feat p/data; echo old > hub/stale
    echo \"home = $PWD/conda/bin\" > p/.venv/pyvenv.cfg; cp /bin/busybox p/.venv/bin/busybox; cp /bin/busybox conda/bin/
    printf '#!/bin/sh\\necho tool of $1\\n' > conda/bin/python; chmod 755 conda/bin/python
    ln -s $PWD/conda/bin/python p/.venv/bin/python; touch conda/conda-meta/history
    echo '{\"env_vars\": {\"DECLARED\": \"x\"}}' > conda/conda-meta/state
    echo 'export FROM_PACKAGE=$DECLARED$FROM_PACKAGE; export PATH=$PATH:/added' > conda/etc/conda/activate.d/package.sh";

fn start_campus(labs: usize) -> Campus {
    let campus = Campus::empty();
    let home = &campus.0[0];
    home.begin(TOML);
    campus.0[2].mount_own_disk("");
    for lab in &campus.0[1..=labs] {
        lab.join(home, "--apart");
    }
    small_image(home);
    home.sh(ALICE, PROJECT);
    campus
}

/// Submits a sealed job that does not run on `home`, and returns its id. Its output goes to `p/out` unless `options`
/// has `-o`.
fn submit(home: &Site, user: User, options: &str, script: &str) -> u32 {
    fs::write(home.work().join("script"), format!("#!/bin/sh\n{script}\n")).unwrap();
    let sbatch = "sbatch --parsable --workspace=sync --container-image=../e.tar -x m1 -o out";
    home.sh(user, &format!("cd p; {sbatch} {options} ../script")).trim().parse().unwrap()
}

/// Runs a job of alice to its end, and returns its output.
#[track_caller]
fn output_of(home: &Site, options: &str, script: &str) -> String {
    let job = submit(home, ALICE, options, script);
    assert_eq!(home.wait_over(job), "COMPLETED", "{}", home.read("p/out"));
    home.read("p/out")
}

fn cache_of(lab: &Site) -> PathBuf {
    lab.dir().join(format!("nodes/{}/share/images/data", lab.name))
}

/// Returns the number of the lab's cached data folders that have a file of this name at their top.
fn cached_folders_with(lab: &Site, name: &str) -> usize {
    let trees = fs::read_dir(cache_of(lab).join("trees")).unwrap().flatten();
    trees.filter(|tree| tree.path().join("root").join(name).exists()).count()
}

#[test]
fn cached_data_is_private_unchangeable_and_kept_within_the_owners_cap() {
    let campus = start_campus(1);
    let [home, lab, ..] = &campus.0;
    check_no_job_changes_the_cache(home);
    check_equal_files_are_separate_and_names_sorted(home);
    check_only_its_user_gets_the_data(home, lab);
    check_conda_is_activated_once(home);
    check_script_gets_what_it_selects(home);
    check_cap_spares_what_runs(home, lab);

    lab.wait("the owner sees the cache's size", || lab.gpun("status").contains("cache of guests' data").then_some(()));
    lab.sh(User::Root, "echo 'caps = { disk = \"1M\" }' | gpun policy edit -");
    lab.wait("a lower cap frees the idle machine's cache", || (cached_folders_with(lab, "b") == 0).then_some(()));
    lab.gpun("leave");
    assert!(!cache_of(lab).exists());
    // The test's end takes every machine down, which needs its folder.
    fs::create_dir(lab.dir()).unwrap();
}

fn check_no_job_changes_the_cache(home: &Site) {
    let options = "--data=../sets/feat --data=../hub:scratch";
    let script = "cat data/rows ../hub/*; stat -c '%u %Y' data/rows
        for change in 'touch data/new' 'chmod 777 data/rows' 'rm data/rows' 'cp /bin/sh data/rows'; do
            $change 2> /dev/null && echo $change has succeeded
        done
        echo changed > ../hub/model; rm ../hub/stale; echo lock > ../hub/lock; cat ../hub/*; touch ../sets/beside";
    for _ in 0..2 {
        let output = output_of(home, options, script);
        let (own, last_line) = output.split_once("gpun: job ").unwrap_or((output.as_str(), ""));
        assert_eq!(own, "first\nsecond\nweights\nold\n61001 1000\nlock\nchanged\n");
        assert!(last_line.contains(r#"/hub" was dropped: "lock", "model";"#), "{output}");
    }
    assert_eq!(home.sh(ALICE, "cat hub/*"), "weights\nold\n");
}

fn check_equal_files_are_separate_and_names_sorted(home: &Site) {
    home.sh(ALICE, "mkdir equal; echo lr=1 | tee equal/one > equal/two; touch -d @1000 equal/*");
    home.sh(ALICE, "mkdir -p equal/many/25; cd equal/many; touch $(seq 400) +first 25/b 25/a");
    let script = "stat -c %h ../equal/one ../equal/two; cp -a ../equal /tmp; echo lr=2 > /tmp/equal/two
        cat /tmp/equal/one; cd ../equal/many; find . -maxdepth 1; find 25";
    let sorted = home.sh(ALICE, "cd equal/many; find . -maxdepth 1 | LC_ALL=C sort");
    for data in ["--data=../equal", "--data=../equal:scratch"] {
        assert_eq!(output_of(home, data, script), format!("1\n1\nlr=1\n{sorted}25\n25/a\n25/b\n"), "{data}");
    }
}

fn check_only_its_user_gets_the_data(home: &Site, lab: &Site) {
    let script = "find / -path /proc -prune -o -path /sys -prune -o -name rows -print 2> /dev/null; echo searched";
    let job = submit(home, BOB, "-o of-bob", script);
    assert_eq!((home.wait_over(job), home.read("p/of-bob")), ("COMPLETED".to_owned(), "searched\n".to_owned()));

    // The lab's own user with alice's id is another person.
    assert_eq!(cached_folders_with(lab, "rows"), 1);
    lab.sh(ALICE, &format!("! ls {}", cache_of(lab).display()));
}

/// Checks the variables of the script, of a step from inside the job, of one from outside, and of an SSH connection.
fn check_conda_is_activated_once(home: &Site) {
    let alice = Account::new(home, "alice", 61001);
    let show = "python $FROM_PACKAGE; [ ${PATH%%:*} = $CONDA_PREFIX/bin ] && echo ${PATH##*:}";
    let shown = "tool of x\n/added\n";
    let script = format!("{show}; srun sh -c '{show}'; until [ -e stop ]; do sleep 0.1; done; rm stop");
    let job = submit(home, ALICE, "--env=../conda -o of-conda", &script);
    home.wait("the script and its step have run", || (home.read("p/of-conda") == shown.repeat(2)).then_some(()));
    let step = format!("cd p; srun -Q --overlap --jobid {job} sh -c");
    assert_eq!(home.sh(ALICE, &format!("{step} '{show}'")), shown);
    assert_eq!(alice.sh(&format!("gpun ssh {job} '{show}'")), shown);
    home.sh(ALICE, &format!("{step} ': > stop'"));
    assert_eq!(home.wait_over(job), "COMPLETED");
}

fn check_script_gets_what_it_selects(home: &Site) {
    let prepare = "mkdir -p mini/{conda-meta,envs/{a,b}/{bin,conda-meta}}
        for name in a b; do printf '#!/bin/sh\necho of %s\n' $name > mini/envs/$name/bin/tool; done; chmod 755 mini/envs/*/bin/*";
    home.sh(ALICE, prepare);
    let script = "#!/bin/sh\nset -e; . ~/.bashrc; . ../mini/etc/profile.d/conda.sh; conda activate a; tool
        conda activate b; srun tool; ../mini/bin/conda run -n a tool; echo $RATE $TOKEN ${OTHER_TOKEN:-none}";
    fs::write(home.work().join("script"), script).unwrap();
    let sbatch = "sbatch -W --workspace=sync --container-image=../e.tar -x m1 -o out --env=../conda --export=TOKEN";
    let said = home.sh(ALICE, &format!("cd p; RATE=0.3 TOKEN=t OTHER_TOKEN=o {sbatch} ../script 2>&1; true"));
    assert!(said.contains("envs/b (20 bytes), RATE=0.3") && said.contains("--export=OTHER_TOKEN"), "{said}");
    assert_eq!(home.read("p/out"), "of a\nof b\nof a\n0.3 t none\n");
}

fn check_cap_spares_what_runs(home: &Site, lab: &Site) {
    lab.sh(User::Root, "echo 'caps = { disk = \"20M\" }' | gpun policy edit -");
    home.sh(ALICE, "for set in a b c; do mkdir $set; head -c 12M /dev/urandom > $set/$set; done");
    let script = "echo begun; until [ -e stop ]; do sleep 0.1; done; rm stop; wc -c < ../a/a";
    let running = submit(home, ALICE, "--data=../a -o of-a", script);
    assert_eq!(home.wait("the first job runs", || home.read_if("p/of-a").filter(|out| !out.is_empty())), "begun\n");

    // Data that can never fit is refused, and data that does not fit now waits.
    let sbatch = "sbatch --test-only --workspace=sync --container-image=../e.tar -x m1 --data=../b --data=../c";
    home.wait("too much data is refused", || {
        home.sh(ALICE, &format!("cd p; {sbatch} --wrap true 2>&1; true")).contains("at most 20 MiB").then_some(())
    });
    let waiting = submit(home, ALICE, "--data=../b -o of-b", "wc -c < ../b/b");
    home.wait("the second job is told why it waits", || {
        home.run(ALICE, "gpun", &["why", &waiting.to_string()]).out.contains("jobs are using").then_some(())
    });
    assert_eq!([cached_folders_with(lab, "a"), cached_folders_with(lab, "b")], [1, 0]);
    home.sh(ALICE, &format!("scancel {waiting}; cd p; srun -Q --overlap --jobid {running} sh -c ': > stop'"));
    assert_eq!(
        (home.wait_over(running), home.read("p/of-a")),
        ("COMPLETED".to_owned(), "begun\n12582912\n".to_owned())
    );

    assert_eq!(output_of(home, "--data=../b", "wc -c < ../b/b"), "12582912\n");
    assert_eq!([cached_folders_with(lab, "a"), cached_folders_with(lab, "b")], [0, 1]);
}

fn wait_until_counting_on(lab: &Site, home: &Site, job: u32) {
    let running_there = format!("{} RUNNING", lab.name);
    home.wait(&running_there, || (home.field(job, "%N %T")? == running_there).then_some(()));
    home.wait_more_lines("p/out", 20);
}

#[test]
fn a_job_moves_with_its_data_and_environment_open() {
    let campus = start_campus(2);
    let [home, first, second, _] = &campus.0;
    second.gpun("drain");

    // The counting shell is a program of the environment, and holds a file of each kind of folder.
    let holder = format!(
        "exec 3< data/rows 4> ../hub/lock; read -r row <&3; echo before >&4; rm ../hub/stale
        (cd ../hub; mv model best; chmod 700 best; ln best linked; mv parts moved)
        mkdir made; touch $(seq 50 | sed s,^,made/,); cp -r made /tmp; cp -r made ../hub/moved
        list() {{ find made /tmp/made ../hub/moved /bin; }}; list > order; {COUNT}
        list | cmp order || exit
        read -r row <&3; echo after >&4; (echo $row; cd ../hub; ls; cat lock linked moved/a; python it) > result
        touch data/new 2> /dev/null && echo the data is writable >> result; rm stop"
    );
    home.sh(ALICE, "mkdir hub/parts; echo part > hub/parts/a");
    fs::write(home.work().join("p/holder"), holder).unwrap();
    let script = "echo start >> starts; exec $VIRTUAL_ENV/bin/busybox sh holder";
    let job = submit(home, ALICE, "--env=.venv --data=../sets/feat --data=../hub:scratch", script);
    wait_until_counting_on(first, home, job);
    second.gpun("resume");
    let said = first.gpun("drain --now");
    assert!(!said.contains("starts again"), "{said}");
    first.power_off();
    wait_until_counting_on(second, home, job);

    home.sh(ALICE, &format!("cd p; srun -Q --overlap --jobid {job} sh -c ': > stop'"));
    assert_eq!(home.wait_over(job), "COMPLETED", "{}", home.read("p/out"));
    let out = home.read("p/out");
    assert_counted(&out.split_inclusive('\n').filter(|line| !line.contains(':')).collect::<String>());
    assert_eq!(home.read("p/result"), "second\nbest\nlinked\nlock\nmoved\nbefore\nafter\nweights\npart\ntool of it\n");
    assert_eq!(home.read("p/starts"), "start\n");
    assert_eq!(home.sh(ALICE, "ls hub; cat p/.venv/pyvenv.cfg | wc -l"), "model\nparts\nstale\n1\n");
}
