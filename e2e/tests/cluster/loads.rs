//! Tests that `gpun-load`, the measuring program, works with small loads, and that a long queue is listed correctly.
//! No speed is asserted.

use gpun_e2e::{Cluster, User, program};

/// Runs `gpun-load`, and returns the rows of the table that it prints, without the header.
fn run_load(cluster: &Cluster, arguments: &str) -> Vec<String> {
    let table = cluster.sh(User::Root, &format!("'{}' {arguments}", program("gpun-load").display()));
    table.lines().filter(|line| line.starts_with('|')).skip(2).map(str::to_owned).collect()
}

#[test]
fn soak_only_another_cluster_is_compared_and_left_empty() {
    // A gpunion cluster takes the place of Slurm.
    let other = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000"], "[cluster]\nmin_job_age_s = 1\n");
    let sizes = "--rounds 1 --jobs 3 --calls 3 --pending 10";
    let options = format!("--slurm-bin {}/bin {sizes} --plot plot.svg", other.dir().display());
    // The second table, which is about bare runc, has four lines.
    assert_eq!(run_load(&other, &format!("compare {options}")).len(), 10 + 4);
    assert!(other.read("plot.svg").contains("srun -n1 true"));
    assert_eq!(other.sh(User::Root, "squeue -h"), "");

    // The load ends by cancelling its user's jobs, so it is refused for a user who already has one.
    other.sh(User::Root, "sbatch --hold --wrap true");
    let refused =
        other.sh(User::Root, &format!("! '{}' compare {options} --user root 2>&1", program("gpun-load").display()));
    assert!(refused.contains("root has jobs"), "{refused}");
    assert_eq!(other.sh(User::Root, "squeue -h -o %T"), "PENDING\n");
}

#[test]
fn simulated_nodes_run_jobs_and_a_queue_is_cancelled() {
    let folders = Cluster::empty();
    assert_eq!(run_load(&folders, "nodes --nodes 5 --jobs 100 --idle-seconds 1").len(), 2);
    assert_eq!(run_load(&folders, "queue --jobs 20 --distinct").len(), 4);
}

/// The controller formats the lines of a plain `squeue`, whereas the command formats them if `-o` is given. Both must
/// agree, also when the listing needs several chunks.
#[test]
fn a_plain_listing_is_the_one_that_the_command_would_write() {
    let toml = "[[partition]]\nname = \"b\"\n[[partition]]\nname = \"a\"\n";
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1"], toml);
    cluster.sh(User::Root, "scontrol update nodename=n1 state=drain reason=test");
    let submissions = [
        (User::Guest(61001), "sbatch -p a,b -J $'größe\\n\\e' --array=1-9:2%2"),
        (User::Guest(61002), "sbatch -p a --begin=now+1day"),
        // These jobs make the listing longer than one chunk.
        (User::Root, "seq 2200 | xargs -P4 -I{} sbatch -H -p b -J {}"),
        (User::Root, "sbatch -H -p a"),
    ];
    for (user, line) in submissions {
        cluster.sh(user, &format!("{line} --wrap true >/dev/null"));
    }

    let default_format = "-o '%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R'";
    for (user, filter) in [
        (User::Root, ""),
        (User::Guest(61001), "--me -h"),
        (User::Guest(61001), "--me -u root"),
        (User::Root, "-u 61002"),
    ] {
        cluster.wait("both listings agree", || {
            let by_controller = cluster.sh(user, &format!("squeue {filter}"));
            let by_command = cluster.sh(user, &format!("squeue {filter} {default_format}"));
            (by_controller == by_command).then_some(())
        });
    }
    assert_eq!(cluster.sh(User::Root, "squeue -h").lines().count(), 2203);
}
