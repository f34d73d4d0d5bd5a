//! What the leader gives away so that the cluster survives its members.

use super::node::Node;
use control_state::{Command, Subject};
use std::io;
use std::rc::Rc;
use uuid::Uuid;

/// The whole state as of one entry.
#[derive(Clone, Debug)]
pub struct Sealed {
    pub cluster: Uuid,
    /// Its history.
    pub lineage: u16,
    /// The last entry in it.
    pub index: u64,
    /// The level that it is written at.
    pub level: u16,
    /// For [`super::Image::open`].
    pub bytes: Vec<u8>,
}

impl Node {
    pub async fn image(&self) -> io::Result<Sealed> {
        let history = self.machine.history();
        let history = history.filter(|history| history.state.cluster.is_some());
        let history = history.ok_or_else(|| io::Error::other("the cluster has not begun"))?;
        let cluster = history.state.cluster.as_ref().expect("filtered");
        let (cluster, lineage, level) = (cluster.uuid, cluster.lineage, cluster.level.0);
        let index = history.last.index;
        // Some megabytes: not on the thread that answers.
        let sealing = tokio::task::spawn_blocking(move || history.seal());
        Ok(Sealed {
            cluster,
            lineage,
            index,
            level,
            bytes: sealing.await.map_err(io::Error::other)?,
        })
    }

    /// Whether it leads a cluster that has begun.
    pub fn leads(&self) -> bool {
        self.is_leader() && self.machine.state().cluster.is_some()
    }

    pub fn applied_index(&self) -> u64 {
        *self.machine.applied().borrow()
    }

    /// Waits until it has applied an entry after this one.
    pub async fn applied_after(&self, index: u64) {
        let mut applied = self.machine.applied();
        // The sender lives as long as the member.
        drop(applied.wait_for(|applied| *applied > index).await);
    }

    /// Puts a sentence into the event log, if it leads.
    pub async fn note(self: &Rc<Self>, text: String) {
        let subject = Subject::Cluster;
        if !self
            .propose(Command::Note {
                subject,
                text: text.clone(),
            })
            .await
        {
            tracing::warn!("not in the event log: {text}");
        }
    }

    /// Whether it may begin a cluster, and if not, why. See [`super::NodeConfig::asks_before_it_begins`].
    pub fn allow_beginning(&self, allowed: Result<(), String>) {
        *self.may_begin.borrow_mut() = allowed;
    }
}
