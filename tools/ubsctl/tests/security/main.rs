//! Tests identities, roles, revocation and key rotation with real daemons on loopback.
//!
//! The daemons must have been built: `cargo build --workspace --bins`.

#[cfg(test)]
mod test {
    mod associations;
    mod bad_input;
    mod cluster;
    mod data_path_migration;
    mod encryption;
    mod first_key;
    mod migration;
    mod new_machine;
    mod outages;
    mod refusals;
    mod rekey;
    mod revocation;
    mod roles;
    #[path = "../../../../storaged/tests/processes/test/s3_server.rs"]
    mod s3_server;
    mod saved_files;
    mod standard_hosts;
    mod test_host;
    mod tools;
    mod workload;
}
