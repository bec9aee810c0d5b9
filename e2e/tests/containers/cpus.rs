//! Tests that a node with a stated size holds its jobs to real CPUs. The machine has at least two.

use gpun_e2e::{Cluster, User};

const ALICE: User = User::Guest(61001);

/// Runs a shell line as a job, and returns its output.
fn output_of(cluster: &Cluster, options: &str, line: &str) -> String {
    cluster.sh(ALICE, &format!("sbatch -W -o said {options} --wrap '{line}' >/dev/null; cat said"))
}

#[test]
fn an_imported_node_confines_and_binds_its_jobs() {
    let toml = "[cluster]\ndef_mem_per_cpu = 100\n[[partition]]\nname = \"debug\"\n\
        [[switch]]\nname = \"s0\"\nnodes = \"n1\"\n\
        [[node]]\nname = \"n1\"\ncpus = 2\nmem = 1000\n";
    let cluster = Cluster::up(&[], toml);
    assert_eq!(output_of(&cluster, "-c1", "nproc"), "1\n");
    let bound = output_of(&cluster, "-n2", "srun -n2 --cpu-bind=threads grep Cpus_allowed_list /proc/self/status");
    let lists: Vec<&str> = bound.lines().filter_map(|line| line.split_whitespace().last()).collect();
    assert!(matches!(lists[..], [a, b] if a != b && a.parse::<u32>().is_ok() && b.parse::<u32>().is_ok()), "{bound}");
    let print_address = "printenv SLURM_TOPOLOGY_ADDR SLURM_TOPOLOGY_ADDR_PATTERN";
    let addresses = output_of(&cluster, "-n1", &format!("{print_address}; srun {print_address}"));
    assert_eq!(addresses, "s0.n1\nswitch.node\n".repeat(2));
    assert_eq!(cluster.sh(ALICE, "scontrol show topology"), "SwitchName=s0 Level=0 LinkSpeed=1 Nodes=n1\n");
    cluster.wait_clean();
}

#[test]
fn nodes_that_share_a_machine_bind_no_job() {
    let cluster = Cluster::up(&["--nodes", "2", "--cpus", "1", "--mem", "1000"], "[cluster]\ndef_mem_per_cpu = 100\n");
    let cpus: u32 = output_of(&cluster, "-c1", "nproc").trim().parse().unwrap();
    assert!(cpus > 1);
    cluster.wait_clean();
}
