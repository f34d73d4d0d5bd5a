//! Types that the cores of the data path share to describe a volume.
//!
//! `units` gives every kind of number its own type. The other modules describe which store holds which shard ([`map`]),
//! how a new volume is placed ([`placement`]), which blocks differ between replicas ([`dirty`]), which snapshots exist
//! ([`generations`]), what metad grants with an attachment ([`grant`]), and how records change from one release to the
//! next ([`level`]). This crate performs no IO, reads no clock and starts no thread.

pub mod canary;
pub mod device;
pub mod dirty;
pub mod generations;
pub mod grant;
pub mod level;
pub mod map;
pub mod placement;
pub mod replica_set;
pub mod store_reserve;
pub mod unfinished;
pub mod units;
pub mod zeroes;

use workspace_features as _;
