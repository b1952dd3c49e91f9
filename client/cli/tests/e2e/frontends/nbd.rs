//! NBD on a Unix socket.

use cairn_export::ExportServer;
use cairn_testkit::nbd::{ANSWER_BOUND, Command, Connection};

use super::{BLOCK, Cluster, Ending, Guest, Rights, Server, suite};

#[test]
fn nbd_frontend_passes_conformance_suite() {
    suite::<Nbd>();
}

struct Nbd(Option<ExportServer>);

impl Server for Nbd {
    /// NBD tells the size only in its handshake.
    const TELLS_GROWTH: bool = false;

    fn start(cluster: &Cluster, rights: Rights) -> Nbd {
        Nbd(Some(cluster.start_export(rights)))
    }

    fn connect(&mut self, cluster: &Cluster, volume: &str, id: &str) -> Result<Box<dyn Guest>, String> {
        let connection = Connection::open(&cluster.dir().join("nbd.sock"), &format!("{volume}:{id}"));
        Ok(Box::new(connection.map_err(|error| error.to_string())?))
    }

    fn stop(&mut self, cluster: &Cluster) -> Ending {
        cluster.stop(self.0.take().unwrap().shut_down())
    }
}

impl Guest for Connection {
    fn size(&mut self) -> u64 {
        self.size
    }

    fn send(&mut self, offset: u64, byte: Option<u8>) {
        let sent = match byte {
            Some(byte) => self.submit(Command::Write { fua: false }, offset, BLOCK as u32, &[byte; BLOCK]),
            None => self.submit(Command::Read, offset, BLOCK as u32, &[]),
        };
        sent.unwrap();
    }

    fn receive(&mut self) -> Result<u8, String> {
        let reply = self.poll(ANSWER_BOUND).unwrap().expect("an answer comes");
        match reply.error {
            0 => Ok(reply.data.first().copied().unwrap_or(0)),
            error => Err(format!("error {error}")),
        }
    }
}
