//! Applies incremental updates to a daemon's desired state, for watches that return only the changes.

use super::{HostDesiredState, ServerDesiredState};
use std::collections::{BTreeMap, BTreeSet};

/// Returns `before` with the entries in `updates` added or replaced and those in `gone` removed, ordered by key.
fn merged<K: Ord, T: Clone>(
    before: &[T],
    updates: Vec<T>,
    gone: &BTreeSet<K>,
    key: impl Fn(&T) -> K,
) -> Vec<T> {
    let remaining = before.iter().filter(|item| !gone.contains(&key(item)));
    let all = remaining
        .cloned()
        .chain(updates)
        .map(|item| (key(&item), item));
    all.collect::<BTreeMap<K, T>>().into_values().collect()
}

/// A desired state that metad sends either in full or as the changes to an earlier one.
pub trait Incremental: Clone {
    /// Returns the index from which the next watch continues.
    fn index(&self) -> u64;

    /// Returns the token that identifies the full list.
    fn token(&self) -> u64;

    /// Returns the full list, given the one that the client had `before`. Returns `None` if this is an update and there
    /// is no list to apply it to.
    fn apply_to(self, before: Option<&Self>) -> Option<Self>;
}

impl Incremental for ServerDesiredState {
    fn index(&self) -> u64 {
        self.index
    }

    fn token(&self) -> u64 {
        self.token
    }

    fn apply_to(self, before: Option<&Self>) -> Option<Self> {
        if !self.changes {
            return Some(self);
        }
        let before = before?;
        let (policy, host_secrets) = match self.same_policy {
            true => (before.policy.clone(), before.host_secrets.clone()),
            false => (self.policy, self.host_secrets),
        };
        let gone_nqns: BTreeSet<String> = self.gone_nqns.into_iter().collect();
        let (slices, volumes) = (&self.gone_slices, &self.gone_offline_resilvers);
        Some(Self {
            index: self.index,
            slices: merged(&before.slices, self.slices, slices, |s| s.nsid),
            host_nqns: merged(&before.host_nqns, self.host_nqns, &gone_nqns, String::clone),
            offline_resilvers: merged(
                &before.offline_resilvers,
                self.offline_resilvers,
                volumes,
                |m| m.volume,
            ),
            token: self.token,
            policy,
            host_secrets,
            level: self.level,
            address: self.address,
            store_addresses: self.store_addresses,
            ..Self::default()
        })
    }
}

impl Incremental for HostDesiredState {
    fn index(&self) -> u64 {
        self.index
    }

    fn token(&self) -> u64 {
        self.token
    }

    fn apply_to(self, before: Option<&Self>) -> Option<Self> {
        if !self.changes {
            return Some(self);
        }
        let before = before?;
        Some(Self {
            index: self.index,
            volumes: merged(&before.volumes, self.volumes, &self.gone, |v| v.volume),
            token: self.token,
            policy: match self.same_policy {
                true => before.policy.clone(),
                false => self.policy,
            },
            level: self.level,
            host_count: self.host_count,
            ..Self::default()
        })
    }
}
