//! Fuzz targets for the parsers of untrusted input.
//!
//! Each target has a name, seeds in `corpus/NAME/`, and a function that parses bytes and asserts what must hold for the
//! result. For any input, that function must return soon and must not panic.
//!
//! `cargo xtask fuzz` runs the targets under libFuzzer. `tests/targets.rs` runs the seeds, and small variations of
//! them, in every test run.

mod config;
mod image;
mod record;
mod rest;
mod text;
mod wire;

/// A fuzz target for one parser or a few related ones.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The target's name, which is also the name of its folder in `corpus/`.
    pub name: &'static str,
    /// Parses the bytes, and panics if the parser breaks one of its guarantees.
    pub run: fn(&[u8]),
}

/// Every target, sorted by name.
pub const TARGETS: &[Target] = &[
    Target { name: "array", run: text::array },
    Target { name: "cbor", run: record::cbor },
    Target { name: "constraint", run: text::constraint },
    Target { name: "dependency", run: text::dependency },
    Target { name: "directive", run: text::directive },
    Target { name: "format", run: text::format },
    Target { name: "gres", run: text::gres },
    Target { name: "hostlist", run: text::hostlist },
    Target { name: "image_env", run: image::environment },
    Target { name: "image_format", run: image::format },
    Target { name: "jobid", run: text::jobid },
    Target { name: "layer", run: image::layer },
    Target { name: "manifest", run: image::manifest },
    Target { name: "memory", run: text::memory },
    Target { name: "moment", run: text::moment },
    Target { name: "multi_prog", run: text::multi_prog },
    Target { name: "nodefile", run: config::nodefile },
    Target { name: "pattern", run: text::pattern },
    Target { name: "quick", run: wire::quick },
    Target { name: "rest", run: rest::request },
    Target { name: "sbatch", run: text::sbatch },
    Target { name: "shim", run: record::shim },
    Target { name: "slurmconf", run: config::slurmconf },
    Target { name: "state", run: record::state },
    Target { name: "step", run: wire::step },
    Target { name: "time", run: text::time },
    Target { name: "token", run: rest::token },
    Target { name: "trace", run: config::trace },
    Target { name: "tres", run: text::tres },
    Target { name: "update", run: text::update },
];

/// Returns the target with this name.
pub fn find(name: &str) -> Option<Target> {
    TARGETS.iter().copied().find(|target| target.name == name)
}
