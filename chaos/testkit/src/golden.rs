//! Golden files: samples of the encodings written at each feature level, kept in `level-N/FORMAT.txt`. All later
//! versions must be able to read them. The test-only level has none, because no release writes it.
//!
//! A file lists the name of each sample, followed by indented lines of hexadecimal bytes. `*N` repeats a line. A sample
//! without bytes records a fact, such as the number of an enum variant.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use cairn_proto::level::{FEATURE_LEVEL, Level};

/// Encoded samples of a format, by sample name.
pub type Samples = BTreeMap<String, Vec<u8>>;

/// Suffix of the names of samples that may change or disappear with the next level.
pub const OF_THIS_LEVEL: &str = " (this level)";

const LINE_BYTES: usize = 48;
const WRITE: &str = "CAIRN_REWRITE=1 cargo test --test golden";

/// The golden files in one directory. On a mismatch, each method panics with instructions for fixing it.
#[derive(Clone, Debug)]
pub struct Golden {
    /// The directory of the files.
    pub dir: PathBuf,
    /// The level of this program.
    pub level: Level,
    /// Whether missing samples are written. An existing sample is never changed.
    pub may_write: bool,
}

impl Golden {
    /// Opens the golden files at this program's level. Missing samples are written only with `CAIRN_REWRITE`.
    pub fn new(dir: impl Into<PathBuf>) -> Golden {
        Golden {
            dir: dir.into(),
            level: FEATURE_LEVEL,
            may_write: std::env::var_os("CAIRN_REWRITE").is_some(),
        }
    }

    fn path(&self, level: Level, format: &str) -> PathBuf {
        self.dir.join(format!("level-{level}/{format}.txt"))
    }

    /// The samples of each level, for a format whose bytes differ from run to run. `record` makes those of a new level.
    pub fn recorded(&self, format: &str, record: impl FnOnce() -> Samples) -> Vec<(Level, Samples)> {
        let path = |level| self.path(level, format);
        let newest = path(self.level);
        if !newest.exists() {
            assert!(
                self.may_write,
                "{} is missing. Write it with `{WRITE}`",
                newest.display()
            );
            save(&newest, &record());
        }
        // A format may have begun with a later level.
        let levels = (Level::FIRST.0..=self.level.0)
            .map(Level)
            .skip_while(|level| !path(*level).exists());
        levels.map(|level| (level, load(&path(level)))).collect()
    }

    /// Like `recorded`, for a format with fixed bytes. `written` must be this level's samples, and include all earlier
    /// ones.
    pub fn exact(&self, format: &str, written: &Samples) -> Vec<(Level, Samples)> {
        let all = self.recorded(format, || written.clone());
        for (level, kept) in &all {
            let is_newest = *level == self.level;
            let binding = kept
                .iter()
                .filter(|(name, _)| is_newest || !name.ends_with(OF_THIS_LEVEL));
            let changed = binding.filter(|(name, bytes)| written.get(*name) != Some(bytes));
            let added = written.keys().filter(|name| is_newest && !kept.contains_key(*name));
            let changes: String = changed
                .map(|(name, _)| format!("  changed or gone: {name}\n"))
                .chain(added.map(|name| format!("  new: {name}\n")))
                .collect();
            assert!(
                changes.is_empty(),
                "`{format}` is not what feature level {level} wrote:\n{changes}\
                 Keep the old format, and add the new one behind a new level: raise FEATURE_LEVEL, and run `{WRITE}`. \
                 If no release has level {} yet, remove its file instead of raising the level. \
                 See \"Change a format\" in CONTRIBUTING.md.",
                self.level
            );
        }
        all
    }

    /// Checks a list that may grow without a new level, and must never lose a line.
    pub fn growing(&self, list: &str, lines: impl IntoIterator<Item = String>) {
        let path = self.dir.join(format!("{list}.txt"));
        let now = facts(lines);
        let kept = if path.exists() { load(&path) } else { Samples::new() };
        let gone = Vec::from_iter(kept.keys().filter(|line| !now.contains_key(*line)));
        assert!(
            gone.is_empty(),
            "Other programs rely on these. Keep them, and add new ones beside them: {gone:#?}"
        );
        if kept != now {
            assert!(
                self.may_write,
                "`{list}` has grown, which is allowed. Record that with `{WRITE}`"
            );
            save(&path, &now);
        }
    }
}

/// Samples without bytes.
pub fn facts(lines: impl IntoIterator<Item = String>) -> Samples {
    lines.into_iter().map(|line| (line, Vec::new())).collect()
}

/// For each of the first bytes of a sample: how many small values a decoder accepts there. A new variant or flag
/// changes that, though no sample has it yet.
pub fn accepted_values(sample: &[u8], accepts: impl Fn(Vec<u8>) -> bool) -> Vec<u8> {
    let with = |at: usize, value: u8| [&sample[..at], &[value], &sample[at + 1..]].concat();
    let count = |at| {
        (0..=32)
            .chain([64, 128])
            .filter(|value| accepts(with(at, *value)))
            .count() as u8
    };
    (0..sample.len().min(3 * LINE_BYTES)).map(count).collect()
}

fn save(path: &Path, samples: &Samples) {
    let mut text = String::new();
    for (name, bytes) in samples {
        text += &format!("{name}\n");
        for equal in Vec::from_iter(bytes.chunks(LINE_BYTES)).chunk_by(|a, b| a == b) {
            text.push(' ');
            text.extend(equal[0].iter().map(|byte| format!("{byte:02x}")));
            text.extend((equal.len() > 1).then(|| format!("*{}", equal.len())));
            text.push('\n');
        }
    }
    let made = fs::create_dir_all(path.parent().expect("a file has a directory"));
    made.and_then(|()| fs::write(path, text))
        .expect("a golden file can be written");
}

/// Reads a file of samples. Panics if it is missing or malformed.
pub fn load(path: &Path) -> Samples {
    let text = fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let mut samples: Vec<(String, Vec<u8>)> = Vec::new();
    for line in text.lines() {
        let Some((line, (_, bytes))) = line.strip_prefix(' ').zip(samples.last_mut()) else {
            samples.push((line.to_string(), Vec::new()));
            continue;
        };
        let (digits, times) = line.split_once('*').unwrap_or((line, "1"));
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
        let once = Vec::from_iter((0..digits.len()).step_by(2).map(byte));
        bytes.extend(once.repeat(times.parse().expect("a count")));
    }
    samples.into_iter().collect()
}
