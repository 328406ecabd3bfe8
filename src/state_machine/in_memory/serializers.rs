//! What the serializers share that only look at a value, and write nothing.

/// The name of a type, a variant or a field.
pub(super) type Name = &'static str;

/// Defines methods of a `Serializer` that ignore their arguments, and all have the same result.
macro_rules! methods {
    ($output:ty = |$serializer:ident| $result:expr; $($method:ident($($type:ty),*))*) => {$(
        fn $method(self, $(_: $type),*) -> Result<$output, Self::Error> {
            let $serializer = self;
            Ok($result)
        }
    )*};
}
pub(super) use methods;

/// Implements serde's traits for the parts of sequences, tuples and structs, for a type with the generics in brackets.
/// They call the two given methods, and for a struct `named` and `skipped`. Each value ends with `finish`.
macro_rules! parts {
    ($generics:tt $type:ty => $ok:ty; sequence: $element:ident, tuple: $positional:ident) => {
        parts!($generics $type => $ok; SerializeSeq::serialize_element() => $element);
        parts!($generics $type => $ok; SerializeTuple::serialize_element() => $positional);
        parts!($generics $type => $ok; SerializeTupleStruct::serialize_field() => $positional);
        parts!($generics $type => $ok; SerializeTupleVariant::serialize_field() => $positional);
        parts!($generics $type => $ok; SerializeStruct::serialize_field(name) => named);
        parts!($generics $type => $ok; SerializeStructVariant::serialize_field(name) => named);
    };
    ([$($generics:tt)*] $type:ty => $ok:ty; $kind:ident::$method:ident($($name:ident)?) => $add:ident) => {
        impl<$($generics)*> serde::ser::$kind for $type {
            type Ok = $ok;
            type Error = rmp_serde::encode::Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: Name,)? value: &T) -> Result<(), Self::Error> {
                self.$add($($name,)? value)
            }

            $(fn skip_field(&mut self, $name: Name) -> Result<(), Self::Error> {
                self.skipped($name)
            })?

            #[inline]
            fn end(self) -> Result<$ok, Self::Error> {
                self.finish()
            }
        }
    };
}
pub(super) use parts;
