//! Declares the enums of `details.rs` together with their encoding, samples and size limit, so that a new variant
//! cannot lack one of them.

use cairn_api::FreeText;

/// A value whose strings can be shortened, because commands supply them and the state must stay bounded.
pub(super) trait Truncate {
    /// Shortens the strings in `self` to `budget` bytes in total, and subtracts their length from `budget`.
    fn truncate_strings(&mut self, _budget: &mut usize) {}
}

impl Truncate for String {
    fn truncate_strings(&mut self, budget: &mut usize) {
        self.truncate(FreeText(self).truncate(*budget).0.len());
        *budget -= self.len();
    }
}

impl<T: Truncate> Truncate for Option<T> {
    fn truncate_strings(&mut self, budget: &mut usize) {
        if let Some(value) = self {
            value.truncate_strings(budget);
        }
    }
}

/// Implements `Truncate` for structs, given the fields that contain strings.
macro_rules! truncate_fields {
    ($($name:ident { $($field:ident)* })*) => {
        $(impl $crate::state::events::variants::Truncate for $name {
            fn truncate_strings(&mut self, budget: &mut usize) {
                $(self.$field.truncate_strings(budget);)*
            }
        })*
    };
}

/// Defines an enum that is encoded as the variant's two-byte number, followed by its fields in declaration order.
/// Numbers must never be reused, and a new variant or field takes `#[since(LEVEL)]`, as in `record!`.
macro_rules! variants {
    ($(#[$doc:meta])* pub enum $name:ident {
        $($(#[doc = $variant_doc:literal])* $(#[since($since:expr)])? $variant:ident
          $({ $($(#[since($field_since:expr)])? $field:ident: $type:ty),* })? = $number:literal,)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum $name {
            $($(#[doc = $variant_doc])* $variant $({ $($field: $type),* })?,)*
        }

        impl $name {
            /// Returns one sample of each variant, and adds the variant's number and field order to `facts`.
            pub(super) fn samples(facts: &mut $crate::state::samples::SchemaFacts) -> Vec<$name> {
                let mut all = Vec::new();
                $(if facts.has(&[$($since)?]) {
                    facts.add_layout(
                        concat!(stringify!($name), "::", stringify!($variant), " = ", $number),
                        &[$($((stringify!($field), &[$($field_since)?]),)*)?],
                    );
                    all.push($name::$variant $({$($field: {
                        let seed = (all.len() % 100 + 1) as u8;
                        $crate::state::samples::sample_fields!(@value seed, facts $(, $field_since)?)
                    }),*})?);
                })*
                all
            }
        }

        impl $crate::state::samples::Sample for $name {
            fn sample(_: u8, facts: &mut $crate::state::samples::SchemaFacts) -> Self {
                $name::samples(facts).swap_remove(0)
            }
        }

        impl $crate::state::codec::Codec for $name {
            fn encode(&self, out: &mut $crate::state::codec::Encoder) {
                match self {
                    $($name::$variant $({ $($field),* })? => {
                        $(out.require($since);)?
                        <u16 as $crate::state::codec::Codec>::encode(&$number, out);
                        $($($crate::state::codec::fields!(@encode out, $field $(, $field_since)?);)*)?
                    })*
                }
            }

            // A number that is used twice must not compile.
            #[deny(unreachable_patterns)]
            fn decode(reader: &mut $crate::state::codec::Decoder<'_>) -> Result<Self, cairn_proto::codec::DecodeError> {
                match reader.u16()? {
                    $($number $(if reader.has($since))? => Ok($name::$variant $({
                        $($field: $crate::state::codec::fields!(@decode reader $(, $field_since)?)),*
                    })?),)*
                    _ => Err(cairn_proto::codec::DecodeError::Invalid(stringify!($name))),
                }
            }
        }

        impl $crate::state::events::variants::Truncate for $name {
            fn truncate_strings(&mut self, budget: &mut usize) {
                match self {
                    $($name::$variant $({ $($field),* })? => { $($($field.truncate_strings(budget);)*)? })*
                }
            }
        }
    };
}

/// Defines `EventKind` and `EventDetails` from one table. Only the number of a message is stored: its kind follows.
macro_rules! events {
    ($($(#[doc = $doc:literal])+ $kind:ident: $name:literal, $severity:ident, $ring:ident {
        $($(#[$($attribute:tt)*])* $variant:ident $({ $($fields:tt)* })? = $number:literal,)+
    })*) => {
        /// The type of an event, which has one or more messages.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum EventKind {
            $($(#[doc = $doc])+ $kind,)*
        }

        impl EventKind {
            /// Every kind with its description, for the reference.
            pub const ALL: &[(EventKind, &str)] = &[$((EventKind::$kind, concat!($($doc),+)),)*];

            /// Returns the name of the kind in the API and in JSON output. It is stable, because programs rely on it.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(EventKind::$kind => $name,)*
                }
            }

            pub(super) fn severity(self) -> Severity {
                match self {
                    $(EventKind::$kind => Severity::$severity,)*
                }
            }

            pub(super) fn ring(self) -> EventRing {
                match self {
                    $(EventKind::$kind => EventRing::$ring,)*
                }
            }
        }

        variants! {
            /// The fields of an event, with one variant for each message.
            pub enum EventDetails {
                $($($(#[$($attribute)*])* $variant $({ $($fields)* })? = $number,)+)*
            }
        }

        impl EventDetails {
            /// Returns the kind of an event with these details.
            pub(super) fn kind(&self) -> EventKind {
                match self {
                    $($(EventDetails::$variant { .. })|+ => EventKind::$kind,)*
                }
            }
        }
    };
}

pub(super) use events;
pub(super) use truncate_fields;
pub(super) use variants;
