//! Tests images that are files of enroot or Apptainer, and the refusal of files that are no images.

use std::{fs, io::Cursor, os::unix::fs::PermissionsExt};

use backhand::{FilesystemCompressor, FilesystemWriter, NodeHeader, compression::Compressor};
use gpun_e2e::{Cluster, User, small_image};

const ALICE: User = User::Guest(61001);

/// Returns a SquashFS file system with a shell, and with these files in these folders.
fn squashfs(folders: &[&str], files: &[(&str, &str)]) -> Vec<u8> {
    let header = NodeHeader::new(0o755, 0, 0, 0);
    let mut writer = FilesystemWriter::default();
    writer.set_compressor(FilesystemCompressor::new(Compressor::Gzip, None).unwrap());
    writer.set_root_mode(0o755);
    for folder in ["bin"].iter().chain(folders) {
        writer.push_dir(folder, header).unwrap();
    }
    writer.push_file(Cursor::new(fs::read("/bin/busybox").unwrap()), "bin/sh", header).unwrap();
    for (path, text) in files {
        writer.push_file(Cursor::new(text.as_bytes().to_vec()), path, header).unwrap();
    }
    let mut bytes = Cursor::new(Vec::new());
    writer.write(&mut bytes).unwrap();
    bytes.into_inner()
}

/// Returns a SIF file whose only part is this root file system.
fn sif(file_system: &[u8]) -> Vec<u8> {
    const DESCRIPTOR_AT: usize = 4096;
    const DATA_AT: usize = 8192;
    let fields: [(usize, &[u8]); 6] = [
        (0, b"#!/usr/bin/env run-singularity\n\0SIF_MAGIC\0"),
        // The number of descriptors, and their position.
        (88, &[1]),
        (96, &DESCRIPTOR_AT.to_le_bytes()),
        // A partition that is in use, its position, and that it is SquashFS and the root.
        (DESCRIPTOR_AT, &[4, 0x40, 0, 0, 1]),
        (DESCRIPTOR_AT + 17, &DATA_AT.to_le_bytes()),
        (DESCRIPTOR_AT + 201, &[1, 0, 0, 0, 2]),
    ];
    let mut file = vec![0; DATA_AT];
    for (position, bytes) in fields {
        file[position..position + bytes.len()].copy_from_slice(bytes);
    }
    file.extend_from_slice(file_system);
    file
}

fn write_for_all(cluster: &Cluster, name: &str, content: &[u8]) {
    let path = cluster.work().join(name);
    fs::write(&path, content).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).unwrap();
}

#[test]
fn squashfs_and_sif_files_run_and_other_files_are_refused() {
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "2", "--mem", "1000"], "[cluster]\ndef_mem_per_cpu = 100\n");
    let of_enroot = [
        ("etc/environment", "PATH=/bin\nMADE_BY=enroot import\n"),
        ("etc/rc", "cd \"/bin\" && unset OLDPWD || exit 1\nexec \"$@\"\n"),
    ];
    write_for_all(&cluster, "x.sqsh", &squashfs(&["etc"], &of_enroot));
    let of_apptainer = [
        (".singularity.d/env/10-docker2singularity.sh", "export MADE_BY=\"${MADE_BY:-\"apptainer\"}\"\n"),
        (".singularity.d/env/90-environment.sh", "    export MADE_BY=\"$MADE_BY $VERB\"\n"),
    ];
    write_for_all(&cluster, "x.sif", &sif(&squashfs(&[".singularity.d", ".singularity.d/env"], &of_apptainer)));
    cluster.sh(ALICE, "mkdir p");

    let rows = [
        ("--container-image=../x.sqsh", "$MADE_BY in $PWD", "enroot import in /bin\n"),
        ("--container-image=../x.sqsh --workspace=sync", "$MADE_BY", "enroot import\n"),
        ("--container-image=../x.sif", "$MADE_BY", "apptainer build\n"),
        ("--container-image=../x.sif --workspace=sync --export=ALL", "$MADE_BY", "apptainer build\n"),
    ];
    for (row, (options, printed, expected)) in rows.into_iter().enumerate() {
        let line = format!("cd p; VERB=build sbatch -Q -W -o out{row} {options} --wrap 'echo {printed}'; cat out{row}");
        assert_eq!(cluster.sh(ALICE, &line), expected, "{options}");
    }
    assert_eq!(cluster.sh(ALICE, "srun -Q --container-image=./x.sqsh sh -c 'echo $MADE_BY'"), "enroot import\n");
    cluster.sh(ALICE, "export HOME=$PWD; cd /; srun --container-image=~/x.sqsh sh -c exit");

    // A folder that is sent is read from the depot, file by file.
    let archive = small_image(&cluster);
    cluster.sh(ALICE, &format!("mkdir saved; tar -C saved -xf {archive}"));
    let line = "cd p; sbatch -Q -W -o out --workspace=sync --container-image=../saved --wrap 'echo /busy*'; cat out";
    assert_eq!(cluster.sh(ALICE, line), "/busybox-root\n");

    write_for_all(&cluster, "x.tar.xz", b"\xfd7zXZ\0");
    write_for_all(&cluster, "Dockerfile", b"FROM ubuntu\n");
    for (image, advice) in [("./x.tar.xz", "unxz"), ("./Dockerfile", "a SquashFS file (.sqsh), a SIF file")] {
        let ran = cluster.run(ALICE, "sbatch", &["--container-image", image, "--wrap", "true"]);
        assert!(ran.code == 1 && ran.err.contains(advice), "{ran:?}");
    }

    let ran = cluster.run(ALICE, "sbatch", &["-H", "--container-image=./nope.sqsh", "--wrap", "true"]);
    assert!(ran.code == 0 && ran.err.contains("nope.sqsh does not exist here"), "{ran:?}");
    let ran = cluster.run(ALICE, "srun", &["--container-image=./nope.sqsh", "true"]);
    assert!(ran.code != 0 && ran.err.contains("nope.sqsh") && !ran.err.contains("no such step"), "{ran:?}");
    let ran = cluster.run(ALICE, "srun", &["--container-image=./x.sqsh", "./Dockerfile"]);
    assert!(ran.code == 2 && ran.err.contains("--container-mounts"), "{ran:?}");
}
