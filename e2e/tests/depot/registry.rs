//! Tests images that jobs name and that are fetched from a real registry.

use gpun_e2e::{Cluster, Registry, User, small_image};

const TOML: &str = "[cluster]\ndef_mem_per_cpu = 100\n[depot]\nregistries = [\"http://127.0.0.1:5000\"]\n\
                    default_image = \"127.0.0.1:5000/base\"\n";
const ALICE: User = User::Guest(61001);
const BOB: User = User::Guest(61002);

fn start_cluster() -> Cluster {
    Cluster::up(&["--nodes", "2", "--cpus", "2", "--mem", "1000"], TOML)
}

fn start_public_registry(cluster: &Cluster) -> Registry {
    Registry::start(cluster, 5000, false)
}

/// Starts a registry that requires a login.
fn start_private_registry(cluster: &Cluster) -> Registry {
    Registry::start(cluster, 5000, true)
}

/// Returns a shell line with which Alice logs in to the registry. Her home is the folder `alice`.
fn login_line(password: &str) -> String {
    format!("export HOME=$PWD/alice; echo {password} | gpun login 127.0.0.1:5000 -u alice")
}

/// Submits a job with this image, checks that it is refused, and returns the error message.
fn submit_refused(cluster: &Cluster, user: User, image: &str) -> String {
    let ran = cluster.run(user, "sbatch", &["--container-image", image, "--wrap", "true"]);
    assert_eq!((ran.code, ran.out.as_str()), (1, ""), "{image}");
    ran.err
}

#[test]
fn every_form_of_a_name_is_the_same_image_and_a_wrong_one_fails_at_once() {
    let cluster = start_cluster();
    let registry = start_public_registry(&cluster);
    let [index, layer] = registry.push("lab/tool", "latest", "tool\n");
    let pinned = format!("127.0.0.1:5000/lab/tool@{index}");
    let names =
        ["127.0.0.1:5000/lab/tool", "127.0.0.1:5000#lab/tool:latest", "docker://127.0.0.1:5000#lab/tool", &pinned];
    for name in names {
        assert_eq!(cluster.sh(ALICE, &format!("srun -Q --container-image='{name}' sh -c 'cat /mark'")), "tool\n");
    }
    let step = format!("salloc -Q srun -Q --container-image={pinned} sh -c 'cat /mark'");
    assert_eq!(cluster.sh(BOB, &step), "tool\n");
    assert_eq!(registry.downloads(&layer), 1);

    // A sealed job that names no image gets the default one.
    registry.push("base", "latest", "the default\n");
    let sealed = "mkdir p; cd p; sbatch -Q -W --workspace=sync -o out --wrap 'cat /mark'; cat out";
    assert_eq!(cluster.sh(ALICE, sealed), "the default\n");

    let wrong_names = [
        ("127.0.0.1:5000/lab/tool:none", "lab/tool:none"),
        ("127.0.0.1:5000/nobody", "nobody"),
        ("127.0.0.1:5001/lab/tool", "does not allow images from 127.0.0.1:5001"),
        ("Not an image", "Not an image"),
    ];
    for (name, expected) in wrong_names {
        let message = submit_refused(&cluster, ALICE, name);
        assert!(message.contains(expected), "{message}");
    }

    // Without the registry, Bob gets the public image that the tag has named for Alice, and a warning.
    drop(registry);
    let ran = cluster.run(BOB, "srun", &["-Q", "--container-image=127.0.0.1:5000/lab/tool", "sh", "-c", "cat /mark"]);
    assert_eq!((ran.code, ran.out.as_str()), (0, "tool\n"), "{}", ran.err);
    let warning = "srun: warning: cannot check 127.0.0.1:5000/lab/tool:latest: ";
    assert!(ran.err.contains(warning) && ran.err.contains(&index), "{}", ran.err);
    cluster.wait_clean();
}

