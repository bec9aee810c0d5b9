//! Installs the package's files and scripts with the real dpkg into a folder, beside a mock of Slurm's package.

use super::*;

const SLURM_FILES: [&str; 3] =
    ["usr/bin/sbatch", "usr/share/man/man1/sbatch.1.gz", "usr/share/bash-completion/completions/sbatch"];

fn clone_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

/// Packs the files in `root` into `root.deb`. `relations` are further lines of the control file.
fn pack(root: &Path, name: &str, relations: &str) {
    let control = format!("Package: {name}\nVersion: 1\nArchitecture: all\nMaintainer: a\n{relations}Description: a\n");
    write(&root.join("DEBIAN/control"), &control);
    fs::set_permissions(root.join("DEBIAN"), fs::Permissions::from_mode(0o755)).unwrap();
    shell::read(Command::new("dpkg-deb").args(["--build", "--root-owner-group", "-Znone"]).arg(root)).unwrap();
}

fn completion_of(command: &str) -> String {
    format!("_{command}() {{\n    :\n}}\n\nif :; then\n    complete -F _{command} {command}\nfi\n")
}

fn pack_gpunion(root: &Path) {
    write(&root.join(PROGRAM_DIR).join("gpun"), "gpunion");
    let slurm_names = install_manual_pages(clone_root(), root).unwrap();
    let commands = ["gpun"].into_iter().chain(slurm_names.iter().map(String::as_str));
    install_other_files(clone_root(), root, &commands.map(completion_of).collect::<String>()).unwrap();
    let control = fs::read_to_string(clone_root().join("packaging/control")).unwrap();
    assert!(!control.contains("Conflicts:") && !control.contains("Breaks:"));
    pack(root, "gpunion", "");
}

/// Packs what the released versions had of Slurm's names: they owned the paths.
fn pack_released(root: &Path) {
    write(&root.join(LIBRARY_DIR).join("gpun"), "released");
    write(&root.join("usr/share/man/man1/sbatch.1"), "released");
    fs::create_dir_all(root.join("usr/bin")).unwrap();
    symlink("../lib/gpunion/gpun", root.join("usr/bin/sbatch")).unwrap();
    pack(root, "gpunion", "Conflicts: slurm-client\n");
}

fn pack_slurm(root: &Path) {
    for file in SLURM_FILES {
        write(&root.join(file), "slurm");
    }
    pack(root, "slurm-client", "");
}

fn run_dpkg(packages: &Path, system: &Path, arguments: &str) {
    fs::create_dir_all(system.join("var/lib/dpkg")).unwrap();
    let mut dpkg = Command::new("dpkg");
    dpkg.current_dir(packages).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").arg("--root").arg(system);
    dpkg.args(["--log=/dev/null", "--force-script-chrootless", "--force-not-root", "--force-unsafe-io"]);
    shell::read(dpkg.args(arguments.split(' '))).unwrap();
}

/// Reads a file of the system, in which an absolute link starts at the system's root. A link must not dangle.
fn read_in(system: &Path, file: &str) -> Option<String> {
    let path = system.join(file);
    match fs::read_link(&path) {
        Ok(target) => Some(fs::read_to_string(system.join(target.strip_prefix("/").unwrap())).unwrap()),
        Err(_) => fs::read_to_string(path).ok(),
    }
}

#[test]
fn slurms_names_are_gpunions_only_while_slurm_is_not_installed() {
    let temp = tempfile::tempdir().unwrap();
    pack_gpunion(&temp.path().join("new"));
    pack_released(&temp.path().join("released"));
    pack_slurm(&temp.path().join("slurm"));
    // The calls of dpkg on a new system, and whose `sbatch` it has afterwards.
    let rows = [
        ("-i new.deb, -i new.deb", Some("gpunion")),
        ("-i released.deb, -i new.deb", Some("gpunion")),
        ("-i slurm.deb, -i new.deb, -i slurm.deb", Some("slurm")),
        ("-i new.deb, -i slurm.deb", Some("slurm")),
        ("-i slurm.deb, -i new.deb, -r slurm-client", Some("gpunion")),
        ("-i slurm.deb, -i new.deb, -r gpunion", Some("slurm")),
        ("-i new.deb, -r gpunion", None),
    ];
    for (number, (calls, owner)) in rows.into_iter().enumerate() {
        let system = temp.path().join(number.to_string());
        for arguments in calls.split(", ") {
            run_dpkg(temp.path(), &system, arguments);
        }
        assert_eq!(read_in(&system, "usr/bin/sbatch").as_deref(), owner, "{calls}");
        for file in ["usr/bin/srun", "usr/share/man/man1/sbatch.1"] {
            assert_eq!(read_in(&system, file).is_some(), owner == Some("gpunion"), "{calls}: {file}");
        }
        let completion = owner.map(|owner| if owner == "slurm" { owner.to_owned() } else { completion_of("sbatch") });
        assert_eq!(read_in(&system, "usr/share/bash-completion/completions/sbatch"), completion, "{calls}");
    }
}

#[test]
fn runcs_profile_is_installed_only_for_an_apparmor_that_can_read_it() {
    let temp = tempfile::tempdir().unwrap();
    pack_gpunion(&temp.path().join("new"));
    for (version, is_installed) in [("3.0", false), ("4.0", true)] {
        let system = temp.path().join(version);
        write(&system.join("etc/apparmor.d/abi").join(version), "");
        run_dpkg(temp.path(), &system, "-i new.deb");
        assert_eq!(read_in(&system, "etc/apparmor.d/gpunion-runc").is_some(), is_installed, "{version}");
        run_dpkg(temp.path(), &system, "-r gpunion");
        assert_eq!(read_in(&system, "etc/apparmor.d/gpunion-runc"), None);
    }
}

#[test]
fn an_upgrade_keeps_the_earlier_program_and_its_released_path() {
    let temp = tempfile::tempdir().unwrap();
    pack_gpunion(&temp.path().join("new"));
    pack_released(&temp.path().join("released"));
    let system = temp.path().join("system");
    fs::create_dir_all(system.join("var/lib/gpunion")).unwrap();
    for package in ["released", "new", "new"] {
        run_dpkg(temp.path(), &system, &format!("-i {package}.deb"));
    }
    for (file, text) in [
        ("var/lib/gpunion/earlier/gpun-8", "released"),
        ("var/lib/gpunion/earlier/gpun-7", "gpunion"),
        ("usr/lib/gpunion/gpun", "gpunion"),
        ("usr/bin/gpun", "gpunion"),
    ] {
        assert_eq!(fs::read_to_string(system.join(file)).unwrap(), text, "{file}");
    }
}
