//! Tests what a user types and reads when submitting a project: `--data`, `--env`, and the way to `--workspace=sync`.

use gpun_e2e::{Campus, Terminal, User, small_image};

const ALICE: User = User::Guest(61001);

/// Alice's home `h` has the workspace `p`, a cache with a token, and a link to her data, which is in `store`.
const PROJECT: &str = "
mkdir -p h/p/.venv/bin h/.cache/huggingface/hub store/digits python/bin
echo 42 > store/digits/a; ln -s $PWD/store h/datasets; ln -s $PWD/h/datasets/digits h/p/data
echo weights > h/.cache/huggingface/hub/w; echo secret > h/.cache/huggingface/token
printf '#!/bin/sh\\necho python\\n' > python/bin/python3; chmod +x python/bin/python3; ln -s python python-3
echo \"home = $PWD/python-3/bin\" > h/p/.venv/pyvenv.cfg; ln -s $PWD/python-3/bin/python3 h/p/.venv/bin/python
printf 'data\\n.venv\\nlogs\\ntmp\\n' > h/p/.gitignore; cp /bin/ls h/p/.venv/bin
(cd h/p; git init -q; mkdir logs tmp; echo old | tee logs/old > tmp/old; cp /bin/busybox tmp/true; echo HF_TOKEN=own > .env)
cat > h/p/train.sh <<'END'
#!/bin/sh
set -e
. ./.env; (PATH=/bin; . /etc/profile.d/zz-*; command -v srun); cd $(git rev-parse --show-toplevel)
echo new > logs/new; ./tmp/true; rm -r tmp; : > .venv/bin/written; [ -s /usr/lib/libselinux.so.1 ]
read n < data/a; read m < ~/datasets/digits/a; read w < ~/.cache/huggingface/hub/w
: > ~/.cache/huggingface/hub/lock
[ ! -e ~/.cache/huggingface/token ]
echo $(python) $n $m $w $HF_TOKEN > result
END
";

/// Returns a shell line that runs `command` in the workspace, with alice's home.
fn in_project(command: &str) -> String {
    format!("export HOME=$PWD/h HF_TOKEN=t; cd h/p; {command}")
}

#[test]
fn sbatch_names_the_options_with_which_a_projects_script_runs_unchanged() {
    let campus = Campus::empty();
    let cluster = &campus.0[0];
    cluster.begin("[cluster]\ndef_mem_per_cpu = 200\n");
    campus.0[1].join(cluster, "--apart");
    let sbatch = format!("sbatch --parsable --work=sync --container-image={}", small_image(cluster));
    cluster.sh(ALICE, &format!("set -e; {PROJECT}"));

    let first_try = cluster.shell(ALICE, &in_project(&format!("{sbatch} --test-only train.sh")));
    let mut terminal = Terminal::start(&first_try, 24, 200);
    for advice in ["--export=HF_TOKEN", "add --env=.venv", "add --data=data --data=~/.cache/huggingface"] {
        terminal.until(advice);
    }
    assert_eq!(terminal.wait(), 0);

    let refusals = [
        ("sbatch --exclude=m1 train.sh".to_owned(), "add --workspace=sync"),
        ("srun --exclude=m1 true".to_owned(), "`gpun session start --workspace=sync` for a shell"),
        ("salloc --exclude=m1 true".to_owned(), "`gpun session start --workspace=sync` for a shell"),
        ("gpun session start --exclude=m1".to_owned(), "gpun session: only machines without your home"),
        ("sbatch --data=data train.sh".to_owned(), "--data needs --workspace=sync"),
        ("sbatch --workspace=shared --env train.sh".to_owned(), "--env needs --workspace=sync"),
        (
            "gpun session start --workspace-every=1m".to_owned(),
            "gpun session: --workspace-every needs --workspace=sync",
        ),
        ("gpun notebook --data=data".to_owned(), "--data needs --workspace=sync"),
        ("srun --workspace=sync true".to_owned(), "gpun session start"),
        (format!("{sbatch} --env .venv train.sh"), "write --env=.venv"),
        (format!("{sbatch} --env=.venv --container-mounts=$PWD/.venv:/v train.sh"), "only be under its own path"),
        (format!("{sbatch} --data=~ train.sh"), "your home"),
        // The sync agent does not see a job's own `/tmp`.
        (
            format!("srun -D ../.. sh -c 'cd $(mktemp -d); {sbatch} --wrap true'"),
            "m1 could not bring the results to /tmp/tmp.",
        ),
        (format!("srun -D ../.. {sbatch} -D h/p -o /tmp/out --wrap true"), "the output file is another one there"),
    ];
    for (command, right) in refusals {
        let said = cluster.sh(ALICE, &in_project(&format!("! {command} 2>&1")));
        assert!(said.contains(right), "{command}: {said}");
    }

    let options = "--env=.venv --data=~/datasets/digits --data=~/.cache/huggingface --export=HF_TOKEN";
    let printed = cluster.sh(ALICE, &in_project(&format!("{sbatch} {options} -o out train.sh 2> ../../said")));
    let job: u32 = printed.trim().parse().unwrap();
    let said = cluster.read("said");
    assert!(said.lines().count() == 2 && said.contains("~/.cache/huggingface/token is not sent"), "{said}");
    assert!(said.contains("also gets 2 libraries of this machine"), "{said}");
    assert!(!said.contains('\r'), "{said:?}");
    cluster.wait_over(job);
    assert_eq!(cluster.read("h/p/result"), "python 42 42 weights t\n", "{}", cluster.read("h/p/out"));
    assert_eq!(
        cluster.sh(ALICE, "cd h/p; cat .env logs/* tmp/*; ls .venv/bin"),
        "HF_TOKEN=own\nnew\nold\nold\nls\npython\n"
    );
}
