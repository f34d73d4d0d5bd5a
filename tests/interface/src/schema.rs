//! Checks the wire compatibility of the Cap'n Proto schemas: released fields keep their names, ordinals and types.

use crate::{Lines, assert_compatible};
use capnp::message::ReaderOptions;
use capnp::schema_capnp::{code_generator_request, field, node, type_};
use capnp::serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// Names of structs, enums and interfaces by id.
type Names = BTreeMap<u64, String>;

#[test]
fn the_interface_keeps_the_schema() {
    assert_compatible("schema.txt", &compile("control.capnp"));
}

#[test]
fn the_interface_keeps_the_schema_of_the_host_socket() {
    assert_compatible("schema-host.txt", &compile("host.capnp"));
}

fn compile(schema: &str) -> Lines {
    let schemas = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../capnp/schema");
    let mut compiler = Command::new("capnp");
    let compiler = compiler
        .args(["compile", "-o-", schema])
        .current_dir(schemas);
    let compiled = compiler.output().expect("`apt install capnproto`");
    assert!(
        compiled.status.success(),
        "{}",
        String::from_utf8_lossy(&compiled.stderr)
    );
    let message = serialize::read_message(&compiled.stdout[..], ReaderOptions::new()).unwrap();
    lines(message.get_root().unwrap()).unwrap()
}

fn lines(request: code_generator_request::Reader<'_>) -> capnp::Result<Lines> {
    let nodes = request.get_nodes()?;
    let mut names = Names::new();
    for node in nodes {
        let name = node.get_display_name()?.to_str()?;
        let name = name.split_once(':').map_or(name, |(_, name)| name);
        names.insert(node.get_id(), name.to_owned());
    }
    let mut lines = Lines::new();
    for node in nodes {
        let name = &names[&node.get_id()];
        match node.which()? {
            node::Struct(of) => {
                for field in of.get_fields()? {
                    lines.insert(format!("{name}.{}", describe(field, &names)?));
                }
            }
            node::Enum(of) => {
                for (number, word) in (0..).zip(of.get_enumerants()?) {
                    let word = word.get_name()?.to_str()?;
                    lines.insert(format!("{name}.{word} @{number}: enumerant"));
                }
            }
            node::Interface(of) => {
                lines.insert(format!("{name}: interface {:#x}", node.get_id()));
                for (number, method) in (0..).zip(of.get_methods()?) {
                    let word = method.get_name()?.to_str()?;
                    lines.insert(format!("{name}.{word} @{number}: method"));
                }
            }
            // None of these appears in a message.
            node::File(()) | node::Const(_) | node::Annotation(_) => {}
        }
    }
    Ok(lines)
}

/// Returns a field's name, ordinal and type, and its discriminant if it is a member of a union.
fn describe(field: field::Reader<'_>, names: &Names) -> capnp::Result<String> {
    let ordinal = match field.get_ordinal().which()? {
        field::ordinal::Explicit(number) => format!(" @{number}"),
        field::ordinal::Implicit(()) => String::new(),
    };
    let kind = match field.which()? {
        field::Slot(slot) => type_name(slot.get_type()?, names)?,
        field::Group(_) => "group".into(),
    };
    let case = match field.get_discriminant_value() {
        field::NO_DISCRIMINANT => String::new(),
        number => format!(", case {number}"),
    };
    let name = field.get_name()?.to_str()?;
    Ok(format!("{name}{ordinal}: {kind}{case}"))
}

fn type_name(of: type_::Reader<'_>, names: &Names) -> capnp::Result<String> {
    Ok(match of.which()? {
        type_::Void(()) => "Void".into(),
        type_::Bool(()) => "Bool".into(),
        type_::Int8(()) => "Int8".into(),
        type_::Int16(()) => "Int16".into(),
        type_::Int32(()) => "Int32".into(),
        type_::Int64(()) => "Int64".into(),
        type_::Uint8(()) => "UInt8".into(),
        type_::Uint16(()) => "UInt16".into(),
        type_::Uint32(()) => "UInt32".into(),
        type_::Uint64(()) => "UInt64".into(),
        type_::Float32(()) => "Float32".into(),
        type_::Float64(()) => "Float64".into(),
        type_::Text(()) => "Text".into(),
        type_::Data(()) => "Data".into(),
        type_::List(list) => format!("List({})", type_name(list.get_element_type()?, names)?),
        type_::Enum(of) => names[&of.get_type_id()].clone(),
        type_::Struct(of) => names[&of.get_type_id()].clone(),
        type_::Interface(of) => names[&of.get_type_id()].clone(),
        type_::AnyPointer(_) => "AnyPointer".into(),
    })
}
