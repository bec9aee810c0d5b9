//! Tests what `--data` and `--env` make of folders on disk.

use std::{fs, os::unix::fs::symlink};

use gpun_compat::submit::project::{DataRequest, EnvironmentRequest};
use gpun_depot::outgoing::{self, OutgoingFiles};

use super::*;

/// A temporary folder with files in it.
pub(super) struct Tree {
    root: PathBuf,
    _folder: tempfile::TempDir,
}

impl Tree {
    /// Makes `folder/`, `file=text` and `link>target`, with their parents. In a text or a target, `@` is the root.
    pub(super) fn new(entries: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        for entry in entries.split_whitespace() {
            let end = entry.find(['=', '>']).unwrap_or(entry.len());
            let path = root.join(&entry[..end]);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let value = entry.get(end + 1..).unwrap_or_default().replace('@', root.to_str().unwrap());
            match entry.as_bytes().get(end) {
                Some(b'=') => fs::write(path, value).unwrap(),
                Some(_) => symlink(value, path).unwrap(),
                None => fs::create_dir_all(path).unwrap(),
            }
        }
        Self { root, _folder: folder }
    }

    pub(super) fn path(&self, relative: &str) -> PathBuf {
        self.root.join(relative)
    }

    /// Joins paths, without the root.
    pub(super) fn names<'a>(&self, paths: impl Iterator<Item = &'a Path>) -> String {
        let names: Vec<&str> = paths.map(|path| path.strip_prefix(&self.root).unwrap().to_str().unwrap()).collect();
        names.join(" ")
    }

    /// Returns a user whose home is `h` and whose workspace is `h/w`.
    pub(super) fn submitter(&self, variables: &[(&str, &str)]) -> Submitter {
        fs::create_dir_all(self.path("h/w")).unwrap();
        let root = self.root.to_str().unwrap();
        Submitter {
            workspace: self.path("h/w"),
            home: self.path("h"),
            job_home: self.path("h"),
            is_remote: false,
            data: Vec::new(),
            variables: variables.iter().map(|(name, value)| ((*name).to_owned(), value.replace('@', root))).collect(),
        }
    }

    /// Lists the job's folders. Those that it may write have a `+`.
    fn mounts(&self, project: &Project) -> String {
        let mut words = Vec::new();
        for folder in project.folders(&vec![Digest([0; 32]); project.scans().len()]) {
            let mark = if folder.access == DataAccess::Scratch { "+" } else { "" };
            words.push(self.names([Path::new(&folder.path)].into_iter()) + mark);
        }
        words.join(" ")
    }
}

/// Prepares a submission. Each word of `options` is `--env`, `--env=NAME` or a data folder.
fn prepare(submitter: Submitter, options: &str, script: &str) -> anyhow::Result<(Project, OutgoingFiles)> {
    let mut parsed = ProjectOptions::default();
    for word in options.split_whitespace() {
        match word.strip_prefix("--env") {
            Some("") => parsed.environment = Some(EnvironmentRequest::Active),
            Some(value) => parsed.environment = Some(EnvironmentRequest::Named(value[1..].to_owned())),
            None => parsed.data.push(DataRequest { path: word.to_owned(), access: None }),
        }
    }
    let root = submitter.workspace.clone();
    let mut project = Project::scan(&parsed, &Script { text: script, ..Script::default() }, submitter, &mut |_| {})?;
    let workspace = outgoing::scan_with_data(&root, &FileList::default(), &project.roots())?;
    project.settle_paths(&workspace.list, script)?;
    Ok((project, workspace))
}

/// A venv whose Python is behind the link that uv keeps for each minor version.
pub(super) const UV_PROJECT: &str = "h/uv/3.12.9/bin/python3.12=x h/uv/3.12>3.12.9 \
                          h/w/.venv/pyvenv.cfg=home=@/h/uv/3.12/bin h/w/.venv/bin/python>@/h/uv/3.12/bin/python3.12";

/// A model in a cache of Hugging Face that is on another disk.
const MODEL_BEHIND_LINK: &str = "h/hf>../s s/m/blobs/a=1 s/m/snapshots/1/weights>../../blobs/a";

