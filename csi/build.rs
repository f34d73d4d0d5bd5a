//! Generates the Rust types and gRPC services from `proto/csi.proto`, without needing `protoc`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto/csi.proto");
    let files = protox::compile(["proto/csi.proto"], ["proto"])?;
    let types = tonic_prost_build::configure().btree_map(".");
    types.compile_fds(files)?;
    Ok(())
}
