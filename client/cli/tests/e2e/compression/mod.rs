//! Compression of cold data: its settings, `volume compact`, the accounts of space, and full devices.

pub(crate) mod commands;
mod full;
mod root_image;

use cairn_testkit::dev::{Dev, DevOptions};

use crate::recover::ask;
use crate::support::{cairn, noise, start_with};

const MIB: usize = 1 << 20;

fn start(metas: &str, nodes: &str, device_size: &str) -> Dev {
    let options = DevOptions::new(cairn()).volumes(&["demo:16M"]).device_size(device_size);
    start_with(options.args(&["--metas", metas, "--nodes", nodes]))
}

/// Returns `mib` MiB that compress to half. All blocks differ.
fn half(seed: u64, mib: usize) -> Vec<u8> {
    let mut data = noise(seed, mib * MIB);
    for (number, block) in (0u64..).zip(data.chunks_mut(4096)) {
        block[..8].copy_from_slice(&number.to_le_bytes());
        block[2048..].fill(0);
    }
    data
}

#[track_caller]
fn number(dev: &Dev, line: &str, pointer: &str) -> u64 {
    ask(dev, line).pointer(pointer).unwrap().as_u64().unwrap()
}
