//! Runs jobs in images that the tests build themselves, as OCI layouts and as the archives of `docker save`.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use gpun_node::phase::ExitKind;
use gpun_node::shimlink::Target;
use gpund::container::image::collect::collect;
use gpund::launch::spec::{ImageRoot, LaunchSpec, Mount, Root};
use gpund::sys::budget::Budget;
use gpund::sys::layer::{copy_layer, unpack};
use gpund::sys::text::to_hex;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::EntryType::{self, Directory, Link, Regular, Symlink};

use crate::common::{TestNode, bind_mount, file_names, reason_of, wait_until};

/// The path and the content of each file of an image.
type ImageFiles = Vec<(String, Vec<u8>)>;

/// The name, the kind and the link target of an empty member of a tar archive.
type TarMember<'a> = (&'a str, EntryType, &'a str);

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", to_hex(&Sha256::digest(bytes)))
}

/// Appends a member to a tar archive. Any name is allowed, even one that an ordinary tool refuses to write.
fn append_member(tar: &mut Vec<u8>, name: &str, kind: EntryType, link: &str, content: &[u8], mode: u32) {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(content.len() as u64);
    header.set_mode(mode);
    header.set_mtime(1_000_000_000);
    header.set_uid(0);
    header.set_gid(0);
    header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
    header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
    header.set_cksum();
    tar.extend_from_slice(header.as_bytes());
    tar.extend_from_slice(content);
    tar.resize(tar.len().next_multiple_of(512), 0);
}

/// Appends the two empty blocks that end a tar archive.
fn finish_tar(mut tar: Vec<u8>) -> Vec<u8> {
    tar.resize(tar.len() + 1024, 0);
    tar
}

