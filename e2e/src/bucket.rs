//! Runs an S3 service on a loopback port, with one bucket that is stored in a folder.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use s3s::auth::SimpleAuth;
use s3s::service::S3ServiceBuilder;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

const KEY: &str = "gpunion";
const SECRET: &str = "not to be known by anybody";

/// An S3 service, which stops on drop.
#[derive(Debug)]
pub struct Bucket {
    address: SocketAddr,
    folder: PathBuf,
    runtime: Option<Runtime>,
}

impl Bucket {
    /// Starts the service on a free port, with its objects in `folder`.
    pub fn serve(folder: &Path) -> Self {
        std::fs::create_dir_all(folder.join("checkpoints")).expect("the bucket's folder");
        let mut bucket = Self { address: ([127, 0, 0, 1], 0).into(), folder: folder.to_owned(), runtime: None };
        bucket.start();
        bucket
    }

    /// Starts serving. After [`Bucket::stop`], it uses the same port as before.
    pub fn start(&mut self) {
        let runtime = Runtime::new().expect("a runtime");
        let listener = runtime.block_on(TcpListener::bind(self.address)).expect("a port of this machine");
        self.address = listener.local_addr().expect("it has an address");
        let mut service = S3ServiceBuilder::new(s3s_fs::FileSystem::new(&self.folder).expect("the bucket's folder"));
        service.set_auth(SimpleAuth::from_single(KEY, SECRET));
        let service = service.build();
        runtime.spawn(async move {
            loop {
                let Ok((socket, _)) = listener.accept().await else { return };
                let service = service.clone();
                tokio::spawn(async move {
                    let server = Builder::new(TokioExecutor::new());
                    // The client may have disconnected.
                    let _ = server.serve_connection(TokioIo::new(socket), service).await;
                });
            }
        });
        self.runtime = Some(runtime);
    }

    /// Stops serving, and closes all connections.
    pub fn stop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    /// Returns the lines of `gpund.toml` that make this bucket the vault.
    pub fn toml(&self) -> String {
        format!("vault = \"s3://checkpoints/of/gpunion\"\n[vault_options]\n{}", self.options())
    }

    /// Writes the bucket's options to `options_file`, and returns the lines of `[depot]` that make it the depot's store.
    pub fn depot_toml(&self, options_file: &Path) -> String {
        std::fs::write(options_file, self.options()).expect("the file of options can be written");
        format!("store = \"s3://checkpoints/depot\"\nstore_options_file = \"{}\"\n", options_file.display())
    }

    fn options(&self) -> String {
        format!(
            "endpoint = \"http://{}\"\nallow_http = \"true\"\n\
             access_key_id = \"{KEY}\"\nsecret_access_key = \"{SECRET}\"\n",
            self.address
        )
    }
}

impl Drop for Bucket {
    fn drop(&mut self) {
        self.stop();
    }
}