fn warnings_of(project: &Project, workspace: &OutgoingFiles, script: &str) -> Vec<String> {
    let mut missing = project.missing_for_files(workspace);
    missing.extend(project.missing_for_script(script));
    let mut lines = project.warnings();
    lines.extend(project.warning_about_environment(workspace));
    lines.extend(project.warnings_about_ignored_files(workspace));
    lines.extend(project.warnings_about(missing));
    lines
}

#[test]
fn what_a_script_reaches_through_variables_is_named() {
    let tree = Tree::new(
        "h/s/corpus/ h/s/images/ h/modules/ h/s/uv/CACHEDIR.TAG=x h/w/.gitignore=*.local h/w/a.local=x h/w/t.py=getenv('IMAGES')",
    );
    fs::write(tree.path("h/w/paths.sh"), "export DATA=${DATA:-$SCRATCH/corpus}").unwrap();
    let rows = [
        (". paths.sh; train", "add --data=~/s/corpus ("),
        ("train $SCRATCH/corpus $SCRATCH/$SLURM_JOB_ID", "add --data=~/s/corpus ("),
        ("python t.py", "add --data=~/s/images ("),
        ("export PATH=.:$PATH UV_CACHE_DIR=$SCRATCH/uv; echo $SCRATCH/corpus", ""),
        ("source a.local", "`!a.local` to .gpunignore"),
    ];
    for (script, words) in rows {
        let variables = [("SCRATCH", "@/h/s"), ("IMAGES", "@/h/s/images"), ("PATH", "@/h/modules"), ("HF_TOKEN", "x")];
        let (project, workspace) = prepare(tree.submitter(&variables), "", script).unwrap();
        let lines = warnings_of(&project, &workspace, script).join("\n");
        assert!(lines.contains(words) && lines.is_empty() == words.is_empty(), "{script}: {lines}");
        assert!(project.warning_about_all_variables().unwrap().contains("sends HF_TOKEN to"));
    }
}

#[test]
fn an_ignored_program_goes_along_if_the_script_calls_it() {
    let tree = Tree::new("h/w/.gpunignore=own h/w/build/key=x h/w/local.sh=x");
    fs::write(tree.path("h/w/.gitignore"), "build\na.out\nlocal.sh\n").unwrap();
    for program in ["build/run", "a.out", "own"] {
        fs::write(tree.path("h/w").join(program), "\x7fELF").unwrap();
    }
    let script = "cc -o build/run; srun ./build/run; ./a.out; ./own; ./local.sh; ./missing";
    let (project, mut workspace) = prepare(tree.submitter(&[]), "", script).unwrap();
    project.add_built_programs(&mut workspace).unwrap();
    let files: Vec<&Path> = list::files(&workspace.list).map(list::path).collect();
    assert_eq!(files, [".gitignore", ".gpunignore", "a.out", "build/run"].map(Path::new));
    assert!(warnings_about_ignored_folders(&tree.path("h/w"), &workspace, script).is_empty());
}

#[test]
fn options_become_the_folders_that_the_scripts_paths_need() {
    let on_pyenv = "py/bin/python3=x e/pyvenv.cfg=home=@/py/bin e/bin/python=copy";
    let rows = [
        ("h/d/ h/.cache/hf/", "~/d/ ../d ~/.cache/hf", "", "h/.cache/hf+ h/d"),
        ("s/hf/ h/.cache>../s", "~/.cache/hf", "", "h/.cache/hf+ s/hf+"),
        ("s/d/ h/sets>../s h/w/data>@/h/sets/d h/w/.gitignore=data", "../../s/d", "", "h/sets/d s/d"),
        ("s/d/ h/sets>../s", "../../s/d", "train ~/sets/d", "h/sets/d s/d"),
        (
            MODEL_BEHIND_LINK,
            "~/hf/m/snapshots/1 ../../s/m/blobs",
            "",
            "h/hf/m/blobs h/hf/m/snapshots/1 s/m/blobs s/m/snapshots/1",
        ),
        ("h/w/data/a=1", "data", "", "h/w/data"),
        (UV_PROJECT, "--env", "", "h/uv/3.12+ h/uv/3.12.9+ h/w/.venv+"),
        (on_pyenv, "--env=../../e", "", "e+ py+"),
        ("c/ml/conda-meta/ h/.conda/environments.txt=@/c/ml", "--env=ml", "", "c/ml+"),
    ];
    for (entries, options, script, right) in rows {
        let tree = Tree::new(entries);
        let (project, workspace) = prepare(tree.submitter(&[]), options, script).unwrap();
        assert_eq!(tree.mounts(&project), right, "{options}");
        assert_eq!(warnings_of(&project, &workspace, script), Vec::<String>::new(), "{options}");
    }
}