/// Waits until the image of job 1 is in the depot.
fn wait_for_image_of_first_job(cluster: &Cluster) {
    cluster.wait("the image is fetched", || (!cluster.sh(ALICE, "gpun why 1").contains("being fetched")).then_some(()));
}

/// Restarts the controller with an empty depot.
fn lose_depot(cluster: &Cluster) {
    cluster.kill("ctl.pid");
    std::fs::remove_dir_all(cluster.dir().join("depot")).unwrap();
    cluster.start();
}

#[test]
fn a_job_whose_lost_image_cannot_be_fetched_again_is_held_until_it_is_back() {
    let cluster = start_cluster();
    let registry = start_private_registry(&cluster);
    registry.push("private", "1", "of alice\n");

    // Job 1 has a private image from the registry, and job 2 has an image from a file.
    let sbatch_private = "HOME=$PWD/alice sbatch -Q --container-image=127.0.0.1:5000/private:1";
    let image_file = small_image(&cluster);
    cluster.sh(ALICE, &format!("echo {} | HOME=$PWD/alice gpun login 127.0.0.1:5000 -u alice", Registry::PASSWORD));
    cluster.sh(ALICE, &format!("{sbatch_private} -H --wrap true"));
    cluster.sh(
        ALICE,
        &format!(
            "mkdir p; cp {image_file} mine.tar; cd p; sbatch -H --workspace=sync --container-image=../mine.tar --wrap true"
        ),
    );
    wait_for_image_of_first_job(&cluster);

    // Neither image can be fetched again: the controller has no password, and the file has moved.
    cluster.sh(ALICE, "mv mine.tar away.tar");
    lose_depot(&cluster);
    for (job, expected) in [(1, "its image is missing"), (2, "no longer has its image")] {
        cluster.sh(ALICE, &format!("scontrol release {job}"));
        cluster.wait(expected, || cluster.sh(ALICE, &format!("gpun why {job}")).contains(expected).then_some(()));
        cluster.wait_state(job, "PENDING");
    }

    // The file returns, and another submission fetches the private image again.
    cluster.sh(ALICE, &format!("mv away.tar mine.tar; {sbatch_private} -W --wrap true; scontrol release 1 2"));
    assert_eq!([cluster.wait_over(1), cluster.wait_over(2)], ["COMPLETED"; 2]);
}

#[test]
fn a_waiting_job_gets_its_image_and_workspace_again_after_the_depot_is_lost() {
    let cluster = start_cluster();
    let registry = start_public_registry(&cluster);
    registry.push("base", "latest", "the default\n");
    let sent_image = format!("--container-image={}", small_image(&cluster));
    cluster.sh(ALICE, "mkdir p; echo input > p/input");
    for (options, number) in [("", 1), (sent_image.as_str(), 2)] {
        cluster.sh(ALICE, &format!("cd p; sbatch -H --workspace=sync {options} -o ../out-{number} --wrap 'cat input'"));
    }
    wait_for_image_of_first_job(&cluster);

    lose_depot(&cluster);
    for job in [1, 2] {
        cluster.sh(ALICE, &format!("scontrol release {job}"));
        assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.sh(ALICE, &format!("gpun why {job}")));
        assert_eq!(cluster.read(&format!("out-{job}")), "input\n");
    }
}

#[test]
fn a_hundred_tasks_have_the_image_of_their_submission_by_one_download() {
    let cluster = start_cluster();
    let registry = start_public_registry(&cluster);
    let [_, layer] = registry.push("tool", "1", "first\n");
    let options = ["-H", "-a", "1-100", "-o", "out.%a", "--container-image=127.0.0.1:5000/tool:1"];
    let job =
        cluster.sbatch(ALICE, &[&options[..], &["--container-mounts=/dev/null:/x", "--wrap", "cat /mark"]].concat());

    // The tag moves to another image before any task starts.
    registry.push("tool", "1", "second\n");
    cluster.sh(ALICE, &format!("scontrol release {job}"));
    for task in 1..=100 {
        let out =
            cluster.wait("a task writes", || cluster.read_if(&format!("out.{task}")).filter(|out| !out.is_empty()));
        assert_eq!(out, "first\n");
    }
    assert_eq!(registry.downloads(&layer), 1);
}

