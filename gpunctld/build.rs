//! Exports Lua's functions from the program, so that a site's `job_submit.lua` can load modules that are written in C.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg-bins=-Wl,--export-dynamic-symbol=lua*");
}
