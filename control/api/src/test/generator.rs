//! Generates Cap'n Proto test messages from the schema alone, for the encoding tests. Every union member appears in
//! some message, and each field has a distinct value.
#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "no message has values of the other kinds"
)]

use capnp::dynamic_struct::Builder;
use capnp::dynamic_value::{self, Enum, Reader};
use capnp::introspect::{Type, TypeVariant};
use capnp::schema::{Field, StructSchema};

/// Fills one message. Holds the last number that it has used.
pub(super) struct Filler(pub(super) u32);

/// Returns the number of variations of a message that are needed to cover every union member and enum value.
pub(super) fn ways(of: StructSchema) -> usize {
    let of_field = |field: Field| ways_of(field.get_type());
    let members = of.get_union_fields().unwrap().iter().map(of_field).sum();
    let others = of.get_non_union_fields().unwrap().iter().map(of_field);
    others.max().unwrap_or(1).max(members)
}

fn ways_of(value: Type) -> usize {
    match value.which() {
        TypeVariant::Struct(of) => ways(of.into()),
        TypeVariant::List(item) => ways_of(item),
        TypeVariant::Enum(of) => {
            let schema = capnp::schema::EnumSchema::from(of);
            schema.get_enumerants().unwrap().len().into()
        }
        _ => 1,
    }
}

impl Filler {
    /// Fills a message with the variation `way`, which must be less than [`ways`].
    pub(super) fn fill(&mut self, mut to: Builder<'_>, way: usize) {
        for field in to.get_schema().get_non_union_fields().unwrap() {
            self.field(to.reborrow(), field, way % ways_of(field.get_type()));
        }
        let mut way = way;
        for member in to.get_schema().get_union_fields().unwrap() {
            let of_member = ways_of(member.get_type());
            if way < of_member {
                return self.field(to, member, way);
            }
            way -= of_member;
        }
    }

    fn field(&mut self, mut to: Builder<'_>, field: Field, way: usize) {
        let name = field.get_proto().get_name().unwrap().to_str().unwrap();
        match field.get_type().which() {
            TypeVariant::Struct(_) => {
                let dynamic_value::Builder::Struct(to) = to.init(field).unwrap() else {
                    panic!("{name} is no struct")
                };
                self.fill(to, way);
            }
            TypeVariant::List(item) => {
                let len = 2;
                let list = to.initn(field, len).unwrap();
                let mut list: capnp::dynamic_list::Builder<'_> = list.downcast();
                for i in 0..len {
                    if let TypeVariant::Struct(_) = item.which() {
                        self.fill(list.reborrow().get(i).unwrap().downcast(), way);
                    } else {
                        let text = format!("{}-{i}", self.text("")); // distinct, because some lists are sets
                        let value = value(item, way, (i + 1, &text));
                        list.set(i, value).unwrap();
                    }
                }
            }
            _ => {
                let (number, text) = (self.number(name), self.text(name));
                let value = value(field.get_type(), way, (number, &text));
                to.set(field, value).unwrap();
            }
        }
    }

    /// Returns the next number. Some fields get a fixed one, because they must be consistent with other fields.
    fn number(&mut self, name: &str) -> u32 {
        self.0 += 1;
        match name {
            "head" => 3,
            "stride" => 2,
            _ => self.0,
        }
    }

    /// Returns a text for a field. Some fields need a particular format.
    fn text(&self, name: &str) -> String {
        match name {
            "code" => "NotFound".into(),
            "address" => format!("10.0.0.1:{}", self.0),
            _ => format!("t{:04}", self.0),
        }
    }
}

fn value(of: Type, way: usize, (number, text): (u32, &str)) -> Reader<'_> {
    match of.which() {
        TypeVariant::Void => Reader::Void,
        TypeVariant::Bool => Reader::Bool(number != 0),
        TypeVariant::UInt8 => Reader::UInt8(u8::try_from(number % 251).unwrap()),
        TypeVariant::UInt16 => Reader::UInt16(u16::try_from(number).unwrap()),
        TypeVariant::UInt32 => Reader::UInt32(number),
        TypeVariant::UInt64 => Reader::UInt64(number.into()),
        TypeVariant::Float64 => Reader::Float64(number.into()),
        TypeVariant::Enum(of) => Reader::Enum(Enum::new(u16::try_from(way).unwrap(), of.into())),
        TypeVariant::Text => Reader::Text(text.into()),
        other => panic!("{other:?} is in no message yet"),
    }
}
