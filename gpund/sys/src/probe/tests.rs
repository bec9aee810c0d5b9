use gpun_core::cpus::to_kernel;

use super::*;

#[test]
fn a_resource_is_read_with_its_files() {
    type Row<'a> = (&'a str, Option<(&'a str, Option<&'a str>, u32, &'a [&'a str])>);
    let rows: &[Row<'_>] = &[
        ("gpu:4", Some(("gpu", None, 4, &[]))),
        ("gpu:a100:4", Some(("gpu", Some("a100"), 4, &[]))),
        ("gpu::2", Some(("gpu", None, 2, &[]))),
        ("gpu:a100:2:/dev/nvidia[0-1]", Some(("gpu", Some("a100"), 2, &["/dev/nvidia0", "/dev/nvidia1"]))),
        ("x:y:2:/dev/a,/dev/b", Some(("x", Some("y"), 2, &["/dev/a", "/dev/b"]))),
        ("x:y:1:/dev/a[7]b", Some(("x", Some("y"), 1, &["/dev/a7b"]))),
        ("x:y:3:/dev/a[0,2-3]", Some(("x", Some("y"), 3, &["/dev/a0", "/dev/a2", "/dev/a3"]))),
        ("x:y:4:/dev/a[08-10],/dev/b/c", Some(("x", Some("y"), 4, &["/dev/a08", "/dev/a09", "/dev/a10", "/dev/b/c"]))),
        ("gpu::1:/dev/a", Some(("gpu", None, 1, &["/dev/a"]))),
        ("gpu", None),
        ("", None),
        (":4", None),
        ("gpu:a100:many", None),
        ("gpu:a b:1", None),
        ("gpu:a:3:/dev/nvidia[0-1]", None),
        ("gpu:a:1:nvidia0", None),
        ("gpu:a:2:/dev/n[1-0]", None),
        ("gpu:a:2:/dev/n[0-99999999]", None),
        ("gpu:a:2:/dev/n[0-1", None),
        ("gpu:a:2:/dev/n[0-1][0]", None),
        ("gpu:a:1:/dev/n[+1]", None),
        ("gpu:a:1:/dev/n[]", None),
        ("gpu:a:1:/home/a/n", None),
        ("gpu:a:1:/dev/../home/a/n", None),
        ("gpu:a:1:/dev/", None),
    ];
    for (text, right) in rows {
        let read = gres(text).ok();
        let shown = read.as_ref().map(|gres| {
            let files: Vec<&str> = gres.files.iter().map(String::as_str).collect();
            (gres.name.as_str(), gres.kind.as_deref(), gres.count, files)
        });
        assert_eq!(shown, right.map(|(name, kind, count, files)| (name, kind, count, files.to_vec())), "{text}");
    }
    assert!(gres("gpu:a:3:/dev/n0").unwrap_err().to_string().contains("has a count of 3 but names 1"));
}

#[test]
fn stated_cpus_have_a_shape() {
    let stated =
        |cpus, sockets, cores, threads| StatedResources { cpus, sockets, cores, threads, ..StatedResources::default() };
    let rows = [
        (stated(Some(8), None, None, None), Some((8, 8, 1, 1))),
        (stated(Some(8), None, Some(2), Some(2)), Some((8, 2, 2, 2))),
        (stated(None, Some(2), Some(4), Some(2)), Some((16, 2, 4, 2))),
        (stated(None, None, Some(4), None), Some((4, 1, 4, 1))),
        (stated(Some(8), Some(2), Some(4), Some(2)), Some((8, 2, 4, 1))),
        (stated(Some(8), Some(3), None, None), None),
        (stated(Some(8), None, Some(3), None), None),
        (stated(Some(8), None, Some(0), None), None),
    ];
    for (stated, right) in rows {
        let shape =
            stated_topology(&stated).ok().map(|(cpus, shape)| (cpus, shape.sockets, shape.cores, shape.threads));
        assert_eq!(shape, right, "{stated:?}");
    }
    for nothing in
        [stated(Some(0), None, None, None), StatedResources { memory_mib: Some(0), ..StatedResources::default() }]
    {
        assert_eq!(inventory(&nothing), Err(StatedError::Nothing));
    }
}

#[test]
fn a_missing_device_is_found_at_the_start() {
    let stated = |text| StatedResources { gres: vec![gres(text).unwrap()], ..StatedResources::default() };
    let right = inventory(&stated("x:y:1:/dev/null")).unwrap();
    assert_eq!(right.gres[0].files, ["/dev/null"]);
    for (text, words) in [
        ("x:y:2:/dev/null,/dev/none", "x: cannot use the device file /dev/none: No such file"),
        ("x:y:1:/dev/shm", "x: cannot use the device file /dev/shm: it is not a device"),
    ] {
        let error = inventory(&stated(text)).unwrap_err().to_string();
        assert!(error.starts_with(words), "{error}");
    }
}

/// Returns the CPUs of a machine with two sockets of two cores each. The threads of core N are N and N + 4.
fn eight_threads() -> Vec<CpuPlace> {
    (0..8).map(|number| CpuPlace { socket: number % 4 / 2, numa: None, core: number % 4, number }).collect()
}

