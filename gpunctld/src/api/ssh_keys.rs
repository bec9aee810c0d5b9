//! Parses, stores and lists the SSH keys of people who have no shell account (ADR 0056).

use std::collections::BTreeSet;

use gpun_core::{
    Command, Outcome, Refusal, State, TimeMs,
    authz::{Caller, is_operator},
    command::{Act, Identity},
    people::{PersonChange, SshKey},
};
use ssh_key::{HashAlg, PublicKey, public::KeyData};

use super::{Error, access::refuse_if_expired, service::Service};
use crate::{config::preset::Preset, log::propose::clock_now};

/// Only a campus login renews a key, so somebody who has left the campus keeps access for at most this long.
pub(super) const LIFETIME_DAYS: u64 = 90;
const RSA_MIN_BITS: u32 = 2048;

/// A long RSA key that is wrapped has 40 lines.
const WORDS_MAX: usize = 100;

/// Returns the fingerprints of the keys through which a person may act, by logging in or with a token that she got so.
pub(super) fn usable(state: &State, who: &Identity) -> Vec<String> {
    // A key comes from a campus login, which must never lead to an operator's rights.
    if is_operator(state, who) {
        return Vec::new();
    }
    state.ssh_keys(who.uid, clock_now()).map(|key| key.fingerprint.clone()).collect()
}

impl Service {
    /// Returns the fingerprints of the keys with which the caller may log in.
    pub(super) async fn valid_ssh_keys(&self, caller: &Caller) -> Result<Vec<String>, Error> {
        refuse_if_expired(self.owner(caller.identity().clone()).await?.user).await?;
        Ok(usable(&*self.fresh_view().await?, caller.identity()))
    }

    /// Returns the images and folders that the settings offer to everybody by their paths.
    pub(super) fn site_paths(&self) -> Vec<String> {
        let depot = &self.access.config.current().depot;
        let presets = Preset::all(self.view().settings());
        let mut names: BTreeSet<&str> = presets.iter().flat_map(Preset::inputs).collect();
        names.insert(&depot.default_image);
        names.extend(depot.env_image.as_deref());
        names.into_iter().filter(|name| name.starts_with('/')).map(str::to_owned).collect()
    }

    /// See [`PersonChange::SetSshKey`].
    pub(super) async fn set_ssh_key(&self, caller: &Caller, key: SshKey) -> Result<(), Error> {
        let name = self.owner(caller.identity().clone()).await?.user;
        let act = Act::ChangePerson { uid: caller.uid(), name, change: PersonChange::SetSshKey(key) };
        match self.proposer.propose(Command::Act { who: Identity::ROOT, act }).await? {
            Outcome::Refused(Refusal::TooLong { what }) => Err(Error::Invalid(what)),
            Outcome::Refused(refusal) => Err(refusal.into()),
            _ => Ok(()),
        }
    }
}

/// Reads one key whose fields may be separated by any white space, and which a mail program may have wrapped.
fn read_words(text: &str) -> Option<PublicKey> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (kind, rest) = words.split_first().filter(|_| words.len() <= WORDS_MAX)?;
    let has_second_key = rest.windows(2).any(|pair| PublicKey::from_openssh(&pair.join(" ")).is_ok());
    if has_second_key || words.concat().contains(char::is_control) {
        return None;
    }
    (1..=rest.len()).find_map(|count| {
        let (data, comment) = rest.split_at(count);
        PublicKey::from_openssh(&format!("{kind} {} {}", data.concat(), comment.join(" "))).ok()
    })
}

/// Parses the content of a `.pub` file. The error is for the person, and never repeats the text, which may be secret.
pub(super) fn parse(text: &str, now: TimeMs) -> Result<SshKey, &'static str> {
    const MALFORMED: &str = "This is not a public key. Paste the one line of a file such as id_ed25519.pub.";
    // Editors on Windows may begin a file with a byte order mark.
    let text = text.trim_start_matches('\u{feff}').trim();
    if text.contains("SSH2 PUBLIC KEY") {
        return Err(
            "This key is in PuTTY's format. Paste the line that PuTTYgen shows, or `ssh-keygen -if FILE` prints.",
        );
    }
    if text.contains("PRIVATE KEY") || text.starts_with("PuTTY-User-Key-File") {
        return Err("This is a private key, which must stay on your computer. Paste the file that ends in .pub.");
    }
    let key = read_words(text).ok_or(MALFORMED)?;
    match key.key_data() {
        KeyData::Ed25519(_) | KeyData::SkEd25519(_) | KeyData::Ecdsa(_) | KeyData::SkEcdsaSha2NistP256(_) => {}
        KeyData::Rsa(rsa) if rsa.key_size() >= RSA_MIN_BITS => {}
        _ => return Err("This kind of key is too weak, or not supported. Make one with `ssh-keygen -t ed25519`."),
    }
    let comment = key.comment().as_str_lossy();
    Ok(SshKey {
        fingerprint: key.fingerprint(HashAlg::Sha256).to_string(),
        comment: comment[..comment.floor_char_boundary(SshKey::TEXT_MAX_BYTES)].to_owned(),
        expires: now.plus_s(LIFETIME_DAYS * 86_400),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the private key, the public key and the fingerprint that OpenSSH makes with these options.
    fn generate(options: &str) -> [String; 3] {
        let folder = tempfile::tempdir().unwrap();
        let line = format!("ssh-keygen -qN '' -C laptop -f key {options} && ssh-keygen -lf key | cut -d' ' -f2 > sum");
        assert!(std::process::Command::new("sh").args(["-c", &line]).current_dir(&folder).status().unwrap().success());
        ["key", "key.pub", "sum"].map(|name| std::fs::read_to_string(folder.path().join(name)).unwrap())
    }

    #[test]
    fn an_ssh_key_has_the_fingerprint_that_openssh_gives_it() {
        for options in ["-t ed25519", "-t ecdsa -b 384", "-t rsa -b 2048"] {
            let [_, public, fingerprint] = generate(options);
            let key = parse(&format!("\u{feff} {} {}\r\n", public.trim(), "\u{e4}".repeat(99)), TimeMs(0)).unwrap();
            assert_eq!(key.fingerprint, fingerprint.trim());
            let (start, end) = public.split_at(60);
            for pasted in [public.replace(' ', "\t"), public.replace(' ', "  "), format!("{start}\r\n{end}")] {
                let same = parse(&pasted, TimeMs(0)).unwrap();
                assert_eq!((same.fingerprint.as_str(), same.comment.as_str()), (fingerprint.trim(), "laptop"));
            }
            assert!(key.comment.starts_with("laptop") && key.comment.len() <= SshKey::TEXT_MAX_BYTES);
        }
    }

    #[test]
    fn only_one_strong_public_ssh_key_is_accepted() {
        let [private, public, _] = generate("-t ed25519");
        let [_, weak, _] = generate("-t rsa -b 1024");
        let rows = [
            (private, "private key"),
            (weak, "too weak"),
            ("---- BEGIN SSH2 PUBLIC KEY ----\r\nAAAA".to_owned(), "PuTTY's format"),
            (format!("command=\"sh\" {public}"), "not a public key"),
            (public.repeat(2), "not a public key"),
            (public.replace("ssh-ed25519", "ssh-rsa"), "not a public key"),
        ];
        for (text, words) in rows {
            assert!(parse(&text, TimeMs(0)).unwrap_err().contains(words), "{text}");
        }
        for length in 0..public.find(" laptop").unwrap() {
            assert!(parse(&public[..length], TimeMs(0)).is_err(), "{length}");
        }
    }
}
