//! Lists of which only the changes came.

use super::{AttachmentDesire, SliceDesire};
use std::collections::{BTreeMap, BTreeSet};

/// What was there before, with the news and without what is gone; by key.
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

/// A list that comes whole or as changes.
pub trait Changing: Clone {
    /// For the next watch.
    fn index(&self) -> u64;

    /// Names the whole list.
    fn token(&self) -> u64;

    /// The whole list, if the asker had `before`. `None`: these are changes of another one.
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
