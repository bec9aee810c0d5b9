//! Tests what is found in short scripts, and that the substitutes make their lines succeed.

use std::{fs, os::unix::fs::PermissionsExt, process};

use super::*;
use crate::job::data::tests::{Tree, UV_PROJECT};

/// The home is `h` and the workspace `h/w`. A conda installation has the environments `a` and `b`.
const HOME: &str = "h/miniconda3/conda-meta/ h/miniconda3/bin/conda=x h/miniconda3/bin/python=x h/tools/own-tool=x h/miniconda3/envs/a/conda-meta/ \
    h/miniconda3/envs/a/bin/train=x h/miniconda3/envs/a/bin/ls=x h/miniconda3/envs/a/bin/python=x h/miniconda3/envs/b/conda-meta/ h/.conda/envs/c/conda-meta/ \
    h/.conda/envs/set/conda-meta/state={\"env_vars\":{\"API_KEY\":\"s3cret\"}} h/.conda/envs/edited/conda-meta/ \
    h/.conda/envs/edited/etc/conda/activate.d/own.sh=HF_TOKEN=s3cret \
    far/d/conda-meta/ h/.conda/environments.txt=@/far/d other/conda-meta/ other/envs/a/conda-meta/ \
    h/w/e/conda-meta/ h/w/sub/v/conda-meta/ h/w/sub/v/bin/python=x h/w/pyproject.toml=x h/w/pixi.toml=x \
    h/w/.pixi/envs/default/conda-meta/ h/w/.pixi/envs/gpu/conda-meta/ h/w/bare/pyproject.toml=x h/w/bare/uv.lock=x \
    h/w/sys/pyvenv.cfg=home=/usr/bin h/w/sys/bin/python>/usr/bin/env h/.local/bin/uv=x h/.pixi/bin/pixi=x \
    h/w/.git/ apps/gmx/bin/ apps/gmx/lib/ apps/cuda/lib64/stubs/";

/// Answers as Lmod does, for the modules `gmx` and `cuda`.
const MODULE_PROGRAM: &str = r#"#!/bin/sh
case "$2 $3" in
    'load gmx') echo "export PATH=@/apps/gmx/bin:$PATH GMX_MAXBACKUP=-1 LOADEDMODULES=gmx LICENCE_KEY=s3cret" ;;
    'load cuda') echo "export LD_LIBRARY_PATH=@/apps/cuda/lib64/stubs" ;;
    'load conda') echo "export PATH=@/h/miniconda3/bin:$PATH" ;;
    'purge ') echo "export PATH=/usr/bin:/bin; unset GMX_MAXBACKUP" ;;
    *) echo false ;;
esac"#;

const VARIABLES: [(&str, &str); 8] = [
    ("LR", "0.3"),
    ("NAME", "b"),
    ("DATA", "@/far"),
    ("HF_TOKEN", "s3cret"),
    ("WANDB", "s3cret89abcdef0123456789abcdef01234567"),
    ("UNUSED", "1"),
    ("TMPDIR", "/tmp/ana"),
    ("LMOD_CMD", "@/lmod"),
];

