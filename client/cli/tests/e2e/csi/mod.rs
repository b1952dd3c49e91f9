//! `cairn csi`, called as Kubernetes and Nomad call it.

mod controller;
mod kills;
mod node;
mod requests;
mod specification;
mod trash;

use std::ops::Deref;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use cairn_csi::capability::Mode;
use cairn_csi::v1::VolumeCapability;
use cairn_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use cairn_testkit::dev::{Dev, DevOptions};
use cairn_testkit::process::Guarded;
use cairn_testkit::wait::wait_until;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::support::cluster::{WHOLE_BOUND, ends};
use crate::support::{cairn, start_with};

/// A connection to a plugin. Its calls block.
pub(crate) struct Client {
    channel: Channel,
    runtime: tokio::runtime::Runtime,
    /// The deadline that its calls name.
    pub(crate) timeout: Duration,
}

impl Client {
    pub(crate) fn connect(socket: &Path) -> Client {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).unwrap();
        let channel = runtime.block_on(async { endpoint.connect_lazy() });
        Client {
            channel,
            runtime,
            timeout: Duration::from_secs(120),
        }
    }

    /// Makes the call `SERVICE/METHOD`.
    pub(crate) fn call<Req, Res>(&self, name: &str, request: Req) -> Result<Res, Status>
    where
        Req: prost::Message + 'static,
        Res: prost::Message + Default + 'static,
    {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        let mut request = Request::new(request);
        request.set_timeout(self.timeout);
        self.runtime.block_on(async {
            grpc.ready()
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?;
            let path = format!("/csi.v1.{name}").parse().unwrap();
            let codec = tonic_prost::ProstCodec::<Req, Res>::default();
            Ok(grpc.unary(request, path, codec).await?.into_inner())
        })
    }
}

/// A running `cairn csi`. Its socket and its log are in the directory that it was started with.
pub(crate) struct Plugin {
    dir: PathBuf,
    args: Vec<String>,
    process: Guarded,
    client: Client,
}

impl Plugin {
    pub(crate) fn start(dir: &Path, args: &[&str]) -> Plugin {
        let socket = dir.join("csi.sock");
        let log = dir.join("csi.log");
        let mut command = Command::new(cairn());
        command
            .args(["csi", "--endpoint", &format!("unix://{}", socket.display())])
            .args(args);
        command.stderr(std::fs::File::options().create(true).append(true).open(&log).unwrap());
        let process = Guarded::new(command.spawn().unwrap());
        let serves = wait_until(WHOLE_BOUND, || UnixStream::connect(&socket).is_ok());
        assert!(serves, "{}", std::fs::read_to_string(log).unwrap());
        Plugin {
            dir: dir.into(),
            args: args.iter().map(|it| it.to_string()).collect(),
            process,
            client: Client::connect(&socket),
        }
    }

    /// A controller with a new credential of role `provisioner`. `limits` are further flags of `access create`.
    fn controller(dev: &Dev, name: &str, limits: &[&str], args: &[&str]) -> Plugin {
        let dir = dev.path().join(name);
        std::fs::create_dir(&dir).unwrap();
        let file = dir.join("credential").display().to_string();
        ends(
            dev,
            0,
            &[&["access create", name, "--role provisioner --out", &file], limits]
                .concat()
                .join(" "),
        );
        Plugin::start(&dir, &[&["--controller", "--credential", &file], args].concat())
    }

    pub(crate) fn kill(&mut self) {
        self.process.child().kill().unwrap();
        self.process.child().wait().unwrap();
    }

    pub(crate) fn restart(&mut self) {
        self.kill();
        *self = Plugin::start(&self.dir, &Vec::from_iter(self.args.iter().map(String::as_str)));
    }
}

impl Deref for Plugin {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

/// A cluster with one metadata server, and the volume `demo`.
fn small_cluster() -> Dev {
    start_with(DevOptions::new(cairn()).volumes(&["demo:1M"]).args(&["--metas", "1"]))
}

pub(crate) fn mount(file_system: &str, mode: Mode) -> VolumeCapability {
    let mount = MountVolume {
        fs_type: file_system.into(),
        ..Default::default()
    };
    VolumeCapability {
        access_type: Some(AccessType::Mount(mount)),
        ..block(mode)
    }
}

pub(crate) fn block(mode: Mode) -> VolumeCapability {
    VolumeCapability {
        access_type: Some(AccessType::Block(BlockVolume {})),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}
