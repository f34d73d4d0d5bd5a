//! Checks that one slow disk is avoided, reported and replaced, and that equally slow disks are left alone.

use super::load::{Load, MS, WRITE};
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::in_flight::Kind;
use control_leader::Page;
use control_state::{Command, NewSpaceLimits, Reply};

const MIXES: [&[Kind]; 3] = [
    &[WRITE],
    &[WRITE, Kind::Read],
    &[WRITE, WRITE, Kind::Read, Kind::Flush],
];
const LATE_MS: [u64; 6] = [20, 20, 60, 200, 700, 2_000];
/// The time after which the latency must be normal again. After twice this time, the leader must know the store.
const AVOIDED_S: u64 = 15;
const REPLACE_AFTER_S: u64 = 60;
const OVERLOAD_MINUTES: u64 = 60;

impl Sim {
    /// Makes one of three disks slow. It never becomes fast again.
    pub(super) fn check_slow_disk(&mut self) -> Option<()> {
        let reply = self.execute(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(REPLACE_AFTER_S),
            ..NewSpaceLimits::default()
        }));
        assert_eq!(reply, Reply::Done);
        self.fill_working_set()?;
        let kinds = self.choose(&MIXES);
        let load = self.draw_load(kinds, 20);
        let normal_s = self.fault_prng.within(8, 12);
        let limit_us = 2 * self.run_load(load, normal_s)?.percentile_us(99);
        let (slow, late_ms) = (self.choose(&self.disks_in_sync()), self.choose(&LATE_MS));
        self.make_disk_late(slow, late_ms);

        let began_ns = self.world.now_ns();
        self.run_load(load, AVOIDED_S)?;
        let overrun_ms = (self.world.now_ns() - began_ns) / MS - AVOIDED_S * 1_000;
        let p99_us = self.run_load(load, AVOIDED_S)?.percentile_us(99);
        self.require_at_most("p99 in µs beside a slow disk", p99_us, limit_us)?;
        let what = "ms that earlier requests delayed this measurement";
        self.require_at_most(what, overrun_ms, load.interval_ms)?;
        self.require_reported_as_slow(&[slow])?;

        // The disk must not return, and delay the application again, while it waits for its replacement.
        let load = Load {
            interval_ms: 100,
            ..load
        };
        let p99_us = self.run_load(load, REPLACE_AFTER_S)?.percentile_us(99);
        self.require_at_most("p99 in µs until the replacement", p99_us, limit_us)?;
        self.wait_until("the slow disk is replaced", |sim| {
            let mut slots = sim.main_volume().map.slots();
            slots.all(|(_, store)| sim.bay_of(store) != slow)
        })?;
        self.wait_until_in_sync()
    }

    /// Overloads all disks equally for an hour. The kind and the degree of the overload change every minute.
    pub(super) fn check_uniform_overload(&mut self) -> Option<()> {
        self.fill_working_set()?;
        let membership = self.main_volume().seq;
        for _ in 0..OVERLOAD_MINUTES {
            let load = self.overload_all_disks();
            self.run_load(load, 60)?;
            if self.main_volume().seq != membership {
                self.fail("a replica was removed although all disks were equally slow".into());
            }
            self.require_reported_as_slow(&[])?;
        }
        for bay in self.bays() {
            self.medium_mut(bay).set_bandwidth(None);
        }
        Some(())
    }

    /// Gives all disks the same range of latencies and the same bandwidth, and returns a load for them.
    fn overload_all_disks(&mut self) -> Load {
        let most_ms = self.choose(&[30, 200, 600]);
        // Either the application fills the disks' queues, or other users of the disks cause all of the latency.
        let bandwidth = self.fault_prng.chance(1, 12).then_some(128 << 10);
        self.log_fault(format_args!(
            "all disks take up to {most_ms} ms, bytes per second {bandwidth:?}"
        ));
        for bay in self.bays() {
            let (node, path) = self.device(bay);
            self.world
                .set_disk_delay(node, path, Some((MS, most_ms * MS)));
            self.medium_mut(bay).set_bandwidth(bandwidth);
        }
        Load {
            kinds: self.choose(&MIXES),
            blocks: 1,
            depth: self.choose(&[1, 16]),
            interval_ms: if bandwidth.is_some() { 0 } else { 400 },
        }
    }

    fn require_reported_as_slow(&mut self, expected: &[Bay]) -> Option<()> {
        let (stores, _) = self
            .leader_view()
            .stores("", Page::ALL)
            .expect("the page is valid");
        let slow = stores.iter().filter(|store| store.slow.is_some());
        let reported: Vec<Bay> = slow.filter_map(|store| self.find_bay(store.id)).collect();
        let text = format!("the leader lists the disks {reported:?} as slow, and {expected:?} are");
        self.require(reported == expected, text)
    }
}
