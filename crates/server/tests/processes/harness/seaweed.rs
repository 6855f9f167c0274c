//! An S3 server on loopback: SeaweedFS, with one bucket and one key.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use super::{Ports, ProcessGroup, eventually, not_checked};

const KEY_ID: &str = "tests";
const SECRET: &str = "a-secret-of-the-tests";

/// Has the bucket `lake`.
pub(crate) struct Seaweed {
    _process: ProcessGroup,
    endpoint: String,
    _ports: Ports,
    _folder: TempDir,
}

impl Seaweed {
    /// `None` without the programs `weed` and `curl`.
    pub(crate) async fn start() -> Option<Self> {
        let has = |program, flag| Command::new(program).arg(flag).output().is_ok();
        if !has("weed", "version") || !has("curl", "--version") {
            not_checked("S3 needs the programs weed (SeaweedFS) and curl");
            return None;
        }
        let (folder, mut ports) = (tempfile::tempdir().expect("a folder"), Ports::new());
        let users = serde_json::json!({"identities": [{
            "name": KEY_ID,
            "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        fs::write(folder.path().join("users.json"), users.to_string()).expect("a file");
        let log = File::create(folder.path().join("log")).expect("a log");
        let mut command = Command::new("weed");
        command.current_dir(folder.path()).env_clear().env("PATH", std::env::var_os("PATH")?);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false", "-s3"]);
        command.args(["-s3.config=users.json", "-s3.port.iceberg=0", "-volume.max=100"]);
        command.args(["-master.volumeSizeLimitMB=256", "-volume.minFreeSpace=1MiB"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        let mut port = 0;
        for server in ["master", "volume", "filer", "s3"] {
            port = ports.reserve();
            command.arg(format!("-{server}.port={port}"));
            command.arg(format!("-{server}.port.grpc={}", ports.reserve()));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let (_process, endpoint) =
            (ProcessGroup::start(&mut command), format!("http://127.0.0.1:{port}"));
        let this = Self { _process, endpoint, _ports: ports, _folder: folder };
        eventually("S3 stores an object", Duration::from_secs(120), async || {
            let _ = this.curl("lake", &["-X", "PUT"]);
            this.curl("lake/ready", &["-X", "PUT", "-d", "yes"])
        })
        .await;
        Some(this)
    }

    /// With an endpoint and keys, so that no process asks another host for either.
    pub(crate) fn variables(&self) -> Vec<(&str, &str)> {
        vec![
            ("AWS_ENDPOINT_URL_S3", &self.endpoint),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("NO_PROXY", "127.0.0.1"),
        ]
    }

    /// Uploads a file to each key that the pattern stands for, such as `day/[1-9].txt`.
    pub(crate) fn upload(&self, keys: &str, file: &Path) {
        let content = format!("@{}", file.display());
        let args = ["-X", "PUT", "-H", "Content-Type: text/plain", "--data-binary", &content];
        self.curl(&format!("lake/{keys}"), &args).expect("the upload works");
    }

    pub(crate) fn get(&self, key: &str) -> Result<String, String> {
        self.curl(&format!("lake/{key}"), &[])
    }

    /// The keys of the uploads in parts that have begun and not ended, as XML.
    pub(crate) fn open_uploads(&self) -> String {
        self.curl("lake?uploads=", &[]).expect("the list of uploads")
    }

    fn curl(&self, path: &str, args: &[&str]) -> Result<String, String> {
        let mut command = Command::new("curl");
        command.args(["--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "60"]);
        command.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", &format!("{KEY_ID}:{SECRET}")]);
        command.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).args(args);
        let output = command.arg(format!("{}/{path}", self.endpoint)).output().expect("curl");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }
}
