//! Read-only queries on the state, shared by [`placement`](crate::placement), [`apply`](mod@crate::apply) and
//! [`fsck`](mod@crate::fsck).

mod buckets;
mod clones;
mod data_path;
pub(crate) mod held_slices;
mod move_checks;
mod nsids;
mod offline_resilver;
mod pools;
mod replica_slots;
pub mod reservations;
mod s3_replica;
mod security;
mod trash;
mod vacated_replicas;

pub(crate) use clones::{check_no_clones_on, clones_joining, family, has_clones_on};
pub use data_path::{policy_of_host, policy_of_server};
pub use move_checks::are_strides_apart;
pub(crate) use move_checks::{
    check_not_view, domain_of, domains, may_move, may_place_again, may_start_without, may_take,
    movable, no_free_slot, no_such_label, not_ready,
};
pub(crate) use offline_resilver::{
    needed_offline_resilver, offline_resilver_of, resilver_candidates,
};
pub use replica_slots::joining_replicas;
pub(crate) use replica_slots::{
    bytes_at, check_spare_slot, conflicting_stores, is_replaced, is_replaced_on_its_store,
    is_rotation, joining_replacement, last_shard_at, next_free_slot, replica_bytes, shard_without,
    successor,
};
pub(crate) use s3_replica::{is_beside_s3_slice, may_add_s3_slice, shares_domain};
