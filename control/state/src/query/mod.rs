//! Read-only queries on the state, shared by [`placement`](crate::placement), [`apply`](mod@crate::apply) and
//! [`fsck`](mod@crate::fsck).

mod clones;
mod move_checks;
mod offline_resilver;
mod replica_slots;

pub(crate) use clones::{below_no_clone, clones_on, clones_that_came_along, has_clones_on};
pub(crate) use move_checks::{
    domain_of, may_move, may_place_again, may_start_without, may_take, movable, no_seat,
    no_such_label, not_a_view, not_ready,
};
pub(crate) use offline_resilver::{maintenance_of, resilver_candidates, wanted_maintenance};
pub use replica_slots::newcomers;
pub(crate) use replica_slots::{
    beside, bytes_at, coming_for, free_seat, is_replaced, is_turned, last_shard_at, part_bytes,
    shard_without, successor,
};
