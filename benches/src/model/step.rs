//! The steps of a command, and their syntax. The help of [`Script::steps`](super::script::Script::steps) explains it.

use std::str::FromStr;

use anyhow::{Context as _, anyhow, bail, ensure};
use cairn_proto::limits::BLOCK_BYTES;
use clap::ValueEnum as _;

use super::device::DeviceKind;
use super::hollow::ZEROES_BYTES;
use super::meta::VOLUMES;
use super::{MIB, MILLISECOND, Nanos};

const DEPTH_MAX: u32 = 1024;
const SECTOR_BYTES: u64 = 512;

/// One parsed step of a command.
#[derive(Clone, Debug)]
pub struct Step {
    /// The step as it was written.
    pub text: String,
    /// Whether later steps see the effects of this one.
    pub is_lasting: bool,
    pub(super) kind: StepKind,
}

#[derive(Clone, Debug)]
pub(super) enum StepKind {
    Load(Vec<Stream>),
    Fill,
    Rest(Nanos),
    TakeSnapshot,
    DeleteSnapshot,
    DeleteVolume,
    SwitchDevices(DeviceKind),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StreamKind {
    RandomRead,
    RandomWrite,
    SequentialRead,
    SequentialWrite,
    Trim,
    /// Writes of a rebuild, sent straight to each node.
    Copy,
    /// Reads of a rebuild, sent straight to each node.
    Fetch,
}

impl StreamKind {
    pub(super) fn is_rebuild(self) -> bool {
        matches!(self, StreamKind::Copy | StreamKind::Fetch)
    }

    pub(super) fn is_random(self) -> bool {
        matches!(self, StreamKind::RandomRead | StreamKind::RandomWrite)
    }
}

/// A closed loop of requests of one kind and size.
#[derive(Clone, Debug)]
pub(super) struct Stream {
    pub(super) text: String,
    pub(super) kind: StreamKind,
    pub(super) bytes: u64,
    pub(super) depth: u32,
    pub(super) volume: usize,
    /// Multiple of the volume's size after which the stream ends.
    pub(super) passes: Option<f64>,
    pub(super) iops: Option<f64>,
    pub(super) shift_bytes: u64,
    /// Part of the volume that gets 9 of 10 random requests.
    pub(super) hot_part: Option<f64>,
    /// Whether random requests visit each offset once before they repeat any.
    pub(super) is_shuffled: bool,
    /// Time for which the device of node 0 stops when the stream starts.
    pub(super) stall: Nanos,
}

impl FromStr for Step {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Step> {
        let plain = text.strip_prefix('+').unwrap_or(text);
        let kind = if let Some(name) = plain.strip_prefix('=') {
            StepKind::SwitchDevices(DeviceKind::from_str(name, false).map_err(|error| anyhow!(error))?)
        } else if let Some(time) = plain.strip_prefix("rest:") {
            StepKind::Rest(milliseconds(time)?)
        } else {
            match plain {
                "fill" => StepKind::Fill,
                "snapshot" => StepKind::TakeSnapshot,
                "unsnapshot" => StepKind::DeleteSnapshot,
                "delete" => StepKind::DeleteVolume,
                streams => StepKind::Load(streams.split(',').map(str::parse).collect::<Result<_, _>>()?),
            }
        };
        Ok(Step {
            text: text.to_string(),
            is_lasting: text.starts_with('+') || !matches!(kind, StepKind::Load(_)),
            kind,
        })
    }
}

impl FromStr for Stream {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Stream> {
        let parts: Vec<&str> = text.split(':').collect();
        let [kind, size, depth, keys @ ..] = &parts[..] else {
            bail!("`{text}` is not KIND:BYTES:DEPTH; see --help");
        };
        let mut stream = Stream {
            text: text.to_string(),
            kind: match *kind {
                "rr" => StreamKind::RandomRead,
                "rw" => StreamKind::RandomWrite,
                "sr" => StreamKind::SequentialRead,
                "sw" => StreamKind::SequentialWrite,
                "trim" => StreamKind::Trim,
                "copy" => StreamKind::Copy,
                "fetch" => StreamKind::Fetch,
                _ => bail!("`{kind}` is not rr, rw, sr, sw, trim, copy or fetch"),
            },
            bytes: bytes(size)?,
            depth: number(depth)?,
            volume: 0,
            passes: None,
            iops: None,
            shift_bytes: 0,
            hot_part: None,
            is_shuffled: false,
            stall: 0,
        };
        for pair in keys {
            stream.set(pair)?;
        }
        stream.check()?;
        Ok(stream)
    }
}

impl Stream {
    fn set(&mut self, pair: &str) -> anyhow::Result<()> {
        let (key, value) = pair
            .split_once('=')
            .with_context(|| format!("`{pair}` is not KEY=VALUE"))?;
        match key {
            "vol" => self.volume = number(value)?,
            "x" => self.passes = Some(positive(value)?),
            "rate" => self.iops = Some(positive(value)?),
            "shift" => self.shift_bytes = bytes(value)?,
            "hot" => self.hot_part = Some(positive(value)?),
            "once" => self.is_shuffled = number::<u8>(value)? != 0,
            "stall" => self.stall = milliseconds(value)?,
            _ => bail!("`{key}` is not vol, x, rate, shift, hot, once or stall"),
        }
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        let (unit, bytes_max) = match self.kind {
            StreamKind::Copy | StreamKind::Fetch => (BLOCK_BYTES as u64, MIB),
            StreamKind::Trim => (SECTOR_BYTES, 1 << 40),
            _ => (SECTOR_BYTES, ZEROES_BYTES as u64),
        };
        ensure!(
            (unit..=bytes_max).contains(&self.bytes) && self.bytes.is_multiple_of(unit),
            "the size must be a multiple of {unit} bytes, up to {bytes_max}"
        );
        ensure!(
            self.shift_bytes.is_multiple_of(unit),
            "the shift must be a multiple of {unit} bytes"
        );
        ensure!(
            (1..=DEPTH_MAX).contains(&self.depth),
            "the depth must be between 1 and {DEPTH_MAX}"
        );
        ensure!(self.volume < VOLUMES, "`vol` must be below {VOLUMES}");
        ensure!(self.hot_part.is_none_or(|part| part <= 1.0), "`hot` must be at most 1");
        Ok(())
    }
}

fn number<T: FromStr>(text: &str) -> anyhow::Result<T> {
    text.parse().map_err(|_| anyhow!("`{text}` is not a valid number"))
}

fn positive(text: &str) -> anyhow::Result<f64> {
    let value: f64 = number(text)?;
    ensure!(
        (1e-6..=1e9).contains(&value),
        "`{text}` is not between 0.000001 and 1000000000"
    );
    Ok(value)
}

fn milliseconds(text: &str) -> anyhow::Result<Nanos> {
    Ok(u64::from(number::<u32>(text)?) * MILLISECOND)
}

/// Parses a size with an optional suffix `k`, `m` or `g`.
fn bytes(text: &str) -> anyhow::Result<u64> {
    let (digits, shift) = [('k', 10), ('m', 20), ('g', 30)]
        .into_iter()
        .find_map(|(suffix, shift)| Some((text.strip_suffix(suffix)?, shift)))
        .unwrap_or((text, 0));
    Ok(u64::from(number::<u32>(digits)?) << shift)
}
