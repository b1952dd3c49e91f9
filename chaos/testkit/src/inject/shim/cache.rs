//! A simulated volatile write cache. Writes stay in memory until a flush, reads see them, and a power cut loses an
//! arbitrary subset of them.

use std::collections::BTreeMap;
use std::io;

use super::super::limits::{SHIM_CACHE_SECTORS, SHIM_VERSIONS};
use super::media::Media;
use crate::rng::Rng;

/// Size of the unit that a device writes atomically.
pub const SECTOR: usize = 512;
/// Sectors written in one go when the cache is flushed.
const RUN_SECTORS: usize = 2048;

/// Numbers of unflushed sectors that a power cut kept and lost.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Cut {
    /// Sectors that have their most recently written content.
    pub kept: u64,
    /// Sectors that have older content: the flushed one, or that of an intermediate write.
    pub lost: u64,
}

/// Policy that selects which unflushed sectors survive a power cut.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taste {
    /// All unflushed sectors are lost.
    LoseAll,
    /// All unflushed sectors are kept.
    KeepAll,
    /// Each sector keeps any one of its unflushed writes, or none.
    Any,
    /// Each sector is kept with this probability, in thousandths.
    Some(u32),
}

impl Taste {
    /// Returns a random policy.
    pub fn draw(rng: &mut Rng) -> Taste {
        match rng.weighted(&[25, 10, 40, 25]) {
            0 => Taste::LoseAll,
            1 => Taste::KeepAll,
            2 => Taste::Any,
            _ => Taste::Some(rng.within(1, 999) as u32),
        }
    }
}

/// A simulated volatile write cache in front of the durable storage `M`.
#[derive(Debug)]
pub struct Cache<M> {
    media: M,
    /// The writes to each sector since its last flush, the newest last.
    sectors: BTreeMap<u64, Vec<[u8; SECTOR]>>,
    /// Number of versions in `sectors`.
    held: usize,
    /// Maximum number of versions that are held.
    limit: usize,
    /// The sector at which the next write-back continues.
    hand: u64,
}

impl<M: Media> Cache<M> {
    /// Creates an empty cache in front of `media`.
    pub fn new(media: M) -> Cache<M> {
        Cache::with_limit(media, SHIM_CACHE_SECTORS)
    }

    /// Creates a cache that holds at most `limit` sectors, which must be at least 1.
    pub fn with_limit(media: M, limit: usize) -> Cache<M> {
        Cache {
            media,
            sectors: BTreeMap::new(),
            held: 0,
            limit: limit.max(1),
            hand: 0,
        }
    }

    /// The durable storage.
    pub fn media(&self) -> &M {
        &self.media
    }

    /// The durable storage, for injecting damage.
    pub fn media_mut(&mut self) -> &mut M {
        &mut self.media
    }

    /// Sectors that are not flushed.
    pub fn unflushed(&self) -> u64 {
        self.sectors.len() as u64
    }

    /// Reads the newest content, whether it is flushed or not.
    ///
    /// # Errors
    /// The media fails.
    pub fn read(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        if into.is_empty() {
            return Ok(());
        }
        self.media.read(offset, into)?;
        let end = offset + into.len() as u64;
        let sectors = offset / SECTOR as u64..end.div_ceil(SECTOR as u64);
        for (sector, versions) in self.sectors.range(sectors) {
            let newest = versions.last().expect("a sector without versions is not kept");
            let start = sector * SECTOR as u64;
            let from = start.max(offset);
            let to = (start + SECTOR as u64).min(end);
            into[(from - offset) as usize..(to - offset) as usize]
                .copy_from_slice(&newest[(from - start) as usize..(to - start) as usize]);
        }
        Ok(())
    }

    /// Caches a write. Partial sectors are completed with their current content.
    ///
    /// # Errors
    /// The media fails during a write-back, or while a partial sector is read.
    pub fn write(&mut self, offset: u64, from: &[u8]) -> io::Result<()> {
        let end = offset + from.len() as u64;
        let mut at = offset;
        while at < end {
            let sector = at / SECTOR as u64;
            let start = sector * SECTOR as u64;
            let to = (start + SECTOR as u64).min(end);
            let mut bytes = [0; SECTOR];
            if to - at < SECTOR as u64 {
                self.read(start, &mut bytes)?;
            }
            bytes[(at - start) as usize..(to - start) as usize]
                .copy_from_slice(&from[(at - offset) as usize..(to - offset) as usize]);
            self.hold(sector, bytes)?;
            at = to;
        }
        Ok(())
    }

