//! Builds the answers to the daemons' watches: the full desired state, or only the changes since the previous answer.
//!
//! The leader remembers a checksum of every item in each list that it has sent. A daemon identifies its list by a
//! token, which is a checksum of the whole list. A new leader can therefore continue with incremental updates, if the
//! token matches the list that it would send.
//!
//! Tickets and secrets are added to an answer later, so only changed items are signed. The token covers the keys that
//! sign them, and a daemon gets its full list again when those change.

use control_api::{HostDesiredState, ServerDesiredState};
use control_state::desired_state::{
    attachments_of_host, known_hosts, offline_resilvers_of_server, policy_of_host,
    policy_of_server, slice_of_server, slices_changed_after, slices_of_server,
};
use control_state::{DesiredSlice, HostId, State};
use serde::Serialize;
use shardmap::units::{Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use trust::KeyRing;
use uuid::Uuid;

/// Up to this number of changes are always processed individually. More are processed that way only if the list is
/// longer.
const FEW_CHANGES: usize = 64;

/// Returns the FNV-1a hash of an item. It is the same on every member, and changes if a single byte changes.
fn checksum(item: &impl Serialize) -> u64 {
    let bytes = postcard::to_vec(item).expect("plain values");
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Returns one item's contribution to the checksum of a list. Contributions are added, so that one item can be replaced
/// cheaply. The mixing (from SplitMix64) keeps similar changes of two items from cancelling each other.
const fn share(sum: u64) -> u64 {
    let sum = (sum ^ (sum >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let sum = (sum ^ (sum >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    sum ^ (sum >> 31)
}

fn stores_of(state: &State, server: ServerId) -> Vec<(StoreId, Uuid)> {
    let stores = state.stores.iter().filter(|(_, s)| s.server == server);
    stores.map(|(id, store)| (*id, store.uuid)).collect()
}

/// Checksums of the items of a list.
type Sums<K> = BTreeMap<K, u64>;

fn sums<K: Ord, T: Serialize>(items: &[T], key: impl Fn(&T) -> K) -> Sums<K> {
    items
        .iter()
        .map(|item| (key(item), checksum(item)))
        .collect()
}

/// Reduces `items` to those that are new or changed, and returns the keys that were removed.
fn keep_changes<K: Ord + Copy, T>(
    items: &mut Vec<T>,
    (before, now): (&Sums<K>, &Sums<K>),
    key: impl Fn(&T) -> K,
) -> BTreeSet<K> {
    items.retain(|item| before.get(&key(item)) != now.get(&key(item)));
    let gone = before.keys().filter(|key| !now.contains_key(key));
    gone.copied().collect()
}

/// The host NQNs that storageds admit, and the checksums of the policies that all daemons share.
#[derive(Debug, Default)]
struct Admitted {
    nqns: BTreeSet<String>,
    sum: u64,
    /// Covers the mode, the wire, the revocations and the standard hosts.
    server_policy: u64,
    host_policy: u64,
}

/// The NQNs that were added, and those that were removed.
type Admissions = (Vec<String>, Vec<String>);

/// The checksums of the desired state that was last sent to a server's storaged.
#[derive(Debug)]
struct SentToServer {
    slices: Sums<Nsid>,
    offline_resilvers: Sums<VolumeId>,
    /// The sum of the contributions of all slices.
    sum: u64,
    /// The log index of the state that the slices were taken from, and the server's stores at that time.
    log_index: u64,
    stores: Vec<(StoreId, Uuid)>,
    admitted: Rc<Admitted>,
    /// The value of the server's watch channel at that time.
    watch_version: u64,
    policy: u64,
    /// See [`WatchVersions::keys`].
    keys: u64,
}

/// The checksums of the desired state that was last sent to a host's clientd.
#[derive(Debug)]
struct SentToHost {
    volumes: Sums<VolumeId>,
    policy: u64,
    keys: u64,
    /// The clientd has shown that it received a list with the tickets of these keys.
    is_confirmed: bool,
}

impl SentToHost {
    fn token(&self) -> u64 {
        token(&(&self.volumes, self.policy), self.keys)
    }
}

fn server_policy(state: &State, server: ServerId, admitted: &Admitted) -> u64 {
    let incomplete = state.awaits_revocations_of(state.servers[&server].uuid);
    checksum(&(admitted.server_policy, incomplete))
}

impl SentToServer {
    fn token(&self) -> u64 {
        token(
            &(
                self.sum,
                &self.offline_resilvers,
                self.admitted.sum,
                self.policy,
            ),
            self.keys,
        )
    }

    /// Updates the list, and returns what has changed in it. The cost depends on the number of changes, not on the
    /// length of the list.
    fn update(&mut self, state: &State, server: ServerId) -> ServerDesiredState {
        let stores = stores_of(state, server);
        let changed =
            slices_changed_after(state, self.log_index, self.slices.len().max(FEW_CHANGES));
        let mut answer = ServerDesiredState::default();
        if let Some(changed) = changed.filter(|_| stores == self.stores) {
            for nsid in changed {
                self.set(nsid, slice_of_server(state, server, nsid), &mut answer);
            }
        } else {
            let mut all: BTreeMap<_, _> = self.slices.keys().map(|nsid| (*nsid, None)).collect();
            let current = slices_of_server(state, server).into_iter();
            all.extend(current.map(|slice| (slice.nsid, Some(slice))));
            for (nsid, slice) in all {
                self.set(nsid, slice, &mut answer);
            }
        }
        answer.offline_resilvers = offline_resilvers_of_server(state, server);
        let offline_resilvers = sums(&answer.offline_resilvers, |m| m.volume);
        let volumes = (&self.offline_resilvers, &offline_resilvers);
        answer.gone_offline_resilvers =
            keep_changes(&mut answer.offline_resilvers, volumes, |m| m.volume);
        (self.offline_resilvers, self.stores, self.log_index) =
            (offline_resilvers, stores, state.applied_index);
        answer
    }

    /// Sets or removes one slice, and adds it to `changes` if that makes a difference.
    fn set(&mut self, nsid: Nsid, slice: Option<DesiredSlice>, changes: &mut ServerDesiredState) {
        let now = slice.as_ref().map(checksum);
        let before = match now {
            Some(sum) => self.slices.insert(nsid, sum),
            None => self.slices.remove(&nsid),
        };
        if before == now {
            return;
        }
        let others = self.sum.wrapping_sub(before.map_or(0, share));
        self.sum = others.wrapping_add(now.map_or(0, share));
        match slice {
            Some(slice) => changes.slices.push(slice),
            None => changes.gone_slices.extend([nsid]),
        }
    }
}

/// Returns the token of a list. It is never 0, which means no list. Its lowest bit is [`is_signed`].
fn token(of: &impl Serialize, keys: u64) -> u64 {
    (checksum(&(of, keys)) << 1).max(2) | u64::from(keys != 0)
}

/// Returns whether the list with this token was sent with tickets and secrets.
pub(super) const fn is_signed(token: u64) -> bool {
    token & 1 != 0
}

/// Returns the value for [`WatchVersions::keys`].
pub(super) fn keys_checksum(ring: Option<&KeyRing>) -> u64 {
    ring.map_or(0, |ring| checksum(&super::keys::ids_of(ring)).max(1))
}

/// What this leader has last sent to each daemon.
#[derive(Debug, Default)]
pub(super) struct SentStates {
    servers: BTreeMap<ServerId, SentToServer>,
    hosts: BTreeMap<HostId, SentToHost>,
    admitted: Rc<Admitted>,
    /// The value of the admissions channel when `admitted` was computed.
    admissions: u64,
    /// The cached difference between two sets of admitted NQNs, which the next server probably needs too.
    between: Option<(u64, u64, Rc<Admissions>)>,
}

/// The current values of a daemon's own watch channel, and of the admissions channel.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchVersions {
    pub(super) own: u64,
    pub(super) admissions: u64,
    /// The checksum of the keys that sign the daemon's tickets, or 0 if it gets none.
    pub(super) keys: u64,
}

impl SentStates {
    /// Forgets what was sent, because another member may have been the leader meanwhile.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Records the list that a storaged already has, if its token matches the current state. It need not be sent again.
    pub(super) fn has_slices(
        &mut self,
        state: &State,
        server: ServerId,
        known: u64,
        versions: WatchVersions,
    ) {
        let sent = self.servers.get(&server).map(SentToServer::token);
        if known != 0 && sent != Some(known) {
            let (list, _) = self.full_state(state, server, versions);
            if list.token() == known {
                self.servers.insert(server, list);
            }
        }
    }

    /// Like `has_slices`, for a clientd.
    pub(super) fn has_attachments(
        &mut self,
        state: &State,
        host: HostId,
        known: u64,
        versions: WatchVersions,
    ) {
        let sent = self.hosts.get(&host).map(SentToHost::token);
        if known != 0 && sent != Some(known) {
            let (list, _) = self.host_state(state, host, versions);
            if list.token() == known {
                self.hosts.insert(host, list);
            }
        }
        if let Some(sent) = self.hosts.get_mut(&host) {
            sent.is_confirmed = sent.token() == known;
        }
    }

    /// Returns whether a clientd is known to have tickets that are signed with these keys.
    pub(super) fn has_confirmed(&self, host: HostId, keys: u64) -> bool {
        let sent = self.hosts.get(&host);
        sent.is_some_and(|sent| sent.is_confirmed && sent.keys == keys)
    }

    /// Returns the answer for a storaged that has the list with the token `known`.
    pub(super) fn slices(
        &mut self,
        state: &State,
        server: ServerId,
        known: u64,
        versions: WatchVersions,
    ) -> ServerDesiredState {
        let index = state.servers[&server].desired_index;
        let sent = self.servers.remove(&server);
        let sent = sent.filter(|sent| sent.token() == known && sent.keys == versions.keys);
        let Some(mut list) = sent else {
            let (list, answer) = self.full_state(state, server, versions);
            let (token, nqns) = (list.token(), list.admitted.nqns.iter());
            let host_nqns = nqns.cloned().collect();
            self.servers.insert(server, list);
            return ServerDesiredState {
                index,
                token,
                host_nqns,
                policy: policy_of_server(state, server),
                level: state.level(),
                ..answer
            };
        };
        let admitted = self.admitted(state, versions.admissions);
        let (added, removed) = (*self.between(&list.admitted, &admitted)).clone();
        let mut answer = if list.watch_version == versions.own {
            ServerDesiredState::default()
        } else {
            list.update(state, server)
        };
        let policy = server_policy(state, server, &admitted);
        answer.same_policy = std::mem::replace(&mut list.policy, policy) == policy;
        if !answer.same_policy {
            answer.policy = policy_of_server(state, server);
        }
        (list.admitted, list.watch_version) = (admitted, versions.own);
        answer.level = state.level();
        (answer.host_nqns, answer.gone_nqns) = (added, removed);
        (answer.index, answer.token, answer.changes) = (index, list.token(), true);
        self.servers.insert(server, list);
        answer
    }

    /// Returns the answer for a clientd that has the list with the token `known`.
    pub(super) fn attachments(
        &mut self,
        state: &State,
        host: HostId,
        known: u64,
        versions: WatchVersions,
    ) -> HostDesiredState {
        let (mut now, mut answer) = self.host_state(state, host, versions);
        let sent = self.hosts.remove(&host);
        if let Some(sent) = sent.filter(|sent| sent.token() == known && sent.keys == now.keys) {
            let volumes = (&sent.volumes, &now.volumes);
            answer.gone = keep_changes(&mut answer.volumes, volumes, |v| v.volume);
            (answer.changes, answer.same_policy) = (true, sent.policy == now.policy);
            now.is_confirmed = true;
        }
        if !answer.same_policy {
            answer.policy = policy_of_host(state);
        }
        (answer.index, answer.token) = (state.hosts[&host].desired_index, now.token());
        self.hosts.insert(host, now);
        answer
    }

    /// Returns a host's checksums and all of its volumes.
    fn host_state(
        &mut self,
        state: &State,
        host: HostId,
        versions: WatchVersions,
    ) -> (SentToHost, HostDesiredState) {
        let answer = HostDesiredState {
            volumes: attachments_of_host(state, host),
            level: state.level(),
            host_count: u32::try_from(state.hosts.len()).expect("at most HOSTS_MAX"),
            ..HostDesiredState::default()
        };
        let list = SentToHost {
            volumes: sums(&answer.volumes, |v| v.volume),
            policy: self.admitted(state, versions.admissions).host_policy,
            keys: versions.keys,
            is_confirmed: false,
        };
        (list, answer)
    }

    /// Returns a server's checksums and its full desired state. The latter does not include the admitted NQNs yet.
    fn full_state(
        &mut self,
        state: &State,
        server: ServerId,
        versions: WatchVersions,
    ) -> (SentToServer, ServerDesiredState) {
        let admitted = self.admitted(state, versions.admissions);
        let answer = ServerDesiredState {
            slices: slices_of_server(state, server),
            offline_resilvers: offline_resilvers_of_server(state, server),
            ..ServerDesiredState::default()
        };
        let slices = sums(&answer.slices, |s| s.nsid);
        let offline_resilvers = sums(&answer.offline_resilvers, |m| m.volume);
        let list = SentToServer {
            sum: slices
                .values()
                .map(|sum| share(*sum))
                .fold(0, u64::wrapping_add),
            log_index: state.applied_index,
            stores: stores_of(state, server),
            slices,
            offline_resilvers,
            policy: server_policy(state, server, &admitted),
            keys: versions.keys,
            admitted,
            watch_version: versions.own,
        };
        (list, answer)
    }

    fn admitted(&mut self, state: &State, admissions: u64) -> Rc<Admitted> {
        if self.admissions != admissions || self.admitted.nqns.is_empty() {
            let nqns: BTreeSet<String> = known_hosts(state).into_iter().collect();
            let security = state.security();
            let standard = state.hosts.values().filter(|host| host.is_standard());
            let standard: Vec<_> = standard.map(|host| (host.uuid, &host.host_nqn)).collect();
            self.admitted = Rc::new(Admitted {
                sum: checksum(&nqns),
                nqns,
                server_policy: checksum(&(
                    security.mode,
                    security.wire,
                    &security.revoked,
                    standard,
                )),
                host_policy: checksum(&policy_of_host(state)),
            });
            self.admissions = admissions;
        }
        Rc::clone(&self.admitted)
    }

    fn between(&mut self, before: &Admitted, now: &Admitted) -> Rc<Admissions> {
        if let Some((from, to, between)) = &self.between
            && (*from, *to) == (before.sum, now.sum)
        {
            return Rc::clone(between);
        }
        let added = now.nqns.difference(&before.nqns).cloned().collect();
        let removed = before.nqns.difference(&now.nqns).cloned().collect();
        let between = Rc::new((added, removed));
        self.between = Some((before.sum, now.sum, Rc::clone(&between)));
        between
    }
}

#[cfg(test)]
mod test;
