//! Derives the encoding of a plain struct or enum from one list of its fields.

use bytes::Bytes;

use super::{DecodeError, Reader, Writer, unknown};
use crate::{Epoch, KeyspaceId, LeaseId, LogIndex, NodeId, Revision, ShardId, Term, Timestamp};

/// A type with one usual encoding, so that [`codec!`](crate::codec!) can have it as a field.
pub trait Field: Sized {
    /// Appends the value.
    fn write_field(&self, w: &mut Writer);

    /// Reads a value.
    ///
    /// # Errors
    /// If the bytes are malformed. The error names `what`, or a part of the value.
    fn read_field(r: &mut Reader, what: &'static str) -> Result<Self, DecodeError>;
}

macro_rules! field {
    ($([$($param:ident),*] $name:ty: |$value:pat_param, $w:ident| $write:expr, |$r:ident, $what:ident| $read:expr;)*) => {$(
        impl<$($param: Field),*> Field for $name {
            #[inline]
            fn write_field(&self, $w: &mut Writer) {
                let $value = self;
                $write;
            }

            #[inline]
            fn read_field($r: &mut Reader, $what: &'static str) -> Result<Self, DecodeError> {
                $read
            }
        }
    )*};
    ($($number:ty),*) => {
        field! { $([] $number: |it, w| w.field(&it.0), |r, what| r.field(what).map(Self);)* }
    };
}

field!(Epoch, KeyspaceId, LogIndex, NodeId, Revision, ShardId, Term, Timestamp);
field! {
    [] u64: |it, w| w.varint(*it), |r, what| r.varint(what);
    [] u32: |it, w| w.varint((*it).into()), |r, what| r.varint_u32(what);
    [] bool: |it, w| w.u8((*it).into()), |r, what| r.bool(what);
    [] Bytes: |it, w| w.bytes(it), |r, what| r.bytes(what);
    [] String: |it, w| w.bytes(it.as_bytes()), |r, what| r.string(what);
    [] LeaseId: |it, w| w.varint(it.0), |r, what| match r.varint(what)? {
        0 => Err(unknown(what, 0_u8)),
        id => Ok(Self(id)),
    };
    [T] Box<T>: |it, w| w.field(&**it), |r, what| r.field(what).map(Box::new);
    [T] Option<T>: |it, w| w.optional(it.as_ref(), Writer::field), |r, what| r.optional(what, Reader::field);
    [T] Vec<T>: |it, w| w.list(it, T::write_field), |r, what| r.list(what, |r| r.field(what));
    [A, B] (A, B): |(a, b), w| w.field(a).field(b), |r, what| Ok((r.field(what)?, r.field(what)?));
    [A, B, C] (A, B, C): |(a, b, c), w| w.field(a).field(b).field(c),
        |r, what| Ok((r.field(what)?, r.field(what)?, r.field(what)?));
}

impl Writer {
    /// Appends a value in its usual encoding.
    pub fn field(&mut self, value: &impl Field) -> &mut Self {
        value.write_field(self);
        self
    }
}

impl Reader {
    /// Reads a value in its usual encoding.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn field<T: Field>(&mut self, what: &'static str) -> Result<T, DecodeError> {
        T::read_field(self, what)
    }
}

/// Gives a type `encode`, `decode` and [`Field`]. The lists are the stored format: fields are written in
/// the order given here, whatever their order in the type.
///
/// - `struct Name { a, b: read }` lists all fields. `read` replaces the usual decoding of one.
/// - `enum Name { 1 => A, 2 => B(x), 3 => C { y } }` begins each variant with its number, as one byte.
///   Where something else comes between, use its `number`, `encode_fields` and `decode_fields`.
/// - `handwritten A, B` makes fields of types that have their own `encode` and `decode`.
#[macro_export]
macro_rules! codec {
    (struct $name:ident { $($field:ident $(: $read:expr)?),* $(,)? }) => {
        #[doc(hidden)]
        impl $name {
            pub fn encode(&self, w: &mut $crate::codec::Writer) {
                $(w.field(&self.$field);)*
            }

            pub fn decode(r: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::DecodeError> {
                Ok(Self { $($field: $crate::codec!(@read r, $name, $field $(, $read)?)),* })
            }
        }
        $crate::codec!(handwritten $name);
    };
    (enum $name:ident {
        $($number:tt => $variant:ident $(($($item:ident),*))? $({ $($field:ident $(: $read:expr)?),* })?),* $(,)?
    }) => {
        #[doc(hidden)]
        #[allow(unused_variables, reason = "an enum may have no fields")]
        impl $name {
            pub fn number(&self) -> u8 {
                match self { $(Self::$variant { .. } => $number),* }
            }

            pub fn encode(&self, w: &mut $crate::codec::Writer) {
                self.encode_fields(w.u8(self.number()));
            }

            pub fn encode_fields(&self, w: &mut $crate::codec::Writer) {
                match self {
                    $(Self::$variant $(($($item),*))? $({ $($field),* })? => {
                        $($(w.field($item);)*)? $($(w.field($field);)*)?
                    })*
                }
            }

            pub fn decode(r: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::DecodeError> {
                Self::decode_fields(r.u8(stringify!($name))?, r)
            }

            pub fn decode_fields(number: u8, r: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::DecodeError> {
                match number {
                    $($number => Ok(Self::$variant
                        $(($($crate::codec!(@read r, $name, $item)),*))?
                        $({ $($field: $crate::codec!(@read r, $name, $field $(, $read)?)),* })?
                    ),)*
                    other => Err($crate::codec::unknown(stringify!($name), other)),
                }
            }
        }
        $crate::codec!(handwritten $name);
    };
    (handwritten $($name:ident),*) => {$(
        impl $crate::codec::Field for $name {
            fn write_field(&self, w: &mut $crate::codec::Writer) {
                self.encode(w);
            }

            fn read_field(r: &mut $crate::codec::Reader, _: &'static str) -> Result<Self, $crate::codec::DecodeError> {
                Self::decode(r)
            }
        }
    )*};
    (@read $r:ident, $name:ident, $field:ident) => {
        $crate::codec!(@read $r, $name, $field, $crate::codec::Reader::field)
    };
    (@read $r:ident, $name:ident, $field:ident, $read:expr) => {
        $read($r, concat!(stringify!($name), ".", stringify!($field)))?
    };
}
