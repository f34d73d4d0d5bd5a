//! Tests of the store's core, run against a device that loses unflushed writes and checked with a simple reference
//! model.

mod account;
mod arrive;
mod asks;
mod checksums;
mod clones;
mod crash;
mod device;
mod enumerate;
mod failed;
mod generations;
mod grow;
mod heal;
mod lives;
mod model;
mod record;
mod rules;
mod torn;
mod world;
