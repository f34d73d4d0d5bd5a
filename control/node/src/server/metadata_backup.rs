//! Encodes a member's replicated state as a metadata backup (*image*), and provides the other calls that the backup
//! task needs. A cluster can be restored from such a backup after all metad members are lost.

use super::backup_signature::sign;
use super::node::Node;
use control_state::{Command, Subject};
use std::io;
use std::rc::Rc;
use uuid::Uuid;

/// A metadata backup: the whole state as of one log entry.
#[derive(Clone, Debug)]
pub struct EncodedBackup {
    pub cluster: Uuid,
    /// The lineage of the state.
    pub lineage: u16,
    /// The index of the last entry that it includes.
    pub index: u64,
    /// The level at which it is encoded.
    pub level: u16,
    /// The encoded image, which is signed if the member has a cluster key, for [`super::MetadataBackup::open`].
    pub bytes: Vec<u8>,
}

impl Node {
    pub async fn metadata_backup(&self) -> io::Result<EncodedBackup> {
        let history = self.machine.history();
        let history = history.filter(|history| history.state.cluster.is_some());
        let history =
            history.ok_or_else(|| io::Error::other("the cluster is not initialized yet"))?;
        let cluster = history.state.cluster.as_ref().expect("filtered");
        let (cluster, lineage, level) = (cluster.uuid, cluster.lineage, cluster.level.0);
        let index = history.last.index;
        let ring = self.keys.signing_ring(&history.state);
        let ring = ring.or_else(|| self.keys.ring());
        // Encode on another thread, because the state can be several megabytes.
        let encoding = tokio::task::spawn_blocking(move || sign(history.encode(), ring.as_ref()));
        Ok(EncodedBackup {
            cluster,
            lineage,
            index,
            level,
            bytes: encoding.await.map_err(io::Error::other)?,
        })
    }

    /// Returns whether this member is the leader of an initialized cluster.
    pub fn leads(&self) -> bool {
        self.is_leader() && self.machine.state().cluster.is_some()
    }

    pub fn applied_index(&self) -> u64 {
        *self.machine.applied().borrow()
    }

    /// Returns the index of the last entry that calls for a new backup. The advancing open IDs of busy stores do not,
    /// because their backups would displace all others.
    pub fn changed_index(&self) -> u64 {
        self.machine.changed_index()
    }

    /// Waits until this member has applied an entry after `index`.
    pub async fn applied_after(&self, index: u64) {
        let mut applied = self.machine.applied();
        // The sender lives as long as the member.
        drop(applied.wait_for(|applied| *applied > index).await);
    }

    /// Adds a note to the event log. If that fails, for example because this member is not the leader, it logs a
    /// warning.
    pub async fn note(self: &Rc<Self>, text: String) {
        let subject = Subject::Cluster;
        if !self
            .propose(Command::Note {
                subject,
                text: text.clone(),
            })
            .await
        {
            tracing::warn!("cannot write to the event log: {text}");
        }
    }

    /// Allows this member to bootstrap a cluster, or gives the reason why it must not. See
    /// [`super::NodeConfig::bootstrap_needs_permission`].
    pub fn allow_bootstrap(&self, allowed: Result<(), String>) {
        *self.may_bootstrap.borrow_mut() = allowed;
    }
}
