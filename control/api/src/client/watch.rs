//! Lets a daemon wait for changes of its desired state: the slices that a server should hold, or the volumes that a
//! host should attach. If metad knows which version the client has, it sends only the changes.

use super::{MetadClient, MetadError};
use crate::incremental_updates::Incremental;
use crate::{Answer, HostDesiredState, Question, ServerDesiredState};
use control_state::{HostId, SecurityMode};
use shardmap::units::ServerId;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The last desired states that were received, to which incremental updates are applied.
#[derive(Debug, Default)]
pub(super) struct DesiredStates {
    slices: BTreeMap<ServerId, Rc<ServerDesiredState>>,
    attachments: BTreeMap<HostId, Rc<HostDesiredState>>,
}

impl MetadClient {
    /// For storaged: returns its server's desired state once that is newer than `after`, or at once if `after` is 0.
    ///
    /// # Errors
    /// Fails if metad refuses the request. See [`MetadError`].
    pub async fn watch_slices(
        &self,
        server: ServerId,
        after: u64,
    ) -> Result<ServerDesiredState, MetadError> {
        let before = self.0.desired_states.borrow().slices.get(&server).cloned();
        let ask = |known| Question::WatchSlices {
            server,
            after,
            known,
        };
        let now = self.follow(before, after, ask).await?;
        let lists = &mut self.0.desired_states.borrow_mut().slices;
        lists.insert(server, Rc::clone(&now));
        self.0.desired_state_received.notify_waiters();
        Ok((*now).clone())
    }

    /// For clientd: returns its host's desired state once that is newer than `after`, or at once if `after` is 0.
    ///
    /// # Errors
    /// Fails if metad refuses the request. See [`MetadError`].
    pub async fn watch_attachments(
        &self,
        host: HostId,
        after: u64,
    ) -> Result<HostDesiredState, MetadError> {
        let before = self
            .0
            .desired_states
            .borrow()
            .attachments
            .get(&host)
            .cloned();
        let ask = |known| Question::WatchAttachments { host, after, known };
        let now = self.follow(before, after, ask).await?;
        let lists = &mut self.0.desired_states.borrow_mut().attachments;
        lists.insert(host, Rc::clone(&now));
        self.0.desired_state_received.notify_waiters();
        Ok((*now).clone())
    }

    /// Waits until a desired state that this client watches says that security has begun. It sends no request.
    pub(super) async fn until_security_begins(&self) {
        let has_begun = || {
            let lists = self.0.desired_states.borrow();
            let servers = lists.slices.values().map(|list| list.policy.mode);
            let hosts = lists.attachments.values().map(|list| list.policy.mode);
            servers.chain(hosts).any(|mode| mode != SecurityMode::Off)
        };
        while !has_begun() {
            self.0.desired_state_received.notified().await;
        }
    }

    async fn follow<T>(
        &self,
        before: Option<Rc<T>>,
        after: u64,
        ask: impl Fn(u64) -> Question,
    ) -> Result<Rc<T>, MetadError>
    where
        T: Incremental + TryFrom<Answer, Error = String>,
    {
        let before = before.filter(|list| after != 0 && list.index() == after);
        let question = ask(before.as_ref().map_or(0, |list| list.token()));
        let update: T = self.query(question.clone()).await?;
        let now = update.apply_to(before.as_deref());
        let unasked =
            || MetadError::unexpected(&question, &"an incremental update to an unknown list");
        now.map(Rc::new).ok_or_else(unasked)
    }
}
