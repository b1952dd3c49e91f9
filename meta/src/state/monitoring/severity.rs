//! The severity of events and health problems, in the form that the state stores.

use cairn_api::admin;

use crate::state::codec::numbered;

numbered! {
    /// The urgency of an event or a health problem. A later variant is more urgent.
    pub enum Severity {
        /// Ordinary use of the cluster, such as an attachment. No health problem has this severity.
        Routine = 1,
        /// A change that needs no action.
        Notice = 2,
        /// A fault that needs attention.
        Warning = 3,
        /// A fault that harms guests or endangers data.
        Critical = 4,
    }
}

impl From<admin::Severity> for Severity {
    /// Treats an unspecified severity as a warning.
    fn from(severity: admin::Severity) -> Severity {
        match severity {
            admin::Severity::Notice => Severity::Notice,
            admin::Severity::Warning | admin::Severity::Unspecified => Severity::Warning,
            admin::Severity::Critical => Severity::Critical,
        }
    }
}

impl From<Severity> for admin::Severity {
    fn from(severity: Severity) -> admin::Severity {
        match severity {
            Severity::Routine | Severity::Notice => admin::Severity::Notice,
            Severity::Warning => admin::Severity::Warning,
            Severity::Critical => admin::Severity::Critical,
        }
    }
}

impl From<Severity> for admin::EventSeverity {
    fn from(severity: Severity) -> admin::EventSeverity {
        match severity {
            Severity::Routine => admin::EventSeverity::Routine,
            Severity::Notice => admin::EventSeverity::Notice,
            Severity::Warning => admin::EventSeverity::Warning,
            Severity::Critical => admin::EventSeverity::Critical,
        }
    }
}
