//! Writes a line to a volume, reads it back, and tells how much of the volume holds data.
//!
//! `cargo run --example hello -- cairn-data/export.cairn demo`: a credential, and a volume that nobody else uses.

use std::error::Error;

use cairn_client::{Client, Credential};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let (Some(credential), Some(volume)) = (args.next(), args.next()) else {
        return Err("usage: hello CREDENTIAL VOLUME".into());
    };
    println!("{}", hello(&credential, &volume).await?);
    Ok(())
}

pub(crate) async fn hello(credential: &str, name: &str) -> Result<String, Box<dyn Error>> {
    let client = Client::start(&Credential::load(credential)?, "hello").await?;
    let volume = client.open(name).await?;

    // Offsets and lengths are in bytes.
    let mut block = b"Hello, volume!".to_vec();
    block.resize(4096, 0);
    volume.write(0, block.into()).await?; // Durable on a majority of the replicas from here on.
    let read = volume.read(0, 512).await?;
    let line = String::from_utf8_lossy(&read[..14]).into_owned();

    let mut data = 0;
    let mut offset = 0;
    while offset < volume.size().0 {
        for extent in volume.block_status(offset, volume.size().0 - offset).await? {
            offset += extent.length;
            data += if extent.data { extent.length } else { 0 };
        }
    }

    volume.close().await;
    client.shut_down().await?;
    Ok(format!("{line} {data} bytes of {name} hold data."))
}
