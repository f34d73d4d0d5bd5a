//! Tests `ubsctl volume import` and `export` by running them as processes, against real daemons on loopback.

mod attached;
mod bad_input;
mod cluster;
mod dev_up;
mod failures;
mod new_volumes;
mod round_trips;
