//! Display text of mirrors, which the command line and the console share.

use crate::admin::{Mirror, MirrorRole, MirrorVolume, Severity, SkippedVolume, Switchover};

/// A short description of the state of a mirror or a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MirrorCondition {
    /// A few words in lower case.
    pub text: &'static str,
    /// `None` in normal operation, and `Notice` for a state that is expected to pass.
    pub severity: Option<Severity>,
}

impl MirrorRole {
    /// Returns the role's name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            MirrorRole::Unspecified => "unknown",
            MirrorRole::Primary => "primary",
            MirrorRole::Follower => "follower",
            MirrorRole::Recovered => "recovered",
        }
    }
}

impl Mirror {
    /// Returns the interval between rounds in milliseconds.
    pub fn every_ms(&self) -> u64 {
        self.settings.as_ref().map_or(0, |settings| settings.every_ms())
    }

    /// Returns the total size of the members.
    pub fn size_bytes(&self) -> u64 {
        self.volumes.iter().map(|volume| volume.size_bytes).sum()
    }

    /// Returns the most urgent fact about the mirror.
    pub fn condition(&self) -> MirrorCondition {
        use MirrorRole::{Follower, Primary, Recovered};
        use Severity::{Critical, Notice, Warning};
        let (text, severity) = match (self.role(), self.peer_role(), self.switchover()) {
            (Primary, Primary, _) => ("split brain", Some(Critical)),
            (Recovered, ..) => ("needs promote or demote", Some(Warning)),
            (.., Switchover::Requested) => ("taking over", Some(Notice)),
            (.., Switchover::Offered) => ("handing over", Some(Notice)),
            (Follower, Follower, Switchover::Unspecified) => ("no primary", Some(Warning)),
            _ if self.failure.is_some() => ("failing", Some(Warning)),
            _ if !self.skipped.is_empty() => ("incomplete", Some(Warning)),
            (Primary, ..) if self.last_point.is_none() => ("waiting for the follower", Some(Notice)),
            _ if self.last_point.is_none() => ("first copy", Some(Notice)),
            _ if self.lag_ms / 2 > self.every_ms() => ("late", Some(Warning)),
            _ if self.round.is_some() => ("copying", None),
            _ if self.sync_pending => ("round requested", None),
            _ => ("on schedule", None),
        };
        MirrorCondition { text, severity }
    }
}

impl MirrorVolume {
    /// Returns whether the follower has the volume, and still updates it.
    pub fn condition(&self) -> MirrorCondition {
        let (text, severity) = match &self.snapshot {
            _ if self.skipped => ("skipped", Some(Severity::Warning)),
            _ if self.retired => ("retired", Some(Severity::Notice)),
            None => ("not copied yet", Some(Severity::Notice)),
            Some(_) => ("mirrored", None),
        };
        MirrorCondition { text, severity }
    }
}

impl SkippedVolume {
    /// Returns the volume's name, and the reason why the last point lacks it.
    pub fn describe(&self) -> String {
        let reason = self.reason.clone().unwrap_or_default();
        format!("`{}`: {} ({})", self.name, reason.message, reason.code)
    }
}
