//! Measures a lower bound on an export's CPU cost for a large write: just sending the data to three sockets.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;

use crate::store::work::thread_cpu;

const WRITE_BYTES: usize = 1 << 20;
/// As many different buffers as the writes that it is compared with have in flight.
const BUFFERS: usize = 8;
const WRITES: usize = 400;

/// CPU time of a thread that sends 1 MiB to three Unix sockets, in µs.
///
/// # Errors
/// A socket could not be made or written.
pub fn cpu_us() -> io::Result<f64> {
    let data = vec![1; BUFFERS * WRITE_BYTES];
    std::thread::scope(|scope| {
        let mut senders = Vec::new();
        for _ in 0..3 {
            let (sender, mut receiver) = UnixStream::pair()?;
            rustix::net::sockopt::set_socket_send_buffer_size(&sender, 2 * WRITE_BYTES)?;
            senders.push(sender);
            scope.spawn(move || {
                let mut room = vec![0; WRITE_BYTES];
                while receiver.read_exact(&mut room).is_ok() {}
            });
        }
        let began = thread_cpu();
        for write in data.chunks(WRITE_BYTES).cycle().take(WRITES) {
            senders.iter_mut().try_for_each(|sender| sender.write_all(write))?;
        }
        Ok((thread_cpu() - began).as_secs_f64() * 1e6 / WRITES as f64)
    })
}
