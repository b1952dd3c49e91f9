//! Feature levels, for rolling upgrades: they determine which formats a program can read and which a cluster writes
//! (rules U1 to U5).

use std::fmt;

/// Feature level of this program. A change to any shared format raises it, at most once per release.
pub const FEATURE_LEVEL: Level = Level(3);

/// The environment variable that, if it is `1`, makes a build with the feature `canary` a program of
/// [`Level::TEST_ONLY`]. Other builds ignore it.
pub const TEST_LEVEL_VARIABLE: &str = "CAIRN_TEST_LEVEL";

/// A feature level: one version of all shared formats (commands, state, on-device records, messages and backups). The
/// default, 0, means "not reported".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Level(pub u32);

impl Level {
    /// The baseline. Lower levels belong to builds before the first release, whose data is refused.
    pub const FIRST: Level = Level(3);

    /// The level to which tests upgrade, so that upgrades stay tested between releases. It adds one format of each
    /// kind. No shipped program supports it.
    pub const TEST_ONLY: Level = FEATURE_LEVEL.next();

    /// Returns the oldest level that a program of this level is compatible with.
    #[must_use]
    pub const fn previous(self) -> Level {
        if self.0 > Level::FIRST.0 {
            Level(self.0 - 1)
        } else {
            Level::FIRST
        }
    }

    /// Returns the next higher level.
    #[must_use]
    pub const fn next(self) -> Level {
        Level(self.0.saturating_add(1))
    }

    /// Returns the version of the devices' protocol that belongs to this level.
    pub const fn version(self) -> u16 {
        self.0 as u16
    }

    /// Checks that a program of this level can work with `subject`, which is at level `found`.
    ///
    /// # Errors
    /// The program is too old or too new.
    pub fn check(self, found: Level, subject: impl fmt::Display) -> Result<(), LevelError> {
        if (self.previous()..=self).contains(&found) {
            return Ok(());
        }
        Err(LevelError {
            program: self,
            found,
            subject: subject.to_string(),
        })
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Error: the program's feature level is too old or too new for a cluster or stored data.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LevelError {
    /// Feature level of the program.
    pub program: Level,
    /// Feature level of `subject`.
    pub found: Level,
    /// Human-readable name of the incompatible object, for example `the cluster`.
    pub subject: String,
}

impl std::error::Error for LevelError {}

impl fmt::Display for LevelError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LevelError {
            program,
            found,
            subject,
        } = self;
        if *found < Level::FIRST {
            return write!(
                f,
                "{subject} was written by a development build from before the first release, whose formats this \
                 program can't read. Nothing was changed: use that build to export the data"
            );
        }
        write!(
            f,
            "{subject} is at feature level {found}, and this program (level {program}) is too "
        )?;
        if program < found {
            return write!(f, "old for it: install a version with level {found}");
        }
        let skipped = found.next();
        write!(
            f,
            "new for it: the upgrade would skip level {skipped}. Upgrade to a version with level {skipped} first, \
             and run `cairn upgrade finish`"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_supports_its_feature_level_and_the_previous_one() {
        let check = |found| {
            Level(6)
                .check(Level(found), "the cluster")
                .map_err(|error| error.to_string())
        };
        assert_eq!((check(5), check(6)), (Ok(()), Ok(())));
        assert!(
            check(7)
                .unwrap_err()
                .contains("too old for it: install a version with level 7")
        );
        assert!(
            check(3)
                .unwrap_err()
                .contains("too new for it: the upgrade would skip level 4")
        );
    }

    #[test]
    fn feature_levels_from_before_the_first_release_are_refused() {
        for found in [Level(1), Level(2)] {
            let error = Level::FIRST.check(found, "the device").unwrap_err();
            assert!(error.to_string().contains("before the first release"), "{error}");
        }
    }
}
