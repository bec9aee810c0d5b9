//! Times a large image from a registry on this machine to its job's first command, beside `skopeo copy`, `umoci unpack`
//! and `sync`.
//!
//! Each round has a new cluster and a new folder, so no side has any layer. Both end with the layers on the disk. The
//! image's files are pieces of this program, so they compress as libraries do. Most of its bytes are in a few large
//! files, and most of its files are small.

use std::fs;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use clap::Args;
use flate2::{Compression, write::GzEncoder};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::cluster::{MeasuredCluster, output, timed, until};
use crate::report::median;

/// The large files of a layer take this percentage of its bytes.
const LARGE_FILES_PERCENT: usize = 70;
const LARGE_FILES: usize = 3;

/// The sizes of the small files, in turn.
const SMALL_FILE_BYTES: [usize; 5] = [300, 2_000, 7_000, 20_000, 70_000];
const FILES_PER_FOLDER: usize = 20;

/// The size of the image, and how often it is fetched.
#[derive(Args)]
pub(crate) struct Options {
    /// How often each side is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// The number of layers
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    layers: u16,
    /// The size of all layers' files together
    #[arg(long, default_value_t = 2000)]
    megabytes: usize,
    /// Put the depot into a bucket of Garage, on the same disk
    #[arg(long)]
    bucket: bool,
}

/// The seconds that each of the other tools took in one round.
struct ToolTimes {
    copy: f64,
    unpack: f64,
    sync: f64,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    const INSTALL: &str = "the bench needs: apt-get install skopeo umoci docker-registry busybox-static";
    let skopeo = output(Command::new("skopeo").arg("--version")).context(INSTALL)?;
    let umoci = output(Command::new("umoci").arg("--version")).context(INSTALL)?;
    let shell = fs::read("/bin/busybox").context(INSTALL)?;
    let folder = tempfile::Builder::new().prefix("gpun-image").tempdir_in("/var/tmp")?;
    let registry = Registry::start(folder.path()).context(INSTALL)?;
    let image = format!("{}/bench:1", registry.address);

    eprintln!("building the image");
    let layout = folder.path().join("built");
    let size = write_layout(&layout, options, &shell)?;
    let source = format!("oci:{}:1", layout.display());
    output(Command::new("skopeo").args(["copy", "--dest-tls-verify=false", &source, &format!("docker://{image}")]))?;
    fs::remove_dir_all(&layout)?;

    let mut gpunion = Vec::new();
    let mut tools = Vec::new();
    for round in 0..options.rounds {
        eprintln!("round {}", round + 1);
        // Each round begins with another side, so that none is always the first.
        if round.is_multiple_of(2) {
            gpunion.push(time_gpunion(&registry.address, &image, options.bucket)?);
            tools.push(time_tools(&folder.path().join("tools"), &image)?);
        } else {
            tools.push(time_tools(&folder.path().join("tools"), &image)?);
            gpunion.push(time_gpunion(&registry.address, &image, options.bucket)?);
        }
    }

    println!(
        "An image of {} MB in {} layers and {} files, {} MB with gzip; {} cores; {}, {}.\n",
        options.megabytes,
        options.layers,
        size.files,
        size.compressed_bytes / 1_000_000,
        std::thread::available_parallelism()?,
        skopeo.trim(),
        umoci.trim()
    );
    print_table(&gpunion, &tools);
    Ok(())
}

