//! Runs ubsctl as a process, against a single-member metad and mock daemons.

mod attach_reports;
mod bad_input;
mod cancelled_waits;
mod devices;
mod doctor;
mod health;
mod hosts;
mod idempotence;
mod io_limits;
mod lab;
mod listings;
mod members;
mod messages;
mod moves;
mod names;
mod pools;
mod refusals;
mod reservations;
mod rollbacks;
mod s3_replicas;
mod schedules;
mod slow_stores;
mod snapshots;
mod upgrades;
mod volumes;
mod waiting;
