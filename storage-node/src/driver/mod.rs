//! The driver of one device: a thread with an io_uring that serves the device file and its sockets. It takes
//! completions, tells the [`DeviceHost`](crate::host::DeviceHost), does what that wants, and submits once. DESIGN.md,
//! "Driver".

mod auth;
mod bare;
mod budget;
mod connection;
mod control;
mod device;
mod format;
mod limits;
mod listeners;
mod medium;
mod meters;
mod open;
mod reach;
mod reader;
mod ring;
mod room;
mod serve;
mod thread;
mod trial;

pub use bare::BareDevice;
pub use device::{DeviceError, DeviceFile, DevicePath, WriteCache};
pub use format::format;
pub use limits::DriverLimits;
pub use reader::DeviceReader;
#[cfg(test)]
pub(crate) use ring::replace_file;
pub use thread::{DeviceThread, DriverError, Opened, ThreadConfig};