fn print_table(gpunion: &[f64], tools: &[ToolTimes]) {
    let together: Vec<f64> = tools.iter().map(|times| times.copy + times.unpack + times.sync).collect();
    let rows: [(&str, Vec<f64>); 5] = [
        ("gpunion, from `sbatch` to the job's first command", gpunion.to_vec()),
        ("the three below together", together.clone()),
        ("`skopeo copy`", tools.iter().map(|times| times.copy).collect()),
        ("`umoci unpack`", tools.iter().map(|times| times.unpack).collect()),
        ("`sync`", tools.iter().map(|times| times.sync).collect()),
    ];
    println!("| | median, s | each round, s |\n| --- | --- | --- |");
    for (name, seconds) in rows {
        let each: Vec<String> = seconds.iter().map(|took| format!("{took:.1}")).collect();
        println!("| {name} | {:.1} | {} |", median(&seconds), each.join(", "));
    }
    let ratios: Vec<f64> = gpunion.iter().zip(&together).map(|(ours, theirs)| ours / theirs).collect();
    println!("\ngpunion takes {:.2} times as long (the median of the rounds' ratios).", median(&ratios));
}

/// Returns the seconds from the submission until the job's first command has written its output.
fn time_gpunion(registry: &str, image: &str, in_bucket: bool) -> Result<f64> {
    let settings = format!("[depot]\nregistries = [\"http://{registry}\"]\n");
    let cluster = MeasuredCluster::up_with_depot(&settings, in_bucket, &["--nodes", "1"])?;
    let folder = tempfile::Builder::new().prefix("gpun-image").tempdir_in("/var/tmp")?;
    let out = folder.path().join("out");
    let options = [format!("--container-image={image}"), format!("--output={}", out.display())];
    nix::unistd::sync();
    let begun = SystemTime::now();
    cluster.ask("sbatch", &["--wait", &options[0], &options[1], "--wrap", "echo started"])?;
    let printed = fs::read_to_string(&out)?;
    ensure!(printed == "started\n", "the job printed {printed:?}");
    Ok(fs::metadata(&out)?.modified()?.duration_since(begun)?.as_secs_f64())
}

fn time_tools(folder: &Path, image: &str) -> Result<ToolTimes> {
    fs::create_dir(folder)?;
    nix::unistd::sync();
    let times = ToolTimes {
        copy: time_line(folder, &format!("skopeo copy --src-tls-verify=false docker://{image} oci:layout:1"))?,
        unpack: time_line(folder, "umoci unpack --image layout:1 bundle")?,
        sync: time_line(folder, "sync")?,
    };
    fs::remove_dir_all(folder)?;
    Ok(times)
}

/// Runs a command in `folder`, and returns its seconds. The words of `line` are separated by spaces.
fn time_line(folder: &Path, line: &str) -> Result<f64> {
    let mut words = line.split(' ');
    let program = words.next().unwrap_or_default();
    timed(|| output(Command::new(program).args(words).current_dir(folder)).map(drop))
}

/// Debian's `docker-registry` on a free loopback port. It is killed when it is dropped.
struct Registry {
    address: String,
    server: Child,
}

