//! Serves the watches with which daemons wait for their desired state, and adds tickets and secrets to the answers.

use super::desired_state::{WatchVersions, is_signed, keys_checksum};
use super::node::Node;
use control_api::{Answer, Reporter};
use control_leader::HistoryCheck;
use control_leader::access::Caller;
use control_leader::data_path::all_host_secrets;
use control_leader::tickets::Issuer;
use control_state::desired_state::store_addresses_of_server;
use control_state::{HostId, Refusal, State};
use shardmap::units::ServerId;
use std::rc::Rc;
use trust::KeyRing;
use uuid::Uuid;

/// The parameters of a watch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Watch {
    pub(super) caller: Caller,
    pub(super) after: u64,
    pub(super) known: u64,
}

impl Watch {
    /// Returns whether to answer now. A daemon that received its list over plaintext lacks the tickets and secrets, so
    /// its first watch over TLS is answered although nothing has changed.
    const fn is_due(self, desired_index: u64, ring: Option<&KeyRing>) -> bool {
        desired_index > self.after || ring.is_some() && self.known != 0 && !is_signed(self.known)
    }
}

impl Node {
    /// Compares the index that a daemon has seen with the state. Returns the answer if its watch must not be served.
    async fn check_watch(self: &Rc<Self>, daemon: Reporter, after: u64) -> Option<Answer> {
        let is_ahead = HistoryCheck::is_ahead(&self.machine.state(), daemon, after);
        if (after == 0 || is_ahead)
            && let Some(refused) = self.linearizable().await
        {
            return Some(refused);
        }
        let was_known = self.lost_history().is_some();
        self.history_check
            .borrow_mut()
            .on_watch(&self.machine.state(), daemon, after);
        let reason = self.lost_history()?;
        if !was_known {
            tracing::error!("{reason}");
        }
        Some(Answer::Unavailable(reason))
    }

    /// Returns the keys for the tickets and secrets of a daemon, if the caller has proved to be that daemon.
    fn ring_for(&self, state: &State, caller: Caller, daemon: Uuid) -> Option<KeyRing> {
        let is_proved = matches!(caller, Caller::Certified(own) if own.uuid == daemon);
        is_proved.then(|| self.keys.signing_ring(state)).flatten()
    }

    fn watch_versions(&self, daemon: Reporter, ring: Option<&KeyRing>) -> WatchVersions {
        let watchers = self.machine.watchers();
        WatchVersions {
            own: *watchers.of(daemon).borrow(),
            admissions: *watchers.admissions.borrow(),
            keys: keys_checksum(ring),
        }
    }

    pub(super) async fn watch_slices(self: &Rc<Self>, server: ServerId, watch: Watch) -> Answer {
        let daemon = Reporter::Server(server);
        if let Some(refused) = self.check_watch(daemon, watch.after).await {
            return refused;
        }
        let not_found = || Answer::Refused(Refusal::not_found("server", server));
        {
            let state = self.machine.state();
            let Some(found) = state.servers.get(&server) else {
                return not_found();
            };
            let ring = self.ring_for(&state, watch.caller, found.uuid);
            let versions = self.watch_versions(daemon, ring.as_ref());
            let mut lists = self.sent_states.borrow_mut();
            lists.has_slices(&state, server, watch.known, versions);
        }
        let watchers = self.machine.watchers();
        let own = watchers.of(daemon);
        let channels = [&*own, &*watchers.admissions, &self.keys.changed];
        let channels = channels.map(|channel| channel.subscribe()).into();
        self.wait_for_answer(false, channels, |node| {
            let state = node.machine.state();
            let Some(found) = state.servers.get(&server) else {
                return Some(not_found());
            };
            let ring = node.ring_for(&state, watch.caller, found.uuid);
            let ring = ring.as_ref();
            watch.is_due(found.desired_index, ring).then(|| {
                let versions = node.watch_versions(daemon, ring);
                let mut lists = node.sent_states.borrow_mut();
                let mut answer = lists.slices(&state, server, watch.known, versions);
                answer.address = Some(found.address);
                answer.store_addresses = store_addresses_of_server(&state, server);
                let issuer = Issuer::new(&state, ring, watch.caller);
                issuer.sign_offline_resilvers(&mut answer.offline_resilvers);
                if let Some(ring) = ring.filter(|_| !answer.same_policy) {
                    answer.host_secrets = all_host_secrets(&state, ring);
                }
                Answer::Slices(answer)
            })
        })
        .await
    }

    pub(super) async fn watch_attachments(self: &Rc<Self>, host: HostId, watch: Watch) -> Answer {
        let daemon = Reporter::Host(host);
        if let Some(refused) = self.check_watch(daemon, watch.after).await {
            return refused;
        }
        let not_found = || Answer::Refused(Refusal::not_found("host", host));
        {
            let state = self.machine.state();
            let Some(found) = state.hosts.get(&host) else {
                return not_found();
            };
            let ring = self.ring_for(&state, watch.caller, found.uuid);
            let versions = self.watch_versions(daemon, ring.as_ref());
            let mut lists = self.sent_states.borrow_mut();
            lists.has_attachments(&state, host, watch.known, versions);
        }
        let own = self.machine.watchers().of(daemon);
        let channels = vec![own.subscribe(), self.keys.changed.subscribe()];
        self.wait_for_answer(false, channels, |node| {
            let state = node.machine.state();
            let Some(found) = state.hosts.get(&host) else {
                return Some(not_found());
            };
            let ring = node.ring_for(&state, watch.caller, found.uuid);
            let ring = ring.as_ref();
            watch.is_due(found.desired_index, ring).then(|| {
                let versions = node.watch_versions(daemon, ring);
                let mut lists = node.sent_states.borrow_mut();
                let mut answer = lists.attachments(&state, host, watch.known, versions);
                Issuer::new(&state, ring, watch.caller).sign_attachments(&mut answer.volumes);
                Answer::Attachments(answer)
            })
        })
        .await
    }
}
