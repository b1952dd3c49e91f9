//! Fuzz target for the wrapped key of an encrypted volume.

use cairn_crypt::{Kek, KeyOwner, VolumeKey, WrappedKey};
use cairn_proto::ids::{ClusterId, VolumeId};

use super::Target;

pub(super) const TARGET: Target = Target {
    name: "wrapped-key",
    what: "the wrapped key of an encrypted volume",
    cost: 4,
    corpus,
    fix_checksums: |_| (),
    run,
};

const OWNER: KeyOwner = KeyOwner {
    cluster: ClusterId([1; 16]),
    volume: VolumeId(7),
};
const KEK: [u8; 32] = [2; 32];

fn corpus() -> Vec<Vec<u8>> {
    let key = VolumeKey::new(&std::array::from_fn(|at| at as u8));
    let wrap = |ticket: &str| WrappedKey::new(&key, OWNER, &Kek(KEK.into()), ticket.to_string(), [3; 12]).encode();
    vec![wrap(""), wrap("vault:v1:8SDd3WHDOjf7mq69")]
}

fn run(input: &[u8]) {
    let Some(wrapping) = WrappedKey::decode(input) else {
        return;
    };
    assert_eq!(wrapping.encode(), input);
    let opens = wrapping.open(OWNER, &Kek(KEK.into())).is_some();
    assert_eq!(
        opens,
        corpus().iter().any(|whole| whole == input),
        "only an unchanged wrapping opens"
    );
}
