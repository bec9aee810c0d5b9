//! The help text of `scontrol`, and the splitting of the lines that it reads in interactive mode.

use gpun_compat::{option::help, scontrol::options::COMMAND};

/// The part of the usage line that follows the program's name.
pub(crate) const SYNOPSIS: &str = "[OPTIONS...] [COMMAND [ARGS...]]";

/// The syntax and a summary of each command that the help lists.
const COMMAND_SUMMARIES: &[(&str, &str)] = &[
    ("hold JOBS", "keep pending jobs from starting; jobname=NAME means all jobs of that name"),
    ("uhold JOBS", "the same, but the job's user can release them"),
    ("release JOBS", "let held jobs start"),
    ("requeue [Incomplete] JOBS", "put running or ended jobs back into the queue; Incomplete: only running ones"),
    ("requeuehold [Incomplete] JOBS", "the same, and hold them there; State=SpecialExit before JOBS marks them SE"),
    ("suspend JOBS", "pause running jobs; they keep their resources, and the paused time does not count"),
    ("resume JOBS", "resume suspended jobs"),
    ("token [username=U] [lifespan=S]", "print a token for the REST interface, as SLURM_JWT=TOKEN"),
    ("top JOBS", "move jobs ahead of the others of the same user, account and partition"),
    ("update jobid=JOB ...", "change a job: TimeLimit, Partition, Name, Gres, Nice, NumNodes and others"),
    ("update jobid=JOB NumNodes=N", "make a running job give up nodes; NodeList=NODES names those that it keeps"),
    (
        "update nodename=NODES state=drain reason=TEXT",
        "drain a node; state=resume returns it to service, state=down marks it down",
    ),
    ("update nodename=NODES weight=NUMBER ...", "change a node's attributes: Weight, Features, Comment, Extra"),
    ("update partitionname=NAME state=down", "change a partition: State, Nodes, MaxTime, AllowAccounts and others"),
    ("show job|node|partition [NAME]", "show all details"),
    ("show config", "settings"),
    ("show licenses [NAME]", "licences: how many exist and how many are in use"),
    ("show hostnames|hostlist|hostlistsorted [LIST]", "expand or compress a list of hosts; needs no controller"),
    ("write batch_script JOB [FILE]", "the job's script; FILE - is standard output"),
    ("wait_job JOB", "wait until the job has its nodes"),
    ("notify JOB TEXT", "send a line to the job's srun or salloc, or to its script's standard error"),
    ("listpids [JOB[.STEP]] [NODE]", "the processes of jobs on this machine"),
    ("pidinfo PID", "the job of a process on this machine, and when it ends"),
    ("completing", "jobs that are being cleaned up"),
    ("setdebug LEVEL", "change what the leading controller logs, from quiet to debug5; for root"),
    ("ping", "check whether the controller answers"),
    ("errnumstr NUMBER", "the text of a Slurm error number"),
    ("version, help, quit", ""),
];

/// Returns the text of `scontrol help`.
pub(super) fn help() -> String {
    let mut out = help::help(COMMAND.program, SYNOPSIS, &COMMAND.flags());
    out.push_str("\nCommands; without one they are read from standard input:\n");
    for (command, summary) in COMMAND_SUMMARIES {
        out.push_str(format!("  {command:46} {summary}").trim_end());
        out.push('\n');
    }
    out
}

/// Splits a line at white space outside quotes, and removes the quotes.
pub(super) fn split(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    // An empty word can exist too, if it is written as a pair of quotes.
    let mut current: Option<String> = None;
    let mut open_quote = None;
    for character in line.chars() {
        match open_quote {
            Some(quote) if character == quote => open_quote = None,
            None if matches!(character, '"' | '\'') => {
                open_quote = Some(character);
                current.get_or_insert_default();
            }
            None if character.is_whitespace() => words.extend(current.take()),
            _ => current.get_or_insert_default().push(character),
        }
    }
    words.extend(current);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_cut() {
        let rows: [(&str, &[&str]); 5] = [
            ("", &[]),
            ("  show  job 1\n", &["show", "job", "1"]),
            ("update nodename=n1 reason=\"two words\"", &["update", "nodename=n1", "reason=two words"]),
            ("a ''", &["a", ""]),
            ("a 'b", &["a", "b"]),
        ];
        for (line, expected) in rows {
            assert_eq!(split(line), expected, "{line}");
        }
    }
}
