//! Keeps a job that brings an environment of programs on machines of that environment's architecture.

use std::{fs::File, io::Read, path::Path};

use gpun_proto::core::spec::JobSpec;

use super::data::kind_of;

/// The values of an ELF header's `e_machine`, and what `uname -m` calls them.
const MACHINES: [(u16, &str); 2] = [(62, "x86_64"), (183, "aarch64")];

/// Leaves the job's pinned image only the architecture of its environment, if it has both. Placement then follows.
pub(super) fn restrict_image(spec: &mut JobSpec) -> Result<(), String> {
    let Some((workspace, image)) = spec.workspace.as_ref().zip(spec.image.as_mut()) else { return Ok(()) };
    let selected =
        workspace.folders.iter().map(|folder| &folder.path).filter(|path| kind_of(Path::new(path)).is_some());
    let Some(path) = workspace.environment.iter().map(|active| &active.path).chain(selected).next() else {
        return Ok(());
    };
    let needed = of_program(&Path::new(path).join("bin/python")).unwrap_or(std::env::consts::ARCH);
    if !image.architectures.is_empty() && !image.architectures.iter().any(|offered| offered == needed) {
        return Err(format!(
            "the environment {path} is made for {needed}, but this cluster can run the job's image only on {}; make \
             the environment on such a machine, or choose another image",
            image.architectures.join(" or ")
        ));
    }
    image.architectures = vec![needed.to_owned()];
    Ok(())
}

fn of_program(path: &Path) -> Option<&'static str> {
    let mut header = [0; 20];
    File::open(path).ok()?.read_exact(&mut header).ok()?;
    let [0x7f, b'E', b'L', b'F', .., low, high] = header else { return None };
    MACHINES.into_iter().find(|(machine, _)| machine.to_le_bytes() == [low, high]).map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use std::{env::consts::ARCH, fs};

    use gpun_proto::core::{
        Digest,
        depot::{PinnedImage, Workspace},
        project::{EnvironmentKind, ProgramEnvironment},
    };

    use super::*;

    #[test]
    fn the_environments_python_decides_where_the_image_runs() {
        let arm = [&b"\x7fELF"[..], &[0; 14], &[183, 0]].concat();
        let own = fs::read("/bin/sh").unwrap();
        // Each row is the environment's Python, the image's architectures, and what is left of them.
        let rows: [(&[u8], &[&str], Option<&str>); 5] = [
            (&arm, &["aarch64", "x86_64"], Some("aarch64")),
            (&arm, &[], Some("aarch64")),
            (&arm, &["x86_64"], None),
            (&own, &["aarch64", "x86_64"], Some(ARCH)),
            (b"#!/bin/sh\nexec python3 \"$@\"\n", &[], Some(ARCH)),
        ];
        for (python, offered, left) in rows {
            let folder = tempfile::tempdir().unwrap();
            fs::create_dir(folder.path().join("bin")).unwrap();
            fs::write(folder.path().join("bin/python"), python).unwrap();
            let path = folder.path().display().to_string();
            let environment = Some(ProgramEnvironment { path, kind: EnvironmentKind::Venv });
            let architectures = offered.iter().map(|&name| name.to_owned()).collect();
            let digest = Digest([0; 32]);
            let image = PinnedImage { digest, bytes: 1, architectures, is_sent: false, is_there: true, cuda: None };
            let mut spec = JobSpec {
                workspace: Some(Box::new(Workspace { environment, ..Workspace::default() })),
                image: Some(Box::new(image)),
                ..JobSpec::default()
            };
            let found = restrict_image(&mut spec).ok().map(|()| spec.image.unwrap().architectures.join(" "));
            assert_eq!(found.as_deref(), left, "{offered:?}");
        }
    }
}
