//! Wall clocks of daemons that are wrong.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{Cluster, User};

/// Builds the library `src/NAME.c` into a folder, unless it is there.
pub(crate) fn preload(folder: &Path, name: &str) -> PathBuf {
    let library = folder.join(format!("{name}.so"));
    if !library.exists() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("src/{name}.c"));
        let built = Command::new("cc").args(["-shared", "-fPIC", "-O1", "-o"]).arg(&library).arg(source).status();
        assert!(built.expect("cc").success());
    }
    library
}

/// A clock for some daemons of a cluster.
pub struct Clock {
    moved: PathBuf,
    library: PathBuf,
}

impl Clock {
    /// A right one, called `name`.
    pub fn new(cluster: &Cluster, name: &str) -> Self {
        let clock = Self { moved: cluster.dir().join(name), library: preload(cluster.dir(), "clock") };
        fs::write(&clock.moved, [0; 8]).expect("a file");
        clock
    }

    /// Moves it off the truth by so many seconds.
    pub fn set(&self, off_s: i64) {
        let file = File::options().write(true).open(&self.moved).expect("a file");
        file.write_all_at(&off_s.to_ne_bytes(), 0).expect("the file takes it");
    }

    /// Starts what is not running of the cluster, with this clock.
    pub fn start(&self, cluster: &Cluster) {
        let mut command = cluster.command(User::Root, "gpun");
        command.env("LD_PRELOAD", &self.library).env("GPUN_TEST_CLOCK", &self.moved);
        let ran = command.args(cluster.up_args()).output().expect("gpun starts");
        assert!(ran.status.success(), "{ran:?}\n{}", cluster.logs());
    }
}
