//! Blocking NBD helpers for tests, which issue one request at a time and panic on unexpected failures.

use std::io;
use std::time::Duration;

use super::{Command, Connection};

/// Timeout for a reply. It is generous, because all processes may have just been killed.
pub const ANSWER_BOUND: Duration = Duration::from_secs(60);

/// An error number as NBD sends it: the request is not allowed.
pub const EINVAL: u32 = 22;

impl Connection {
    fn one(&mut self, command: Command, offset: u64, length: u32, data: &[u8]) -> io::Result<Result<Vec<u8>, u32>> {
        self.ask_plainly(command, offset, length, data, ANSWER_BOUND)
    }

    /// Reads; the inner error is NBD's number.
    pub fn try_read(&mut self, offset: u64, length: u32) -> io::Result<Result<Vec<u8>, u32>> {
        self.one(Command::Read, offset, length, &[])
    }

    /// Writes; the inner error is NBD's number.
    pub fn try_write(&mut self, offset: u64, data: &[u8]) -> io::Result<Result<(), u32>> {
        let done = self.one(Command::Write { fua: false }, offset, data.len() as u32, data)?;
        Ok(done.map(drop))
    }

    /// Reads, panicking on any error.
    pub fn read(&mut self, offset: u64, length: u32) -> Vec<u8> {
        let data = self.try_read(offset, length).expect("the connection lives");
        data.unwrap_or_else(|error| panic!("read of {length} at {offset}: NBD error {error}"))
    }

    /// Writes, panicking on any error.
    pub fn write(&mut self, offset: u64, data: &[u8]) {
        let done = self.try_write(offset, data).expect("the connection lives");
        done.unwrap_or_else(|error| panic!("write of {} at {offset}: NBD error {error}", data.len()));
    }

    /// Flushes, panicking on any error.
    pub fn flush(&mut self) {
        let done = self.one(Command::Flush, 0, 0, &[]).expect("the connection lives");
        done.unwrap_or_else(|error| panic!("flush: NBD error {error}"));
    }

    /// Trims; the inner error is NBD's number.
    pub fn try_trim(&mut self, offset: u64, length: u32) -> io::Result<Result<(), u32>> {
        Ok(self.one(Command::Trim, offset, length, &[])?.map(drop))
    }

    /// Trims, panicking on any error.
    pub fn trim(&mut self, offset: u64, length: u32) {
        let done = self.try_trim(offset, length).expect("the connection lives");
        done.unwrap_or_else(|error| panic!("trim of {length} at {offset}: NBD error {error}"));
    }
}
