//! Tests identities, roles, revocation and key rotation with real daemons on loopback.
//!
//! The daemons must have been built: `cargo build --workspace --bins`.

#[cfg(test)]
mod test {
    mod bad_input;
    mod cluster;
    mod migration;
    mod new_machine;
    mod rekey;
    mod revocation;
    mod roles;
    mod workload;
}