#[test]
fn a_node_is_confined_to_real_cpus_if_the_machine_has_them_for_it() {
    let stated =
        |cpus, sockets, cores, threads| StatedResources { cpus, sockets, cores, threads, ..StatedResources::default() };
    let shared = StatedResources { shares_machine: true, ..stated(Some(2), None, None, None) };
    // Columns: what is stated, the reported shape, and the kernel's numbers of the node's CPUs.
    let rows: [(StatedResources, (u32, u32, u32), Option<&[u32]>); 10] = [
        (stated(None, None, None, None), (2, 2, 2), Some(&[0, 1, 2, 3, 4, 5, 6, 7])),
        (stated(Some(8), None, None, None), (2, 2, 2), Some(&[0, 1, 2, 3, 4, 5, 6, 7])),
        (stated(Some(2), None, None, None), (1, 1, 2), Some(&[0, 4])),
        (stated(Some(3), None, None, None), (3, 1, 1), Some(&[0, 1, 4])),
        (stated(None, Some(2), Some(1), Some(2)), (2, 1, 2), Some(&[0, 2, 4, 6])),
        (stated(None, Some(2), Some(2), Some(1)), (2, 2, 1), Some(&[0, 1, 2, 3])),
        (stated(Some(4), Some(2), Some(2), Some(2)), (2, 2, 1), Some(&[0, 1, 2, 3])),
        (stated(None, Some(1), Some(6), Some(1)), (1, 6, 1), Some(&[0, 1, 2, 4, 5, 6])),
        (stated(Some(9), None, None, None), (9, 1, 1), None),
        (shared, (2, 1, 1), None),
    ];
    for (stated, shape, numbers) in rows {
        let found = node_cpus(&stated, &eight_threads()).unwrap();
        assert_eq!((found.shape.sockets, found.shape.cores, found.shape.threads), shape, "{stated:?}");
        let used = found.layout.map(|layout| {
            let mut used: Vec<u32> = (0..found.count).map(|cpu| to_kernel(&layout.renumbered, cpu)).collect();
            used.sort_unstable();
            used
        });
        assert_eq!(used.as_deref(), numbers, "{stated:?}");
    }
}

#[test]
fn the_place_of_a_cpu_is_read_from_sysfs() {
    let sysfs = tempfile::tempdir().unwrap();
    // Columns: the CPU, its package, its siblings, its NUMA node's entry, and the expected socket, NUMA node and core.
    let rows = [
        (68, "1\n", "4,68\n", "node3", (1, Some(3), 4)),
        (3, "0\n", "2-3\n", "node0", (0, Some(0), 2)),
        (5, "-1\n", "", "cache", (0, None, 5)),
    ];
    for (number, package, siblings, entry, (socket, numa, core)) in rows {
        let folder = sysfs.path().join(format!("devices/system/cpu/cpu{number}"));
        fs::create_dir_all(folder.join("topology")).unwrap();
        fs::create_dir(folder.join(entry)).unwrap();
        fs::write(folder.join("topology/physical_package_id"), package).unwrap();
        fs::write(folder.join("topology/thread_siblings_list"), siblings).unwrap();
        assert_eq!(cpus::place_in(sysfs.path(), number), CpuPlace { socket, numa, core, number });
    }
    assert_eq!(cpus::place_in(sysfs.path(), 9), CpuPlace { socket: 0, numa: None, core: 9, number: 9 });
}

#[test]
fn the_kernels_files_are_read() {
    let text = "MemTotal:        8036532 kB\nMemFree:          123 kB\nMemAvailable:    2048000 kB\n";
    for (name, mib) in [("MemTotal", 7848), ("MemAvailable", 2000), ("Mem", 0), ("Swap", 0)] {
        assert_eq!(meminfo(text, name), mib, "{name}");
    }
    for (text, load) in
        [("0.07 1.2 3 1/2 3\n", Some(7)), ("12.5 0 0", Some(1250)), ("3.456 0", Some(345)), ("x", None), ("", None)]
    {
        assert_eq!(load_hundredths(text), load, "{text}");
    }
    assert_eq!(boot_time_s("cpu 1 2\nbtime 1764563000\nprocesses 5\n"), 1_764_563_000);
}

#[test]
fn this_machine_has_something() {
    let found = inventory(&StatedResources::default()).unwrap();
    assert!(
        !found.stated
            && found.cpus > 0
            && found.memory.0 > 0
            && found.boot_time.0 > 0
            && found.boot_time <= found.daemon_start
    );
    assert_eq!(found.sockets * found.cores_per_socket * found.threads_per_core, found.cpus);
    assert!(found.os.starts_with("Linux ") && !found.arch.is_empty() && !found.host_name.is_empty());
    let stated =
        inventory(&StatedResources { cpus: Some(64), memory_mib: Some(64_000), ..StatedResources::default() }).unwrap();
    assert_eq!((stated.cpus, stated.memory.0, stated.stated), (64, 64_000, true));
    assert!(
        !inventory(&StatedResources { memory_mib: Some(5), ..StatedResources::default() }).unwrap().stated,
        "its CPUs are real"
    );
    assert!(health().memory_unused_mib > 0);
}

#[test]
fn the_runnable_threads_are_those_of_this_moment() {
    assert_eq!(runnable_threads("8.44 13.96 19.20 5/653 22834\n"), Some(5));
    assert_eq!(runnable_threads(""), None);
}
