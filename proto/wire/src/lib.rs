//! I/O building blocks shared by the drivers of clients and storage nodes. The protocol itself does no I/O; this crate
//! has what is needed to run it over sockets:
//!
//! - [`frames`]: parses frames from a byte stream; [`outbox`]: queues frames for sending
//! - [`tcp`], [`local`]: the sockets; [`fan_out`]: sends on several sockets with one system call
//! - [`tls`]: encryption between a TCP socket and its frames
//! - [`clock`]; [`busy_poll`]: how long to poll for work before sleeping; [`worker_pool`]: threads that work for an
//!   I/O thread; [`bulk`]: threads with a low CPU weight; [`thread_starter`]: retries of a thread's start
//! - [`network_threads`]: when other threads serve an I/O thread's sockets; [`spare_buffers`]: reuse of the buffers
//!   that pass between them
//! - [`histogram`]: durations for the metrics; [`file_lock`]: one writer for each device or image
//! - [`file_system`]: free space, and the file errors that may pass
//! - [`liveness`]: thread liveness for the watchdog; [`device_names`]: readable device names for logs
//!
//! The event loops are not shared: a client waits for readiness (epoll), while a storage node waits for completions.

pub mod bulk;
pub mod busy_poll;
pub mod clock;
pub mod device_names;
pub mod fan_out;
pub mod file_lock;
pub mod file_system;
pub mod frames;
pub mod histogram;
pub mod limits;
pub mod liveness;
pub mod local;
pub mod network_threads;
pub mod outbox;
pub mod spare_buffers;
pub mod tcp;
pub mod thread_starter;
pub mod tls;
pub mod worker_pool;
