//! Retention of metadata backups. It keeps a number of backups and does not expire them by age, so a wrong clock
//! deletes nothing that is needed.

use super::ImageId;
use std::collections::BTreeSet;

const NEWEST: usize = 100;
/// The retention tiers: the length of a period in seconds, and the number of periods whose last backup is kept.
const SPANS: [(u64, usize); 2] = [(3_600, 48), (86_400, 30)];

/// Returns the oldest metadata backup that retention does not keep.
pub fn surplus(images: &BTreeSet<ImageId>) -> Option<ImageId> {
    let newest = || images.iter().rev();
    let mut kept: BTreeSet<ImageId> = newest().take(NEWEST).copied().collect();
    for (seconds, count) in SPANS {
        kept.extend(last_of_each(newest(), |image| image.at_unix_s / seconds).take(count));
    }
    // Keep the last backup of each level and each lineage: a release reads only the levels that it knows, and a lineage
    // may have been started by mistake.
    kept.extend(last_of_each(newest(), |image| image.level));
    kept.extend(last_of_each(newest(), |image| image.lineage));
    images.difference(&kept).next().copied()
}

fn last_of_each<'a, K: Ord>(
    newest_first: impl Iterator<Item = &'a ImageId>,
    key: impl Fn(&ImageId) -> K,
) -> impl Iterator<Item = ImageId> {
    let mut seen = BTreeSet::new();
    newest_first
        .copied()
        .filter(move |image| seen.insert(key(image)))
}
