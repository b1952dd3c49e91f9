//! Credentials, wrapped keys, and what is computed from the blocks of a guest.

use cairn_crypt::{Kek, KeyOwner, VolumeKey, WrappedKey};
use cairn_proto::checksum::block_checksum;
use cairn_proto::ids::VolumeId;
use cairn_proto::keys::Fingerprint;
use cairn_proto::limits::BLOCK_BYTES;
use cairn_proto::revoked;
use cairn_testkit::samples::{CLUSTER, CREDENTIAL, KEY};
use cairn_trust::Credential;

use crate::golden;

#[test]
fn key_encoding_matches_golden_files() {
    let owner = KeyOwner {
        cluster: CLUSTER,
        volume: VolumeId(7),
    };
    let key = VolumeKey::new(&std::array::from_fn(|at| at as u8));
    let kek = Kek([2; 32].into());
    let plain = [5; BLOCK_BYTES];
    let mut block = [0; BLOCK_BYTES];
    let gone = [Fingerprint([6; 32])];
    key.encrypt(9, &plain, &mut block);
    let written = [
        ("credential", CREDENTIAL.text().as_bytes().to_vec()),
        ("key file", kek.to_hex().as_bytes().to_vec()),
        (
            "wrapped key",
            WrappedKey::new(&key, owner, &kek, "ticket".into(), [3; 12]).encode(),
        ),
        (
            "checksum of an encrypted block",
            block_checksum(owner.volume, 9, &block).0.to_le_bytes().to_vec(),
        ),
        ("revoked keys", revoked::sign(&gone, &KEY.root(), CLUSTER)),
    ];
    for (_, kept) in golden().exact("keys", &written.map(|(name, bytes)| (name.to_string(), bytes)).into()) {
        let credential = Credential::parse(&kept["credential"]).unwrap();
        assert_eq!(credential.owner(), CREDENTIAL.owner());
        assert_eq!(
            revoked::keys_on(&kept["revoked keys"], &credential.roots, CLUSTER),
            gone
        );
        let wrapping = WrappedKey::decode(&kept["wrapped key"]);
        let kek = Kek::from_hex(&kept["key file"]);
        let mut read = [0; BLOCK_BYTES];
        wrapping
            .unwrap()
            .open(owner, &kek.unwrap())
            .unwrap()
            .decrypt(9, &block, &mut read);
        assert_eq!(read, plain);
    }
}
