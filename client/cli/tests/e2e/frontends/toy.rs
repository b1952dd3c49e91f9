//! The example of a frontend.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;

use cairn_client::driver::DriverHandle;
use cairn_testkit::nbd::ANSWER_BOUND;

use super::{Cluster, Ending, Guest, Rights, Server, VOLUMES, suite};

#[path = "../../../../examples/toy.rs"]
#[allow(dead_code, reason = "its `main` is for the command line")]
mod example;

#[test]
fn toy_frontend_passes_conformance_suite() {
    suite::<Toy>();
}

struct Toy(Option<DriverHandle>);

impl Server for Toy {
    const TELLS_GROWTH: bool = true;

    fn start(cluster: &Cluster, rights: Rights) -> Toy {
        let allowed = VOLUMES
            .into_iter()
            .chain(["missing"])
            .filter(|_| rights != Rights::None);
        let policy = example::Policy {
            volumes: allowed.map(String::from).collect(),
            is_read_only: rights == Rights::Read,
        };
        let credential = cluster.credential();
        let socket = cluster.dir().join("toy.sock");
        let _ = std::fs::remove_file(&socket);
        Toy(Some(
            cluster
                .runtime
                .block_on(example::serve(&credential, &socket, policy))
                .unwrap(),
        ))
    }

    fn connect(&mut self, cluster: &Cluster, volume: &str, id: &str) -> Result<Box<dyn Guest>, String> {
        let stream = UnixStream::connect(cluster.dir().join("toy.sock")).map_err(|error| error.to_string())?;
        stream.set_read_timeout(Some(ANSWER_BOUND)).unwrap();
        let mut lines = Lines(BufReader::new(stream));
        lines.say(&format!("open {volume} {id}"));
        lines.hear().ok_or("the connection is lost")??;
        Ok(Box::new(lines))
    }

    fn stop(&mut self, cluster: &Cluster) -> Ending {
        cluster.stop(self.0.take().unwrap().shut_down())
    }
}

struct Lines(BufReader<UnixStream>);

impl Lines {
    /// If this fails, no answer comes.
    fn say(&mut self, line: &str) {
        let _ = self.0.get_mut().write_all(format!("{line}\n").as_bytes());
    }

    /// The next answer, unless the connection is lost.
    fn hear(&mut self) -> Option<Result<u64, String>> {
        let line = (&mut self.0).lines().next()?.ok()?;
        let number = line.strip_prefix("ok ").map(|number| number.parse().unwrap());
        Some(number.ok_or(line))
    }
}

impl Guest for Lines {
    fn size(&mut self) -> u64 {
        self.say("size");
        self.hear().unwrap().unwrap()
    }

    fn send(&mut self, offset: u64, byte: Option<u8>) {
        self.say(&byte.map_or(format!("read {offset}"), |byte| format!("write {offset} {byte}")));
    }

    fn receive(&mut self) -> Result<u8, String> {
        self.hear().expect("an answer comes").map(|byte| byte as u8)
    }
}
