//! Measures how much longer attaching a volume takes with TLS. A volume is attached on its first write, so that write
//! is timed.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use cairn_testkit::dev::Dev;
use cairn_testkit::nbd::{Command, Connection};
use cairn_testkit::scrape::sum;
use cairn_testkit::wait::wait_until;

use crate::store::stats::Spread;
use crate::targets::{Kind, Up, VOLUME};

/// Attachments of each cluster in one round.
const ATTACHMENTS: u32 = 5;
/// How long attaching or releasing may take.
const BOUND: Duration = Duration::from_secs(60);
/// Milliseconds that TLS may add.
const AIM_MS: f64 = 5.0;

/// Attaches with and without TLS in turn, and returns the lines for the report. Empty unless both targets are up.
///
/// # Errors
/// A write failed.
pub fn table(up: &[Up], rounds: u32) -> anyhow::Result<String> {
    let cluster = |kind| up.iter().find(|up| up.kind == kind)?.cluster.as_ref();
    let (Some(tls), Some(plain)) = (cluster(Kind::Cairn), cluster(Kind::CairnUnix)) else {
        return Ok(String::new());
    };
    let pairs = (0..rounds * ATTACHMENTS).map(|_| Ok((attach_ms(tls)?, attach_ms(plain)?)));
    let pairs = pairs.collect::<anyhow::Result<Vec<_>>>()?;
    let spread = |figure: fn(&(f64, f64)) -> f64| Spread::of(pairs.iter().map(figure));
    let tls = spread(|pair| pair.0);
    let plain = spread(|pair| pair.1);
    let more = tls.median - plain.median;
    let verdict = if more <= AIM_MS { "met" } else { "MISSED" };
    Ok(format!(
        "\nAttaching and the first write, ms: cairn {tls}, unix {plain}; {more:.2} more, at most {AIM_MS}: {verdict}\n"
    ))
}

fn metric(cluster: &Dev, name: &str) -> Option<f64> {
    Some(sum(&cluster.metrics("export").ok()?, name, ""))
}

fn attach_ms(cluster: &Dev) -> anyhow::Result<f64> {
    if !wait_until(BOUND, || metric(cluster, "cairn_client_open_volumes") == Some(0.0)) {
        bail!("the volume was not released within {BOUND:?}");
    }
    let mut nbd = Connection::open(&cluster.socket(), VOLUME)?;
    let began = Instant::now();
    match nbd.ask_plainly(Command::Write { fua: false }, 0, 4096, &[1; 4096], BOUND) {
        Ok(Ok(_)) => Ok(began.elapsed().as_secs_f64() * 1e3),
        failed => Err(anyhow!("the first write failed: {failed:?}")),
    }
}
