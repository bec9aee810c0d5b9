//! The constants in a script's table `slurm`, and the texts of the error numbers among them.

use gpun_compat::names::error;

/// The value of an unset field of 16, 32 and 64 bits.
pub(super) const NO_VAL16: u64 = 0xfffe;
pub(super) const NO_VAL: u64 = 0xffff_fffe;
pub(super) const NO_VAL64: u64 = u64::MAX - 1;

/// The value of `shared` for `--exclusive=user`.
pub(super) const SHARED_WITH_USER: u64 = 2;
pub(super) const INFINITE: u64 = 0xffff_ffff;
/// The bit of `pn_min_memory` that makes the amount one for each CPU.
pub(super) const MEM_PER_CPU: u64 = 1 << 63;
/// A script sees `nice` with this added.
pub(super) const NICE_OFFSET: i64 = 1 << 31;

// The bits of `bitflags`.
pub(super) const KILL_INV_DEP: u64 = 1;
pub(super) const NO_KILL_INV_DEP: u64 = 1 << 1;
pub(super) const GRES_ENFORCE_BIND: u64 = 1 << 4;
pub(super) const SPREAD_JOB: u64 = 1 << 8;
pub(super) const GRES_DISABLE_BIND: u64 = 1 << 19;

/// The bit of `mail_type` that asks for mail about each task of an array.
pub(super) const MAIL_ARRAY_TASKS: u64 = 512;
pub(super) const MAIL_EVENTS: [(u64, gpun_core::mail::MailEvent); 10] = {
    use gpun_core::mail::MailEvent::*;
    [
        (1024, InvalidDependency),
        (1, Begin),
        (2, End),
        (4, Fail),
        (8, Requeue),
        (256, StageOut),
        (128, Time50),
        (64, Time80),
        (32, Time90),
        (16, Time),
    ]
};

/// A line of `constants.txt`, which lists what a script finds in Slurm 24.11.
pub(super) struct Constant {
    pub name: &'static str,
    pub value: f64,
    /// The text of an error number, unless [`error::ALL`] has it.
    text: Option<&'static str>,
}

pub(super) fn all() -> impl Iterator<Item = Constant> {
    include_str!("constants.txt").lines().filter_map(|line| {
        let mut words = line.splitn(3, ' ');
        Some(Constant { name: words.next()?, value: words.next()?.parse().ok()?, text: words.next() })
    })
}

/// Returns what Slurm prints for a number that a script has returned.
pub(super) fn error_text(number: i32) -> String {
    if let Some(text) = u32::try_from(number).ok().and_then(error::by_number) {
        return text.to_owned();
    }
    if let Some(text) = all().filter(|constant| constant.value == f64::from(number)).find_map(|constant| constant.text)
    {
        return text.to_owned();
    }
    match nix::errno::Errno::from_raw(number) {
        _ if number == -1 => "Unspecified error".to_owned(),
        nix::errno::Errno::UnknownErrno => format!("Unknown error {number}"),
        known => known.desc().to_owned(),
    }
}
