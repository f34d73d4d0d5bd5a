//! Tests of the store's core, run against a device that loses unflushed writes and checked with a simple reference
//! model.
//!
//! The device is in memory, and completes operations in random order. A process crash keeps all completed writes, and a
//! power cut keeps any subset of the unflushed blocks. Half of the crash tests' cases also lose one superblock. After
//! reopening, every block must hold its last flushed value or a later one.
//!
//! The tests call `Core::verify` after every step of a small store, and less often for a large one. Every build with
//! debug assertions, including the simulator, also calls it periodically.

mod bad_sectors;
mod cell_histories;
mod checksum_cache;
mod checksum_intents;
mod checksum_journal;
mod checksums;
mod clones;
mod commands;
mod corrupt_block_repair;
mod crash;
mod crash_states;
mod damaged_checksums;
mod device;
mod doubtful_blocks;
mod empty_leaves;
mod failed_blocks;
mod false_headers;
mod flatten;
mod generations;
mod grow;
mod histories;
mod instant_restore;
mod journaled_data;
mod merge_backward;
mod metadata_scrub;
mod model;
mod offload;
mod offload_histories;
mod offload_trace;
mod open_cost;
mod open_id_advance;
mod ops;
mod overflow_pages;
mod packing;
mod preallocation;
mod replay_moves;
mod replay_pages;
mod reservations;
mod revert_detection;
mod rules;
mod salvage;
mod space_accounting;
mod tla_trace;
mod torn;
mod unfinished;
mod world;
mod write_intent;
mod write_through;
mod written_blocks;
