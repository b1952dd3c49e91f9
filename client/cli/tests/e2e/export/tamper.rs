//! A proxy that knows where TLS records begin, and harms one when it is told to.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

/// The length of a record with a `KeyUpdate`: header, message, type and tag. Every frame is longer.
const KEY_UPDATE_BYTES: usize = 5 + 5 + 1 + 16;
/// Records at the start of each direction that may belong to the handshake.
const HANDSHAKE_RECORDS: usize = 6;

#[derive(Clone, Copy, Debug)]
pub(super) enum Harm {
    Replay,
    Reorder,
    Omit,
    Cut,
    Flip,
}

#[derive(Default)]
pub(super) struct Seen {
    pub(super) target: Option<SocketAddr>,
    /// What happens to the next record, and whether that record goes to the device.
    pub(super) order: Option<(Harm, bool)>,
    pub(super) accepted: usize,
    pub(super) closed: usize,
    /// Harmed connections that one of their ends has closed.
    pub(super) noticed: usize,
    pub(super) key_updates: usize,
    /// Whether a record began like a frame, or had a run of equal bytes, as the test's blocks have.
    pub(super) has_plaintext: bool,
}

#[derive(Clone)]
pub(super) struct Tamperer {
    pub(super) address: SocketAddr,
    seen: Arc<Mutex<Seen>>,
}

impl Tamperer {
    pub(super) async fn start() -> Tamperer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Tamperer {
            address: listener.local_addr().unwrap(),
            seen: Arc::default(),
        };
        let serving = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(client));
            }
        });
        proxy
    }

    pub(super) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap()
    }

    async fn serve(self, mut client: TcpStream) -> std::io::Result<()> {
        let target = self.seen().target.unwrap();
        let mut device = TcpStream::connect(target).await?;
        client.set_nodelay(true).and(device.set_nodelay(true))?;
        self.seen().accepted += 1;
        let client = client.split();
        let device = device.split();
        let mut harmed = (false, false);
        tokio::select! {
            _ = self.pass(client.0, device.1, true, &mut harmed.0) => {}
            _ = self.pass(device.0, client.1, false, &mut harmed.1) => {}
        }
        self.seen().closed += 1;
        self.seen().noticed += usize::from(harmed.0 || harmed.1);
        Ok(())
    }

    async fn pass(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        is_up: bool,
        harmed: &mut bool,
    ) -> std::io::Result<()> {
        for number in 0.. {
            let mut bytes = self.record(&mut from).await?;
            let order = self
                .seen()
                .order
                .take_if(|order| order.1 == is_up && number >= HANDSHAKE_RECORDS);
            *harmed |= order.is_some();
            let middle = bytes.len() / 2;
            match order.map(|order| order.0) {
                None => {}
                Some(Harm::Replay) => bytes.extend_from_within(..),
                Some(Harm::Reorder) => bytes = [self.record(&mut from).await?, bytes].concat(),
                Some(Harm::Omit) => bytes.clear(),
                Some(Harm::Cut) => bytes.truncate(middle),
                Some(Harm::Flip) => bytes[middle] ^= 4,
            }
            to.write_all(&bytes).await?;
        }
        Ok(())
    }

    async fn record(&self, from: &mut ReadHalf<'_>) -> std::io::Result<Vec<u8>> {
        let mut bytes = vec![0; 5];
        from.read_exact(&mut bytes).await?;
        self.seen().has_plaintext |= bytes.starts_with(b"CRNF");
        bytes.extend(vec![0; u16::from_be_bytes([bytes[3], bytes[4]]).into()]);
        from.read_exact(&mut bytes[5..]).await?;
        self.seen().key_updates += usize::from(bytes.len() == KEY_UPDATE_BYTES);
        self.seen().has_plaintext |= bytes.as_chunks::<64>().0.iter().any(|run| run[1..] == run[..63]);
        Ok(bytes)
    }
}
