//! Plans a drain, and refuses moves that could not finish.

use crate::{Failure, Session};
use control_api::{MoveStage, MoveView};
use control_health::text::count_of;
use shardmap::units::StoreId;
use std::collections::BTreeSet;

/// Returns the moves that would empty these stores.
pub async fn plan(session: &Session, stores: &BTreeSet<StoreId>) -> Result<Vec<MoveView>, Failure> {
    let mut planned = session.client.moves(stores.clone(), false).await?;
    planned.retain(|m| stores.contains(&m.from));
    Ok(planned)
}

/// Fails if a replica has no destination. `partly` names the option with which the others would move.
pub fn check_none_stuck(planned: &[MoveView], partly: &str) -> Result<(), Failure> {
    match planned
        .iter()
        .filter(|m| m.stage == MoveStage::Stuck)
        .count()
    {
        0 => Ok(()),
        stuck => Err(Failure::Unsafe(format!(
            "no other store can take {stuck} of {}; nothing was changed. Add or free capacity, or use {partly} to move \
             the others",
            count_of(planned.len(), "replica")
        ))),
    }
}
