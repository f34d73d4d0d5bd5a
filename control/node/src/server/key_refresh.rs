//! Keeps a member's keys in step with their file and with the replicated state, so that neither a new key nor a change
//! of the security mode needs a restart.

use super::keys::ids_of;
use super::node::Node;
use control_api::Stage;
use control_api::client::Credentials;
use control_state::SecurityMode;
use std::rc::Rc;
use std::time::Duration;
use trust::KeyRing;

/// The interval at which the key file is read. During a migration, the leader also polls the members at this interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the key file is read while the member expects no change of it. Each read wakes two threads.
const STEADY_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Runs for the lifetime of the member. The parts are independent, so that a slow disk cannot delay a revocation.
pub(super) async fn run(node: Rc<Node>) {
    tokio::join!(follow_state(&node), follow_file(&node), poll_members(&node));
}

async fn follow_state(node: &Rc<Node>) {
    let mut changed = node.machine.watchers().security.subscribe();
    let mut was_required = false;
    loop {
        node.refresh_keys();
        node.keys.notify();
        let is_required = node.requires_tls();
        if is_required && !was_required {
            let node_of_task = Rc::clone(node);
            node.spawn(async move { take_snapshot(&node_of_task).await });
        }
        was_required = is_required;
        if changed.changed().await.is_err() {
            return;
        }
    }
}

/// A starting member knows only its Raft snapshot. With a new one, it refuses plaintext from its first moment.
async fn take_snapshot(node: &Node) {
    let raft = node.raft_when_started().await;
    if let Err(error) = raft.trigger().snapshot().await {
        tracing::warn!(%error, "cannot take a Raft snapshot now that TLS is required");
    }
}

async fn follow_file(node: &Node) {
    let mut only_key = None;
    loop {
        // A cluster without a key needs no timer. Its members read the file when a TLS connection arrives.
        let is_off = || node.machine.state().security().mode == SecurityMode::Off;
        until(node, || {
            node.keys.exist() || !is_off() || node.info().stage == Stage::Blank
        })
        .await;
        let is_steady = || {
            let keys = node.machine.state().security().keys.clone();
            node.requires_tls() && node.keys.ids() == keys && keys == Vec::from_iter(only_key)
        };
        tokio::time::sleep(POLL_INTERVAL).await;
        let has_changed = until(node, || !is_steady());
        tokio::time::timeout(STEADY_POLL_INTERVAL - POLL_INTERVAL, has_changed)
            .await
            .ok(); // the file is read in either case
        node.reload_keys().await;
        let keys = node.machine.state().security().keys.clone();
        if let [current] = keys[..]
            && only_key.replace(current) != Some(current)
            && let Err(reason) = node.keys.delete_old_key(current).await
        {
            tracing::warn!(
                "the key file still holds the old key, which is not used any more: {reason}"
            );
        }
    }
}

/// Finds out when every member has the key. Daemons get certificates only then, because they never return to plaintext.
async fn poll_members(node: &Node) {
    let unconfirmed_key = || {
        let state = node.machine.state();
        let key = state.security().newest_key();
        let is_optional = state.security().mode == SecurityMode::Optional;
        key.filter(|_| is_optional && node.keys.on_all_members.get() != key)
    };
    loop {
        until(node, || unconfirmed_key().is_some()).await;
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Some(key) = unconfirmed_key().filter(|_| node.is_leader())
            && node.members_without(key).await.is_empty()
        {
            node.keys.on_all_members.set(Some(key));
            node.keys.notify();
        }
    }
}

/// Waits until a change of the keys or of the security state makes the condition true.
async fn until(node: &Node, condition: impl Fn() -> bool) {
    // The node owns the sender, so the channel cannot close.
    drop(
        node.keys
            .changed
            .subscribe()
            .wait_for(|_| condition())
            .await,
    );
}

impl Node {
    pub(super) fn refresh_keys(&self) {
        let commit = self.leader_commit_index.get();
        let is_behind = commit.is_some_and(|commit| self.applied_index() < commit);
        self.keys.refresh(&self.machine.state(), is_behind);
    }

    /// A member that was behind when it applied `relax` still refuses plaintext.
    pub(super) fn is_relax_pending(&self) -> bool {
        self.config.allows_plaintext && !self.accepts_plaintext() && !self.requires_tls()
    }

    /// Accepts plaintext if the member has caught up meanwhile. `ubsctl security relax` waits for this.
    pub(super) fn refresh_if_relaxed(&self) {
        if self.is_relax_pending() {
            self.refresh_keys();
        }
    }

    pub(super) async fn reload_keys(&self) {
        self.keys.reload().await;
        self.refresh_keys();
    }

    /// Stores and uses the keys of a rotation. They must include the cluster's current key.
    pub(super) async fn store_keys(&self, ring: KeyRing) -> Result<(), String> {
        let current = self.machine.state().security().newest_key();
        if let Some(current) = current.filter(|key| !ids_of(&ring).contains(key)) {
            return Err(format!(
                "the new keys do not include the current key {current}"
            ));
        }
        self.keys.store(ring).await?;
        self.refresh_keys();
        Ok(())
    }

    /// Returns the status note of a member that cannot take part because it has no cluster key.
    pub(super) fn missing_key_note(&self) -> Option<String> {
        if self.keys.exist() {
            return None;
        }
        if let Some(note) = self.first_key_note() {
            return Some(note);
        }
        let is_invited = self.keys.is_wanted.get() && self.info().stage == Stage::Blank;
        (is_invited || self.requires_tls()).then(|| self.missing_key_message())
    }

    pub(super) fn missing_key_message(&self) -> String {
        let id = self.config.id;
        format!(
            "member {id} has no cluster key: run `ubsctl token metad --for {id}` as root on a member that has it, and \
             `ubsctl join` with that token on member {id}"
        )
    }

    /// Returns whether the cluster requires TLS, as of this member's last applied entry.
    fn requires_tls(&self) -> bool {
        self.machine.state().security().mode == SecurityMode::Required
    }

    /// Returns whether this member serves callers that are not authenticated.
    pub const fn accepts_plaintext(&self) -> bool {
        self.keys.accepts_plaintext()
    }

    /// Returns credentials with the role viewer for this member's dashboard, or `None` if the member has no key.
    pub fn dashboard_credentials(&self) -> Option<Credentials> {
        self.keys.dashboard_credentials()
    }
}