impl Registry {
    fn start(folder: &Path) -> Result<Self> {
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.to_string();
        let config = folder.join("registry.yml");
        let storage = json!({ "filesystem": { "rootdirectory": folder.join("registry") } });
        fs::write(&config, format!("version: 0.1\nhttp: {{addr: '{address}'}}\nstorage: {storage}\n"))?;
        let mut command = Command::new("docker-registry");
        command.arg("serve").arg(config).stdout(Stdio::null()).stderr(Stdio::null());
        let mut registry = Self { address, server: command.spawn().context("cannot start docker-registry")? };
        until("the registry listens", || {
            ensure!(registry.server.try_wait()?.is_none(), "docker-registry has exited");
            Ok(TcpStream::connect(&registry.address).is_ok())
        })?;
        Ok(registry)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

#[derive(Default)]
struct ImageSize {
    files: usize,
    compressed_bytes: usize,
}

/// Writes the image as an OCI layout, with the tag `1`.
fn write_layout(layout: &Path, options: &Options, shell: &[u8]) -> Result<ImageSize> {
    fs::create_dir_all(layout.join("blobs/sha256"))?;
    let mut contents = Contents { program: fs::read(std::env::current_exe()?)?, position: 0 };
    let sizes = file_sizes(options.megabytes * 1_000_000 / usize::from(options.layers));
    let mut size = ImageSize::default();
    let mut layers = Vec::new();
    let mut diff_ids = Vec::new();
    for number in 0..options.layers {
        let mut tar = tar::Builder::new(Vec::new());
        if number == 0 {
            append(&mut tar, "bin", None)?;
            append(&mut tar, "bin/sh", Some(shell))?;
        }
        append(&mut tar, &format!("package{number}"), None)?;
        for (index, &bytes) in sizes.iter().enumerate() {
            let folder = format!("package{number}/module{}", index / FILES_PER_FOLDER);
            if index.is_multiple_of(FILES_PER_FOLDER) {
                append(&mut tar, &folder, None)?;
            }
            append(&mut tar, &format!("{folder}/file{index}"), Some(&contents.take(bytes)))?;
        }
        let tar = tar.into_inner()?;
        diff_ids.push(format!("sha256:{}", hex::encode(Sha256::digest(&tar))));
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&tar)?;
        let blob = encoder.finish()?;
        size.files += sizes.len();
        size.compressed_bytes += blob.len();
        layers.push(write_blob(layout, "layer.v1.tar+gzip", &blob)?);
    }
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let rootfs = json!({ "type": "layers", "diff_ids": diff_ids });
    let config = json!({ "architecture": architecture, "os": "linux", "config": {}, "rootfs": rootfs });
    let config = write_blob(layout, "config.v1+json", config.to_string().as_bytes())?;
    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({ "schemaVersion": 2, "mediaType": media_type, "config": config, "layers": layers });
    let mut manifest = write_blob(layout, "manifest.v1+json", manifest.to_string().as_bytes())?;
    manifest["annotations"] = json!({ "org.opencontainers.image.ref.name": "1" });
    fs::write(layout.join("index.json"), json!({ "schemaVersion": 2, "manifests": [manifest] }).to_string())?;
    fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    Ok(size)
}

/// Returns the sizes of the files of a layer, whose sum is `layer_bytes`.
fn file_sizes(layer_bytes: usize) -> Vec<usize> {
    let large_bytes = layer_bytes / 100 * LARGE_FILES_PERCENT / LARGE_FILES;
    let mut sizes = vec![large_bytes; LARGE_FILES];
    let mut left = layer_bytes - large_bytes * LARGE_FILES;
    while left > 0 {
        let bytes = SMALL_FILE_BYTES[sizes.len() % SMALL_FILE_BYTES.len()].min(left);
        sizes.push(bytes);
        left -= bytes;
    }
    sizes
}

/// An endless repetition of a program. It is far longer than gzip's window, so the repetition saves nothing.
struct Contents {
    program: Vec<u8>,
    position: usize,
}

impl Contents {
    fn take(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(count);
        while bytes.len() < count {
            let end = (self.position + count - bytes.len()).min(self.program.len());
            bytes.extend_from_slice(&self.program[self.position..end]);
            self.position = end % self.program.len();
        }
        bytes
    }
}

/// Appends a file, or a folder if there is no content.
fn append(tar: &mut tar::Builder<Vec<u8>>, path: &str, content: Option<&[u8]>) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_entry_type(if content.is_some() { tar::EntryType::Regular } else { tar::EntryType::Directory });
    let content = content.unwrap_or_default();
    header.set_size(content.len() as u64);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    tar.append_data(&mut header, path, content)
}

/// Stores a blob in the layout, and returns its descriptor.
fn write_blob(layout: &Path, kind: &str, bytes: &[u8]) -> Result<Value> {
    let hex = hex::encode(Sha256::digest(bytes));
    fs::write(layout.join("blobs/sha256").join(&hex), bytes)?;
    let media_type = format!("application/vnd.oci.image.{kind}");
    Ok(json!({ "mediaType": media_type, "digest": format!("sha256:{hex}"), "size": bytes.len() }))
}