#[test]
fn the_tilde_and_the_caches_variables_lead_to_the_data_in_the_job() {
    let tree = Tree::new("h/d/ s/hf/ s/torch/");
    let mut submitter = tree.submitter(&[("HF_HOME", "@/s/hf"), ("TORCH_HOME", "@/s/torch")]);
    submitter.job_home = tree.path("j");
    let (project, _) = prepare(submitter, "~/d ../../s/hf", "").unwrap();
    assert_eq!(tree.mounts(&project), "h/d j/d s/hf+");
    assert_eq!(project.cache_variables(), [("HF_HOME", tree.path("s/hf").to_str().unwrap().to_owned())]);
}

#[test]
fn a_bare_env_is_the_active_one_and_condas_base_comes_last() {
    let base = [("CONDA_PREFIX", "@/c"), ("CONDA_DEFAULT_ENV", "base")];
    let rows: [(&str, &[(&'static str, &str)], &str); 4] = [
        ("h/w/.venv/conda-meta/", &[("CONDA_PREFIX", "@/c")], "c"),
        ("v/conda-meta/", &[("CONDA_PREFIX", "@/c"), ("VIRTUAL_ENV", "@/v")], "v"),
        ("h/w/.venv/conda-meta/", &base, "h/w/.venv"),
        ("", &base, "c"),
    ];
    for (entries, variables, right) in rows {
        let tree = Tree::new(&format!("c/conda-meta/ {entries}"));
        let (project, _) = prepare(tree.submitter(variables), "--env", "").unwrap();
        assert_eq!(Path::new(&project.environment().unwrap().unwrap().path), tree.path(right), "{variables:?}");
    }
}

#[test]
fn what_cannot_be_sent_is_refused_with_its_reason() {
    let tree = Tree::new(
        "h/.ssh/old/ h/w/keys>../.ssh h/w/file=1 h/w/plain/ h/w/gone/pyvenv.cfg=home=/gone py/bin/python3=x \
         h/bin/python3>@/py/bin/python3 h/w/far/pyvenv.cfg=home=@/h/bin h/w/far/bin/python>@/h/bin/python3",
    );
    let rows = [
        ("~", "your home"),
        ("../..", "your home"),
        (".", "the workspace"),
        ("~/.ssh/old", "may hold keys"),
        ("keys", "may hold keys"),
        ("/etc", "folder of the system"),
        ("file", "is not a folder"),
        ("missing", "No such file"),
        ("plain:rw", "only :ro and :scratch"),
        ("plain,~/.cache/huggingface", "repeat --data"),
        ("--env=mll", "no conda environment of that name"),
        ("--env", "no environment is active"),
        ("--env=A=1", "--export"),
        ("--env=plain", "is not a conda, uv or venv environment"),
        ("--env=gone", "no longer exists"),
        ("--env=far", "uv venv"),
    ];
    for (options, reason) in rows {
        let error = prepare(tree.submitter(&[]), options, "").err().unwrap().to_string();
        assert!(error.contains(reason), "{options}: {error}");
    }
}

#[test]
fn a_venv_on_the_systems_python_gets_the_image_that_has_it() {
    let tree = Tree::new(&format!("{UV_PROJECT} h/w/sys/pyvenv.cfg=home=/usr/bin h/w/sys/bin/python>/usr/bin/env"));
    let (project, _) = prepare(tree.submitter(&[]), "--env=sys", "").unwrap();
    assert_eq!(tree.mounts(&project), "h/w/sys+");
    assert_eq!(project.default_image("usual", "login"), "login");
    assert_eq!(project.default_image("usual", ""), "usual");
    assert!(project.warnings()[0].contains("must have /usr/bin/env"));

    let (project, _) = prepare(tree.submitter(&[]), "--env=.venv", "").unwrap();
    assert_eq!(project.default_image("usual", "login"), "usual");
}

#[test]
fn what_stays_behind_is_named_with_the_option_that_brings_it() {
    let editable = "e/conda-meta/ h/w/src/ h/lib/ h/pkg/ e/site-packages/own.pth=@/h/w/src";
    let rows = [
        ("h/d/ h/w/data>../d".to_owned(), "", "", "add --data=data (nothing comes back"),
        ("h/it's/a=1 h/w/a>../it's/a".to_owned(), "", "", r"add --data='~/it'\''s'"),
        ("h/d/ h/w/data>../d h/w/.gitignore=data".to_owned(), "", "", "add --data=data"),
        ("h/d/a=1 h/w/a>../d/a".to_owned(), "", "", "add --data=~/d"),
        ("h/d/ h/more/ h/d/l>../more".to_owned(), "~/d", "", "add --data=~/d/l"),
        (
            "h/.cache/huggingface/token=1".to_owned(),
            "~/.cache/huggingface",
            "",
            "~/.cache/huggingface/token is not sent",
        ),
        (format!("{UV_PROJECT} h/w/.gitignore=.venv"), "", "", "add --env=.venv"),
        (format!("{editable} e/site-packages/lib.pth=@/h/lib"), "--env=../../e", "", "add --data=~/lib"),
        (
            format!("{editable} e/site-packages/__editable___p_finder.py=MAPPING={{'p':'@/h/pkg'}}"),
            "--env=../../e",
            "",
            "add --data=~/pkg",
        ),
        (format!("{editable} e/site-packages/all.pth=@/h"), "--env=../../e", "", "submit from that folder"),
        ("h/d/.git/annex/objects/".to_owned(), "~/d", "", "add --data=~/d/.git/annex/objects"),
        ("h/d/a=1".to_owned(), "", "cd ~/; train $HOME/d/a ~/missing ~/w /usr/bin/env /tmp", "add --data=~/d"),
        ("h/w/.gitignore=data/* h/w/data/a/b=1 h/w/data/c=1".to_owned(), "", "", "add --data=data ("),
        (
            format!("{MODEL_BEHIND_LINK} h/d/sub/"),
            "",
            "train ~/hf/m/snapshots/1 ~/d/sub ~/d",
            "add --data=~/d --data=~/hf/m/snapshots/1 --data=/",
        ),
        (
            "e/conda-meta/ e/bin/python3>python3.12 e/bin/python3.12=x h/.local/lib/python3.12/site-packages/p/"
                .to_owned(),
            "--env=../../e",
            "",
            "add --data=~/.local/lib/python3.12/site-packages",
        ),
    ];
    for (entries, options, script, right) in rows {
        let tree = Tree::new(&entries);
        let (project, workspace) = prepare(tree.submitter(&[]), options, script).unwrap();
        let lines = warnings_of(&project, &workspace, script);
        let last = lines.last().unwrap();
        assert!(last.contains(right), "{entries}: {lines:?}");

        let advised: Vec<&str> = last.split(' ').filter_map(|word| word.strip_prefix("--data=")).collect();
        if !advised.is_empty() && !last.contains('\'') {
            let options = format!("{options} {}", advised.join(" "));
            let (project, workspace) = prepare(tree.submitter(&[]), &options, script).unwrap();
            assert_eq!(warnings_of(&project, &workspace, script), [""; 0], "{options}");
        }
    }
}

#[test]
fn an_ignored_folder_is_named_if_the_script_needs_more_of_it_than_the_job_has() {
    let tree = Tree::new("h/w/.gitignore=* h/w/logs/a.log=1 h/w/run1/a.log=1 h/w/images/a.png=1 h/w/v/pyvenv.cfg=1");
    let (_, workspace) = prepare(tree.submitter(&[]), "", "").unwrap();
    let rows = [
        ("echo 1 > logs/a.log; train --log-dir=./logs", ""),
        ("echo 1 > run1/a", "put `mkdir -p run1` in the script"),
        ("mkdir -p run1/b; echo 1 > run1/a", ""),
        ("train --from=images", "to read it, add --data=images"),
        ("make run1 run12/a; v/bin/python\n# images/a.png", ""),
    ];
    for (script, end) in rows {
        let said = warnings_about_ignored_folders(&tree.path("h/w"), &workspace, script).concat();
        assert!(said.ends_with(end) && said.is_empty() == end.is_empty(), "{script}: {said}");
    }
}

#[test]
fn a_sourced_env_file_stays_and_its_line_succeeds_once_its_variables_are_named() {
    let tree = Tree::new("h/w/ h/.env=SEED=7");
    fs::write(tree.path("h/w/.env"), "# Keys\r\nexport SEED=7\r\n\r\nTOKEN='s3cret'\r\n").unwrap();
    // The script, the exported names, the words of the refusal or the warning, and whether the job has a `.env`.
    let rows = [
        ("source .env", "", Err("sbatch --export=SEED,TOKEN"), false),
        ("source .env", "SEED", Ok("sbatch --export=TOKEN"), true),
        (". ./.env; . ./.env", "SEED TOKEN", Ok(""), true),
        ("[ -f .env ] && . ./.env", "", Ok("sbatch --export=SEED,TOKEN"), false),
        ("export $(grep -v '^#' .env | xargs)", "SEED", Ok("sbatch --export=TOKEN"), true),
        ("python -c 'import dotenv'", "", Ok("sbatch --export=SEED,TOKEN"), false),
        ("python -c 'os.environ'", "", Ok(""), false),
        ("source ~/.env", "SEED", Err("put `[ ! -e ~/.env ] ||` before"), false),
    ];
    for (script, exported, expected, is_replaced) in rows {
        let (project, OutgoingFiles { mut list, .. }) = prepare(tree.submitter(&[]), "", script).unwrap();
        let result = project.replace_secrets_files(&mut list, |name| exported.contains(name), false);
        assert_eq!(result.is_ok(), expected.is_ok(), "{script}");
        let said = result.map_or_else(|error| error.to_string(), |lines| lines.concat());
        let (Ok(words) | Err(words)) = expected;
        assert!(said.contains(words) && said.is_empty() == words.is_empty() && !said.contains("s3cret"), "{said}");
        let contents: Vec<&[u8]> = list.entries.iter().map(|entry| entry.content.as_slice()).collect();
        assert_eq!(contents, Vec::from_iter(is_replaced.then_some(b"/etc/gpun-dotenv")), "{script}");
    }
}

#[test]
fn results_that_stay_are_named_with_a_line_that_sends_them_and_never_with_data() {
    for (file, pattern) in [("results/last.pt", "results/"), ("a/run[1]/last.pt", r"a/run\[1\]/")] {
        let tree = Tree::new(&format!("h/w/.gitignore=r*/ h/w/{file}=1 h/w/raw/a=1"));
        let (_, workspace) = prepare(tree.submitter(&[]), "", "").unwrap();
        let lines = warnings_about_unsent_files(&workspace);
        assert!(matches!(&lines[..], [line] if line.contains(&format!("`!{pattern}` to .gpunignore"))), "{lines:?}");
        let advice = warnings_about_ignored_folders(&tree.path("h/w"), &workspace, &format!("train {file} raw/a"));
        assert!(matches!(&advice[..], [line] if line.ends_with("--data=raw")), "{advice:?}");

        fs::write(tree.path("h/w/.gpunignore"), format!("!{pattern}")).unwrap();
        let (_, workspace) = prepare(tree.submitter(&[]), "", "").unwrap();
        assert!(list::by_path(&workspace.list).contains_key(file.as_bytes()), "{file}");
    }
}

#[test]
fn scratch_on_a_folder_of_results_gets_a_warning() {
    let tree = Tree::new("h/w/outputs/ h/w/exp/a=1 h/w/tiles/a=1 h/other/last.ckpt=1 h/.cache/hub/a.safetensors=1");
    let returned_to = |folder: &Path| {
        Ok(FileList { entries: folder.ends_with("exp").then(|| list::folder_entry(b"a")).into_iter().collect() })
    };
    let rows = [
        ("outputs", DataAccess::Scratch, "`!outputs/`"),
        ("exp", DataAccess::Scratch, "what the job writes to exp is dropped"),
        ("~/other", DataAccess::Scratch, "a folder in the workspace"),
        ("outputs", DataAccess::ReadOnly, ""),
        ("tiles", DataAccess::Scratch, ""),
        ("~/.cache/hub", DataAccess::Scratch, ""),
    ];
    for (path, access, words) in rows {
        let data = vec![DataRequest { path: path.to_owned(), access: Some(access) }];
        let options = ProjectOptions { data, ..ProjectOptions::default() };
        let project = Project::scan(&options, &Script::default(), tree.submitter(&[]), &mut |_| {}).unwrap();
        let said = project.warnings_about_scratch(returned_to).unwrap().concat();
        assert!(said.contains(words) && said.is_empty() == words.is_empty(), "{path}: {said}");
    }
}
