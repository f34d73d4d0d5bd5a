//! Restore from a metadata backup (`metad --restore`): after all members are lost, one empty member starts from the
//! backup and admits the others.
//!
//! As with [`super::recover()`], a new lineage begins, and the stores determine the latest memberships and snapshots.

use super::backup_signature::{self, SignatureError};
use super::bootstrap::{ask_info, connect};
use super::config::{NodeConfig, StartError};
use super::first_key::is_refusal_of_new_member;
use super::keys::offline_dialer;
use super::marker::Marker;
use super::recover::{
    RECOVERED_DIR, RecoverError, choose_keys, install_recovered, write_single_member,
};
use crate::raft::LogId;
use crate::raft::history::History;
use crate::raft::log::LogStore;
use control_api::{MemberAddress, Stage};
use control_leader::members::{
    LINEAGES_SKIPPED, MemberIdentity, lineage_class, member_of, next_incarnation,
};
use control_state::{KeyId, Security, State};
use openraft::{CommittedLeaderId, StoredMembership};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use trust::KeyRing;
use uuid::Uuid;

/// A decoded metadata backup: the whole state of a cluster, as [`super::Node::metadata_backup`] produced it.
#[derive(Clone, Debug)]
pub struct MetadataBackup(History);

/// A summary of a metadata backup, for the operator to check before a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSummary {
    pub cluster: Uuid,
    /// The cluster's name.
    pub name: String,
    /// The number of volumes, not counting views.
    pub volumes: usize,
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(
        "{0} is not empty: use `--recover` on a member that still has its data, which loses less; to restore a \
         metadata backup or to rebuild instead, move the directory aside"
    )]
    OwnData(String),
    #[error(
        "member {id} at {address} already belongs to a cluster; nothing was changed. If it is the one to restore, \
         stop it and use `--recover` there, which loses less; otherwise empty its directory"
    )]
    NotBlank { id: u64, address: String },
    #[error(transparent)]
    Write(#[from] RecoverError),
}

impl From<io::Error> for RestoreError {
    fn from(e: io::Error) -> Self {
        Self::Write(e.into())
    }
}

impl MetadataBackup {
    /// Decodes a backup without verifying its signature.
    pub fn open(bytes: &[u8]) -> io::Result<Self> {
        History::decode(backup_signature::split(bytes).1).map(Self)
    }

    /// Decodes a backup for a restore. With a cluster key, the backup must be signed with it. Without one, the backup
    /// must be from a cluster that had none.
    pub fn open_verified(bytes: &[u8], ring: Option<&KeyRing>) -> Result<Self, SignatureError> {
        backup_signature::verify(bytes, ring)?;
        Ok(Self::open(bytes)?)
    }

    /// Makes the cluster require TLS under a key that the backup does not know, and forgets its identities.
    pub fn with_new_key(mut self, ring: &KeyRing) -> Result<Self, SignatureError> {
        backup_signature::replace_keys(&mut self.0.state, ring)?;
        Ok(self)
    }

    /// Wraps a state that was rebuilt from the stores, so that it can be restored. It has no members and no log.
    ///
    /// # Panics
    /// Panics if the state has no cluster.
    pub fn of_rebuilt_state(state: State) -> Self {
        assert!(state.cluster.is_some(), "a state without a cluster");
        Self(History {
            last: LogId::new(CommittedLeaderId::new(1, 1), state.applied_index),
            membership: StoredMembership::default(),
            state,
        })
    }

    pub fn summary(&self) -> BackupSummary {
        let state = &self.0.state;
        let cluster = state.cluster.as_ref().expect("checked when it was opened");
        BackupSummary {
            cluster: cluster.uuid,
            name: cluster.name.clone(),
            volumes: real_volumes(state),
        }
    }

    /// Gives the backup a new cluster identity that no store accepts, so that a restore drill cannot affect real data.
    pub fn for_drill(mut self) -> Self {
        let cluster = self.0.state.cluster.as_mut();
        let cluster = cluster.expect("checked when it was opened");
        cluster.uuid = Uuid::new_v4();
        cluster.name.push_str("-drill");
        // A drill runs without a cluster key, so that it cannot issue valid certificates.
        cluster.security = Security::default();
        // The backup's members belong to the real cluster.
        self.0.membership = StoredMembership::default();
        self
    }
}

