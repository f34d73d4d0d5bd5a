//! Reports the blocks that a backup, an export or a restore lacks because no replica could read them.

use crate::output::{eprint_line, size};
use backup::format::UnreadableBlocks;
use operations::Failure;
use serde_json::{Value, json};
use shardmap::units::BLOCK_BYTES;

pub(crate) fn to_json(blocks: &UnreadableBlocks) -> Value {
    json!(operations::backups::byte_ranges(blocks))
}

/// Describes each run of blocks.
pub(crate) fn lines(blocks: &UnreadableBlocks) -> impl Iterator<Item = String> {
    let ranges = blocks.byte_ranges().into_iter();
    ranges.map(|range| {
        format!(
            "{} bytes at offset {}",
            range.end - range.start,
            range.start
        )
    })
}

/// Lists the blocks on standard error and fails, unless there are none. `result` names what lacks them.
pub(crate) fn check(blocks: &UnreadableBlocks, result: &str) -> Result<(), Failure> {
    if blocks.is_empty() {
        return Ok(());
    }
    lines(blocks).for_each(|line| eprint_line(&format!("ubsctl: unreadable: {line}")));
    Err(Failure::error(format!(
        "{result} is incomplete: it has zeroes in place of {} that no replica could read, but all other data is intact; an \
         earlier backup may have the missing blocks",
        size(blocks.len() as u64 * u64::from(BLOCK_BYTES))
    )))
}
