//! Tests that a job waits or goes to another node while a node lacks disk space or GPU memory, and that a node fetches
//! an image before its job gets the GPU.

use std::{fs, path::PathBuf, process::Command};

use gpun_e2e::{
    Cluster, Registry, User,
    gpus::{World, gpu},
};

const ALICE: User = User::Guest(61001);

/// A tmpfs on the folder in which a node unpacks images. It is unmounted on drop.
struct SmallStore(PathBuf);

impl SmallStore {
    fn mount(cluster: &Cluster, node: &str, size_mib: u32) -> Self {
        let store = Self(cluster.dir().join(format!("nodes/{node}/share/images")));
        fs::create_dir_all(&store.0).unwrap();
        store.run_mount(&["-t", "tmpfs", "-o", &format!("mode=755,size={size_mib}m"), "none"]);
        store
    }

    fn resize(&self, size_mib: u32) {
        self.run_mount(&["-o", &format!("remount,size={size_mib}m")]);
    }

    fn run_mount(&self, args: &[&str]) {
        assert!(Command::new("mount").args(args).arg(&self.0).status().unwrap().success());
    }
}

impl Drop for SmallStore {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn an_image_that_is_too_large_for_a_node_runs_on_another_or_waits() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "2", "--mem", "1000"], "[cluster]\ndef_mem_per_cpu = 100\n");
    let store = SmallStore::mount(&cluster, "n1", 4);
    let layer = "mkdir bin; install -m 755 /bin/busybox bin/sh; head -c 5000000 /dev/urandom > data";
    let image = format!("--container-image={}", cluster.build_image("large", "{}", &[layer.to_owned()]));

    let job = cluster.sbatch(ALICE, &[&image, "--no-requeue", "--wrap", "true"]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    assert_eq!([cluster.shown(job, "NodeList"), cluster.shown(job, "Restarts")], ["n2", "0"]);
    assert_eq!(cluster.sh(ALICE, &format!("srun -Q {image} sh -c 'echo $SLURMD_NODENAME'")), "n2\n");

    let job = cluster.sbatch(ALICE, &[&image, "--nodelist=n1", "--wrap", "true"]);
    cluster.wait("the job waits", || (cluster.field(job, "%r")? == "NodeShortage").then_some(()));
    let why = cluster.sh(ALICE, &format!("gpun why {job}"));
    assert!(why.contains("n1 cannot start it for now: "), "{why}");
    store.resize(1000);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
}

#[test]
fn a_gpu_job_waits_for_memory_and_has_its_image_fetched_without_the_gpu() {
    let depot = "[depot]\nregistries = [\"http://127.0.0.1:5000\"]";
    let world = World::up(&[("n1", "", gpu("RTX 4090", 24_564, 0, 1))], depot, "");
    let cluster = &world.cluster;

    // The image of the next job arrives while another job has the GPU.
    let registry = Registry::start(cluster, 5000, false);
    registry.push("lab/large", "latest", &"x".repeat(17 << 20));
    let first = cluster.sbatch(ALICE, &["--gpus=1", "--time=10", "--wrap", "sleep 600"]);
    cluster.wait_state(first, "RUNNING");
    let next = cluster.sbatch(ALICE, &["--gpus=1", "--container-image=127.0.0.1:5000/lab/large", "--wrap", "true"]);
    let records = cluster.dir().join("nodes/n1/share/images/refs");
    cluster.wait("the node has the image", || fs::read_dir(&records).ok()?.next().map(drop));
    assert_eq!(cluster.state(next), "PENDING");
    world.gpun(&["scancel", &first.to_string()]);
    assert_eq!(cluster.wait_over(next), "COMPLETED", "{}", cluster.logs());

    // The scheduler does not know the image of a step, so the node compares it with the driver.
    let layer = "mkdir bin; install -m 755 /bin/busybox bin/sh".to_owned();
    let too_new = cluster.build_image("new", r#"{"Env":["NVIDIA_REQUIRE_CUDA=cuda>=14.0"]}"#, &[layer]);
    let step = format!("srun --container-image={too_new} sh -c 'echo ran'");
    let job = cluster.sbatch(ALICE, &["--gpus=1", "--wrap", &format!("{step}; NVIDIA_DISABLE_REQUIRE=1 {step}")]);
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
    let output = cluster.read(&format!("slurm-{job}.out"));
    assert!(output.contains("the image needs CUDA 14.0, but the driver supports only 13.2"), "{output}");
    assert_eq!(output.lines().filter(|line| *line == "ran").count(), 1, "{output}");

    // A desktop takes 9 GB of the card. Another job has the GPU until the controller has heard of that.
    let first = cluster.sbatch(ALICE, &["--gpus=1", "--wrap", "sleep 600"]);
    cluster.wait_state(first, "RUNNING");
    world.edit("n1", |ini| ini + "used_mib = 9000\n");
    let job = cluster.sbatch(ALICE, &["--gpus=1", "--vram=20G", "--wrap", "true"]);
    world.until(&["why", &job.to_string()], "Other programs hold up to 9216M of 24564M on GPU 0 of n1");
    world.gpun(&["scancel", &first.to_string()]);
    cluster.wait_over(first);
    cluster.wait("the job waits", || (cluster.field(job, "%T %r")? == "PENDING Resources").then_some(()));
    world.edit("n1", |ini| ini.replace("used_mib = 9000\n", ""));
    assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.logs());
}
