//! Runs Debian's `docker-registry` on a loopback port. Images are written directly into its storage folder.

use std::{
    fs,
    net::TcpStream,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::{Cluster, wait_until};

const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";

/// A running registry, which is killed on drop.
pub struct Registry {
    folder: PathBuf,
    server: Child,
}

impl Registry {
    /// The password of `alice`, the only user of a private registry.
    pub const PASSWORD: &str = "s3cret-of-alice";

    /// Starts a registry on `port` in the calling thread's network, and waits until it listens. A private registry
    /// requires a login.
    pub fn start(cluster: &Cluster, port: u16, is_private: bool) -> Self {
        let folder = cluster.work().join(format!("registry-{port}"));
        let dir = folder.display();
        let mut config = format!("version: 0.1\nhttp: {{addr: '127.0.0.1:{port}'}}\n");
        config += &format!("log: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: '{dir}'}}}}\n");
        if is_private {
            config += &format!("auth: {{htpasswd: {{realm: test, path: '{dir}/users'}}}}\n");
        }
        fs::create_dir(&folder).expect("the folder can be created");
        fs::write(folder.join("config"), config).expect("its settings");
        // This is the bcrypt hash of `PASSWORD`.
        fs::write(folder.join("users"), "alice:$2b$04$abcdefghijklmnopqrstuu.nAnwVQSlYbksAEpmghvBEUhZkyFlcy\n")
            .expect("its users");
        let mut server = Command::new("docker-registry");
        server.arg("serve").arg(folder.join("config")).stderr(Stdio::null());
        let server = server.stdout(fs::File::create(folder.join("requests")).expect("its log")).spawn();
        let registry = Self { folder, server: server.expect("docker-registry is installed by `cargo xtask setup`") };
        wait_until("the registry listens", || TcpStream::connect(("127.0.0.1", port)).ok());
        registry
    }

    /// Writes a file in the registry's storage, and creates its folders.
    fn write(&self, path: &str, bytes: &[u8]) {
        let path = self.folder.join("docker/registry/v2").join(path);
        fs::create_dir_all(path.parent().expect("a folder")).expect("the folder can be created");
        fs::write(path, bytes).expect("the registry's file");
    }

    /// Replaces the bytes of a blob.
    pub fn set_blob(&self, digest: &str, bytes: &[u8]) {
        let hex = digest.trim_start_matches("sha256:");
        self.write(&format!("blobs/sha256/{}/{hex}/data", &hex[..2]), bytes);
    }

    /// Stores a blob or a manifest in a repository, and returns its OCI descriptor.
    fn put_bytes(&self, repository: &str, media_type: &str, bytes: &[u8]) -> Value {
        let hex = hex::encode(Sha256::digest(bytes));
        let digest = format!("sha256:{hex}");
        self.set_blob(&digest, bytes);
        let list = if [MANIFEST_TYPE, INDEX_TYPE].contains(&media_type) { "_manifests/revisions" } else { "_layers" };
        self.write(&format!("repositories/{repository}/{list}/sha256/{hex}/link"), digest.as_bytes());
        json!({ "mediaType": media_type, "digest": digest, "size": bytes.len() })
    }

    fn put_json(&self, repository: &str, media_type: &str, value: Value) -> Value {
        self.put_bytes(repository, media_type, value.to_string().as_bytes())
    }

    /// Stores and tags an image that contains a shell, and `mark` in the file `/mark`. Returns the digests of its index
    /// and of its layer.
    pub fn push(&self, repository: &str, tag: &str, mark: &str) -> [String; 2] {
        let root = self.folder.join("root");
        fs::create_dir_all(root.join("bin")).expect("the folder can be created");
        fs::write(root.join("mark"), mark).expect("its files");
        fs::copy("/bin/busybox", root.join("bin/sh")).expect("busybox-static is installed by `cargo xtask setup`");
        let tar = Command::new("tar").arg("-C").arg(root).args(["-c", "bin", "mark"]).output().expect("tar").stdout;
        let layer = self.put_bytes(repository, "application/vnd.oci.image.layer.v1.tar", &tar);
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let rootfs = json!({ "type": "layers", "diff_ids": [layer["digest"]] });
        let config = json!({ "architecture": architecture, "os": "linux", "rootfs": rootfs });
        let config = self.put_json(repository, "application/vnd.oci.image.config.v1+json", config);
        let mut manifest = self.put_json(
            repository,
            MANIFEST_TYPE,
            json!({ "schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": [layer] }),
        );
        manifest["platform"] = json!({ "architecture": architecture, "os": "linux" });
        let index = self.put_json(
            repository,
            INDEX_TYPE,
            json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": [manifest] }),
        );
        let digests = [index, layer].map(|descriptor| descriptor["digest"].as_str().expect("a digest").to_owned());
        self.write(&format!("repositories/{repository}/_manifests/tags/{tag}/current/link"), digests[0].as_bytes());
        digests
    }

    /// Returns how often a blob has been requested.
    pub fn downloads(&self, digest: &str) -> usize {
        let requests = fs::read_to_string(self.folder.join("requests")).expect("its log");
        requests.lines().filter(|line| line.contains("\"GET ") && line.contains(&format!("/blobs/{digest}"))).count()
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