fn real_volumes(state: &State) -> usize {
    let volumes = state.volumes.values();
    volumes.filter(|volume| volume.origin.is_none()).count()
}

/// A restore that has passed its checks: no reachable member still has the cluster's data.
#[derive(Debug)]
pub struct Restore<'a> {
    config: &'a NodeConfig,
    image: MetadataBackup,
}

impl<'a> Restore<'a> {
    /// Checks that this member and all others that answer are empty, and that the key file fits. Changes nothing.
    pub async fn prepare(
        config: &'a NodeConfig,
        mut image: MetadataBackup,
    ) -> Result<Self, RestoreError> {
        check_empty(config)?;
        choose_keys(&mut image.0.state, config)?;
        let dialer = offline_dialer(config).map_err(RecoverError::from)?;
        // Check the members in the backup as well as those in the configuration.
        let then = image.0.membership.nodes();
        let then = then.map(|(id, node)| (node.addr.clone(), member_of(*id)));
        let now = config.members.iter().map(|m| (m.address.clone(), m.id));
        let all: BTreeMap<String, u64> = then.chain(now).collect();
        for (address, id) in all {
            let peer = MemberAddress { id, address };
            if config
                .members
                .iter()
                .any(|m| m.id == config.id && m.address == peer.address)
            {
                continue; // this member
            }
            let Ok(link) = connect(&dialer, &peer).await else {
                continue; // unreachable, as expected
            };
            let is_empty = match ask_info(config, &link, &peer).await {
                Ok(info) => info.stage == Stage::Blank,
                Err(refusal) => is_refusal_of_new_member(&refusal, &peer),
            };
            if !is_empty {
                let MemberAddress { id, address } = peer;
                return Err(RestoreError::NotBlank { id, address });
            }
        }
        Ok(Self { config, image })
    }

    /// Returns the new lineage. It is above all lineages that may have existed, given that `last` is the latest known
    /// one.
    pub fn lineage(&self, last: u16) -> Result<u16, RestoreError> {
        let ours = self.image.0.state.cluster.as_ref().map_or(0, |c| c.lineage);
        let after = last.max(ours).saturating_add(LINEAGES_SKIPPED);
        Ok(self
            .image
            .0
            .next_lineage(after, lineage_class(self.config.id, &self.config.members))?)
    }

    /// Makes this member the only member of the cluster, in this lineage. It starts serving at its next start.
    /// Returns the cluster keys that are valid.
    pub async fn begin(self, lineage: u16) -> Result<Vec<KeyId>, RestoreError> {
        let Self { config, image } = self;
        let at = MemberIdentity {
            cluster: image.summary().cluster,
            lineage,
            incarnation: next_incarnation(image.0.membership.nodes().map(|(id, _)| *id), 0),
        };
        let term = image.0.last.leader_id.term;
        let keys = image.0.state.security().keys.clone();
        write_single_member(config, image.0, at, term).await?;
        install_recovered(&config.data_dir).map_err(RecoverError::Unfinished)?;
        Ok(keys)
    }
}

/// Returns the cluster that a data directory belongs to, or `None` if it is empty. A restore that was completely
/// written counts, because the next start installs it. Changes nothing.
pub fn cluster_in(dir: &Path) -> Result<Option<Uuid>, RestoreError> {
    let marker = match Marker::read(&dir.join(RECOVERED_DIR))? {
        Some(marker) => Some(marker),
        None => Marker::read(dir)?,
    };
    Ok(marker.map(|marker| marker.cluster))
}

/// Checks that the data directory is empty. The files of a metad that only waited there without a cluster do not count.
fn check_empty(config: &NodeConfig) -> Result<(), RestoreError> {
    let dir: &Path = &config.data_dir;
    let data = |source| {
        let dir = dir.display().to_string();
        RecoverError::from(StartError::Data { dir, source })
    };
    std::fs::create_dir_all(dir).map_err(data)?;
    install_recovered(dir).map_err(data)?;
    let has_marker = Marker::read(dir).map_err(data)?.is_some();
    let log = LogStore::open(&dir.join("log"), config.log_map_bytes).map_err(data)?;
    let untouched = log.is_untouched();
    log.close();
    if has_marker || !untouched {
        return Err(RestoreError::OwnData(dir.display().to_string()));
    }
    Ok(())
}
