//! Checks how long the application waits when a server is stopped or freezes. Each replica is affected in turn, so
//! that the one that serves the reads is among them.

use super::load::{Load, WRITE};
use crate::sim::Sim;
use crate::sim::in_flight::Kind;

const WRITE_PAUSE_US_MAX: u64 = 50_000;
const READ_PAUSE_US_MAX: u64 = 200_000;
/// Longer than a stopping server continues to serve.
const STOP_S: u64 = 3;

impl Sim {
    pub(super) fn check_planned_stops(&mut self) -> Option<()> {
        self.fill_working_set()?;
        // During one of the stops, the application is idle until the server has gone.
        let unnoticed = self.choose(&self.disks_in_sync());
        for bay in self.disks_in_sync() {
            let kinds = self.choose(&[&[WRITE][..], &[WRITE, WRITE, Kind::Read, Kind::Flush]]);
            let load = self.draw_load(kinds, 5);
            self.run_load(load, 1)?;
            self.log_fault(format_args!("server {bay}: clean stop requested"));
            self.stop_server(bay.server);
            if bay == unnoticed {
                self.run_for(STOP_S);
            }
            let longest_us = self.run_load(load, STOP_S)?.percentile_us(100);
            let what = "longest request in µs at a planned stop";
            self.require_at_most(what, longest_us, WRITE_PAUSE_US_MAX)?;
            let is_running = self.servers[bay.server].is_up();
            self.require_at_most("servers that did not stop", is_running.into(), 0)?;
            self.boot_server(bay.server);
            self.wait_until_in_sync()?;
        }
        Some(())
    }

    pub(super) fn check_frozen_servers(&mut self) -> Option<()> {
        self.fill_working_set()?;
        for bay in self.disks_in_sync() {
            let interval_ms = self.choose(&[5, 20]);
            let load = self.draw_load(&[Kind::Read], interval_ms);
            self.run_load(load, 1)?;
            let (node, path) = self.device(bay);
            if self.fault_prng.chance(2, 3) {
                self.log_fault(format_args!("server {bay}: suspended"));
                self.world.suspend(node);
            } else {
                self.log_fault(format_args!("server {bay}: disk is stuck"));
                self.world.set_stuck(node, path, true);
            }
            // The longer time exceeds the timeout of a command.
            let seconds = self.choose(&[2, 12]);
            let longest_us = self.run_load(load, seconds)?.percentile_us(100);
            let what = "longest read in µs beside a frozen server";
            self.require_at_most(what, longest_us, READ_PAUSE_US_MAX)?;
            self.world.resume(node);
            self.world.set_stuck(node, path, false);
            self.wait_until_in_sync()?;
        }
        Some(())
    }

    pub(super) fn draw_load(&mut self, kinds: &'static [Kind], interval_ms: u64) -> Load {
        let load = Load {
            kinds,
            blocks: self.choose(&[1, 1, 4]),
            depth: self.choose(&[1, 8, 64]),
            interval_ms,
        };
        self.log(format_args!("application: {load:?}"));
        load
    }
}
