//! Runs SeaweedFS, a second S3 service, with one bucket.

use std::{
    fs::{self, File},
    net::IpAddr,
    path::Path,
    process::{Child, Command},
};

use gpun_e2e::wait_until;
use gpun_testkit::garage::BUCKET;

const KEY: &str = "gpunion";
const SECRET: &str = "not-to-be-known-by-anybody";

/// The service, which stops on drop.
pub(crate) struct SeaweedFs {
    host: IpAddr,
    server: Child,
}

impl SeaweedFs {
    /// Starts the service on its usual ports, so the calling thread needs a network of its own.
    pub(crate) fn start(program: &Path, folder: &Path, host: IpAddr) -> Self {
        fs::create_dir_all(folder).unwrap();
        let identity = serde_json::json!({ "identities": [{
            "name": KEY,
            "credentials": [{ "accessKey": KEY, "secretKey": SECRET }],
            "actions": ["Admin", "Read", "List", "Write"],
        }]});
        fs::write(folder.join("s3.json"), identity.to_string()).unwrap();
        let mut server = Command::new(program);
        server.current_dir(folder).args(["server", "-dir=.", "-s3", "-s3.config=s3.json", &format!("-ip={host}")]);
        server.args(["-volume.max=100", "-master.volumeSizeLimitMB=256", "-master.telemetry=false"]);
        let service = Self { host, server: server.stderr(File::create(folder.join("log")).unwrap()).spawn().unwrap() };
        wait_until("SeaweedFS has made the bucket", || {
            let mut curl = Command::new("curl");
            curl.args([
                "--silent",
                "--fail",
                "--noproxy",
                "*",
                "--request",
                "PUT",
                "--aws-sigv4",
                "aws:amz:us-east-1:s3",
            ]);
            curl.args(["--user", &format!("{KEY}:{SECRET}"), &format!("http://{host}:8333/{BUCKET}")]);
            curl.status().unwrap().success().then_some(())
        });
        service
    }

    /// Returns the text of a file with the endpoint and the keys.
    pub(crate) fn options(&self) -> String {
        let endpoint = format!("http://{}:8333", self.host);
        format!("endpoint = '{endpoint}'\nallow_http = true\naccess_key_id = '{KEY}'\nsecret_access_key = '{SECRET}'\n")
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        self.server.kill().and_then(|()| self.server.wait()).expect("SeaweedFS stops");
    }
}
