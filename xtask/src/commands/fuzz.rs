//! `cargo xtask fuzz` runs the targets of the crate `fuzz` under libFuzzer, one after the other.
//!
//! The command needs no nightly compiler: the coverage that guides the fuzzer comes from an LLVM pass, which stable
//! options can enable. It needs no sanitizer either, because the fuzzed code has no `unsafe`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use gpun_testkit::shell;

use crate::context::Context;
use crate::parts::Parts;

/// An input that takes longer than this counts as a failure.
const INPUT_LIMIT_S: u32 = 10;
const MEMORY_LIMIT_MIB: u32 = 2048;
/// Inputs may be unusually long, so that quadratic running time becomes visible.
const INPUT_MAX_BYTES: u32 = 16 << 10;
/// Compiler flags that enable the coverage pass, which records the edges taken and the values compared.
const COVERAGE_FLAGS: &[&str] = &[
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
];

#[derive(Args)]
pub struct Options {
    /// Only this target; all without it
    pub target: Option<String>,
    /// Seconds for each target
    #[arg(long, default_value_t = 60)]
    pub seconds: u32,
}

pub fn run(context: &Context, options: &Options) -> Result<()> {
    let mut parts = Parts::default();
    run_targets(context, options, &mut parts)?;
    parts.finish()
}

/// Builds the fuzzer and runs each target as a part of its own.
pub(crate) fn run_targets(context: &Context, options: &Options, parts: &mut Parts) -> Result<()> {
    let all = target_names(&context.root.join("fuzz/corpus"))?;
    let chosen: Vec<&String> =
        all.iter().filter(|name| options.target.as_ref().is_none_or(|want| want == *name)).collect();
    if chosen.is_empty() {
        bail!("there is no such target; there are: {}", all.join(" "));
    }
    let fuzz_dir = context.target.join("fuzz");
    let program = build(context, &fuzz_dir)?;
    for name in chosen {
        parts.run(&format!("fuzz {name}"), || run_target(context, &program, &fuzz_dir, name, options.seconds));
    }
    Ok(())
}

/// Returns the sorted names of the targets. They are read from the seed folders, and a test ensures that each target
/// has one.
fn target_names(corpus: &Path) -> Result<Vec<String>> {
    let listed = fs::read_dir(corpus).with_context(|| format!("cannot read {}", corpus.display()))?;
    let mut names = Vec::new();
    for entry in listed {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

/// Builds the fuzzer and returns its path.
///
/// The build has its own target folder, because its compiler flags differ. Naming the platform keeps those flags away
/// from build scripts and procedural macros.
fn build(context: &Context, fuzz_dir: &Path) -> Result<PathBuf> {
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let mut command = context.cargo();
    command.args(["build", "--profile", "fuzz", "--package", "gpun-fuzz", "--features", "libfuzzer"]);
    command.args(["--bin", "gpun-fuzz", "--target", &platform]).args(context.locked());
    command.env("CARGO_TARGET_DIR", fuzz_dir).env("RUSTFLAGS", COVERAGE_FLAGS.join(" "));
    shell::run(&mut command)?;
    Ok(fuzz_dir.join(platform).join("fuzz/gpun-fuzz"))
}

/// Fuzzes one target. The corpus that the fuzzer grows stays in `fuzz_dir`, so a later run continues from it.
fn run_target(context: &Context, program: &Path, fuzz_dir: &Path, name: &str, seconds: u32) -> Result<()> {
    let learned = fuzz_dir.join("corpus").join(name);
    let found = fuzz_dir.join("found").join(name);
    for folder in [&learned, &found] {
        fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
    }
    let mut command = Command::new(program);
    command.current_dir(&context.root).env("GPUN_FUZZ_TARGET", name);
    command.args([
        format!("-max_total_time={seconds}"),
        format!("-timeout={INPUT_LIMIT_S}"),
        format!("-rss_limit_mb={MEMORY_LIMIT_MIB}"),
        format!("-max_len={INPUT_MAX_BYTES}"),
        format!("-artifact_prefix={}/", found.display()),
        "-print_final_stats=1".to_owned(),
        "-verbosity=0".to_owned(),
    ]);
    // libFuzzer writes new inputs into the first folder, so the seeds in the clone stay unchanged.
    command.arg(&learned).arg(context.root.join("fuzz/corpus").join(name));
    shell::run(&mut command).with_context(|| {
        format!("the failing input is in {}: put it into fuzz/corpus/{name} once it is understood", found.display())
    })
}
