//! Runs Debian machines with systemd and cgroup v2 under QEMU, to test what the tests' own machine cannot show.

pub(crate) mod disk;
pub(crate) mod machine;
