//! Generates Rust types from the schemas. Needs the `capnp` compiler (Debian package `capnproto`).

use std::path::Path;
use std::{env, fs};

const SCHEMAS: [&str; 7] = [
    "control", "faults", "host", "recovery", "reports", "security", "views",
];

fn main() {
    println!("cargo:rerun-if-changed=schema");
    let mut compiler = capnpc::CompilerCommand::new();
    compiler.src_prefix("schema");
    for schema in SCHEMAS {
        compiler.file(format!("schema/{schema}.capnp"));
    }
    if let Err(e) = compiler.run() {
        eprintln!("ubs-capnp: {e}");
        eprintln!("ubs-capnp: is the Cap'n Proto compiler installed? Run `apt install capnproto`");
        std::process::exit(1);
    }
    let generated = env::var("OUT_DIR").expect("cargo sets it");
    for schema in SCHEMAS {
        let file = Path::new(&generated).join(format!("{schema}_capnp.rs"));
        let text = fs::read_to_string(&file).expect("capnpc has written it");
        let lines: Vec<String> = text.lines().map(widen_setter).collect();
        fs::write(&file, lines.join("\n")).expect("the generated file is writable");
    }
}

/// Widens the signature of a generated struct or list setter to accept any `SetterInput`, which `src/wire.rs` needs.
///
/// capnpc's text setters already accept one, but its struct and list setters accept only a reader of another message.
/// The function bodies are the same.
fn widen_setter(line: &str) -> String {
    let setter = line.trim_start().starts_with("pub fn set_") && line.contains("Result<()>");
    let Some((before, after)) = line.split_once("value: ").filter(|_| setter) else {
        return line.to_owned();
    };
    let Some((taken, rest)) = after.rsplit_once(") ->") else {
        return line.to_owned();
    };
    let owned = if let Some(item) = taken.strip_prefix("::capnp::struct_list::Reader<'_,") {
        format!("::capnp::struct_list::Owned<{item}")
    } else if let Some(message) = taken.strip_suffix("::Reader<'_>") {
        format!("{message}::Owned")
    } else {
        return line.to_owned();
    };
    format!("{before}value: impl ::capnp::traits::SetterInput<{owned}>) ->{rest}")
}
