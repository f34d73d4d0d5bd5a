//! Implements one member of metad's Raft cluster: consensus, its storage in LMDB, the RPC server, bootstrap and
//! recovery.
//!
//! The replicated state machine is in `control_state`, the leader's policy in `control_leader`, and the messages and
//! the client in `control_api`. The only unsafe code is one call in `raft::env`.

#[cfg(test)]
#[path = "../../state/src/test/commands.rs"]
mod any_command;
mod election;
mod raft;
mod server;

pub use control_leader::ClusterHealth;
pub use server::{
    BackupSummary, EncodedBackup, MetadataBackup, Node, NodeConfig, Quorum, RecoverError,
    Recovered, Restore, RestoreError, SignatureError, StartError, cluster_in, listen,
    prepare_directory, recover,
};