fn make_home() -> Tree {
    let tree = Tree::new(&format!("{HOME} {UV_PROJECT}"));
    let files = [
        ("lmod", MODULE_PROGRAM),
        ("h/.local/bin/poetry", "#!/bin/sh\nexit 1"),
        ("h/w/setup.sh", "\u{feff}ENV=${1:-a}\r\n\r\nconda activate $ENV\r\n"),
        ("h/w/sub/run.sh", "#!/bin/bash\ncd \"$(dirname \"$BASH_SOURCE\")\"; X=b; . v/bin/activate"),
        ("h/w/tool.py", "#!/usr/bin/python3\nconda activate a"),
        ("h/w/reads.py", "name = os.environ[\"NAME\"]"),
        ("h/w/again.sh", "source again.sh; source again.sh; conda activate a"),
        ("h/w/.env", "conda activate a; echo $LR"),
        ("h/private.sh", "conda activate a"),
    ];
    for (name, text) in files {
        fs::write(tree.path(name), text.replace("@/", &tree.path("").to_string_lossy())).unwrap();
        fs::set_permissions(tree.path(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    tree
}

/// `options` may have `--env=NAME`, `--image`, and variables of the caller as `NAME=value`.
fn find(tree: &Tree, options: &str, text: &str) -> anyhow::Result<Setup> {
    let name = options.split(' ').find_map(|word| word.strip_prefix("--env="));
    let request = name.map(|name| EnvironmentRequest::Named(name.to_owned()));
    let own = options.split(' ').filter(|word| !word.starts_with('-')).filter_map(|word| word.split_once('='));
    let submitter = tree.submitter(&VARIABLES.into_iter().chain(own).collect::<Vec<_>>());
    let text = text.replace("@/", &tree.path("").to_string_lossy());
    let script = Script { text: &text, args: &["b".to_owned()], has_image: options.contains("--image") };
    Setup::find(request.as_ref(), &script, &submitter)
}

/// Lists the last names of the folders with `*` after the active one, the variables, the withheld ones after `-`, and `!` if there is a warning.
fn summary(setup: &Setup) -> String {
    let folders = setup.software_folders();
    let mark = |path: &PathBuf| if Some(path) == setup.active.as_ref() { "*" } else { "" };
    let mut words: Vec<String> =
        folders.map(|path| format!("{}{}", path.file_name().unwrap().display(), mark(path))).collect();
    words.extend(setup.variables.keys().cloned());
    words.extend(setup.withheld_variables.iter().map(|name| format!("-{name}")));
    words.extend((!setup.warnings.is_empty() || !setup.other_programs.is_empty()).then(|| "!".to_owned()));
    words.join(" ")
}

const FOUND: &[(&str, &str, &str)] = &[
    ("", "python train.py", ""),
    ("", "conda activate a", "a"),
    ("", "source ~/.bashrc\nmamba activate b && python x", "b"),
    ("", "eval \"$(micromamba shell hook -s bash)\"; micromamba activate c", "c"),
    ("", "source \"$(conda info --base)/etc/profile.d/conda.sh\"; conda activate d", "d"),
    ("", "source activate a", "a"),
    ("", "source $HOME/miniconda3/bin/activate b", "b"),
    ("", "source ~/miniconda3/bin/activate\nconda activate a", "a"),
    ("", "source ~/miniconda3/bin/activate\npython x", "miniconda3"),
    ("", "conda activate; conda activate --stack a", "a"),
    ("", "conda activate ./e", "e"),
    ("", "conda activate '@/far/d'", "d"),
    ("", "conda run --no-capture-output -n a python x -n b", "a"),
    ("", "~/miniconda3/bin/conda run --prefix=./e python x", "e"),
    ("", "conda activate a; x; conda deactivate; conda activate b", "a b"),
    ("", "for name in a b; do conda activate $name; done", "a b"),
    ("", "if [ $1 = x ]; then conda activate a; else conda activate b; fi", "a b"),
    ("", "ENV=a\nconda activate \"${ENV}\"", "a"),
    ("", "export ENV=\"${OTHER:-c}\"; conda activate $ENV", "c"),
    ("", ": ${ENV:=a}; conda activate $ENV", "a"),
    ("", "[ -z \"$ENV\" ] && ENV=a; conda activate $ENV", "a"),
    ("", "conda activate $NAME", "b NAME"),
    ("", "conda activate ${1:-a}", "b"),
    ("", "conda \\\n  activate a # or b", "a"),
    ("", "use() { conda activate \"$1\"; }\nunused() { conda activate b; }\nuse c", "c"),
    ("", "source setup.sh", "a !"),
    ("", ". ./setup.sh c", "c !"),
    ("", "X=a; bash sub/run.sh; conda activate $X", "v a"),
    ("", "srun -n 2 --gres gpu:1 ./sub/run.sh", "v"),
    ("", "srun bash -lc 'conda activate a; python x'", "a"),
    ("", "./tool.py", ""),
    ("", "[ -f ~/private.sh ] && source ~/private.sh", "!"),
    ("", "source .env", ""),
    ("", "cd sub; cd \"$(git rev-parse --show-toplevel)\"; . .venv/bin/activate", ".venv"),
    ("", "git log -1", "!"),
    ("", "source again.sh", "a"),
    ("", "# conda activate a\necho 'conda activate b'", ""),
    ("", "cat > x <<EOF\nconda activate a\n$LR\nEOF\ncat <<'EOF'\n$NAME\nEOF", "LR"),
    ("", "#!/usr/bin/env python3\nconda activate a", ""),
    ("", "source .venv/bin/activate", ".venv"),
    ("", "cd sub && . v/bin/activate", "v"),
    ("", "(cd sub; x); cd $SLURM_SUBMIT_DIR; source \"$PWD/.venv/bin/activate\"", ".venv"),
    ("", "PY=sub/v/bin/python; $PY train.py", "v"),
    ("", "python3 -m venv .venv; source .venv/bin/activate; pip install x", ""),
    ("", "conda create -y -n a python; conda activate a", "!"),
    ("", "source $SLURM_TMPDIR/env/bin/activate", "!"),
    ("", "tar xf e.tar; source missing/bin/activate", ""),
    ("", "uv run train.py", ".venv uv"),
    ("", "cd sub; time uv run --no-sync python -m x", ".venv uv"),
    ("", "UV_PROJECT_ENVIRONMENT=e; uv sync --frozen", "e uv"),
    ("", "uv venv; uv pip install x; uv run x", "uv"),
    ("", "cd ~; uv run --with x y.py", "uv"),
    ("", "poetry install; poetry run python x", ".venv !"),
    ("", "pixi run train", "default pixi"),
    ("", "srun pixi run -e gpu python x -e y", "gpu pixi"),
    ("", "module purge; module load cuda", "cuda"),
    ("", "ml gmx; gmx mdrun", "gmx !"),
    ("", "module load conda; source activate a", "a"),
    ("", "module load conda; python x", "miniconda3"),
    ("", "module load missing || true", "!"),
    ("", "conda activate missing || true", "!"),
    ("", "conda activate missing; if then fi ((", "!"),
    ("", "sbatch next.sh", "!"),
    ("", "train --lr ${LR:-0.001} \"$DATA/x\" $TMPDIR $MISSING", "DATA LR"),
    ("", "LR=1; echo $LR '$NAME'", ""),
    ("", "if x; then LR=1; fi; echo $((LR * 2))", "LR"),
    ("", "LR=1 x; echo $LR", "LR"),
    ("", "login $HF_TOKEN; export KEY=$WANDB; conda activate a", "a -HF_TOKEN -WANDB"),
    ("", "A=x; for n in $(seq 9); do A=$A$A$A$A; done; f() { A=$A$A; f; f; }; f", ""),
    ("CONDA_PREFIX=@/h/miniconda3/envs/a", "srun python x", "a*"),
    ("CONDA_PREFIX=@/h/miniconda3/envs/a", "train", "a*"),
    ("CONDA_PREFIX=@/h/miniconda3/envs/a", "ls; hostname", ""),
    ("CONDA_PREFIX=@/h/miniconda3/envs/a", "conda activate b; python x", "b"),
    ("CONDA_PREFIX=@/h/miniconda3 CONDA_DEFAULT_ENV=base", "python x", "!"),
    ("CONDA_PREFIX=@/h/miniconda3", "conda activate a; python x", "a"),
    ("CONDA_PREFIX=@/h/miniconda3/envs/a", "sub/v/bin/python x; python y", "v a*"),
    ("CONDA_PREFIX=@/h/miniconda3/envs/a", "conda activate b; conda deactivate; python y", "b a*"),
    ("", "export PATH=~/miniconda3/envs/a/bin:$PATH; python x", "a"),
    ("", "ENVS=(a b); source ~/miniconda3/bin/activate; conda activate ${ENVS[$SLURM_ARRAY_TASK_ID]}; python", "a b"),
    ("", "case $1 in x) E=a;; *) E=c;; esac; conda activate $E", "a c"),
    ("", "conda env list | grep -q a; conda activate a", "miniconda3 a"),
    ("", "python - <<'EOF'\nos.environ.get('LR'), os.getenv(\"HF_TOKEN\")\nEOF", "LR -HF_TOKEN"),
    ("", "python reads.py", "NAME"),
    ("PATH=@/h/tools", "own-tool", "!"),
    ("VIRTUAL_ENV=@/h/w/sys", "python x", "sys*"),
    ("CONDA_PREFIX=@/h/miniconda3", "eval \"$(pixi shell-hook)\"; python x", "default pixi"),
    ("", "mkdir -p /scratch/results", "!"),
    ("", "[ -d .venv ] || python3 -m venv .venv; source .venv/bin/activate", ".venv"),
    ("", "if ! conda activate a; then conda create -n a; fi; conda activate a", "a"),
    ("", "mkdir -p out /tmp/x $TMPDIR/x ~/.cache/x /scratch/$SLURM_JOB_ID/x", ""),
    ("--env=a", "conda activate b", "a* b"),
    ("--env=a", "conda activate $SLURM_JOB_NAME", "a*"),
    ("--env=a", "conda activate missing", "a* !"),
    ("--env=a", "module load cuda || true", "a*"),
    ("--env=none", "conda activate missing; echo $LR", "LR"),
    ("--image", "conda activate a; uv run x; module load gmx; conda activate missing", ""),
    ("--image --env=a", "conda activate b", "a* b"),
];

#[test]
fn what_a_script_selects_is_found_and_no_secret_goes_with_it() {
    let tree = make_home();
    let mut wrong = Vec::new();
    for (options, script, expected) in FOUND {
        let setup = find(&tree, options, script).unwrap_or_else(|error| panic!("{script}: {error}"));
        if summary(&setup) != *expected {
            wrong.push(format!("{options} {script}: {} {:?}", summary(&setup), setup.warnings));
        }
        let sent = format!("{:?} {:?}", setup.variables, setup.substitute_files(&tree.submitter(&[]), |_| false));
        assert!(!sent.contains("s3cret"), "{script}: {sent}");
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_name_means_the_environment_of_the_conda_that_the_script_uses() {
    let tree = make_home();
    let rows = [
        ("", "conda activate a", "h/miniconda3/envs/a"),
        ("", ". @/other/etc/profile.d/conda.sh; conda activate a", "other/envs/a"),
        ("CONDA_EXE=@/other/bin/conda", "conda activate a", "other/envs/a"),
        ("", "export CONDA_ENVS_PATH=@/other/envs; conda activate a", "other/envs/a"),
    ];
    for (options, script, expected) in rows {
        assert_eq!(find(&tree, options, script).unwrap().environments[0].path, tree.path(expected), "{script}");
    }
}

#[test]
fn a_line_that_must_fail_is_refused_with_its_remedy() {
    let tree = make_home();
    let rows = [
        ("conda activate missing", "`conda env list`"),
        ("set -e; source ~/.bashrc && conda activate missing && x", "`conda env list`"),
        ("conda activate $(cat name)", "--env=NAME"),
        ("source missing/bin/activate", "correct the path"),
        ("conda activate set", "it sets API_KEY; add --env"),
        ("conda activate edited", "it sets HF_TOKEN; add --env"),
        ("source ~/private.sh", "name its folder with --data"),
        ("cd bare; uv run x", "`uv sync`"),
        ("cd bare; poetry run x", "`poetry install`"),
        ("pixi run -e missing x", "`pixi install --all`"),
        ("module load missing", "`module avail`"),
    ];
    for (script, remedy) in rows {
        let error = find(&tree, "", script).expect_err(script).to_string();
        assert!(error.contains(remedy) && error.ends_with(OVERRIDE_ADVICE), "{script}: {error}");
    }
}

#[test]
fn no_manager_runs_for_a_submission_over_http() {
    let tree = make_home();
    let submitter = Submitter { is_remote: true, ..tree.submitter(&VARIABLES) };
    let error = Setup::find(None, &Script { text: "module load cuda", ..Script::default() }, &submitter).unwrap_err();
    assert!(error.to_string().contains("starts no programs"), "{error}");
}

#[test]
fn the_substitutes_switch_between_what_was_sent_and_fail_for_the_rest() {
    let tree = make_home();
    let envs = tree.path("h/miniconda3/envs");
    fs::write(envs.join("a/conda-meta/state"), r#"{"env_vars": {"DECLARED": "it's $a"}}"#).unwrap();
    fs::create_dir_all(envs.join("b/etc/conda/activate.d")).unwrap();
    fs::write(envs.join("b/etc/conda/activate.d/x.sh"), "export OF_PACKAGE=$UNSET:1; false").unwrap();
    let selecting =
        "conda activate a; conda activate b; conda activate ./e; module load gmx; module purge; poetry run x";
    let functions = find(&tree, "", selecting).unwrap().substitutes.files().remove(Path::new(SETUP_FILE)).unwrap();
    let rows = [
        ("conda activate a; echo $PATH $DECLARED", "envs/a/bin:/bin it's $a"),
        ("conda activate a; mamba activate b; echo $PATH ${DECLARED:-} $OF_PACKAGE", "envs/b/bin:/bin :1"),
        ("conda activate b; conda deactivate; conda activate base; echo $PATH", "/bin"),
        ("conda activate a; conda activate b; conda deactivate; echo $PATH", "envs/a/bin:/bin"),
        ("module load gmx; module list 2>&1", "Currently Loaded Modules: gmx"),
        ("conda activate ./e; echo ${CONDA_PREFIX##*/}", "e"),
        ("conda run -n a printenv CONDA_DEFAULT_ENV; echo $PATH", "a\n/bin"),
        ("conda activate c || conda install x || module load cuda || echo failed", "failed"),
        ("module load gmx; echo $GMX_MAXBACKUP $PATH; module purge; echo $PATH", "-1 apps/gmx/bin:/bin\n/bin"),
        ("gpun_poetry install; gpun_poetry run printenv VIRTUAL_ENV", "h/w/.venv"),
    ];
    for shell in ["/bin/sh", "/bin/bash"] {
        for (line, expected) in rows {
            let mut command = process::Command::new(shell);
            command.args(["-euc", &format!("{functions}\n{line}")]).env_clear().env("PATH", "/bin");
            let ran = command.current_dir(tree.path("h/w")).output().unwrap();
            let output = String::from_utf8_lossy(&ran.stdout).replace(&*tree.path("").to_string_lossy(), "");
            assert_eq!(output.replace("h/miniconda3/", "").trim_end(), expected, "{shell}: {line}: {ran:?}");
        }
    }
}
