//! Schemas: the postcard layout of types, as their `Deserialize` implementations request it.
//!
//! postcard encodes no names or types, so a changed type silently misreads the bytes of another
//! release. The tests in `fuzz/tests/formats` therefore compare each *layout*, a text that lists
//! the fields and variants of a type, with a committed copy. To *trace* a type is to find its
//! layout by acting as its deserializer.
//!
//! `serde-reflection` identifies a type by its short name, so it cannot trace two instances of
//! `Result`, or two enums called `Error`. This tracer uses the full name.

use std::any::type_name;
use std::collections::BTreeMap;

use serde::de::value::{Error, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Visitor};

/// Traces types by deserializing made-up values, until it has seen every variant. A type must not
/// be recursive, and must accept 1, `true`, `"a"` and collections with one item.
#[derive(Default)]
pub struct Tracer {
    /// The layout of each type: one line for a struct, or one for each variant of an enum.
    pub types: BTreeMap<String, Vec<String>>,
    /// The layouts of the values whose container is still being traced.
    stack: Vec<String>,
    /// Number of times that an enum was left with variants to trace.
    unfinished: usize,
}

impl Tracer {
    /// Returns the layout of `T`. It refers to [`Self::types`] by names in backticks.
    ///
    /// # Panics
    /// Panics if `T` rejects the made-up values.
    pub fn trace<T: DeserializeOwned>(&mut self) -> String {
        loop {
            // One value has only one variant of each enum, so repeat until no enum has any left.
            let unfinished = self.unfinished;
            if let Err(error) = T::deserialize(&mut *self) {
                panic!("cannot trace {}: {error}", type_name::<T>());
            }
            let layout = self.pop();
            if self.unfinished == unfinished {
                return layout;
            }
        }
    }

    fn pop(&mut self) -> String {
        self.stack.pop().expect("every value pushes its layout")
    }

    /// Replaces the last `count` layouts with that of their container.
    fn wrap(&mut self, count: usize, layout: impl FnOnce(&[String]) -> String) {
        let items = self.stack.split_off(self.stack.len() - count);
        self.stack.push(layout(&items));
    }

    fn fields<'de, V: Visitor<'de>>(&mut self, names: &[&str], visitor: V) -> Traced<V::Value> {
        let value = visitor.visit_seq(Items(self, names.len()))?;
        self.wrap(names.len(), |layouts| {
            let fields = names.iter().zip(layouts);
            let fields = Vec::from_iter(fields.map(|(name, layout)| format!("{name}: {layout}")));
            format!("{{ {} }}", fields.join(", "))
        });
        Ok(value)
    }
}

type Traced<T> = Result<T, Error>;

fn name_of<T>() -> String {
    let noise = ["holdfast_common::", "holdfast_", "core::result::"];
    let name = type_name::<T>().to_owned();
    noise.iter().fold(name, |name, it| name.replace(it, ""))
}

macro_rules! primitives {
    ($($method:ident $layout:literal $visit:ident($($value:expr)?),)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
            self.stack.push($layout.to_owned());
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Tracer {
    type Error = Error;

    primitives! {
        deserialize_unit "()" visit_unit(),
        deserialize_bool "bool" visit_bool(true),
        deserialize_u8 "u8" visit_u8(1),
        deserialize_u16 "u16" visit_u16(1),
        deserialize_u32 "u32" visit_u32(1),
        deserialize_u64 "u64" visit_u64(1),
        deserialize_u128 "u128" visit_u128(1),
        deserialize_i32 "i32" visit_i32(1),
        deserialize_i64 "i64" visit_i64(1),
        deserialize_f32 "f32" visit_f32(1.0),
        deserialize_f64 "f64" visit_f64(1.0),
        deserialize_str "string" visit_str("a"),
        deserialize_string "string" visit_str("a"),
        deserialize_bytes "bytes" visit_bytes(b"a"),
        deserialize_byte_buf "bytes" visit_bytes(b"a"),
    }

    serde::forward_to_deserialize_any!(i8 i16 char identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Traced<V::Value> {
        Err(de::Error::custom(type_name::<V::Value>()))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
        let value = visitor.visit_some(&mut *self)?;
        self.wrap(1, |items| format!("Option<{}>", items[0]));
        Ok(value)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
        let value = visitor.visit_seq(Items(self, 1))?;
        self.wrap(1, |items| format!("[{}]", items[0]));
        Ok(value)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
        let value = visitor.visit_map(Items(self, 2))?;
        self.wrap(2, |items| format!("Map<{}>", items.join(", ")));
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Traced<V::Value> {
        let value = visitor.visit_seq(Items(self, len))?;
        self.wrap(len, |items| match items {
            [first, _, _, ..] if items.iter().all(|it| it == first) => format!("[{first}; {len}]"),
            _ => format!("({})", items.join(", ")),
        });
        Ok(value)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Traced<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Traced<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        len: usize,
        visitor: V,
    ) -> Traced<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &[&str],
        visitor: V,
    ) -> Traced<V::Value> {
        let value = self.fields(fields, visitor)?;
        let name = name_of::<V::Value>();
        let layout = self.pop();
        self.stack.push(format!("`{name}`"));
        self.types.insert(name, vec![layout]);
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &[&str],
        visitor: V,
    ) -> Traced<V::Value> {
        let name = name_of::<V::Value>();
        // Each finished variant has one line, so their number is the index of the next one. An enum
        // that is finished must still produce a value, and uses its first variant.
        let next = self.types.get(&name).map_or(0, Vec::len);
        let unfinished = self.unfinished;
        let value = visitor.visit_enum(Variant(self, next % variants.len()))?;
        let layout = self.pop();
        self.stack.push(format!("`{name}`"));

        // The same variant is chosen again until the enums inside it are finished.
        let lines = self.types.entry(name).or_default();
        if next < variants.len() && self.unfinished == unfinished {
            lines.push(format!("{next} {} {layout}", variants[next]));
        }
        self.unfinished += usize::from(lines.len() < variants.len());
        Ok(value)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// A container with this many more values.
struct Items<'a>(&'a mut Tracer, usize);

impl<'de> de::SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Traced<Option<T::Value>> {
        if self.1 == 0 {
            return Ok(None);
        }
        self.1 -= 1;
        seed.deserialize(&mut *self.0).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Traced<Option<T::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Traced<T::Value> {
        self.1 -= 1;
        seed.deserialize(&mut *self.0)
    }
}

/// The variant with this index.
struct Variant<'a>(&'a mut Tracer, usize);

impl<'de> de::EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Traced<(T::Value, Self)> {
        Ok((seed.deserialize(U32Deserializer::new(self.1 as u32))?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Traced<()> {
        de::Deserialize::deserialize(self.0)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Traced<T::Value> {
        seed.deserialize(self.0)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Traced<V::Value> {
        de::Deserializer::deserialize_tuple(self.0, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Traced<V::Value> {
        self.0.fields(fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_variant_of_nested_enums_is_traced() {
        let mut tracer = Tracer::default();
        tracer.trace::<Vec<Result<Result<u8, Option<bool>>, Result<(), [u16; 3]>>>>();
        let mut leaves = Vec::from_iter(tracer.types.into_values().flatten());
        assert_eq!(leaves.len(), 6);
        leaves.retain(|line| !line.contains('`'));
        leaves.sort();
        let expected = ["0 Ok ()", "0 Ok u8", "1 Err Option<bool>", "1 Err [u16; 3]"];
        assert_eq!(leaves, expected);
    }
}
