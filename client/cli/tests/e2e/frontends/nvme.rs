//! NVMe over TCP. Each guest is a remote host, which is allowed before its first connection. An eviction is a denial.

use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use cairn_api::internal::ReportExportRequest;
use cairn_client::{Credential, MetaClient};
use cairn_export::{ExportConfig, ExportServer};
use cairn_testkit::addresses;
use cairn_testkit::nvme::limits::COMMAND_TIMEOUT;
use cairn_testkit::nvme::{Command, ConnectOptions, Controller, Error, Response, Status};
use cairn_testkit::wait::{wait_for, wait_until};
use tokio::task::JoinHandle;

use super::{BLOCK, Cluster, Ending, Guest, Rights, Server, suite};
use crate::nvme::{UNKNOWN_SUBSYSTEM, nqn};
use crate::support::cluster::json;

/// A restarted export keeps its address, as a configured one does.
static ADDRESS: LazyLock<SocketAddr> = LazyLock::new(addresses::unused);

#[test]
fn nvme_frontend_passes_conformance_suite() {
    suite::<Nvme>();
}

/// A running export with its heartbeat.
struct Nvme(Option<(ExportServer, JoinHandle<()>)>);

/// Sends the heartbeats of `cairn serve export`, because only a registered export can be a path.
async fn send_heartbeats(credential: Credential, ids: Vec<Vec<u8>>) {
    let meta = MetaClient::of(&credential);
    let mut request = ReportExportRequest {
        host: "gateway".to_string(),
        listen: ADDRESS.to_string(),
        version: env!("CARGO_PKG_VERSION").to_string(),
        ids,
        first: true,
        instance_id: cairn_api::instance::of_machine(),
        ..Default::default()
    };
    loop {
        meta.report_export(request.clone()).await.unwrap();
        request.first = false;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

impl Server for Nvme {
    const TELLS_GROWTH: bool = true;
    const FENCES_AT_CONNECT: bool = true;
    /// A read-only export serves no remote host.
    const READ_ONLY_REFUSAL: &str = "the connection is lost";

    fn start(cluster: &Cluster, rights: Rights) -> Nvme {
        let config = ExportConfig {
            nvme: Some(*ADDRESS),
            ..ExportConfig::default()
        };
        let server = cluster.start_export_with(rights, config);
        let ids = server.ids().iter().map(Vec::from).collect();
        let heartbeat = cluster.runtime.spawn(send_heartbeats(cluster.credential(), ids));
        if json(&cluster.dev, &["volume", "show", "registered"])["id"].is_null() {
            cluster.cairn(&["volume", "create", "registered", "1M"]);
        }
        let host = nqn("nobody");
        let allow = [
            "volume",
            "allow",
            "registered",
            "--host",
            &host,
            "--no-secret",
            "--from",
            "192.0.2.1/32",
        ];
        let is_registered = || json(&cluster.dev, &allow)["paths"][0]["state"] == "up";
        assert!(wait_until(COMMAND_TIMEOUT, is_registered));
        Nvme(Some((server, heartbeat)))
    }

    fn connect(&mut self, cluster: &Cluster, volume: &str, id: &str) -> Result<Box<dyn Guest>, String> {
        let host = nqn(id);
        let secret = cluster.dev.path().join(format!("{volume}-{id}.secret"));
        if !secret.exists() {
            // A host that is not allowed tries to connect all the same, so that the export has to refuse it.
            let file = secret.to_str().unwrap();
            json(
                &cluster.dev,
                &["volume", "allow", volume, "--host", &host, "--secret-out", file],
            );
        }
        let shown = json(&cluster.dev, &["volume", "show", volume]);
        let subsystem = shown["nvme"]["subsystem_nqn"].as_str().unwrap_or(UNKNOWN_SUBSYSTEM);
        let mut options = ConnectOptions::new(&host, subsystem);
        options.secret = std::fs::read_to_string(secret).ok();
        let connected = wait_for(COMMAND_TIMEOUT, || match Controller::connect(&options, *ADDRESS) {
            Err(Error::Failed(Status::CONNECT_BUSY)) if self.0.is_some() => None,
            connected => Some(connected),
        });
        let connected = connected.expect("a running export admits or refuses a host");
        Ok(Box::new(connected.map_err(|error| error.to_string())?))
    }

    fn evict(cluster: &Cluster, volume: &str) {
        cluster.cairn(&["volume", "deny", volume, "--all", "--yes"]);
    }

    fn stop(&mut self, cluster: &Cluster) -> Ending {
        let (server, heartbeat) = self.0.take().unwrap();
        heartbeat.abort();
        cluster.stop(server.shut_down())
    }
}

impl Guest for Controller {
    fn size(&mut self) -> u64 {
        self.size_bytes()
    }

    fn send(&mut self, offset: u64, byte: Option<u8>) {
        let command = byte.map_or(Command::read(offset, BLOCK), |byte| {
            Command::write(offset, &[byte; BLOCK])
        });
        // `receive` reports a lost connection.
        assert!(matches!(self.io.submit(command), Ok(_) | Err(Error::Disconnected)));
    }

    fn receive(&mut self) -> Result<u8, String> {
        match self.io.receive(COMMAND_TIMEOUT).and_then(Response::checked) {
            Ok(response) => Ok(response.data.first().copied().unwrap_or(0)),
            Err(Error::TimedOut) => panic!("no response has arrived"),
            Err(error) => Err(error.to_string()),
        }
    }
}
