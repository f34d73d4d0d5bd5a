//! The recheck, with which the scrub of an opened store begins. It finds the cells whose blocks were already known to be
//! corrupt, unreadable or lost, so that a restart does not make their volumes appear healthy until the pass reaches them.
//!
//! The findings and the failed-block list name physical blocks, so the recheck walks the maps in memory, and the scrub
//! reads only the cells that match.

use super::Core;
use super::data_cursor::{Cursor, DataCell};
use crate::limits::RECHECK_SKIPS_MAX;

impl Core {
    /// Begins the recheck, unless the store has recorded no damage.
    pub(crate) fn begin_recheck(&mut self) {
        let has_damage = !self.failed.is_empty() || !self.integrity.findings.is_empty();
        self.recheck = has_damage.then(Cursor::default);
    }

    pub(crate) const fn is_rechecking(&self) -> bool {
        self.recheck.is_some()
    }

    /// Advances the recheck by a limited number of cells. Returns the first one with recorded damage.
    pub(super) fn next_damaged_cell(&mut self) -> Option<DataCell> {
        for _ in 0..RECHECK_SKIPS_MAX {
            let from = self.recheck.take()?;
            let cell = self.next_data(from)?;
            self.recheck = Some(cell.cursor.after());
            if self.failed_of(cell.physical) != 0 || self.integrity.findings.has(cell.physical) {
                return Some(cell);
            }
        }
        None
    }
}
