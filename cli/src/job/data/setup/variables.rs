//! Decides which of the variables that a script uses may go to another lab's machine unasked.

use std::path::Path;

/// The variables that describe this machine or this shell. The job has its own.
const OF_MACHINE: &str = "BASH_ENV CUDA_VISIBLE_DEVICES DISPLAY HOME HOSTNAME LD_LIBRARY_PATH LD_PRELOAD LOGNAME OLDPWD \
                          PATH PWD PYTHONHOME ROCR_VISIBLE_DEVICES SHELL SHLVL TMP TMPDIR USER XDG_RUNTIME_DIR _";

/// The same for the managers' own variables, and for those that every job gets.
const OF_MACHINE_PREFIXES: [&str; 7] = ["SLURM_", "GPUN_", "SSH_", "LMOD_", "MODULE", "_", "LOADEDMODULES"];

const SECRET_WORDS: [&str; 8] = ["TOKEN", "KEY", "SECRET", "PASS", "CRED", "AUTH", "COOKIE", "WEBHOOK"];

/// Such short words are also parts of harmless ones.
const SECRET_NAME_PARTS: [&str; 5] = ["PW", "PWD", "PAT", "PIN", "OTP"];

/// Tokens are longer than these, as a whole or between two signs. A UUID has 36 characters.
const TEXT_MAX_BYTES: usize = 32;
const WORD_MAX_BYTES: usize = 15;

pub(super) fn belongs_to_machine(name: &str) -> bool {
    OF_MACHINE.split(' ').any(|own| own == name) || OF_MACHINE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

pub(super) fn suggests_secret(name: &str) -> bool {
    let name = name.to_ascii_uppercase().replace("TOKENS", "").replace("TOKENIZER", "");
    SECRET_WORDS.iter().any(|word| name.contains(word)) || name.split('_').any(|part| SECRET_NAME_PARTS.contains(&part))
}

/// Returns true for a number, a few short words or a path, unless the variable's name suggests a secret.
pub(super) fn is_harmless(name: &str, value: &str, exists: impl Fn(&Path) -> bool) -> bool {
    if suggests_secret(name) || (value.contains(['=', ' ']) && suggests_secret(value)) {
        return false;
    }
    // A folder for results need not exist yet.
    let is_path = |text: &str| {
        let mut folders = Path::new(text).ancestors().filter(|folder| !matches!(folder.to_str(), Some("" | "/")));
        !text.contains(char::is_control) && folders.any(&exists)
    };
    let is_number = |word: &str| word.parse::<f64>().is_ok() && word.len() <= WORD_MAX_BYTES;
    let mut words = value.split([' ', ',', '-', '_', '.', '/', '+', '=', '[', ']']);
    let is_short = value.len() <= TEXT_MAX_BYTES
        && words.all(|word| word.len() <= WORD_MAX_BYTES && word.chars().all(char::is_alphanumeric));
    is_short || value.split([' ', ',']).all(is_number) || value.split(':').all(is_path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_words_and_paths_travel_and_tokens_do_not() {
        let harmless = [
            "LR=3e-4",
            "EMPTY=",
            "EXTRA=--layers=[64,64] -v",
            "SEEDS=1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16",
            "MODEL=meta-llama/Llama-3.1-8B-Instruct",
            "MAX_TOKENS=512",
            "TOKENIZERS_PARALLELISM=false",
            "OUT=/data/ana/experiments/2027-01-05T10/first-attempt",
            "PYTHONPATH=/data/a:/data/b",
            "DATA_PATH=données",
        ];
        let secret = [
            "HF_TOKEN=abc",
            "api_key=1",
            "EXTRA=--password abc",
            "DB_PW=hunter2",
            "HF=hf_aBcDeFgHiJkLmNoPqRsTuVwXyZ01234567",
            "WANDB=0123456789abcdef0123456789abcdef01234567",
            "ID=123e4567-e89b-12d3-a456-426614174000",
            "AWS=/JalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY",
            "ACCESS=AKIAIOSFODNN7EXAMPLE",
            "URL=pg://ana:pw@db/x",
            "LOGIN=ana:pw",
            "CARD=4111111111111111",
        ];
        for (rows, expected) in [(&harmless[..], true), (&secret, false)] {
            for (name, value) in rows.iter().filter_map(|row| row.split_once('=')) {
                assert_eq!(is_harmless(name, value, |path| path == Path::new("/data")), expected, "{name}");
            }
        }
    }
}
