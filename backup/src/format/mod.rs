//! Backups of volumes: points in time that share what did not change between them.
//!
//! Below `CLUSTER/vol/VOLUME/` each job has a folder of its own, with objects that are written once:
//!
//! ```text
//! claim       who is at work                                 first, and as long as the point counts
//! p00000000…  packs: frames of changed blocks
//! m00000000…  maps: which block is in which frame
//! point       the snapshot, and the maps that show it        last: now it counts
//! r00000000…  somebody reads the point                       while it is read
//! void        it does not count (any more)                   until all that nobody else needs is deleted
//! ```
//!
//! [`Turn`] lets one at a time change what is there. [`Writer`] makes a point, [`Reader`] reads one that a [`Hold`]
//! keeps, and [`Turn::give_up`] with [`Turn::sweep`] deletes. Byte by byte in `docs/formats.md`.

mod error;
mod hold;
mod jobs;
mod keep;
mod map;
mod merge;
mod name;
mod pack;
mod point;
mod read;
mod send;
#[cfg(test)]
mod test;
mod turn;
mod vault;
mod write;

pub use error::BackupError;
pub use hold::{Hold, Reading};
pub use keep::{Stored, Swept, newest, places, points};
pub use map::{Map, Packs};
pub use name::{Address, Job, Object, Place};
pub use point::{Claim, Layer, Point, Snapshot, Volume};
pub use read::{Blocks, Page, Reader};
pub use turn::{Clock, Turn, Waiting, at_work};
pub use vault::Vault;
pub use write::{Sizes, Writer};
