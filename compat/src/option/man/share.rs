//! Manual texts for the options of `sprio`, `sreport` and `sshare`.

use super::Texts;

const ONE_CLUSTER: &str = "Any other name is an error, as there is one cluster.";

#[rustfmt::skip]
pub const SPRIO: Texts = &[
    ("clusters", ONE_CLUSTER),
    ("format", "FIELDS below lists the letters. With a dot the text is on the right."),
    ("helpformat", "Nothing else is done."),
    ("jobs", "The waiting tasks of an array share one line, so `17_3` means the same as `17`. Default: all."),
    ("long", "Default: only the factors that have a weight."),
    ("noheader", "Default: a line of names."),
    ("norm", "It has no effect on `--format`, where the letter decides."),
    ("partition", "With commas between. Default: all."),
    ("sort", "Letters of `--format`, with commas between; `-` before one puts the greatest first. Default: `i`."),
    ("user", "Names or numbers, with commas between. It adds a column for the user. Default: all."),
    ("weights", "One line with the weights of gpunion.toml(5) is printed instead of the jobs."),
];

#[rustfmt::skip]
pub const SREPORT: Texts = &[
    ("cluster", ONE_CLUSTER),
    ("noheader", "Default: the report's name, period and unit, and the names of the columns."),
    ("parsable", "Default: columns."),
    ("parsable2", "Default: columns."),
    ("time", "The last three add the percentage in brackets. Slurm has only the letter of this option. Default: Minutes."),
    ("tres", "Of `cpu`, `mem` (in MiB), `node`, `billing` (the same as `cpu`, without weights) and `gres/NAME[:TYPE]`. Users are sorted by \
        the first. `SizesByAccount` takes only one. Default: `cpu`."),
];

#[rustfmt::skip]
pub const SSHARE: Texts = &[
    ("Users", "Default: the lines of accounts too."),
    ("accounts", "With commas between. Accounts below them are not included. Default: all."),
    ("all", "Default: the caller."),
    ("clusters", ONE_CLUSTER),
    ("format", "Names in any case; FIELDS below lists them. A width below 0 writes to the left."),
    ("helpformat", "Nothing else is done."),
    ("json", "With Slurm's names and shapes, and `lent`. Options on columns have no effect then."),
    ("long", "It adds NormUsage, LevelFS, GrpTRESMins and TRESRunMins."),
    ("noheader", "Default: names and a line below them."),
    ("parsable", "Default: columns."),
    ("parsable2", "Default: columns."),
    ("partition", "It adds the field Partition, unless `--format` is given."),
    ("users", "Names, with commas between. Default: the caller."),
    ("yaml", "The same as `--json`, in lines."),
];
