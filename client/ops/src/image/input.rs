//! Offset-based reads of an image that comes from a file or a pipe.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, FileTypeExt as _};
use std::sync::Arc;

use super::truncated;
use crate::Failure;
use crate::limits::{COPY_PIECE_BYTES, PIPE_LOOK_BACK_BYTES};

/// The source of an image's bytes: a seekable file or a pipe.
pub(crate) enum Input {
    /// The range `bytes` of a regular file or block device.
    File { file: Arc<File>, bytes: Range<u64> },
    /// A pipe, in which reads can seek backwards only a short distance. To allow that, `window` keeps the bytes already
    /// read from the pipe, beginning at input offset `start`.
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
        let bytes = 0..file.seek(SeekFrom::End(0))?;
        let file = Arc::new(file);
        Ok(Input::File { file, bytes })
    }

    pub(super) fn pipe(pipe: impl Read + Send + 'static) -> Input {
        Input::Pipe {
            pipe: Box::new(pipe),
            start: 0,
            window: Vec::new(),
        }
    }

    /// Returns the length of the input in bytes; `None` for a pipe.
    pub(crate) fn length(&self) -> Option<u64> {
        match self {
            Input::File { bytes, .. } => Some(bytes.end - bytes.start),
            Input::Pipe { .. } => None,
        }
    }

    /// Returns a second, independent reader of this input; `None` for a pipe.
    pub(crate) fn duplicate(&self) -> Option<Input> {
        self.part(0..self.length()?)
    }

    /// Returns a reader of the byte range `part`; `None` for a pipe, or if the range extends past the end of the file.
    pub(super) fn part(&self, part: Range<u64>) -> Option<Input> {
        let Input::File { file, bytes } = self else { return None };
        (part.end <= bytes.end - bytes.start).then(|| Input::File {
            file: file.clone(),
            bytes: bytes.start + part.start..bytes.start + part.end,
        })
    }

    /// Converts the input into a buffered sequential reader.
    pub(super) fn into_reader(self) -> BufReader<SequentialReader> {
        let input = self;
        let offset = 0;
        BufReader::with_capacity(COPY_PIECE_BYTES as usize, SequentialReader { input, offset })
    }

    /// Reads `count` bytes at `offset`. Returns fewer only at the end of the input.
    pub(crate) fn read_up_to(&mut self, offset: u64, count: u64) -> Result<Vec<u8>, Failure> {
        self.take(offset, count).map_err(unreadable)
    }

    fn take(&mut self, offset: u64, count: u64) -> io::Result<Vec<u8>> {
        match self {
            Input::File { file, bytes } => {
                let from = bytes.start.saturating_add(offset).min(bytes.end);
                let mut data = vec![0; count.min(bytes.end - from) as usize];
                file.read_exact_at(&mut data, from)?;
                Ok(data)
            }
            Input::Pipe { pipe, start, window } => {
                let mut ahead = offset.checked_sub(*start).ok_or(io::ErrorKind::NotSeekable)?;
                if ahead > 2 * PIPE_LOOK_BACK_BYTES {
                    let passed = ahead - PIPE_LOOK_BACK_BYTES;
                    let dropped = passed.min(window.len() as u64);
                    window.drain(..dropped as usize);
                    io::copy(&mut pipe.take(passed - dropped), &mut io::sink())?;
                    (*start, ahead) = (*start + passed, PIPE_LOOK_BACK_BYTES);
                }
                let lacking = (ahead + count).saturating_sub(window.len() as u64);
                pipe.take(lacking).read_to_end(window)?;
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
            Err(truncated())
        }
    }

    /// Returns the first offset at or after `offset` that may hold data, skipping a hole in a sparse file.
    pub(super) fn skip_hole(&self, offset: u64) -> u64 {
        let Input::File { file, bytes } = self else {
            return offset;
        };
        let found = match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(bytes.start + offset)) {
            Err(rustix::io::Errno::NXIO) => bytes.end,
            found => found.unwrap_or(bytes.start + offset),
        };
        found.min(bytes.end) - bytes.start
    }

    /// Drains a pipe to its end, so that its writer does not fail and a decompressor verifies its final checksum.
    pub(super) fn finish(self) -> Result<(), Failure> {
        if let Input::Pipe { mut pipe, .. } = self {
            io::copy(&mut pipe, &mut io::sink()).map_err(unreadable)?;
        }
        Ok(())
    }
}

/// Adapts an `Input` to `Read` and `Seek`, for decompression and tar libraries.
pub(super) struct SequentialReader {
    input: Input,
    offset: u64,
}

impl Read for SequentialReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let data = self.input.take(self.offset, buffer.len() as u64)?;
        buffer[..data.len()].copy_from_slice(&data);
        self.offset += data.len() as u64;
        Ok(data.len())
    }
}

impl io::Seek for SequentialReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.offset = match to {
            SeekFrom::Start(offset) => offset,
            SeekFrom::Current(more) => self.offset.saturating_add_signed(more),
            SeekFrom::End(_) => return Err(io::ErrorKind::Unsupported.into()),
        };
        Ok(self.offset)
    }
}

pub(super) fn needs_file() -> Failure {
    Failure::usage("this image needs random access, so it can't be read from a pipe or a compressed stream")
        .hint("Save or decompress the image to a file, and import that file.")
}

pub(super) fn unreadable(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::NotSeekable => needs_file(),
        io::ErrorKind::UnexpectedEof => truncated(),
        _ => Failure::failed(format!("can't read the image: {error}")),
    }
}