/// Returns a layer whose members are empty and all have the same `mode`.
fn layer_with(members: &[TarMember<'_>], mode: u32) -> Vec<u8> {
    let mut tar = Vec::new();
    for &(name, kind, link) in members {
        append_member(&mut tar, name, kind, link, b"", mode);
    }
    finish_tar(tar)
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// Returns two layers. The lower one has BusyBox and some files. The upper one hides a file and a folder, and replaces
/// a file and the content of a folder.
fn busybox_layers() -> [Vec<u8>; 2] {
    let busybox = fs::read("/bin/busybox").expect("/bin/busybox is missing: apt-get install busybox-static");
    let mut low = Vec::new();
    append_member(&mut low, "./", Directory, "", b"", 0o755);
    for dir in ["bin", "etc", "work", "gone_dir", "opaque"] {
        append_member(&mut low, &format!("{dir}/"), Directory, "", b"", 0o755);
    }
    append_member(&mut low, "bin/busybox", Regular, "", &busybox, 0o755);
    append_member(&mut low, "bin/sh", Symlink, "busybox", b"", 0o777);
    append_member(&mut low, "bin/ls", Link, "bin/busybox", b"", 0o755);
    append_member(&mut low, "etc/passwd", Regular, "", b"root:x:0:0::/:/bin/sh\n", 0o644);
    append_member(&mut low, "etc/issue", Regular, "", b"low\n", 0o644);
    append_member(&mut low, "gone", Regular, "", b"gone\n", 0o644);
    append_member(&mut low, "gone_dir/x", Regular, "", b"gone\n", 0o644);
    append_member(&mut low, "opaque/old", Regular, "", b"old\n", 0o644);
    append_member(&mut low, "suid", Regular, "", b"", 0o4755);

    let mut high = Vec::new();
    append_member(&mut high, "etc/issue", Regular, "", b"high\n", 0o604);
    append_member(&mut high, ".wh.gone", Regular, "", b"", 0o644);
    append_member(&mut high, ".wh.gone_dir", Regular, "", b"", 0o644);
    append_member(&mut high, "opaque/", Directory, "", b"", 0o755);
    append_member(&mut high, "opaque/.wh..wh..opq", Regular, "", b"", 0o644);
    append_member(&mut high, "opaque/new", Regular, "", b"new\n", 0o644);
    [finish_tar(low), finish_tar(high)]
}

fn image_config(layers: &[Vec<u8>]) -> Vec<u8> {
    let ids: Vec<String> = layers.iter().map(|layer| digest(layer)).collect();
    let run = json!({"Env": ["PATH=/bin", "FROM=image"], "WorkingDir": "/work", "Entrypoint": ["/bin/sh", "-x"],
                     "User": "0:0"});
    json!({"architecture": "amd64", "os": "linux", "config": run, "rootfs": {"type": "layers", "diff_ids": ids}})
        .to_string()
        .into_bytes()
}

/// Returns the files of an OCI layout whose upper layers are compressed with gzip.
fn oci_layout(layers: &[Vec<u8>]) -> ImageFiles {
    compressed_oci_layout(layers, "+gzip")
}

/// Returns the files with which every OCI layout begins.
fn empty_oci_layout() -> ImageFiles {
    vec![("oci-layout".to_owned(), br#"{"imageLayoutVersion":"1.0.0"}"#.to_vec())]
}

/// Adds a blob to an OCI layout, and returns its digest.
fn add_blob(files: &mut ImageFiles, bytes: Vec<u8>) -> String {
    let name = digest(&bytes);
    files.push((format!("blobs/{}", name.replace(':', "/")), bytes));
    name
}

/// Returns the files of an OCI layout whose lowest layer is uncompressed. `suffix` ends the media type of the other
/// layers, and selects their compression.
fn compressed_oci_layout(layers: &[Vec<u8>], suffix: &str) -> ImageFiles {
    let mut files = empty_oci_layout();
    let mut descriptors = Vec::new();
    for (index, layer) in layers.iter().enumerate() {
        let kind = if index == 0 { "" } else { suffix };
        let bytes = match kind {
            "+gzip" => gzip(layer),
            "+zstd" => zstd::encode_all(&layer[..], 3).unwrap(),
            _ => layer.clone(),
        };
        let blob = add_blob(&mut files, bytes);
        descriptors.push(json!({"mediaType": format!("application/vnd.oci.image.layer.v1.tar{kind}"), "digest": blob}));
    }
    let config = add_blob(&mut files, image_config(layers));
    let manifest = json!({"config": {"digest": config}, "layers": descriptors});
    let manifest = add_blob(&mut files, manifest.to_string().into_bytes());
    let annotations = json!({"org.opencontainers.image.ref.name": "latest"});
    let index = json!({"manifests": [{"digest": manifest, "annotations": annotations}]});
    files.push(("index.json".into(), index.to_string().into_bytes()));
    files
}

/// Returns the files that `docker save` writes, which names the configuration after its digest.
fn docker_save(layers: &[Vec<u8>]) -> ImageFiles {
    let name = format!("{}.json", digest(&image_config(layers)).trim_start_matches("sha256:"));
    docker_save_with_config_name(layers, name)
}

fn docker_save_with_config_name(layers: &[Vec<u8>], name: String) -> ImageFiles {
    let config = image_config(layers);
    let names: Vec<String> = (0..layers.len()).map(|index| format!("l{index}/layer.tar")).collect();
    let manifest = json!([{"Config": name, "RepoTags": ["busy:latest"], "Layers": names}]);
    let mut files = vec![(name, config), ("manifest.json".into(), manifest.to_string().into_bytes())];
    files.extend(names.into_iter().zip(layers.iter().cloned()));
    files
}

/// Writes the files into `dir`, and returns its path.
fn write_folder(dir: &Path, files: &[(String, Vec<u8>)]) -> PathBuf {
    for (name, content) in files {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    dir.to_owned()
}

/// Writes a file, and returns its path.
fn write_file(path: PathBuf, content: &[u8]) -> PathBuf {
    fs::write(&path, content).unwrap();
    path
}

/// Returns a tar archive of the files.
fn archive(files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let mut tar = Vec::new();
    for (name, content) in files {
        append_member(&mut tar, name, Regular, "", content, 0o644);
    }
    finish_tar(tar)
}

/// Returns a request for the image at `path`, without any option.
fn image_at(path: &Path) -> ImageRoot {
    ImageRoot {
        in_depot: None,
        path: path.into(),
        tag: None,
        digest: None,
        read_only: false,
        remap_root: false,
        entrypoint: false,
        mount_home: false,
        env_override: vec![],
        work_dir: None,
    }
}

fn spec_with_image(node: &TestNode, image: ImageRoot) -> LaunchSpec {
    let mut spec = node.spec();
    spec.root = Root::Image(image);
    spec
}

/// Makes the job root's, and hands its work directory to root.
fn run_as_root(spec: &mut LaunchSpec) {
    spec.identity.uid = 0;
    spec.identity.gid = 0;
    chown(spec.work_dir.as_path(), Some(0), Some(0)).unwrap();
}

/// Returns the folder in which the node keeps unpacked layers.
fn layer_store(node: &TestNode) -> PathBuf {
    node.root.path().join("share/images/layers")
}

/// Returns the names in the layer store, except for the files that record when a layer was used.
fn names_in_store(node: &TestNode) -> Vec<String> {
    let store = layer_store(node);
    if !store.exists() {
        return Vec::new();
    }
    let mut names = file_names(&store);
    names.retain(|name| !name.ends_with(".used"));
    names
}

/// Returns a budget for unpacking that no layer of these tests exhausts.
fn ample_budget() -> Budget {
    Budget::new(1 << 30, 1000)
}

/// Prints what a job sees of the image of [`busybox_layers`].
const PROBE_SCRIPT: &str = "#!/bin/sh\npwd; busybox id -un; busybox id -u; cat /etc/issue\n\
    busybox ls -d /gone* /opaque/* 2>&1; echo $FROM $PATH; test -e /usr && echo host\nbusybox touch /tmp/x && echo tmp\n\
    busybox touch /etc/x && echo the user owns etc\nbusybox grep -c . /etc/hosts >/dev/null && echo hosts\n\
    busybox stat -c %a /suid\n";

#[test]
fn layers_may_come_twice_and_a_whiteout_hides_only_what_is_below() {
    let node = TestNode::new();
    let [low, _] = busybox_layers();
    let mut high = Vec::new();
    for name in [".wh.opaque", "opaque/new", "gone_dir/new", ".wh.gone_dir", "gone", ".wh.gone"] {
        append_member(&mut high, name, Regular, "", b"new\n", 0o644);
    }
    let empty = finish_tar(Vec::new());
    let path = write_folder(&node.root.path().join("i"), &oci_layout(&[low, empty.clone(), finish_tar(high), empty]));

    let script = "#!/bin/sh\necho /opaque/* /gone_dir/*; busybox cat /gone; busybox awk '$2 == \"/\" { print $3 }' /proc/mounts\n";
    let (_, out) = node.run(&spec_with_image(&node, image_at(&path)), script);
    assert_eq!(out, "/opaque/new /gone_dir/new\nnew\noverlay\n");
}

#[test]
fn an_image_lists_its_names_sorted_even_in_an_opaque_folder() {
    let node = TestNode::new();
    let [shell, _] = busybox_layers();
    let layer_of = |names: &str| {
        let mut tar = Vec::new();
        for name in names.split(' ') {
            append_member(&mut tar, name, Regular, "", b"", 0o644);
        }
        finish_tar(tar)
    };
    let rows = [("set/.wh.c", "a b d e f g h"), ("set/.wh..wh..opq", "b d f g h"), (".wh.set", "b d f g h")];
    for (row, (middle, expected)) in rows.into_iter().enumerate() {
        let layers = ["set/e set/a set/c", middle, "set/h set/b set/f set/d set/g"].map(layer_of);
        let layers = [std::slice::from_ref(&shell), &layers].concat();
        let path = write_folder(&node.root.path().join(row.to_string()), &docker_save(&layers));
        let script = "#!/bin/sh\necho $(busybox find /set -type f | busybox cut -c6)\n";
        assert_eq!(node.run(&spec_with_image(&node, image_at(&path)), script).1.trim(), expected, "{middle}");
    }
    let store = gpund::container::image::store(&node.root.path().join("share"));
    collect(&store, SystemTime::now() + Duration::from_secs(86_400), Duration::ZERO).unwrap();
    assert_eq!(file_names(&store.join("orders")), [] as [String; 0]);
}

#[test]
fn every_form_of_an_image_gives_the_same_job() {
    let node = TestNode::new();
    let layers = busybox_layers();
    let root = node.root.path();
    let oci = oci_layout(&layers);
    let forms = [
        write_folder(&root.join("layout"), &oci),
        write_file(root.join("oci.tar"), &archive(&oci)),
        write_file(root.join("oci.tar.gz"), &gzip(&archive(&oci))),
        write_file(root.join("saved.tar"), &archive(&docker_save(&layers))),
        write_folder(&root.join("zstd"), &compressed_oci_layout(&layers, "+zstd")),
        write_file(root.join("oci.tar.zst"), &zstd::encode_all(&archive(&oci)[..], 3).unwrap()),
        write_file(root.join("by-hand.tar"), &archive(&docker_save_with_config_name(&layers, "config.json".into()))),
    ];

    let mut first_inodes = None;
    for form in &forms {
        // The second run of each form finds everything in the store.
        for _ in 0..2 {
            let spec = spec_with_image(&node, image_at(form));
            let (exit, out) = node.run(&spec, PROBE_SCRIPT);
            assert_eq!((exit.kind, exit.code, exit.signal), (ExitKind::Exited, 0, 0), "{form:?}: {exit:?}");
            let expected = "/work\nalice\n61001\nhigh\nls: /gone*: No such file or directory\n/opaque/new\nimage /bin\n\
                            tmp\nthe user owns etc\nhosts\n4755\n";
            assert_eq!(out, expected, "{form:?}");

            let mut inodes = Vec::new();
            for name in names_in_store(&node) {
                let inode = fs::symlink_metadata(layer_store(&node).join(&name)).unwrap().ino();
                inodes.push((name, inode));
            }
            assert_eq!(inodes.len(), 2, "the store must hold two layers and nothing else: {inodes:?}");
            assert_eq!(first_inodes.get_or_insert(inodes.clone()), &inodes, "a layer was unpacked again");
        }
    }
}

#[test]
fn a_layer_stays_while_a_job_uses_it() {
    let node = TestNode::new();
    let path = write_folder(&node.root.path().join("layout"), &oci_layout(&busybox_layers()));
    let store = gpund::container::image::store(&node.root.path().join("share"));
    let later = SystemTime::now() + Duration::from_secs(86_400);
    let spec = spec_with_image(&node, image_at(&path));

    let mut job = node.launch(&spec, "#!/bin/sh\nbusybox sleep 1000\n");
    job.wait_until_running();
    assert_eq!(collect(&store, later, Duration::ZERO).unwrap().layers, [] as [String; 0]);

    job.signal(libc::SIGKILL, Target::All);
    job.wait();
    assert_eq!(collect(&store, later, Duration::ZERO).unwrap().layers.len(), 2);

    // The next job unpacks the layers again.
    let mut again = spec.clone();
    again.attempt += 1;
    let (exit, _) = node.run(&again, "#!/bin/sh\nexit 4\n");
    assert_eq!(exit.code, 4, "{exit:?}");
}

#[test]
fn the_launchs_wishes_are_honoured() {
    let node = TestNode::new();
    let path = write_folder(&node.root.path().join("layout"), &oci_layout(&busybox_layers()));

    // The job may override the image's work directory and variables.
    let mut request = image_at(&path);
    request.work_dir = Some("/etc".into());
    request.env_override = vec!["FROM".into()];
    let mut spec = spec_with_image(&node, request);
    spec.env.push("FROM=job".into());
    let (_, text) = node.run(&spec, "#!/bin/busybox sh\npwd; echo $FROM\n");
    assert_eq!(text, "/etc\njob\n");

    // The image's entrypoint runs the script on request.
    let mut request = image_at(&path);
    request.entrypoint = true;
    request.tag = Some("latest".into());
    let spec = spec_with_image(&node, request);
    let (_, text) = node.run(&spec, "echo hi\n");
    assert_eq!(text, "+ echo hi\nhi\n", "`sh -x` is the entrypoint");

    // A read-only root is read-only even for root. The home folder is mounted only on request.
    let mut request = image_at(&path);
    request.read_only = true;
    request.mount_home = true;
    let mut spec = spec_with_image(&node, request);
    run_as_root(&mut spec);
    let home = spec.identity.home.lossy();
    spec.mounts.push(Mount { read_only: true, ..bind_mount("/etc", "/mnt/etc") });
    let script = format!("#!/bin/sh\n(echo x > /etc/x) 2>/dev/null || echo ro\nls -d {home} /mnt/etc/passwd\n");
    let (exit, text) = node.run(&spec, &script);
    assert_eq!((exit.code, text), (0, format!("ro\n/mnt/etc/passwd\n{home}\n")));
    fs::write(Path::new(&home).join("of-the-host"), "").unwrap();
    let without_home = format!("#!/bin/sh\ntest -e {home}/of-the-host || echo no home\n");
    assert_eq!(node.run(&spec_with_image(&node, image_at(&path)), &without_home).1, "no home\n");

    // Files that a job writes into its root are private to that job.
    let mut spec = spec_with_image(&node, image_at(&path));
    run_as_root(&mut spec);
    let script =
        "#!/bin/sh\ntest -e /etc/mine && echo seen before\necho x > /etc/mine && busybox rm /bin/ls && echo wrote\n";
    for _ in 0..2 {
        assert_eq!(node.run(&spec, script).1, "wrote\n");
        spec.attempt += 1;
    }
}

#[test]
fn what_is_not_the_image_it_says_is_refused() {
    let node = TestNode::new();
    let good = oci_layout(&busybox_layers());

    // One bit is flipped in each blob in turn: in the layers, the configuration and the manifest.
    for (index, (name, content)) in good.iter().enumerate() {
        if !name.starts_with("blobs/") {
            continue;
        }
        let mut files = good.clone();
        files[index].1[content.len() / 2] ^= 0x01;
        let path = write_folder(&node.root.path().join(format!("bad{index}")), &files);
        let (exit, _) = node.run(&spec_with_image(&node, image_at(&path)), "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::LaunchFailed, "{exit:?}");
        let reason = exit.reason.unwrap();
        assert!(reason.contains("corrupt") && reason.contains(name.as_str()), "{reason}");
    }

    // The compressed layer, which begins with the magic number of gzip, is cut short.
    let mut files = good.clone();
    let compressed = files.iter().position(|(_, content)| content.starts_with(&[0x1f, 0x8b])).unwrap();
    files[compressed].1.truncate(100);
    let path = write_folder(&node.root.path().join("short"), &files);
    let (exit, _) = node.run(&spec_with_image(&node, image_at(&path)), "#!/bin/sh\n");
    assert!(reason_of(&exit).contains("corrupt"), "{exit:?}");
    let names = names_in_store(&node);
    assert!(!names.iter().any(|name| name.starts_with('.')), "an unfinished layer is left: {names:?}");

    // The image is intact, but the request names another one.
    let rows: [(fn(&mut ImageRoot), &str); 3] = [
        (|image| image.digest = Some(format!("sha256:{}", "0".repeat(64))), "it has the digest sha256:"),
        (|image| image.tag = Some("v9".into()), "there is no image with the tag v9"),
        (|image| image.path = "/no/such/image".into(), "No such file or directory"),
    ];
    let path = write_folder(&node.root.path().join("good"), &good);
    for (change, text) in rows {
        let mut wanted = image_at(&path);
        change(&mut wanted);
        let (exit, _) = node.run(&spec_with_image(&node, wanted), "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::LaunchFailed);
        assert!(reason_of(&exit).contains(text), "{exit:?}");
    }
}

/// Writes an image with a single layer into the folder `name`, and returns a launch in it.
fn spec_with_members(node: &TestNode, name: &str, members: &[TarMember<'_>]) -> LaunchSpec {
    let path = write_folder(&node.root.path().join(name), &oci_layout(&[layer_with(members, 0o755)]));
    spec_with_image(node, image_at(&path))
}

#[test]
fn an_image_that_cannot_run_the_script_is_not_the_nodes_fault() {
    let node = TestNode::new();

    // An image without a shell starts, and the script fails.
    let (exit, out) = node.run(&spec_with_members(&node, "bare", &[("x/", Directory, "")]), "#!/bin/sh\n");
    assert_eq!((exit.kind, exit.code), (ExitKind::Exited, 2), "{exit:?}");
    assert!(out.ends_with("bad interpreter(/bin/sh): No such file or directory\n"), "{out}");

    // An image that has a file where the container needs a folder cannot be launched.
    let rows: [(&str, &[TarMember<'_>]); 4] = [
        ("dev", &[("dev", Regular, "")]),
        ("proc", &[("proc", Regular, "")]),
        ("etc", &[("etc", Regular, "")]),
        ("run", &[(".gpun", Regular, "")]),
    ];
    for (name, members) in rows {
        let (exit, _) = node.run(&spec_with_members(&node, name, members), "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::LaunchFailed, "{name}: {exit:?}");
    }

    // Nor can one that has a link in place of a folder that the container provides.
    for name in ["dev", "proc", "sys", ".gpun"] {
        let members = [("elsewhere/", Directory, ""), (name, Symlink, "/elsewhere")];
        let (exit, _) = node.run(&spec_with_members(&node, &format!("link-{name}"), &members), "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::LaunchFailed, "{name}: {exit:?}");
        assert!(reason_of(&exit).contains("in the image is not a folder"), "{name}: {exit:?}");
    }
}

#[test]
fn a_user_cannot_use_an_image_or_a_folder_that_is_closed_to_them() {
    let node = TestNode::new();
    let closed = node.root.path().join("closed");
    fs::create_dir(&closed).unwrap();
    let tar = closed.join("image.tar");
    fs::write(&tar, archive(&oci_layout(&busybox_layers()))).unwrap();

    // An earlier job leaves the layers in the store. That must not help a user who cannot read the image itself.
    let open = spec_with_image(&node, image_at(&tar));
    let (exit, _) = node.run(&open, "#!/bin/sh\nexit 3\n");
    assert_eq!(exit.code, 3);
    fs::set_permissions(&closed, fs::Permissions::from_mode(0o700)).unwrap();
    let (exit, _) = node.run(&spec_with_image(&node, image_at(&tar)), "#!/bin/sh\n");
    assert_eq!(exit.kind, ExitKind::LaunchFailed);
    assert!(reason_of(&exit).contains("Permission denied"), "{exit:?}");

    // An open folder inside the closed one can be neither mounted nor used as the work directory.
    let inner = closed.join("inner");
    fs::create_dir(&inner).unwrap();
    fs::set_permissions(&inner, fs::Permissions::from_mode(0o777)).unwrap();
    let mut spec = node.spec();
    spec.mounts.push(bind_mount(inner.to_str().unwrap(), "/mnt/x"));
    let (exit, _) = node.run(&spec, "#!/bin/sh\n");
    assert!(reason_of(&exit).contains("Permission denied"), "{exit:?}");
    let mut spec = node.spec();
    spec.work_dir = inner.as_path().into();
    let (_, text) = node.run(&spec, "#!/bin/sh\npwd\n");
    assert!(text.ends_with("going to /tmp instead\n/tmp\n"), "the closed folder must not be mounted: {text}");
}

#[test]
fn no_layer_writes_outside_its_folder() {
    let dir = tempfile::tempdir().unwrap();
    let outside = dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("file"), "untouched").unwrap();

    let absolute = outside.to_str().unwrap();
    let hostile_layers: [&[TarMember<'_>]; 9] = [
        &[("../outside/evil", Regular, "")],
        &[("a/../../outside/evil", Regular, "")],
        &[("l", Symlink, absolute), ("l/evil", Regular, "")],
        &[("l", Symlink, "../outside"), ("l/evil", Regular, "")],
        &[("l", Symlink, absolute), ("l/.wh.file", Regular, "")],
        &[("h", Link, "../outside/file")],
        &[("l", Symlink, absolute), ("h", Link, "l/file")],
        &[(".wh...", Regular, "")],
        &[("f", Regular, ""), ("f/x", Regular, "")],
    ];
    for (row, members) in hostile_layers.into_iter().enumerate() {
        let layer = layer_with(members, 0o644);
        let into = dir.path().join(format!("into{row}"));
        fs::create_dir(&into).unwrap();
        let error = unpack(&mut layer.as_slice(), &into, &ample_budget()).unwrap_err();
        assert!(!error.to_string().is_empty());
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 1, "row {row}");
        assert_eq!(fs::metadata(outside.join("file")).unwrap().nlink(), 1, "row {row}");
    }

    // This layer is harmless. An absolute name counts from the layer's folder, and a link may point anywhere as long as
    // nothing is written through it.
    let mut tar = Vec::new();
    append_member(&mut tar, "/abs/file", Regular, "", b"x", 0o644);
    append_member(&mut tar, "link", Symlink, "/etc/shadow", b"", 0o777);
    append_member(&mut tar, "link", Regular, "", b"replaced", 0o644);
    let into = dir.path().join("good");
    fs::create_dir(&into).unwrap();
    unpack(&mut finish_tar(tar).as_slice(), &into, &ample_budget()).unwrap();
    assert_eq!(fs::read_to_string(into.join("abs/file")).unwrap(), "x");
    assert_eq!(fs::read_to_string(into.join("link")).unwrap(), "replaced");
    assert_eq!(fs::metadata(into.join("link")).unwrap().mtime(), 1_000_000_000);
}

#[test]
fn no_time_is_set_through_a_link_that_has_replaced_a_folder() {
    let dir = tempfile::tempdir().unwrap();
    let outside = dir.path().join("outside/b");
    fs::create_dir_all(&outside).unwrap();
    let time_before = fs::metadata(&outside).unwrap().mtime();
    let into = dir.path().join("layer");
    fs::create_dir(&into).unwrap();

    let layer = layer_with(&[("a/", Directory, ""), ("a/b/", Directory, ""), ("a", Symlink, "../outside")], 0o755);
    unpack(&mut layer.as_slice(), &into, &ample_budget()).unwrap();
    assert_eq!(fs::metadata(&outside).unwrap().mtime(), time_before);
}

#[test]
fn a_later_entry_replaces_a_folder_that_has_subfolders() {
    let replacements: [&[TarMember<'_>]; 3] =
        [&[("a", Regular, "")], &[("a", Symlink, "nowhere")], &[("a", Regular, ""), ("a/", Directory, "")]];
    for replacement in replacements {
        let mut members =
            vec![("kept/", Directory, ""), ("kept/file", Regular, ""), ("a/", Directory, ""), ("a/b/", Directory, "")];
        members.extend_from_slice(replacement);
        let into = tempfile::tempdir().unwrap();

        unpack(&mut layer_with(&members, 0o755).as_slice(), into.path(), &ample_budget()).unwrap();
        assert!(!into.path().join("a/b").exists(), "{replacement:?}");
        assert_eq!(fs::metadata(into.path().join("kept")).unwrap().mtime(), 1_000_000_000, "{replacement:?}");
    }
}

#[test]
fn a_copy_is_what_the_overlay_shows() {
    let dir = tempfile::tempdir().unwrap();
    let whole = dir.path().join("whole");
    fs::create_dir(&whole).unwrap();
    for (index, layer) in busybox_layers().iter().enumerate() {
        let into = dir.path().join(format!("layer{index}"));
        fs::create_dir(&into).unwrap();
        unpack(&mut layer.as_slice(), &into, &ample_budget()).unwrap();
        copy_layer(&into, &whole).unwrap();
    }

    let mut names = file_names(&whole);
    names.sort();
    assert_eq!(names, ["bin", "etc", "opaque", "suid", "work"]);
    assert_eq!(fs::read_to_string(whole.join("etc/issue")).unwrap(), "high\n");
    assert_eq!(fs::metadata(whole.join("etc/issue")).unwrap().mode() & 0o7777, 0o604);
    assert_eq!(fs::metadata(whole.join("suid")).unwrap().mode() & 0o7777, 0o4755);
    assert_eq!(fs::read_link(whole.join("bin/sh")).unwrap(), Path::new("busybox"));
    assert_eq!(file_names(&whole.join("opaque")), ["new"]);
    assert!(File::open(whole.join("bin/ls")).unwrap().metadata().unwrap().len() > 100_000);
}

/// Returns a tar archive whose only file has `times` × 64 MiB of zeros, compressed to a few KB.
fn layer_of_zeros(times: u32) -> Vec<u8> {
    const PIECE_BYTES: usize = 64 << 20;
    let mut header = tar::Header::new_gnu();
    header.set_path("zeros").unwrap();
    header.set_size(u64::from(times) * PIECE_BYTES as u64);
    header.set_mode(0o644);
    header.set_cksum();

    // Concatenated zstd frames decompress to the concatenation of their contents.
    let piece = zstd_frame(&vec![0; PIECE_BYTES]);
    [zstd_frame(header.as_bytes()), piece.repeat(usize::try_from(times).unwrap()), zstd_frame(&[0; 1024])].concat()
}

fn zstd_frame(bytes: &[u8]) -> Vec<u8> {
    zstd::encode_all(bytes, 1).unwrap()
}

/// Returns the files of an OCI layout with one layer, which is compressed with zstd already.
fn single_layer_layout(layer: &[u8]) -> ImageFiles {
    let mut files = empty_oci_layout();
    // This should be the digest of the uncompressed layer, but no test unpacks far enough for it to be compared.
    let diff_id = digest(layer);
    let rootfs = json!({"type": "layers", "diff_ids": [diff_id]});
    let config = json!({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs});
    let config = add_blob(&mut files, config.to_string().into_bytes());
    let blob = add_blob(&mut files, layer.to_vec());
    let descriptor = json!({"mediaType": "application/vnd.oci.image.layer.v1.tar+zstd", "digest": blob});
    let manifest = json!({"config": {"digest": config}, "layers": [descriptor]});
    let manifest = add_blob(&mut files, manifest.to_string().into_bytes());
    files.push(("index.json".into(), json!({"manifests": [{"digest": manifest}]}).to_string().into_bytes()));
    files
}

/// A small tmpfs on the node's folder `share`, which holds the layer store. Dropping it unmounts it.
struct SmallShare(PathBuf);

impl SmallShare {
    fn new(node: &TestNode, mib: u32) -> Self {
        let path = node.root.path().join("share");
        fs::create_dir(&path).unwrap();
        let size = format!("size={mib}m");
        let flags = MsFlags::empty();
        mount(Some("tmpfs"), &path, Some("tmpfs"), flags, Some(size.as_str())).unwrap();
        Self(path)
    }
}

impl Drop for SmallShare {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

/// Returns a layer with one file that does not compress.
fn layer_with_data(megabytes: usize, seed: &[u8]) -> Vec<u8> {
    let mut data = vec![0; megabytes * 1_000_000];
    blake3::Hasher::new().update(seed).finalize_xof().fill(&mut data);
    let mut layer = Vec::new();
    append_member(&mut layer, "data", Regular, "", &data, 0o644);
    finish_tar(layer)
}

/// Returns an archive of `docker save` whose upper layer is one file that does not compress.
fn image_with_data(megabytes: usize, seed: &[u8]) -> Vec<u8> {
    let [low, _] = busybox_layers();
    archive(&docker_save(&[low, layer_with_data(megabytes, seed)]))
}

#[test]
fn an_image_gets_no_more_than_its_share_by_trying_again() {
    let node = TestNode::new();
    let share = SmallShare::new(&node, 40);
    let layers: Vec<Vec<u8>> = (0..24).map(|seed| layer_with_data(1, &[seed])).collect();
    let path = write_folder(&node.root.path().join("large"), &docker_save(&layers));
    let mut spec = spec_with_image(&node, image_at(&path));
    for _ in 0..3 {
        let (exit, _) = node.run(&spec, "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::Shortage, "{exit:?}");
        let disk = nix::sys::statvfs::statvfs(&share.0).unwrap();
        assert!(disk.blocks_free() >= disk.blocks() / 2, "the image has more than half of the disk");
        spec.attempt += 1;
    }
}

#[test]
fn an_image_needs_little_more_disk_than_its_size_and_unused_layers_make_room() {
    let node = TestNode::new();
    let _share = SmallShare::new(&node, 60);
    let spec_with = |name: &str, content: &[u8]| {
        let mut spec = spec_with_image(&node, image_at(&write_file(node.root.path().join(name), content)));
        spec.limits.image_percent = Some(90);
        spec
    };
    let script = "#!/bin/sh\nbusybox stat -c %s /data\n";
    let first = spec_with("first.tar", &image_with_data(34, b"first"));
    let mut job = node.launch(&first, "#!/bin/sh\nbusybox sleep 1000\n");
    job.wait_until_running();

    // The layers of a running job stay, so the second image has to wait or to go elsewhere.
    let mut second = spec_with("second.tar.zst", &zstd_frame(&image_with_data(34, b"second")));
    let (exit, _) = node.run(&second, script);
    assert_eq!(exit.kind, ExitKind::Shortage, "{exit:?}");
    assert!(reason_of(&exit).contains("the disk has no room for the image"), "{exit:?}");
    job.signal(libc::SIGKILL, Target::All);
    job.wait();

    // The node's decompressed copy of the archive and the layer would not fit side by side.
    second.attempt += 1;
    let (exit, out) = node.run(&second, script);
    assert_eq!(out, "34000000\n", "{exit:?}");
    assert_eq!(names_in_store(&node).len(), 2);
}

#[test]
fn a_layer_may_leave_out_folders_and_link_to_files_below_it() {
    let node = TestNode::new();
    let [shell, _] = busybox_layers();
    let high = layer_with(
        &[("tmp/x", Regular, ""), ("srv/a/x", Regular, ""), ("link", Link, "srv/file"), ("again", Link, "link")],
        0o644,
    );
    let script = "#!/bin/sh\nbusybox stat -c %a /tmp /srv /srv/a; busybox cat /link /again\n";
    // The two images share the upper layer, and each must see it on top of its own.
    for (mode, text) in [(0o1777, "one\n"), (0o711, "two\n")] {
        let mut middle = Vec::new();
        append_member(&mut middle, "tmp/", Directory, "", b"", 0o1777);
        append_member(&mut middle, "srv/", Directory, "", b"", mode);
        append_member(&mut middle, "srv/a/", Directory, "", b"", mode);
        append_member(&mut middle, "srv/file", Regular, "", text.as_bytes(), 0o644);
        let layers = [shell.clone(), finish_tar(middle), high.clone()];
        let path = write_folder(&node.root.path().join(text.trim()), &docker_save(&layers));
        let (exit, out) = node.run(&spec_with_image(&node, image_at(&path)), script);
        assert_eq!(out, format!("1777\n{mode:o}\n{mode:o}\n{text}{text}"), "{exit:?}");
    }

    // A link cannot reach a file that a layer between them has removed, nor one behind a symbolic link.
    let middle = layer_with(&[(".wh.gone", Regular, ""), ("host", Symlink, "/etc")], 0o644);
    for (row, original) in ["gone", "host/passwd"].into_iter().enumerate() {
        let layers = [shell.clone(), middle.clone(), layer_with(&[("link", Link, original)], 0o644)];
        let path = write_folder(&node.root.path().join(format!("bad{row}")), &docker_save(&layers));
        let (exit, _) = node.run(&spec_with_image(&node, image_at(&path)), "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::LaunchFailed, "{exit:?}");
        assert!(reason_of(&exit).contains("the hard link names no file of the image"), "{exit:?}");
    }
}

#[test]
fn some_kb_that_unpack_to_gigabytes_are_stopped() {
    let node = TestNode::new();
    let share = SmallShare::new(&node, 128);
    let layer = layer_of_zeros(64);
    assert!(layer.len() < 1 << 20, "{}", layer.len());
    let files = single_layer_layout(&layer);
    let folder = write_folder(&node.root.path().join("bomb"), &files);
    let packed = node.root.path().join("bomb.tar.zst");
    // In the second form the bomb is not a layer, but the archive of the image itself.
    fs::write(&packed, &layer).unwrap();

    for path in [folder, packed] {
        let (exit, _) = node.run(&spec_with_image(&node, image_at(&path)), "#!/bin/sh\n");
        assert_eq!(exit.kind, ExitKind::LaunchFailed, "{exit:?}");
        let reason = exit.reason.unwrap();
        assert!(reason.contains("unpacks to more than the 6") && reason.contains("smaller image"), "{reason}");
        assert_eq!(names_in_store(&node), [] as [String; 0], "a part of the image is left");
    }
    let disk = nix::sys::statvfs::statvfs(&share.0).unwrap();
    assert!(disk.blocks() - disk.blocks_free() < 256, "the disk space was not freed");
}

#[test]
fn soak_an_image_that_is_being_unpacked_is_given_up() {
    let node = TestNode::new();
    let path = write_folder(&node.root.path().join("long"), &single_layer_layout(&layer_of_zeros(512)));
    let mut spec = spec_with_image(&node, image_at(&path));
    spec.limits.image_percent = Some(100);
    let mut job = node.launch(&spec, "#!/bin/sh\n");

    // The open file shows how far the unpacking got, even after it has been removed.
    let mut unpacked = None;
    wait_until("the layer is being unpacked", || {
        let Some(name) = names_in_store(&node).into_iter().find(|name| name.ends_with(".new")) else { return false };
        unpacked = File::open(layer_store(&node).join(name).join("0/zeros")).ok();
        unpacked.is_some()
    });

    let asked = Instant::now();
    job.kill();
    let exit = job.wait();
    println!("soak: giving up an image that is being unpacked, ms = {}", asked.elapsed().as_millis());
    assert!(unpacked.unwrap().metadata().unwrap().len() < 32 << 30, "the layer was unpacked to its end");
    assert_eq!((exit.kind, exit.signal), (ExitKind::Exited, 9), "{exit:?}");
    assert!(names_in_store(&node).iter().all(|name| name.ends_with(".lock")), "{:?}", names_in_store(&node));
    node.assert_clean(&spec);
}
