//! The attack of a thief who has the disks of the storage nodes.

use std::os::unix::fs::FileExt as _;
use std::path::Path;

use cairn_api::{MetaClient, admin};
use cairn_testkit::tools;
use rustix::fs::{SeekFrom, seek};

use super::*;
use crate::support::cluster::device_file;

const PYTHON: &str = "/usr/bin/python3";
/// Unwraps a key and encrypts a block as `crypt/DESIGN.md` says, with OpenSSL and without any code of Cairn.
const ENCRYPT: &str = r#"
import json, sys
from cryptography.hazmat.primitives.ciphers import Cipher, aead, algorithms, modes
kek, wrapped, cluster, volume, number, plain = json.loads(sys.argv[1])
owner = b"cairn-volume-key-1" + bytes(cluster) + volume.to_bytes(8, "little")
key = aead.AESGCM(bytes.fromhex(kek)).decrypt(bytes(wrapped[1:13]), bytes(wrapped[13:]), owner)
print(list(Cipher(algorithms.AES(key), modes.XTS(number.to_bytes(16, "little"))).encryptor().update(bytes(plain))))
"#;
const NODES: [&str; 3] = ["node-1", "node-2", "node-3"];
/// A block in the second chunk.
const NUMBER: u64 = 20_000;

pub(super) fn finds_plaintext_only_of_a_plain_volume(dev: &Dev) {
    must(dev, "volume create secret 128M --encrypt");
    let words = |volume| format!("what a guest wrote to {volume}");
    let _guests = ["secret", "plain"].map(|volume| {
        let mut guest = connect(dev, volume);
        let content = block(&words(volume));
        guest.write(512, &content);
        guest.trim(1024, 512);
        guest.write(NUMBER * 4096, &content);
        assert_eq!(guest.read(NUMBER * 4096, BLOCK), content);
        guest
    });
    let encrypted = has_openssl().then(|| by_openssl(dev, "secret", NUMBER, &words("secret")));
    for node in NODES {
        wait_for_block(dev, node, &block(&words("plain")));
        encrypted.iter().for_each(|block| wait_for_block(dev, node, block));
        // The search runs on the written parts alone: the rest of the file is a large hole.
        let stolen = dev.path().join("stolen");
        fs::write(&stolen, blocks_of(&device_file(dev, node)).concat()).unwrap();
        assert!(has_text(&stolen, &words("plain")), "{node}");
        assert!(!has_text(&stolen, &words("secret")), "{node}");
    }
}

/// A node misses a write, and the guest leaves. Only a repair worker can fill the node then, and the KEK is away.
pub(super) fn finds_ciphertext_where_a_repair_worker_has_copied(dev: &mut Dev) {
    if !has_openssl() {
        return;
    }
    let encrypted = by_openssl(dev, "secret", 5, "missed");
    let node = dev.kill("node-3");
    connect(dev, "secret").write(5 * 4096, &block("missed"));
    wait_released(dev, "secret");
    fs::rename(kek_file(dev, "default"), kek_file(dev, "away")).unwrap();
    dev.restart("node-3", &node);
    wait_for_block(dev, "node-3", &encrypted);
    fs::rename(kek_file(dev, "away"), kek_file(dev, "default")).unwrap();
}

pub(super) fn has_openssl() -> bool {
    let imported = Command::new(PYTHON).args(["-c", "import cryptography"]).output();
    imported.is_ok_and(|ran| ran.status.success()) || tools::skip("needs the package python3-cryptography")
}

/// What devices must hold if the block of this number repeats these words.
#[tokio::main(flavor = "current_thread")]
pub(super) async fn by_openssl(dev: &Dev, volume: &str, number: u64, words: &str) -> Vec<u8> {
    let meta = MetaClient::of(&operator(dev));
    let by = Some(admin::volume_selector::By::Name(volume.to_string()));
    let volume = Some(admin::VolumeSelector { by });
    let volume = meta.get_volume(volume.into()).await.unwrap();
    let key = volume.key.unwrap();
    let cluster = meta.identity().cluster().0;
    let kek = fs::read_to_string(kek_file(dev, &key.kek)).unwrap();
    let input = serde_json::json!([kek, key.wrapped, cluster, volume.id, number, block(words)]);
    let ran = run(Command::new(PYTHON).args(["-c", ENCRYPT, &input.to_string()]));
    serde_json::from_str(&ran.expect_success().out).unwrap()
}

#[track_caller]
fn wait_for_block(dev: &Dev, node: &str, wanted: &[u8]) {
    let is_there = || blocks_of(&device_file(dev, node)).iter().any(|block| block == wanted);
    assert!(wait_until(WHOLE_BOUND, is_there), "{node} lacks a block");
}

/// All blocks of a sparse file that are not zero.
fn blocks_of(path: &Path) -> Vec<[u8; 4096]> {
    let file = fs::File::open(path).unwrap();
    let mut blocks = Vec::new();
    let mut end = 0;
    while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(start)).unwrap().min(start + (4 << 20));
        let mut data = vec![0; (end - start) as usize];
        file.read_exact_at(&mut data, start).unwrap();
        blocks.extend(data.as_chunks().0.iter().filter(|block| **block != [0; 4096]));
    }
    blocks
}

fn has_text(path: &Path, text: &str) -> bool {
    let ran = run(Command::new("grep").args(["-qaF", text]).arg(path));
    assert_eq!(ran.err, "");
    ran.status.success()
}
