//! Follows three of the manual's guides on three machines. `desks.rs` and `cargo xtask survive notebook` follow the others.

use std::{fs, path::Path};

use gpun_e2e::{
    Cluster, User,
    gpus::{build_hardware, gpu},
    guide::{CLONE, GuideMachines, LOAD_DRIVER, matches},
    program,
};

/// The processors of the labs' machines in the pilot. Each has a capability that the other lacks.
const UNLIKE_PROCESSORS: [(&str, &str); 2] = [
    ("lab1", "model name : AMD Ryzen 9 5950X\nflags : avx avx2 clzero sse4a\n"),
    ("lab2", "model name : Intel Xeon Platinum 8480+\nflags : avx avx2 avx512f\n"),
];

fn prepare_machines(hardware: &Path) -> GuideMachines {
    let pilot = GuideMachines::new(&["head", "lab1", "lab2"], LOAD_DRIVER);
    let folders = &pilot.folders;
    folders.sh(User::Root, &format!("'{CLONE}/e2e/guides/prepare' '{CLONE}' {:?} {hardware:?}", program(".")));
    let image = folders.build_image("system", "{}", &["cp -R ../../image/. .".to_owned()]);
    fs::copy(image, folders.work().join("head/home/system.tar")).unwrap();
    pilot
}

#[test]
fn the_guides_lead_from_three_machines_to_a_result() {
    let hardware = build_hardware(&[("lab1", "", gpu("A100", 128, 0, 1)), ("lab2", "", gpu("A100", 128, 1, 1))]);
    let mut pilot = prepare_machines(hardware.path());
    let page = |guide: &str| fs::read_to_string(format!("{CLONE}/docs/guides/{guide}.md")).unwrap();
    for (lab, cpuinfo) in UNLIKE_PROCESSORS {
        fs::write(pilot.folders.work().join(lab).join("cpuinfo"), cpuinfo).unwrap();
    }
    let mut different = pilot.follow(&page("pilot"));

    // The other guides show moves between equal machines.
    for (lab, _) in UNLIKE_PROCESSORS {
        fs::remove_file(pilot.folders.work().join(lab).join("cpuinfo")).unwrap();
        pilot.run(lab, "root", "gpun down --keep-jobs; gpun up");
    }
    for guide in ["run-your-project", "lend-your-machine"] {
        different.extend(pilot.follow(&page(guide)));
    }
    assert!(different.is_empty(), "these commands print something else than the guides show: {different:#?}");
}

#[test]
fn only_numbers_blanks_and_what_is_left_out_may_differ() {
    for (printed, is_match) in [
        ("job  17 [a] ends\n", true),
        ("job 1 [a] waits, and\nends", true),
        ("job 1 a ends", false),
        ("job [a] ends", false),
        ("job 1 [a] ends\nwarning", false),
    ] {
        assert_eq!(matches("job 1 [a] ... ends\n", printed), is_match, "{printed}");
    }
}

#[test]
fn a_cluster_starts_with_each_example_of_settings() {
    for name in ["campus", "course"] {
        let settings = fs::read_to_string(format!("{CLONE}/examples/settings/{name}.toml")).unwrap();
        assert!(!settings.contains("[cluster]\nname"), "a running cluster would refuse the name of {name}");
        let partitions = Cluster::up(&[], &settings).sh(User::Root, "scontrol -a -o show partition");
        assert_eq!(partitions.lines().count(), settings.matches("\n[[partition]]").count(), "{name}");
    }
}
