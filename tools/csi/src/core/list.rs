//! Lists in pages, and how a volume is.

use control_api::VolumeView;
use std::num::NonZeroUsize;

/// A part of a list, and whether there is more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// In order.
    pub items: Vec<T>,
    /// There are others behind them.
    pub has_more: bool,
}

/// The next items after a key. Whatever was deleted or made between two pages, no item comes twice.
pub fn page<T, K: Ord>(
    all: impl Iterator<Item = T>,
    key: impl Fn(&T) -> K,
    after: Option<&K>,
    most: Option<NonZeroUsize>,
) -> Page<T> {
    let mut items: Vec<T> = all
        .filter(|item| after.is_none_or(|after| key(item) > *after))
        .collect();
    items.sort_by_key(&key);
    let most = most.map_or(items.len(), NonZeroUsize::get);
    let has_more = items.len() > most;
    items.truncate(most);
    Page { items, has_more }
}

/// Whether something is wrong with a volume, and a sentence.
pub fn condition(volume: &VolumeView) -> (bool, String) {
    if let Some(report) = &volume.report {
        return (report.health.is_abnormal(), report.note.clone());
    }
    let behind: Vec<&str> = volume
        .slices
        .iter()
        .filter(|s| !s.in_sync && !s.joining)
        .map(|s| s.server_name.as_str())
        .collect();
    if behind.is_empty() {
        return (false, String::new());
    }
    (
        true,
        format!("replicas are out of sync: {}", behind.join(", ")),
    )
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn pages_have_every_item_once() {
        let all = [5, 1, 4, 2, 3];
        for most in 1..7 {
            let (mut seen, mut after) = (Vec::new(), None);
            loop {
                let page = page(
                    all.into_iter(),
                    |n| *n,
                    after.as_ref(),
                    NonZeroUsize::new(most),
                );
                after = page.items.last().copied();
                seen.extend(page.items);
                if !page.has_more {
                    break;
                }
            }
            assert_eq!(seen, [1, 2, 3, 4, 5], "{most} at a time");
        }
        let whole = page(all.into_iter(), |n| *n, Some(&3), None);
        assert_eq!((whole.items, whole.has_more), (vec![4, 5], false));
    }
}
