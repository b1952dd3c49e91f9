//! Runs a load on a target, as its guest would.
//!
//! Cairn over vhost-user, Ceph, Vitastor and the floor all get their load from [`work::run`] in this process, so that
//! no system pays for a heavier load generator than another. Only NBD and files use fio.

mod ffi;
mod rbd;
pub mod vhost;
mod vitastor;

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use cairn_proto::limits::BLOCK_BYTES;
use cairn_testkit::fio::{self, Figures};

use crate::floor::Floor;
use crate::library::{Library, figures};
use crate::store::content::Content;
use crate::store::work::{self, Load, Stop, Target};

/// Timeout of one request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of a run of fio that writes a whole volume or more.
const FILL_TIMEOUT: Duration = Duration::from_secs(1800);
/// Reads before a measurement, which make a client connect to all servers.
const WARM_UP_READS: u64 = 64;

/// The way in which a guest reaches a target's volume.
#[derive(Clone, Debug)]
pub enum Access {
    /// Through fio, with these additional arguments.
    Fio(fio::Target, &'static [&'static str]),
    /// Through Cairn's client library.
    Library(Rc<Library>),
    /// Through this vhost-user socket.
    Vhost(PathBuf),
    /// Through librbd, with this configuration file.
    Rbd(PathBuf),
    /// Through Vitastor's client library, with this configuration file.
    Vitastor(PathBuf),
    /// Through the floor's own client.
    Floor(Floor),
}

/// A connection to a target's volume, over which several loads can run.
pub(crate) enum Guest {
    Fio(fio::Target, &'static [&'static str]),
    Library(Rc<Library>),
    InProcess(Box<dyn Target>),
}

impl Access {
    /// Connects, for loads whose queue depth and request size are at most those of `largest`.
    pub(crate) fn connect(&self, largest: &Load) -> anyhow::Result<Guest> {
        let mut target: Box<dyn Target> = match self {
            Access::Fio(target, args) => return Ok(Guest::Fio(target.clone(), args)),
            Access::Library(library) => return library.attach().map(|()| Guest::Library(library.clone())),
            Access::Vhost(socket) => Box::new(vhost::Guest::connect(socket, largest.depth, largest.blocks)?),
            Access::Rbd(conf) => Box::new(rbd::Image::open(conf, buffers_for(largest))?),
            Access::Vitastor(conf) => Box::new(vitastor::Image::open(conf, buffers_for(largest))?),
            Access::Floor(floor) => Box::new(floor.connect(buffers_for(largest))?),
        };
        let warm_up = Load {
            write: false,
            random: true,
            blocks: 1,
            depth: 1,
            span: largest.span,
            stop: Stop::Operations(WARM_UP_READS),
        };
        work::run(target.as_mut(), &warm_up, 0)?;
        Ok(Guest::InProcess(target))
    }
}

impl Guest {
    /// Runs a load. `seed` chooses the offsets.
    ///
    /// # Errors
    /// A request has failed or timed out.
    pub(crate) fn run(&mut self, load: &Load, seed: u64) -> anyhow::Result<Figures> {
        match self {
            Guest::Fio(target, more) => {
                let own = fio_arguments(load, seed);
                let arguments = Vec::from_iter(own.split(' ').chain(more.iter().copied()));
                let timeout = match load.stop {
                    Stop::After(runtime) => runtime + REQUEST_TIMEOUT,
                    Stop::Operations(_) | Stop::Once => FILL_TIMEOUT,
                };
                let report = fio::run("bench", target, &arguments, timeout)?;
                Ok(if load.write { report.write } else { report.read })
            }
            Guest::Library(library) => library.run(load, seed),
            Guest::InProcess(target) => work::run(target.as_mut(), load, seed).map(figures),
        }
    }
}

/// Returns a buffer of incompressible data for each request that `load` has in flight.
fn buffers_for(load: &Load) -> Vec<Vec<u8>> {
    let mut content = Content::new();
    Vec::from_iter((0..load.depth).map(|_| content.next(load.blocks).to_vec()))
}

/// Returns the arguments that make fio run `load`, separated by spaces.
fn fio_arguments(load: &Load, seed: u64) -> String {
    let order = if load.random { "rand" } else { "" };
    let direction = if load.write { "write" } else { "read" };
    let request_bytes = u64::from(load.blocks) * BLOCK_BYTES as u64;
    let end = match load.stop {
        Stop::After(runtime) => format!(" --norandommap --time_based --runtime={}ms", runtime.as_millis()),
        Stop::Operations(count) => format!(" --norandommap --io_size={}", count * request_bytes),
        Stop::Once => String::new(),
    };
    format!(
        "--rw={order}{direction} --bs={request_bytes} --iodepth={} --size={} --randrepeat=0 --randseed={seed}{end}",
        load.depth,
        load.span * BLOCK_BYTES as u64
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fio_gets_the_sizes_of_a_load_in_bytes() {
        let load = Load {
            write: true,
            random: true,
            blocks: 16,
            depth: 4,
            span: 256,
            stop: Stop::Operations(10),
        };
        assert_eq!(
            fio_arguments(&load, 7),
            "--rw=randwrite --bs=65536 --iodepth=4 --size=1048576 --randrepeat=0 --randseed=7 --norandommap \
             --io_size=655360"
        );
    }
}
