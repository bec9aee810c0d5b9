//! Builds `gpun-init`, `gpun-ssh` and `gpun-preload` for embedding: always optimised, and the two programs static, whatever profile and
//! flags gpund itself is built with.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    // With the unwinder inside, the start of each job's supervisor does not load libgcc_s.
    println!("cargo::rustc-link-lib=static:-bundle,+whole-archive=gcc_eh");
    const STATIC: &str = "-Ctarget-feature=+crt-static -Crelocation-model=static";
    let all = [("init", "gpun-init", STATIC), ("ssh", "gpun-ssh", STATIC), ("preload", "libgpun_preload.so", "")];
    match all.into_iter().try_for_each(|(folder, file, flags)| build(folder, file, flags)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("what gpund embeds cannot be built: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Builds the crate in that folder, and puts the file that it makes into `OUT_DIR`.
fn build(folder: &str, file: &str, flags: &str) -> Result<(), String> {
    let here = PathBuf::from(env::var("CARGO_MANIFEST_DIR").map_err(|e| e.to_string())?);
    let out = PathBuf::from(env::var("OUT_DIR").map_err(|e| e.to_string())?);
    let target = env::var("TARGET").map_err(|e| e.to_string())?;
    for watched in
        [&format!("{folder}/src"), &format!("{folder}/Cargo.toml"), "../Cargo.toml", "../Cargo.lock", "build.rs"]
    {
        println!("cargo::rerun-if-changed={}", here.join(watched).display());
    }
    // The target is named so that the flags below are for the program and not for build scripts. Everything that the
    // outer cargo put into the environment for its own build (clippy's wrapper, coverage flags) is taken out.
    let mut cargo = Command::new(env::var("CARGO").unwrap_or_else(|_| "cargo".into()));
    cargo.current_dir(&here).args(["build", "--quiet", "--locked", "-p", &format!("gpun-{folder}")]);
    // Beside the profiles' folders: `OUT_DIR` is another one for each profile, for clippy, and for each change of a dependency.
    let shared = out.ancestors().nth(4).unwrap_or(&out).join("embedded").join(folder);
    let profile = if folder == "ssh" { "ssh" } else { "init" };
    cargo.args(["--profile", profile, "--target", &target, "--target-dir"]).arg(&shared);
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        let own = text.starts_with("CARGO_") || text.starts_with("RUSTC") || text.starts_with("RUSTFLAGS");
        let keep = matches!(&*text, "CARGO_HOME" | "RUSTUP_HOME" | "RUSTUP_TOOLCHAIN")
            || text.starts_with("CARGO_REGISTR")
            || text.starts_with("CARGO_SOURCE")
            || text.starts_with("CARGO_HTTP")
            || text.starts_with("CARGO_NET");
        if own && !keep {
            cargo.env_remove(&name);
        }
    }
    // ring's build script watches `OUT_DIR`: with ours, `gpun-ssh` would be built again for each profile.
    cargo.env("RUSTFLAGS", flags).env_remove("OUT_DIR");
    let status = cargo.status().map_err(|e| format!("{cargo:?}: {e}"))?;
    if !status.success() {
        return Err(format!("{cargo:?}: {status}"));
    }
    let built = shared.join(&target).join(profile).join(file);
    replace_if_other(&built, &out.join(file))
}

/// Leaves the copy's time alone when nothing changed, so that gpund is not compiled again for nothing.
fn replace_if_other(built: &Path, copy: &Path) -> Result<(), String> {
    let new = std::fs::read(built).map_err(|e| format!("{}: {e}", built.display()))?;
    if std::fs::read(copy).is_ok_and(|old| old == new) {
        return Ok(());
    }
    std::fs::write(copy, new).map_err(|e| format!("{}: {e}", copy.display()))
}
