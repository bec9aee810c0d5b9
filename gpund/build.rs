//! Builds `gpun-init`, `gpun-ssh` and `gpun-preload` for embedding. The two programs are static, whatever flags gpund
//! itself is built with. Also lists the files of the Python package, which are embedded as they are.

use std::env;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

fn main() -> ExitCode {
    // With the unwinder inside, the start of each job's supervisor does not load libgcc_s.
    println!("cargo::rustc-link-lib=static:-bundle,+whole-archive=gcc_eh");
    const STATIC: &str = "-Ctarget-feature=+crt-static -Crelocation-model=static -Cstrip=symbols -Cpanic=abort";
    let all = [("init", "gpun-init", STATIC), ("ssh", "gpun-ssh", STATIC), ("preload", "libgpun_preload.so", "")];
    let built = all.into_iter().try_for_each(|(folder, file, flags)| build(folder, file, flags));
    match built.and_then(|()| list_python_package()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("what gpund embeds cannot be built: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Writes `python_package.rs` into `OUT_DIR`: a slice of each file's path below `/.gpun/python` and its content.
fn list_python_package() -> Result<(), String> {
    let python = PathBuf::from(env::var("CARGO_MANIFEST_DIR").map_err(|e| e.to_string())?).join("../python");
    let out = PathBuf::from(env::var("OUT_DIR").map_err(|e| e.to_string())?);
    let package = python.join("gpunion");
    let mut files = vec![("sitecustomize.py".to_owned(), python.join("site/sitecustomize.py"))];
    for entry in std::fs::read_dir(&package).map_err(|e| format!("{}: {e}", package.display()))? {
        let name = entry.map_err(|e| e.to_string())?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".py") || name == "py.typed" {
            files.push((format!("gpunion/{name}"), package.join(name)));
        }
    }
    files.sort();
    let mut list = "&[\n".to_owned();
    let mut hasher = DefaultHasher::new();
    for (name, path) in files {
        (&name, std::fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))?).hash(&mut hasher);
        // The folder is not watched, because Python writes its caches there. A new module is imported by an old one.
        println!("cargo::rerun-if-changed={}", path.display());
        list.push_str(&format!("    ({name:?}, include_bytes!({path:?})),\n"));
    }
    list.push_str("]\n");
    println!("cargo::rustc-env=PYTHON_PACKAGE_HASH={:016x}", hasher.finish());
    std::fs::write(out.join("python_package.rs"), list).map_err(|e| format!("{}: {e}", out.display()))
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
    let shared = out.ancestors().nth(5).unwrap_or(&out).join("embedded").join(folder);
    // Only `gpun-ssh` takes long to optimise, so it follows an unoptimised gpund.
    let (profile, profile_folder) = match (folder, out.iter().nth_back(4).and_then(|outer| outer.to_str())) {
        ("ssh", Some("debug")) => ("dev", "debug"),
        ("ssh", Some("quick")) => ("quick", "quick"),
        ("ssh", _) => ("ssh", "ssh"),
        _ => ("init", "init"),
    };
    cargo.args(["--profile", profile, "--target", &target, "--target-dir"]).arg(&shared);
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        let own = text.starts_with("CARGO_") || text.starts_with("RUSTC") || text.starts_with("RUSTFLAGS");
        let keep = matches!(&*text, "CARGO_HOME" | "RUSTUP_HOME" | "RUSTUP_TOOLCHAIN")
            || text.starts_with("CARGO_REGISTR")
            || text.starts_with("CARGO_SOURCE")
            || text.starts_with("CARGO_HTTP")
            || text.starts_with("CARGO_NET")
            || (text.starts_with("CARGO_TARGET_") && text.ends_with("_LINKER"));
        if own && !keep {
            cargo.env_remove(&name);
        }
    }
    // ring's build script watches `OUT_DIR`: with ours, `gpun-ssh` would be built again for each profile.
    cargo.env("RUSTFLAGS", flags).env("CARGO_INCREMENTAL", "0").env_remove("OUT_DIR");
    let status = cargo.status().map_err(|e| format!("{cargo:?}: {e}"))?;
    if !status.success() {
        return Err(format!("{cargo:?}: {status}"));
    }
    let built = shared.join(&target).join(profile_folder).join(file);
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
