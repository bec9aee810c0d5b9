//! Runs Garage, a real S3 service, with one node and one bucket.

use std::{
    fs::{self, File},
    net::{IpAddr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    process::{Child, Command},
};

use anyhow::{Context as _, Result, ensure};

use crate::{shell, wait::wait_until};

/// The folder below the target folder into which `cargo xtask setup` installs it.
pub const FOLDER: &str = "garage";

pub const BUCKET: &str = "depot";

const KEY: &str = "GK0123456789abcdef01234567";

/// The service, which stops on drop.
#[derive(Debug)]
pub struct Garage {
    program: PathBuf,
    folder: PathBuf,
    address: SocketAddr,
    server: Child,
}

fn secret() -> String {
    "5e".repeat(32)
}

fn free_address(host: IpAddr) -> Result<SocketAddr> {
    Ok(TcpListener::bind((host, 0))?.local_addr()?)
}

impl Garage {
    /// Starts the service on this address of the calling thread's network, with its objects in `folder`. Returns `None`
    /// if it is not installed.
    pub fn start(folder: &Path, host: IpAddr) -> Result<Option<Self>> {
        let own_path = std::env::current_exe()?;
        let mut programs = own_path.ancestors().map(|above| above.join(FOLDER).join("bin/garage"));
        let Some(program) = programs.find(|program| program.is_file()) else { return Ok(None) };
        let (address, rpc_address) = (free_address(host)?, free_address(host)?);
        let settings = format!(
            "metadata_dir = '{0}/meta'\ndata_dir = '{0}/data'\ndb_engine = 'sqlite'\nreplication_factor = 1\n\
             compression_level = 'none'\nrpc_bind_addr = '{rpc_address}'\nrpc_public_addr = '{rpc_address}'\n\
             rpc_secret = '{1}'\n[s3_api]\ns3_region = 'garage'\napi_bind_addr = '{address}'\n",
            folder.display(),
            secret()
        );
        fs::create_dir_all(folder)?;
        fs::write(folder.join("garage.toml"), settings)?;
        let mut server = command(&program, folder);
        let server =
            server.arg("server").stderr(File::create(folder.join("log"))?).spawn().context("cannot start garage")?;
        let mut garage = Self { program, folder: folder.to_owned(), address, server };
        garage.create_bucket()?;
        Ok(Some(garage))
    }

    fn create_bucket(&mut self) -> Result<()> {
        let node = wait_until("garage answers", || {
            ensure!(
                self.server.try_wait()?.is_none(),
                "garage has ended: {}",
                fs::read_to_string(self.folder.join("log"))?
            );
            Ok(self.run("status").and_then(|_| self.run("node id -q")).ok())
        })?;
        self.run(&format!("layout assign -z campus -c 100G {}", node.split('@').next().unwrap_or_default()))?;
        self.run("layout apply --version 1")?;
        self.run(&format!("key import --yes {KEY} {}", secret()))?;
        self.run(&format!("bucket create {BUCKET}"))?;
        self.run(&format!("bucket allow --read --write {BUCKET} --key {KEY}")).map(drop)
    }

    fn run(&self, line: &str) -> Result<String> {
        shell::output(command(&self.program, &self.folder).args(line.split(' ')))
    }

    /// Returns the text of a file with the endpoint and the keys.
    pub fn options(&self) -> String {
        format!(
            "endpoint = 'http://{}'\nallow_http = true\nregion = 'garage'\naccess_key_id = '{KEY}'\n\
             secret_access_key = '{}'\n",
            self.address,
            secret()
        )
    }
}

fn command(program: &Path, folder: &Path) -> Command {
    let mut command = shell::command(program);
    command.env("RUST_LOG", "warn").arg("--config").arg(folder.join("garage.toml"));
    command
}

impl Drop for Garage {
    fn drop(&mut self) {
        if let Err(error) = self.server.kill().and_then(|()| self.server.wait()) {
            eprintln!("cannot stop garage: {error}");
        }
    }
}
