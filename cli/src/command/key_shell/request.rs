//! The list of what a key may run. Options are not examined, because the sandbox has nothing that one could start.

use anyhow::bail;

use super::words::{self, Word};

const SLURM_COMMANDS: &str = "sacct sattach sbatch scancel scontrol seff sinfo sprio squeue srun sshare sstat";
const OWN_COMMANDS: &str = "checkpoint checkpoints devices extend login publish restore session top why workspace";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Gpun,
    /// The system's program with this name, which copies files.
    Transfer(&'static str),
}

#[derive(Debug)]
pub(super) struct Request {
    /// From a leading `cd FOLDER &&`.
    pub folder: Option<Word>,
    pub program: Program,
    pub args: Vec<Word>,
}

impl Request {
    pub(super) fn parse(line: &str) -> anyhow::Result<Self> {
        let commands = words::split(line)?;
        let (folder, words) = match commands.as_slice() {
            [words] => (None, words),
            [first, words] if first.len() == 2 && first[0].text == "cd" => (Some(first[1].clone()), words),
            [first, _] if first.len() > 2 && first[0].text == "cd" => bail!("put a folder with spaces in quotes"),
            _ => bail!("this account runs one command at a time, which may follow `cd FOLDER &&`"),
        };
        let mut texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
        // The folder in a program's name is ignored. That of sftp-server differs between systems.
        if let Some(name) = texts.first_mut() {
            *name = name.rsplit('/').next().unwrap_or_default();
        }
        let is_in = |list: &str, name| list.split(' ').any(|listed| listed == name);
        let (program, skipped) = match texts[..] {
            ["rsync", "--server", ..] => (Program::Transfer("rsync"), 1),
            ["scp", ..] => (Program::Transfer("scp"), 1),
            ["sftp-server" | "internal-sftp", ..] => (Program::Transfer("sftp-server"), 1),
            ["gpun", "ssh", "--stdio", _] => (Program::Gpun, 1),
            ["gpun", name, ..] if is_in(OWN_COMMANDS, name) || is_in(SLURM_COMMANDS, name) => (Program::Gpun, 1),
            [_, ..] if is_in(SLURM_COMMANDS, &words[0].text) => (Program::Gpun, 0),
            _ => bail!(
                "this account has no shell on this machine; `ssh gpun-JOB` opens one in your job. Here you can use \
                 rsync, scp and sftp to fetch logs and manage files, and run {}, or gpun with {}",
                SLURM_COMMANDS.replace(' ', ", "),
                OWN_COMMANDS.replace(' ', ", ")
            ),
        };
        Ok(Self { folder, program, args: words[skipped..].to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_listed_is_run() {
        let rows = [
            ("cd 'a b'&&sbatch --wrap 'a; $b'", Program::Gpun, "sbatch|--wrap|a; $b"),
            ("./gpun ssh --stdio gpun-7", Program::Gpun, "ssh|--stdio|gpun-7"),
            ("gpun why 7", Program::Gpun, "why|7"),
            (r"rsync --server -e.Ls . a\ b", Program::Transfer("rsync"), "--server|-e.Ls|.|a b"),
            ("/usr/lib/openssh/sftp-server ", Program::Transfer("sftp-server"), ""),
        ];
        for (line, program, args) in rows {
            let request = Request::parse(line).unwrap();
            let texts: Vec<_> = request.args.into_iter().map(|word| word.text).collect();
            assert_eq!((request.program, texts.join("|").as_str()), (program, args));
        }
        let programs = ["", "''", "sh", "salloc sh", "gpun salloc", "scrontab", "gpun", "gpun take sh", "gpun ssh 7"];
        let syntax =
            ["sinfo; sh", "sinfo && sinfo", "cd && sinfo", "cd a &&", "A=b sinfo", "sinfo \"$(sh)\"", "*/sinfo"];
        for line in programs.into_iter().chain(syntax) {
            assert!(Request::parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn each_listed_command_exists_and_is_in_the_manual() {
        let manual = include_str!("../../../../docs/users/ssh-keys.md");
        let gpun = crate::command::catalog().gpun;
        for name in SLURM_COMMANDS.split(' ').chain(OWN_COMMANDS.split(' ')) {
            assert!(crate::command::SLURM_NAMES.contains(&name) || gpun.find_subcommand(name).is_some(), "{name}");
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
    }
}
