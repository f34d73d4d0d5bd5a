//! Tests identities, roles, revocation and key rotation with real daemons on loopback.

mod associations;
mod bad_input;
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
mod saved_files;
mod standard_hosts;
mod test_host;
mod tools;
mod workload;
