//! What the drivers of clients and storage nodes have in common. The protocol itself does no I/O. Who speaks it over
//! sockets needs:
//!
//! - [`frames`]: frames out of a stream of bytes; [`outbox`]: frames into one
//! - [`tcp`], [`local`]: the sockets; [`fan_out`]: sends to several at once
//! - [`tls`]: encryption between a TCP socket and its frames
//! - [`clock`]; [`busy_poll`]: how long to look for work before sleeping
//! - [`histogram`]: durations for the metrics; [`file_lock`]: one writer for each device or image
//! - [`pulse`]: for the watchdog; [`device_names`]: for logs
//!
//! The loops are not here: a client waits for readiness (epoll), a storage node for completions.

pub mod busy_poll;
pub mod clock;
pub mod device_names;
pub mod fan_out;
pub mod file_lock;
pub mod frames;
pub mod histogram;
pub mod limits;
pub mod local;
pub mod outbox;
pub mod pulse;
pub mod tcp;
pub mod tls;
