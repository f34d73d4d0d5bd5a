//! Applies incremental updates to a daemon's desired state, for watches that return only the changes.

use super::{AttachmentDesire, SliceDesire};
use std::collections::{BTreeMap, BTreeSet};

/// Returns `before` with the entries in `news` added or replaced and those in `gone` removed, ordered by key.
fn merged<K: Ord, T: Clone>(
    before: &[T],
    news: Vec<T>,
    gone: &BTreeSet<K>,
    key: impl Fn(&T) -> K,
) -> Vec<T> {
    let stays = before.iter().filter(|item| !gone.contains(&key(item)));
    let all = stays.cloned().chain(news).map(|item| (key(&item), item));
    all.collect::<BTreeMap<K, T>>().into_values().collect()
}

/// A desired state that metad sends either in full or as the changes to an earlier one.
pub trait Changing: Clone {
    /// Returns the index from which the next watch continues.
    fn index(&self) -> u64;

    /// Returns the token that identifies the full list.
    fn token(&self) -> u64;

    /// Returns the full list, given the one that the client had `before`. Returns `None` if this is an update and there
    /// is no list to apply it to.
    fn over(self, before: Option<&Self>) -> Option<Self>;
}

impl Changing for SliceDesire {
    fn index(&self) -> u64 {
        self.index
    }

    fn token(&self) -> u64 {
        self.token
    }

    fn over(self, before: Option<&Self>) -> Option<Self> {
        if !self.changes {
            return Some(self);
        }
        let before = before?;
        let gone_nqns: BTreeSet<String> = self.gone_nqns.into_iter().collect();
        let (slices, volumes) = (&self.gone_slices, &self.gone_maintenance);
        Some(Self {
            index: self.index,
            slices: merged(&before.slices, self.slices, slices, |s| s.nsid),
            host_nqns: merged(&before.host_nqns, self.host_nqns, &gone_nqns, String::clone),
            maintenance: merged(&before.maintenance, self.maintenance, volumes, |m| m.volume),
            token: self.token,
            ..Self::default()
        })
    }
}

impl Changing for AttachmentDesire {
    fn index(&self) -> u64 {
        self.index
    }

    fn token(&self) -> u64 {
        self.token
    }

    fn over(self, before: Option<&Self>) -> Option<Self> {
        if !self.changes {
            return Some(self);
        }
        let before = before?;
        Some(Self {
            index: self.index,
            volumes: merged(&before.volumes, self.volumes, &self.gone, |v| v.volume),
            token: self.token,
            ..Self::default()
        })
    }
}
