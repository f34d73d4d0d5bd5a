//! Images of metad's state: what they are called, which are kept, when one is sent.
//!
//! The leader sends the whole state a few seconds after the first change that no image has. There is no log beside
//! it: any image is enough to begin again from.

pub mod core;
mod find;

pub use find::{Known, images, known, last_lineage, read, record_lineage, rehearse_lineage, seal};

#[cfg(test)]
mod test;
