//! The macros that declare a persistent type together with its encoding, its sample and its generator for property
//! tests. In all of them, a field or variant takes `#[since(LEVEL)]` after its documentation.

/// Defines a struct that is encoded as its fields in declaration order. The field order is part of the persistent
/// format. The default of a field with `#[since]` must mean what programs without that field do.
macro_rules! record {
    ($(#[$attribute:meta])* pub struct $name:ident {
        $($(#[doc = $doc:literal])* $(#[since($since:expr)])? pub $field:ident: $type:ty,)*
    }) => {
        $(#[$attribute])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name {
            $($(#[doc = $doc])* pub $field: $type,)*
        }

        $crate::state::codec::fields! { $name { $($(#[since($since)])? $field)* } }
    };
}

/// Implements `Codec` for structs that are defined elsewhere, with the encoding of `record!`.
macro_rules! fields {
    (@encode $out:ident, $value:expr) => { $crate::state::codec::Codec::encode($value, $out) };
    (@encode $out:ident, $value:expr, $since:expr) => {
        if $out.has_field($since, $value) {
            $crate::state::codec::Codec::encode($value, $out)
        }
    };
    (@decode $reader:ident) => { $crate::state::codec::Codec::decode($reader)? };
    (@decode $reader:ident, $since:expr) => {
        match $reader.has($since) {
            true => $crate::state::codec::Codec::decode($reader)?,
            false => Default::default(),
        }
    };
    ($($name:ident { $($(#[since($since:expr)])? $field:ident)* })*) => {$(
        $crate::state::samples::sample_fields! { $name { $($(#[since($since)])? $field)* } }
        #[cfg(test)]
        $crate::state::properties::derive_generate! { struct $name { $($field)* } }

        impl $crate::state::codec::Codec for $name {
            fn encode(&self, out: &mut $crate::state::codec::Encoder) {
                $($crate::state::codec::fields!(@encode out, &self.$field $(, $since)?);)*
            }

            fn decode(reader: &mut $crate::state::codec::Decoder<'_>) -> Result<Self, cairn_proto::codec::DecodeError> {
                Ok($name { $($field: $crate::state::codec::fields!(@decode reader $(, $since)?),)* })
            }
        }
    )*};
}

/// Defines a fieldless enum that is encoded as its one-byte number. Numbers must never be reused.
macro_rules! numbered {
    // `$never` matches nothing. Without a variable, the optional `#[default]` could not be passed on.
    ($(#[$attribute:meta])* pub enum $name:ident {
        $($(#[doc = $doc:literal])* $(#[since($since:expr)])? $(#[default $(@$never:tt)?])?
          $variant:ident = $number:literal,)*
    }) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[repr(u8)]
        pub enum $name {
            $($(#[doc = $doc])* $(#[default $($never)?])? $variant = $number,)*
        }

        $crate::state::codec::variants! { impl $name { $($(#[since($since)])? $variant = $number,)* } }
    };
}

/// Defines an enum that is encoded as the one-byte number of its variant, followed by the variant's fields. The field
/// of a tuple variant needs a name too: `Label(key: String) = 2`. The form `impl NAME` is for an existing enum.
macro_rules! variants {
    ($(#[$attribute:meta])* pub enum $name:ident {
        $($(#[doc = $doc:literal])* $(#[since($since:expr)])? $variant:ident $(($item:ident: $item_type:ty))?
          $({ $($(#[doc = $field_doc:literal])* $(#[since($field_since:expr)])? $field:ident: $type:ty,)* })?
          = $number:literal,)*
    }) => {
        $(#[$attribute])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum $name {
            $($(#[doc = $doc])* $variant $(($item_type))? $({ $($(#[doc = $field_doc])* $field: $type,)* })?,)*
        }

        $crate::state::codec::variants! { impl $name {
            $($(#[since($since)])? $variant $(($item))? $({ $($(#[since($field_since)])? $field)* })? = $number,)*
        } }
    };
    (impl $name:ident {
        $($(#[since($since:expr)])? $variant:ident $(($item:ident))?
          $({ $($(#[since($field_since:expr)])? $field:ident)* })? = $number:literal,)*
    }) => {
        impl $crate::state::codec::Codec for $name {
            fn encode(&self, out: &mut $crate::state::codec::Encoder) {
                match self {$(
                    $name::$variant $(($item))? $({ $($field,)* })? => {
                        $(out.require($since);)?
                        out.push($number);
                        $($crate::state::codec::fields!(@encode out, $item);)?
                        $($($crate::state::codec::fields!(@encode out, $field $(, $field_since)?);)*)?
                    }
                )*}
            }

            fn decode(reader: &mut $crate::state::codec::Decoder<'_>) -> Result<Self, cairn_proto::codec::DecodeError> {
                match reader.u8()? {
                    $($number $(if reader.has($since))? => {
                        $(let $item = $crate::state::codec::fields!(@decode reader);)?
                        $($(let $field = $crate::state::codec::fields!(@decode reader $(, $field_since)?);)*)?
                        Ok($name::$variant $(($item))? $({ $($field,)* })?)
                    })*
                    _ => Err(cairn_proto::codec::DecodeError::Invalid(stringify!($name))),
                }
            }
        }

        #[cfg(test)]
        $crate::state::properties::derive_generate! { enum $name { $($variant $(($item))? $({ $($field)* })?,)* } }

        impl $crate::state::samples::Sample for $name {
            fn sample(seed: u8, facts: &mut $crate::state::samples::SchemaFacts) -> Self {
                let all = [$(facts.has(&[$($since)?]).then(|| {
                    $(let $item = $crate::state::samples::sample_fields!(@value seed, facts);)?
                    $($(let $field = $crate::state::samples::sample_fields!(@value seed, facts $(, $field_since)?);)*)?
                    facts.add_layout(
                        concat!(stringify!($name), "::", stringify!($variant), " = ", $number),
                        &[$((stringify!($item), &[]),)? $($((stringify!($field), &[$($field_since)?]),)*)?],
                    );
                    $name::$variant $(($item))? $({ $($field,)* })?
                }),)*];
                let mut all = Vec::from_iter(all.into_iter().flatten());
                all.swap_remove(usize::from(seed) % all.len())
            }
        }
    };
}

pub(crate) use {fields, numbered, record, variants};
