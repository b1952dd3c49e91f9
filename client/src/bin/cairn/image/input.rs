//! A file or a pipe that is read by offset.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::os::unix::fs::{FileExt as _, FileTypeExt as _};

use super::damaged;
use crate::failure::Failure;
use crate::limits::PIPE_LOOK_BACK_BYTES;

/// The bytes of an image.
pub(crate) enum Input {
    /// A file or a block device.
    File { file: File, length: u64 },
    /// A pipe, where a read can go back only a little. `window` has what was taken from `start` on.
    Pipe {
        pipe: Box<dyn Read + Send>,
        start: u64,
        window: Vec<u8>,
    },
}

impl Input {
    pub(crate) fn new(mut file: File) -> io::Result<Input> {
        let kind = file.metadata()?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Ok(Input::pipe(file));
        }
        let length = file.seek(SeekFrom::End(0))?;
        Ok(Input::File { file, length })
    }

    pub(super) fn pipe(pipe: impl Read + Send + 'static) -> Input {
        Input::Pipe {
            pipe: Box::new(pipe),
            start: 0,
            window: Vec::new(),
        }
    }

    /// Its bytes; `None` for a pipe.
    pub(crate) fn length(&self) -> Option<u64> {
        match self {
            Input::File { length, .. } => Some(*length),
            Input::Pipe { .. } => None,
        }
    }

    /// Reads less than `count` bytes only at the end.
    pub(crate) fn read_up_to(&mut self, offset: u64, count: u64) -> Result<Vec<u8>, Failure> {
        match self {
            Input::File { file, length } => {
                let mut bytes = vec![0; count.min(length.saturating_sub(offset)) as usize];
                file.read_exact_at(&mut bytes, offset).map_err(unreadable)?;
                Ok(bytes)
            }
            Input::Pipe { pipe, start, window } => {
                let mut ahead = offset.checked_sub(*start).ok_or_else(needs_file)?;
                if ahead > 2 * PIPE_LOOK_BACK_BYTES {
                    let passed = ahead - PIPE_LOOK_BACK_BYTES;
                    let dropped = passed.min(window.len() as u64);
                    window.drain(..dropped as usize);
                    io::copy(&mut pipe.take(passed - dropped), &mut io::sink()).map_err(unreadable)?;
                    (*start, ahead) = (*start + passed, PIPE_LOOK_BACK_BYTES);
                }
                pipe.take((ahead + count).saturating_sub(window.len() as u64))
                    .read_to_end(window)
                    .map_err(unreadable)?;
                let rest = window.get(ahead as usize..).unwrap_or_default();
                Ok(rest[..rest.len().min(count as usize)].to_vec())
            }
        }
    }

    pub(super) fn read(&mut self, offset: u64, count: u64) -> Result<Vec<u8>, Failure> {
        let bytes = self.read_up_to(offset, count)?;
        if bytes.len() as u64 == count {
            Ok(bytes)
        } else {
            Err(damaged("it ends too early"))
        }
    }

    /// The first offset from this one on that may be no hole.
    pub(super) fn skip_hole(&self, offset: u64) -> u64 {
        let Input::File { file, length } = self else {
            return offset;
        };
        match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
            Err(rustix::io::Errno::NXIO) => *length,
            found => found.unwrap_or(offset),
        }
    }

    /// Reads a pipe to its end, so that its writer does not fail.
    pub(super) fn finish(self) -> Result<(), Failure> {
        if let Input::Pipe { mut pipe, .. } = self {
            io::copy(&mut pipe, &mut io::sink()).map_err(unreadable)?;
        }
        Ok(())
    }
}

pub(super) fn needs_file() -> Failure {
    Failure::usage("this image can't be read in one pass from a pipe").hint("Save it as a file, and import that.")
}

fn unreadable(error: io::Error) -> Failure {
    Failure::failed(format!("can't read the image: {error}"))
}
