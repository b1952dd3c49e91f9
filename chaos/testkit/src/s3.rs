//! Runs real S3 servers for tests. Requests from this module go through `curl`, so they share no code with Cairn's S3
//! client.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::addresses::Loopback;
use crate::dev::READY_BOUND;
use crate::process::{Guarded, run};
use crate::tools;
use crate::wait::wait_until;

/// The access key of each server, in the form that Garage demands.
pub const KEY_ID: &str = "GK0123456789abcdef01234567";
/// The secret of the access key.
pub const SECRET: &str = "5ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2e75ec2";

/// The domain below which MinIO accepts a bucket in the host name. It does not resolve: use the server as HTTP proxy.
pub const DOMAIN: &str = "s3.test";

const REGION: &str = "us-east-1";

/// An S3 server on the loopback network. Dropping it deletes all its data.
#[derive(Debug)]
pub struct Server {
    process: Option<Guarded>,
    is_tls: bool,
    network: Loopback,
    dir: tempfile::TempDir,
}

impl Server {
    /// MinIO, which has versions and object lock. `None` if the test is skipped.
    pub fn minio(is_tls: bool) -> Option<Server> {
        let mut server = Server::new(("minio", "minio-server of conda-forge"), is_tls)?;
        if is_tls {
            let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=s3";
            let files = "-keyout private.key -out public.crt -addext basicConstraints=CA:FALSE";
            let host = server.address().ip();
            server.run(&format!("openssl {request} {files} -addext subjectAltName=IP:{host}"));
        }
        server.start(&format!(
            "minio server data --certs-dir . --address {}",
            server.address()
        ));
        server.wait(|| server.request("GET", "", &[]).is_ok());
        Some(server)
    }

    /// Garage, which has neither. `None` if the test is skipped.
    pub fn garage() -> Option<Server> {
        let mut server = Server::new(("garage", "garage of conda-forge"), false)?;
        let address = server.address();
        let host = server.address().ip();
        let config = format!(
            "metadata_dir = 'meta'\ndata_dir = 'data'\ndb_engine = 'sqlite'\nreplication_factor = 1\n\
             rpc_bind_addr = '{host}:3901'\nrpc_public_addr = '{host}:3901'\nrpc_secret = '{SECRET}'\n\
             [s3_api]\ns3_region = '{REGION}'\napi_bind_addr = '{address}'\n"
        );
        fs::write(server.dir().join("garage.toml"), config).expect("the configuration can be written");
        server.start("garage server");
        server.wait(|| run(&mut server.command("garage status")).status.success());
        let node = server.run("garage node id -q");
        server.run(&format!("garage layout assign -z a -c 1G {}", &node[..16]));
        server.run("garage layout apply --version 1");
        server.run(&format!("garage key import --yes {KEY_ID} {SECRET}"));
        server.run(&format!("garage key allow --create-bucket {KEY_ID}"));
        server.wait(|| server.request("GET", "", &[]).is_ok());
        Some(server)
    }

    fn new(program: (&str, &str), is_tls: bool) -> Option<Server> {
        tools::available(&[program, ("curl", "curl"), ("openssl", "openssl")]).then_some(())?;
        let dir = tempfile::tempdir().expect("a temporary directory can be made");
        let secret = dir.path().join("s3.secret");
        let text = format!("aws_access_key_id = {KEY_ID}\naws_secret_access_key = {SECRET}\n");
        let written = fs::write(&secret, text).and(fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)));
        written.expect("the secret can be written");
        Some(Server {
            process: None,
            is_tls,
            network: Loopback::lease(),
            dir,
        })
    }

    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).current_dir(self.dir()).envs([
            ("MINIO_UPDATE", "off"),
            ("MINIO_BROWSER", "off"),
            ("MINIO_DOMAIN", DOMAIN),
            ("MINIO_ROOT_USER", KEY_ID),
            ("MINIO_ROOT_PASSWORD", SECRET),
            ("GARAGE_CONFIG_FILE", "garage.toml"),
        ]);
        command
    }

    fn run(&self, line: &str) -> String {
        run(&mut self.command(line)).expect_success().out
    }

    fn start(&mut self, line: &str) {
        let log = File::create(self.dir().join("log")).expect("the log can be made");
        let child = self
            .command(line)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        self.process = Some(Guarded::new(child.expect("the server can be started")));
    }

    fn wait(&self, is_ready: impl FnMut() -> bool) {
        let log = || fs::read_to_string(self.dir().join("log")).unwrap_or_default();
        assert!(
            wait_until(READY_BOUND, is_ready),
            "the S3 server is not ready:\n{}",
            log()
        );
    }

    /// The server's directory. It has `s3.secret`, the objects under `data/`, and with TLS `public.crt`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The server's listen address.
    pub fn address(&self) -> SocketAddr {
        (self.network.host(1), 9000).into()
    }

    /// The server's URL.
    pub fn endpoint(&self) -> String {
        format!("{}://{}", if self.is_tls { "https" } else { "http" }, self.address())
    }

    /// Makes a bucket. Object lock includes versions.
    pub fn create_bucket(&self, bucket: &str, has_lock: bool) {
        let lock = format!("x-amz-bucket-object-lock-enabled: {has_lock}");
        self.request("PUT", bucket, &["-H", &lock])
            .expect("a bucket can be made");
    }

    /// The section `[stores.NAME]` for `s3://{place}`.
    pub fn section(&self, name: &str, place: &str) -> String {
        let endpoint = self.endpoint();
        let dir = self.dir().display();
        let ca = self.is_tls.then(|| format!("ca_file = '{dir}/public.crt'\n"));
        format!(
            "\n[stores.{name}]\nurl = 's3://{place}'\nendpoint = '{endpoint}'\nsecret_file = '{dir}/s3.secret'\n{}",
            ca.unwrap_or_default()
        )
    }

    /// Sends a request, and returns the response's body. `curl` signs a query as it is: sort it, and give each name its
    /// `=`.
    pub fn request(&self, method: &str, path: &str, curl_args: &[&str]) -> Result<String, String> {
        let signed = format!("--aws-sigv4 aws:amz:{REGION}:s3 -u {KEY_ID}:{SECRET}");
        let mut curl = self.command(&format!("curl -sS --insecure --fail-with-body -X {method} {signed}"));
        curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
            .args(curl_args);
        let ran = run(curl.arg(format!("{}/{path}", self.endpoint())));
        if ran.status.success() {
            Ok(ran.out)
        } else {
            Err(ran.out + &ran.err)
        }
    }

    /// Returns the texts of all elements with this tag in the response to a GET.
    pub fn texts(&self, path: &str, tag: &str) -> Vec<String> {
        let answer = self.request("GET", path, &[]).expect(path);
        let tag = format!("<{tag}>");
        let texts = answer.split(&tag).skip(1).filter_map(|rest| rest.split('<').next());
        texts.map(String::from).collect()
    }
}
