//! Selects what one tier of a retention policy keeps, such as the last backup of each of seven days (ADR 0084).
//!
//! The order in which the items were made is certain, but their dates come from clocks. So the order decides what is
//! old, and the dates only separate the periods. A jump of a clock cuts periods short, and the tier keeps more of them
//! to reach as far back as it would have with a correct clock.

/// The periods that a jump adds: the one that it begins, and one that the wrong calendar begins early.
const PERIODS_PER_JUMP: usize = 2;
/// A step backwards proves a wrong clock, whose correction begins one more period.
const PERIODS_PER_STEP_BACK: usize = PERIODS_PER_JUMP + 1;

/// Returns the last item of each of the last `count` periods. Each item comes with its time. If two of those items are
/// more than `gap_max` apart, the clock may have jumped forward.
pub fn kept<T: Copy, P: PartialEq>(
    newest_first: &[(T, u64)],
    count: usize,
    period_of: impl Fn(u64) -> P,
    gap_max: u64,
) -> Vec<T> {
    if count == 0 {
        return Vec::new();
    }
    let periods = newest_first.chunk_by(|a, b| period_of(a.1) == period_of(b.1));
    let (mut items, times): (Vec<T>, Vec<u64>) = periods.map(|period| period[0]).unzip();
    let mut limit = count;
    for (index, pair) in times.windows(2).enumerate() {
        if pair[0] < pair[1] && index + 1 < limit + PERIODS_PER_STEP_BACK {
            limit += PERIODS_PER_STEP_BACK;
        }
    }
    // Gaps count only once, because the older items of the longer tiers all have gaps between them.
    let mut pairs = times.windows(2).take(count);
    if pairs.any(|pair| pair[0].saturating_sub(pair[1]) > gap_max) {
        limit += PERIODS_PER_JUMP;
    }
    items.truncate(limit);
    items
}
