//! Links `gpun` so that it starts quickly: scripts start it thousands of times.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|features| features.contains("crt-static")) {
        return;
    }
    // At a fixed address its tables need no relocation.
    println!("cargo::rustc-link-arg-bins=-no-pie");
    // With the unwinder inside, libgcc_s is not loaded.
    println!("cargo::rustc-link-lib=static:-bundle,+whole-archive=gcc_eh");
}
