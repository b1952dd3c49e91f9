//! Rule C1 for the controller: it is killed at each message that it exchanges with the cluster within each call.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use cairn_testkit::process;
use cairn_trust::Credential;

use super::requests::*;
use super::{Plugin, small_cluster};
use crate::support::cluster::{ends, json};

/// The messages that may still pass, and the process that dies at the next one.
type Fuse = Arc<Mutex<Option<(usize, i32)>>>;

/// A relay to a server. Returns its address.
fn relay(server: String, fuse: Fuse) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let ends = [client.unwrap(), TcpStream::connect(&server).unwrap()];
            for way in [[0, 1], [1, 0]] {
                let [from, to] = way.map(|end| ends[end].try_clone().unwrap());
                let fuse = fuse.clone();
                std::thread::spawn(move || pass_on(from, to, &fuse));
            }
        }
    });
    address
}

/// A request reaches the server after its sender has died. An answer reaches nobody.
fn pass_on(mut from: TcpStream, mut to: TcpStream, fuse: &Fuse) {
    let (mut bytes, _) = ([0; 1 << 16], to.set_nodelay(true));
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        let mut fuse = fuse.lock().unwrap();
        match fuse.take() {
            Some((0, pid)) => process::kill(pid),
            other => *fuse = other.map(|(left, pid)| (left - 1, pid)),
        }
        let _ = to.write_all(&bytes[..count]);
    }
    let _ = to.shutdown(Shutdown::Write);
}

struct Victim {
    plugin: Plugin,
    fuse: Fuse,
    /// So many messages of each call pass.
    messages: usize,
    kills: usize,
}

impl Victim {
    #[track_caller]
    fn call<R: Rpc>(&mut self, request: &R) -> R::Response {
        *self.fuse.lock().unwrap() = Some((self.messages, self.plugin.process.pid()));
        let answer = self.plugin.send(request);
        if self.fuse.lock().unwrap().take().is_some() {
            return answer.unwrap();
        }
        self.kills += usize::from(answer.is_err());
        self.plugin.restart();
        self.plugin.send(request).unwrap()
    }
}

#[test]
fn calls_retried_after_controller_kill_leak_no_volume_or_snapshot() {
    let dev = small_cluster();
    let fuse = Fuse::default();
    let file = dev.path().join("observer");
    ends(
        &dev,
        0,
        &format!("access create observer --role observer --out {}", file.display()),
    );
    let address = relay(Credential::load(file).unwrap().meta[0].clone(), fuse.clone());
    let plugin = Plugin::controller(&dev, "csi", &[], &["--meta", &address]);
    let mut csi = Victim {
        plugin,
        fuse,
        messages: 0,
        kills: 0,
    };
    let count = |noun: &str, list: &str| json(&dev, &[noun, "list"])[list].as_array().unwrap().len();
    for round in 0.. {
        (csi.messages, csi.kills) = (round, 0);
        let first = csi.call(&create("first")).volume.unwrap().volume_id;
        assert_eq!(csi.call(&expand(&first, 8 * MIB)).capacity_bytes, 8 * MIB);
        let taken = csi.call(&snapshot("s", &first)).snapshot.unwrap().snapshot_id;
        let restored = csi.call(&restore("restored", &taken)).volume.unwrap().volume_id;
        let cloned = csi.call(&clone("cloned", &first)).volume.unwrap().volume_id;
        let both = csi.call(&group("g", &[&first, &cloned])).group_snapshot.unwrap();
        assert_eq!(
            (csi.plugin.volumes(0, "").0.len(), csi.plugin.snapshots("", "").len()),
            (4, 3)
        );
        csi.call(&delete(&first));
        csi.call(&delete_snapshot(&taken));
        csi.call(&delete_group(&both));
        for volume in [restored, cloned] {
            csi.plugin.send(&delete(&volume)).unwrap();
        }
        assert!(round > 0 || csi.kills == 9, "{} of 9 calls were cut off", csi.kills);
        if csi.kills == 0 {
            println!("{round} rounds");
            assert_eq!(
                (count("volume", "volumes"), count("trash", "volumes")),
                (1, 3 * (round + 1))
            );
            break;
        }
    }
    // The first purge takes the clones, and so frees their origins.
    for _ in 0..2 {
        ends(&dev, 0, "trash purge --all --yes");
    }
    assert_eq!((count("trash", "volumes"), count("snapshot", "snapshots")), (0, 0));
}
