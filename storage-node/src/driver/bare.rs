//! A device and its I/O engine, without networking or a `DeviceHost`. Benchmarks and tools use it to drive a store, or
//! the raw device, in the way that a device thread does.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::disk::{DiskCompletion, DiskGeometry, DiskOp};
use cairn_proto::time::Time;

use super::control::ControlQueue;
use super::device::DeviceFile;
use super::engine::{Completion, Engine, IoEngineSetting};
use super::open;
use super::thread::DriverError;
use crate::store::{FormatParams, Identity, OpenExpectation, Store, StoreLimits};

/// An open device with its own I/O engine, used by one thread. Operations still in flight when it is dropped are
/// abandoned.
pub struct BareDevice {
    engine: Engine,
    file: Arc<OwnedFd>,
    geometry: DiskGeometry,
}

impl BareDevice {
    /// Creates an I/O engine for `device`.
    ///
    /// # Errors
    /// The engine is not available.
    pub fn new(device: DeviceFile, setting: IoEngineSetting) -> Result<BareDevice, DriverError> {
        let geometry = device.geometry();
        let mut engine = Engine::new(setting)?;
        let file = device.into_fd(&mut engine);
        Ok(BareDevice { engine, file, geometry })
    }

    /// Returns the device's size and whether it has a volatile write cache.
    pub fn geometry(&self) -> DiskGeometry {
        self.geometry
    }

    /// Formats the device with an empty store. No operation may be in flight.
    ///
    /// # Errors
    /// The device is too small, or an I/O operation fails.
    pub fn format(&mut self, params: FormatParams) -> Result<Identity, DriverError> {
        open::format(&mut self.engine, &self.file, params, self.geometry, || {})
    }

    /// Opens the store on the device, and returns when recovery is complete. No operation may be in flight. The caller
    /// then passes the store's disk operations to `submit`.
    ///
    /// # Errors
    /// The device has no store, the store is damaged, or an I/O operation fails.
    pub fn open(&mut self, limits: StoreLimits) -> Result<Store, DriverError> {
        let control = ControlQueue::new(1).map_err(|error| DriverError::Io {
            operation: "creating an eventfd",
            error,
        })?;
        let expect = OpenExpectation::default();
        open::open(&mut self.engine, &self.file, expect, self.geometry, limits, &control)
    }

    /// Queues a disk operation. It is submitted to the kernel by the next call to [`wait`](Self::wait).
    pub fn submit(&mut self, op: DiskOp) {
        // The start time is unused, because nothing here monitors disk latency.
        self.engine.disk(Time::ZERO, &self.file, op);
    }

    /// Returns the number of operations in flight.
    pub fn in_flight(&self) -> usize {
        self.engine.in_flight()
    }

    /// Submits the queued operations, and waits until one completes or `timeout` expires.
    ///
    /// # Errors
    /// The engine has failed.
    pub fn wait(&mut self, timeout: Duration) -> Result<(), DriverError> {
        self.engine.submit_and_wait(timeout).map_err(open::engine_error)
    }

    /// Returns the next completed disk operation, if any.
    pub fn completion(&mut self) -> Option<DiskCompletion> {
        self.engine.completion().map(|completion| match completion {
            Completion::Disk(done) => done,
            _ => unreachable!("the engine serves the device alone"),
        })
    }
}