    fn hold(&mut self, sector: u64, bytes: [u8; SECTOR]) -> io::Result<()> {
        // Most sectors are written once between two flushes, and they account for most of the memory.
        let versions = self.sectors.entry(sector).or_insert_with(|| Vec::with_capacity(1));
        versions.push(bytes);
        self.held += 1;
        if versions.len() > SHIM_VERSIONS {
            // A power cut may keep any version, so it is also valid never to keep the oldest.
            versions.remove(0);
            self.held -= 1;
        }
        while self.held > self.limit {
            self.make_room()?;
        }
        Ok(())
    }

    /// Writes one sector back, as a real device may at any time.
    fn make_room(&mut self) -> io::Result<()> {
        let next = self
            .sectors
            .range(self.hand..)
            .next()
            .or_else(|| self.sectors.iter().next());
        let (&sector, versions) = next.expect("it holds something");
        self.media
            .write(sector * SECTOR as u64, &versions.last().expect("never empty")[..])?;
        self.held -= versions.len();
        self.sectors.remove(&sector);
        self.hand = sector + 1;
        Ok(())
    }

    /// Makes all that was written durable.
    ///
    /// # Errors
    /// The media fails. The cache then keeps its content.
    pub fn flush(&mut self) -> io::Result<()> {
        let mut run: Vec<u8> = Vec::new();
        let mut start = 0;
        for (sector, versions) in &self.sectors {
            let next = start + (run.len() / SECTOR) as u64;
            if *sector != next || run.len() >= RUN_SECTORS * SECTOR {
                self.media.write(start * SECTOR as u64, &run)?;
                run.clear();
                start = *sector;
            }
            run.extend_from_slice(&versions.last().expect("never empty")[..]);
        }
        self.media.write(start * SECTOR as u64, &run)?;
        self.forget();
        Ok(())
    }

    /// Cuts the power. Each unflushed sector keeps one of its versions, or its flushed content.
    ///
    /// # Errors
    /// The media fails.
    pub fn cut(&mut self, taste: Taste, rng: &mut Rng) -> io::Result<Cut> {
        let mut cut = Cut::default();
        for (sector, versions) in &self.sectors {
            let newest = versions.len() - 1;
            let stays = match taste {
                Taste::LoseAll => None,
                Taste::KeepAll => Some(newest),
                Taste::Any => rng.index(versions.len() + 1).checked_sub(1),
                Taste::Some(permille) => rng.permille(permille).then_some(newest),
            };
            if stays == Some(newest) {
                cut.kept += 1;
            } else {
                cut.lost += 1;
            }
            if let Some(version) = stays {
                self.media.write(sector * SECTOR as u64, &versions[version][..])?;
            }
        }
        self.forget();
        Ok(cut)
    }

    /// Drops the unflushed writes of one sector.
    pub fn drop_sector(&mut self, sector: u64) {
        if let Some(versions) = self.sectors.remove(&sector) {
            self.held -= versions.len();
        }
    }

