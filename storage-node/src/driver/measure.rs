//! Measures a device's small-write IOPS. The metadata service uses the result only for admission control of IOPS floors
//! (guaranteed minimum rates).

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use cairn_proto::buffer::BlockBuf;
use cairn_proto::disk::{DeviceBlock, DiskGeometry, DiskOp, DiskToken};
use cairn_proto::limits::BLOCK_BYTES;
use cairn_wire::clock;
use rustix::fs::{FileType, fstat};

use super::engine::{Completion, Engine};
use super::limits::{MEASURE_DEPTH, MEASURE_FULL_BLOCKS, MEASURE_PLACES, MEASURE_TIME, MEASURED_IOPS_MAX};
use super::open::engine_error;
use super::thread::DriverError;
use crate::store::superblock::SPACE_START;

/// Measures the write IOPS of a device that is being formatted, overwriting blocks across the whole device. Returns 0
/// if the IOPS cannot be measured.
///
/// Files are not measured: they share their disk with other files, and the writes would allocate their holes.
pub(super) fn iops(engine: &mut Engine, file: &Arc<OwnedFd>, geometry: DiskGeometry) -> Result<u32, DriverError> {
    match fstat(file).map(|stat| FileType::from_raw_mode(stat.st_mode)) {
        Ok(FileType::BlockDevice) => write_at_random(engine, file, geometry),
        _ => Ok(0),
    }
}

/// Measures IOPS with the write pattern of the store's commits: a batch of writes, then a flush.
fn write_at_random(engine: &mut Engine, file: &Arc<OwnedFd>, geometry: DiskGeometry) -> Result<u32, DriverError> {
    let time = MEASURE_TIME.mul_f64((geometry.blocks as f64 / MEASURE_FULL_BLOCKS as f64).min(1.0));
    // Use non-zero data, because some devices optimize away writes of zeroes.
    let block = BlockBuf::copied_from(&[0xa5; BLOCK_BYTES]).freeze();
    let write = |number: u64| {
        let place = number.wrapping_mul(0x9e37_79b9) % MEASURE_PLACES;
        DiskOp::Write {
            token: DiskToken(number),
            at: DeviceBlock(SPACE_START + (geometry.blocks - SPACE_START - 1) * place / MEASURE_PLACES),
            buffers: vec![block.clone()],
            durable: false,
        }
    };
    let began = clock::now();
    let mut written = 0;
    while written == 0 || clock::now() < began + time {
        let flush = geometry.volatile_cache.then_some(DiskOp::Flush { token: DiskToken(0) });
        if !(run(engine, file, (written..written + MEASURE_DEPTH).map(write))? && run(engine, file, flush)?) {
            return Ok(0);
        }
        written += MEASURE_DEPTH;
    }
    Ok(((written as f64 / (clock::now() - began).as_secs_f64()) as u32).clamp(1, MEASURED_IOPS_MAX))
}

/// Submits `ops` and waits for them to complete. Returns whether all succeeded.
fn run(engine: &mut Engine, file: &Arc<OwnedFd>, ops: impl IntoIterator<Item = DiskOp>) -> Result<bool, DriverError> {
    let mut open = 0;
    let mut is_good = true;
    for op in ops {
        engine.disk(clock::now(), file, op);
        open += 1;
    }
    while open > 0 {
        engine.submit_and_wait(Duration::from_secs(1)).map_err(engine_error)?;
        while let Some(completion) = engine.completion() {
            is_good &= matches!(completion, Completion::Disk(done) if done.result.is_ok());
            open -= 1;
        }
    }
    Ok(is_good)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::IoEngineSetting;
    use crate::for_each_engine;

    for_each_engine!(write_benchmark_spares_reserved_blocks_and_skips_files);

    fn write_benchmark_spares_reserved_blocks_and_skips_files(setting: IoEngineSetting) {
        let named = tempfile::NamedTempFile::new().unwrap();
        let blocks = 512;
        named.as_file().set_len(blocks * BLOCK_BYTES as u64).unwrap();
        let mut engine = Engine::new(setting).unwrap();
        let file = Arc::new(named.reopen().unwrap().into());
        let geometry = DiskGeometry {
            blocks,
            volatile_cache: true,
        };
        let written = || {
            let bytes = std::fs::read(named.path()).unwrap();
            Vec::from_iter(
                (0..)
                    .zip(bytes.chunks(BLOCK_BYTES))
                    .filter(|(_, it)| it[0] != 0)
                    .map(|(at, _)| at),
            )
        };
        assert_eq!((iops(&mut engine, &file, geometry).unwrap(), written().len()), (0, 0));
        assert!(write_at_random(&mut engine, &file, geometry).unwrap() > 0);
        assert!(written().len() >= 16 && written().iter().all(|at: &u64| (SPACE_START..blocks - 1).contains(at)));
    }
}
