//! A job with `--gres` can open its own devices and nobody else's.

use std::{fs, os::unix::fs::MetadataExt, path::Path};

use gpun_e2e::{Cluster, User, assert_safe_eq};
use nix::sys::stat::{Mode, SFlag, mknod, umask};

const TOML: &str = "[cluster]\nname = \"devices\"\nkill_wait_s = 2\n[[partition]]\nname = \"debug\"\n";
const ALICE: User = User::Guest(61001);

/// Two devices of this machine that no container has by itself. `/dev/net/tun` is not among them: runc allows it to all.
fn two_devices() -> [&'static str; 2] {
    let usual = ["/dev/fuse", "/dev/kvm", "/dev/loop-control", "/dev/vsock", "/dev/vhost-net"];
    let found: Vec<&str> = usual.into_iter().filter(|path| fs::File::open(path).is_ok()).collect();
    *found.first_chunk().unwrap_or_else(|| panic!("this machine has only {found:?} of {usual:?}"))
}

/// Says for each file whether it can be opened, else why not.
const LOOK: &str = r#"#!/bin/bash
for at in "$@"; do why=$( (exec 3< "$at") 2>&1 ) && echo yes || echo "${why##*: }"; done
"#;

#[test]
fn a_job_opens_its_own_devices_only() {
    let devices = two_devices();
    let gres = format!("gpu:t:2:{}", devices.join(","));
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "4", "--mem", "4000", "--gres", &gres], TOML);
    // A file of a device is easy to come by, such as in a shared folder: the kernel has to refuse it too.
    let before = umask(Mode::empty());
    for (name, device) in ["copy0", "copy1"].into_iter().zip(devices) {
        let number = fs::metadata(device).unwrap().rdev();
        mknod(&cluster.work().join(name), SFlag::S_IFCHR, Mode::from_bits_truncate(0o666), number).unwrap();
    }
    umask(before);
    let [first, second] = devices;
    let script = cluster.work().join("look.sh");
    fs::write(&script, LOOK).unwrap();
    let (missing, refused) = ("No such file or directory", "Operation not permitted");
    let rows: [(&str, &[&str], [&str; 4]); 3] = [
        ("none", &[], [missing, missing, refused, refused]),
        ("one", &["--gres=gpu:1"], ["yes", missing, "yes", refused]),
        ("both", &["--gres=gpu:t:2"], ["yes", "yes", "yes", "yes"]),
    ];
    for (name, asked, right) in rows {
        for user in [ALICE, User::Root] {
            let out = format!("{name}-{user:?}.out");
            let mut args = vec!["-o", &out];
            args.extend(asked);
            args.extend([script.to_str().unwrap(), first, second, "copy0", "copy1"]);
            let job = cluster.sbatch(user, &args);
            assert_eq!(cluster.wait_over(job), "COMPLETED", "{}", cluster.read(&out));
            assert_safe_eq!(cluster.read(&out).lines().collect::<Vec<_>>(), right, "{name} of {user:?}");
        }
    }

    // While one job has the first device, the next one gets the second.
    let asked = ["--gres=gpu:1", "--mem=100"];
    let holds =
        cluster.sbatch(ALICE, &[asked.as_slice(), &["--wrap", "while ! test -e go; do sleep 0.05; done"]].concat());
    cluster.wait_state(holds, "RUNNING");
    let next = cluster
        .sbatch(ALICE, &[asked.as_slice(), &["-o", "next.out", script.to_str().unwrap(), first, second]].concat());
    assert_eq!(cluster.wait_over(next), "COMPLETED");
    assert_safe_eq!(cluster.read("next.out").lines().collect::<Vec<_>>(), [missing, "yes"]);
    cluster.touch("go");
    assert_eq!(cluster.wait_over(holds), "COMPLETED");
    cluster.wait_clean();
}

#[test]
fn what_is_no_device_is_refused_before_it_is_written_down() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let up = |gres: &str| {
        let dir = dir.path().join("c");
        let ran = std::process::Command::new(gpun_e2e::program("gpun"))
            .args(["up", "--dir", dir.to_str().unwrap(), "--nodes", "1", "--gres", gres])
            .output()
            .unwrap();
        assert!(!ran.status.success(), "{ran:?}");
        assert!(!Path::new(&dir).exists(), "{gres} left a cluster behind");
        String::from_utf8_lossy(&ran.stderr).into_owned()
    };
    for (gres, words) in [
        ("gpu:t:1:/dev/no-such-device", "cannot use /dev/no-such-device: No such file or directory"),
        ("gpu:t:1:/etc/passwd", "/etc/passwd is not a device file"),
        ("gpu:t:3:/dev/null,/dev/zero", "counts 3 but names 2 device files"),
    ] {
        let error = up(gres);
        assert!(error.contains(words), "{gres}: {error}");
    }
}

#[test]
fn a_node_whose_device_is_gone_does_not_come_up() {
    let device = Path::new("/dev").join(format!("gpun-test-{}", rand::random::<u32>()));
    let number = fs::metadata("/dev/full").unwrap().rdev();
    mknod(&device, SFlag::S_IFCHR, Mode::S_IRUSR, number).unwrap();
    let gres = format!("gpu:t:1:{}", device.display());
    let cluster = Cluster::up(&["--nodes", "1", "--cpus", "1", "--mem", "500", "--gres", &gres], TOML);
    fs::remove_file(&device).unwrap();
    let dir = cluster.dir().to_str().unwrap();
    let down = cluster.run(User::Root, "gpun", &["down", "--dir", dir]);
    assert_eq!(down.code, 0, "{down:?}");
    let up = cluster.run(User::Root, "gpun", &["up", "--dir", dir]);
    let words = format!("gpu: cannot use the device file {}: No such file", device.display());
    assert!(up.code != 0 && up.err.contains(&words), "{up:?}");
}