    /// Drops all unflushed writes.
    pub fn forget(&mut self) {
        self.sectors.clear();
        self.held = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECTORS: u64 = 16;

    /// A reference model of the allowed outcomes: every write to each sector since its last flush.
    struct Model {
        flushed: Vec<Vec<u8>>,
        written: Vec<Vec<Vec<u8>>>,
    }

    impl Model {
        fn newest(&self, sector: usize) -> &Vec<u8> {
            self.written[sector].last().unwrap_or(&self.flushed[sector])
        }
    }

    fn contents(cache: &Cache<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut bytes = vec![0; SECTORS as usize * SECTOR];
        cache.read(0, &mut bytes).unwrap();
        bytes.chunks(SECTOR).map(<[u8]>::to_vec).collect()
    }

    /// Runs random writes, flushes and cuts. Returns how often a cut left the newest, the flushed, and an intermediate
    /// content.
    fn run(seed: u64, limit: usize) -> [u64; 3] {
        let mut rng = Rng::new(seed);
        let mut cache = Cache::with_limit(vec![0; SECTORS as usize * SECTOR], limit);
        let mut model = Model {
            flushed: vec![vec![0; SECTOR]; SECTORS as usize],
            written: vec![Vec::new(); SECTORS as usize],
        };
        let mut left = [0; 3];
        for step in 1..200u64 {
            match rng.below(10) {
                0 => {
                    cache.flush().unwrap();
                    assert_eq!(cache.unflushed(), 0);
                    for sector in 0..SECTORS as usize {
                        model.flushed[sector] = model.newest(sector).clone();
                        model.written[sector].clear();
                    }
                }
                1 => {
                    let taste = Taste::draw(&mut rng);
                    let cut = cache.cut(taste, &mut rng).unwrap();
                    let dirty = model.written.iter().filter(|written| !written.is_empty()).count() as u64;
                    assert!(cut.kept + cut.lost <= dirty, "{cut:?} of {dirty}");
                    for (sector, found) in contents(&cache).into_iter().enumerate() {
                        let written = &model.written[sector];
                        if written.is_empty() {
                            assert_eq!(found, model.flushed[sector], "seed {seed}: flushed, and lost");
                        } else if found == *written.last().unwrap() {
                            left[0] += 1;
                        } else if found == model.flushed[sector] {
                            left[1] += 1;
                        } else {
                            assert!(written.contains(&found), "seed {seed}: nobody wrote this");
                            left[2] += 1;
                        }
                        model.flushed[sector] = found;
                        model.written[sector].clear();
                    }
                }
                _ => {
                    let start = rng.below(SECTORS * SECTOR as u64);
                    let length = rng.within(1, 4 * SECTOR as u64).min(SECTORS * SECTOR as u64 - start);
                    let bytes: Vec<u8> = (0..length).map(|i| (step * 7 + i) as u8).collect();
                    cache.write(start, &bytes).unwrap();
                    for (i, byte) in bytes.into_iter().enumerate() {
                        let at = start as usize + i;
                        let sector = at / SECTOR;
                        let within = at % SECTOR;
                        if i == 0 || within == 0 {
                            let newest = model.newest(sector).clone();
                            model.written[sector].push(newest);
                        }
                        model.written[sector].last_mut().unwrap()[within] = byte;
                    }
                    let newest: Vec<Vec<u8>> = (0..SECTORS as usize).map(|i| model.newest(i).clone()).collect();
                    assert_eq!(contents(&cache), newest, "seed {seed}: reads see what was written");
                }
            }
            assert!(cache.held <= limit);
        }
        left
    }

    #[test]
    fn cache_behaves_like_volatile_device_cache() {
        let mut left = [0; 3];
        for seed in 0..60 {
            for limit in [SHIM_CACHE_SECTORS, 5, 1] {
                let more = run(seed, limit);
                left.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
            }
        }
        let [newest, flushed, between] = left;
        assert!(
            newest > 500 && flushed > 500 && between > 50,
            "cuts are of all kinds: {left:?}"
        );
    }

    #[test]
    fn power_cut_tears_writes_deterministically_per_seed() {
        let cut = |seed| {
            let mut cache = Cache::new(vec![0u8; 8 * SECTOR]);
            cache.write(0, &[1; 8 * SECTOR]).unwrap();
            let mut rng = Rng::new(seed);
            cache.cut(Taste::draw(&mut rng), &mut rng).unwrap();
            contents_of(cache.media())
        };
        fn contents_of(media: &[u8]) -> Vec<u8> {
            media.chunks(SECTOR).map(|sector| sector[0]).collect()
        }
        let torn = (0..20)
            .map(cut)
            .filter(|left| left.contains(&0) && left.contains(&1))
            .count();
        assert!(torn >= 5, "{torn}");
        assert!((0..20).all(|seed| cut(seed) == cut(seed)));
    }
}
