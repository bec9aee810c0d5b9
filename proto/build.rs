//! Compiles the schema without protoc.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(
        [
            "as_user",
            "audit",
            "controller",
            "depot",
            "desk",
            "gate",
            "lists",
            "members",
            "node",
            "owner",
            "queue",
            "step",
            "web",
        ]
        .map(|name| format!("proto/gpunion/v1/{name}.proto")),
        ["proto"],
    )?;
    let services = files.file.iter().flat_map(|file| &file.service);
    let services = services
        .filter(|service| matches!(service.name(), "Audit" | "Controller" | "Desks" | "Members" | "Queue" | "Web"));
    let calls: Vec<&str> = services.flat_map(|service| &service.method).map(|method| method.name()).collect();
    std::fs::write(format!("{}/controller_calls.rs", std::env::var("OUT_DIR")?), format!("&{calls:?}"))?;
    // The launch message is boxed because it is far larger than the other messages of a step.
    tonic_prost_build::configure().boxed(".gpunion.v1.ToStep.message.launch").compile_fds(files)?;
    Ok(())
}
