//! Links `gpun` statically, at a fixed address: scripts start it thousands of times, and sealed jobs run it in any image.
//!
//! Cargo sets `crt-static` only for a whole build, and the daemons must load libraries. So the linker is given scripts that have the
//! names of the shared libraries and name the archives.

use std::{env, fs, io, path::PathBuf};

/// What Rust's standard library links.
const LIBRARIES: [(&str, &str); 7] = [
    ("c", "libc.a libgcc.a libgcc_eh.a"),
    ("gcc_s", "libgcc_eh.a"),
    ("m", "libm.a"),
    ("dl", "libdl.a"),
    ("pthread", "libpthread.a"),
    ("rt", "librt.a"),
    ("util", "libutil.a"),
];

/// These load the system's modules, which fit only the system's C library. With `--wrap`, a call of one does not link: use
/// `people`, which runs `getent`.
const FORBIDDEN: [&str; 5] = ["getpwnam_r", "getpwuid_r", "getgrnam_r", "getgrgid_r", "getgrouplist"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let folder = PathBuf::from(env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?);
    for (name, archives) in LIBRARIES {
        fs::write(folder.join(format!("lib{name}.so")), format!("GROUP({archives})\n"))?;
    }
    let flags = [format!("-L{}", folder.display()), "-static".to_owned(), "-no-pie".to_owned()];
    for flag in flags.into_iter().chain(FORBIDDEN.map(|name| format!("-Wl,--wrap={name}"))) {
        println!("cargo::rustc-link-arg-bins={flag}");
    }
    Ok(())
}