#[test]
fn no_image_is_fetched_for_a_submission_that_is_refused() {
    let cluster = start_cluster();
    let registry = start_public_registry(&cluster);
    let [_, refused] = registry.push("refused", "1", "refused\n");
    for command in ["sbatch -p none $image --wrap true", "srun -p none $image true", "salloc -p none $image true"] {
        let line = format!("image=--container-image=127.0.0.1:5000/refused:1; ! {command} 2>&1");
        assert!(cluster.sh(ALICE, &line).contains("nvalid partition"), "{command}");
    }

    // A download that had begun above would be over before this one.
    registry.push("admitted", "1", "admitted\n");
    let srun = "srun --container-image=127.0.0.1:5000/admitted:1 sh -c 'cat /mark'";
    assert_eq!(cluster.sh(ALICE, srun), "admitted\n");
    assert_eq!(registry.downloads(&refused), 0);
}

#[test]
fn a_damaged_blob_reaches_no_node() {
    let cluster = start_cluster();
    let registry = start_public_registry(&cluster);
    let [_, layer] = registry.push("tool", "1", "good\n");
    registry.set_blob(&layer, b"damaged");
    let job = cluster.sbatch(ALICE, &["-o", "out", "--container-image=127.0.0.1:5000/tool:1", "--wrap", "cat /mark"]);
    assert_eq!(cluster.wait_over(job), "FAILED");
    let why = cluster.sh(ALICE, &format!("gpun why {job}"));
    assert!(why.contains("damaged") && cluster.read_if("out").is_none(), "{why}");
}

#[test]
fn a_private_image_is_its_users_alone_and_her_password_stays_with_her() {
    let cluster = start_cluster();
    let registry = start_private_registry(&cluster);
    let [index, _] = registry.push("private", "1", "of alice\n");
    let name = format!("127.0.0.1:5000/private@{index}");
    assert!(submit_refused(&cluster, ALICE, &name).contains("gpun login"));

    // Alice can use the image after a login with the right password.
    assert!(!cluster.shell(ALICE, &login_line("wrong")).output().unwrap().status.success());
    cluster.sh(ALICE, &login_line(Registry::PASSWORD));
    let line = format!("HOME=$PWD/alice sbatch -Q -W -o out --container-image={name} --wrap 'cat /mark'; cat out");
    assert_eq!(cluster.sh(ALICE, &line), "of alice\n");

    // Bob cannot use the image, although the cluster has fetched it.
    for name in [&name, "127.0.0.1:5000/private:1"] {
        assert!(submit_refused(&cluster, BOB, name).contains("gpun login"));
    }

    // Root uses Alice's account, with the password in a variable.
    let netrc = "mkdir enroot; echo 'machine 127.0.0.1:5000 login alice password $TOKEN' > enroot/.credentials";
    let sbatch = format!("ENROOT_CONFIG_PATH=enroot sbatch --test-only --container-image={name} --wrap true");
    cluster.sh(User::Root, &format!("{netrc}; TOKEN={} {sbatch}", Registry::PASSWORD));

    assert_ne!(files_with_password(&cluster, "alice"), "");
    assert_eq!(files_with_password(&cluster, "$GPUN_DIR"), "");
}

/// Lists the files below `folder` that contain Alice's password, either plain or encoded for HTTP's basic scheme.
fn files_with_password(cluster: &Cluster, folder: &str) -> String {
    let search = format!("p={}; grep -rlsF -D skip -e $p -e $(printf alice:$p | base64)", Registry::PASSWORD);
    cluster.sh(User::Root, &format!("{search} {folder} || true"))
}
