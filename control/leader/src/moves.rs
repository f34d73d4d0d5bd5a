//! Moves replicas off stores that are drained or replaced, and between stores during a rebalance.

use crate::LeaderView;
use crate::health::Health;
use control_api::{Liveness, MoveStage, MoveView, Reporter, ResilverReport, StoreReport};
use control_state::limits::HELD_SLICES_MAX;
use control_state::placement::copies;
use control_state::placement::moves::{Fill, Move, Seen, Step, is_moving, moves, newcomers_on};
use control_state::{
    Command, Copies, HostId, NewSpaceLimits, Phase, Refusal, State, Subject, Volume,
};
use shardmap::map::NOBODY;
use shardmap::units::{Moment, StoreId, VolumeId};
use std::collections::BTreeSet;

/// The maximum number of moves that one round starts or finishes.
const CHANGES_PER_ROUND: usize = 64;
/// A move whose target has been offline for this long restarts on another store. A reboot or a hung disk takes less
/// time, and waiting preserves what was copied.
const TARGET_TIMEOUT_NS: u64 = 15 * 60 * 1_000_000_000;

/// A store with less than 1/39 of its space free cannot take a joining replica. The store itself reserves slightly less
/// for in-sync replicas (`KEPT_FOR_WHOLE_SHARE`), and may be about to reach that limit.
const FULL_SHARE: u64 = 39;
/// The same limit for metadata, which scattered writes exhaust first.
const FULL_METADATA_PERCENT: u8 = 98;

/// Returns whether a store has no free capacity for a joining replica.
fn is_full(report: &StoreReport) -> bool {
    let free = report.size_bytes.saturating_sub(report.used_bytes);
    free < report.size_bytes / FULL_SHARE || report.metadata_percent >= FULL_METADATA_PERCENT
}

/// Records which volumes are moving, which of them make progress, and which have filled their target store.
pub(crate) fn track(health: &mut Health, state: &State, now: Moment) {
    // A volume that fills its target must not be sent there again, or it would move in circles.
    let too_large = newcomers_on(state, &LeaderView { state, health, now }.full());
    health.note_too_small(now, too_large);
    let moving = state.volumes.iter().filter(|(_, v)| is_moving(v));
    health.note_moving(now, moving.map(|(id, _)| *id).collect());
    let running: Vec<ResilverReport> = health.running().copied().collect();
    health.move_progress.observe(state, now, &running);
}

fn end_rebalance() -> Vec<Command> {
    let limits = NewSpaceLimits {
        even_out: Some(false),
        ..NewSpaceLimits::default()
    };
    let note = Command::Note {
        subject: Subject::Cluster,
        text: "rebalance finished: the stores are filled as evenly as possible".to_owned(),
    };
    vec![Command::SetSpaceLimits(limits), note]
}

impl LeaderView<'_> {
    /// Starts and finishes the moves that are ready for it, or ends a rebalance that has nothing left to do.
    pub(crate) fn advance_moves(&self) -> Vec<Command> {
        let all = moves(self.state, &self.seen());
        if all.is_empty() && self.is_even() {
            return end_rebalance();
        }
        let changes = all.into_iter().filter_map(|m| {
            let (volume, change) = (m.volume, m.change()?);
            Some(Command::ChangeVolume { volume, change })
        });
        changes.take(CHANGES_PER_ROUND).collect()
    }

    /// Returns whether a rebalance is in progress and need not wait for any store that could still give or take a
    /// replica.
    fn is_even(&self) -> bool {
        if !self.state.space_limits().even_out {
            return false;
        }
        let replaced = self.replaced();
        let mut volumes = self.state.volumes.values();
        self.silent().all(|store| replaced.contains(&store))
            && !volumes.any(|volume| volume.out_of_sync().any(|store| self.is_available(store)))
    }

    /// Lists the current moves, plus those that would follow from draining `empty`, from a rebalance, or from changing
    /// a volume's replicas.
    pub fn moves(
        &self,
        empty: &BTreeSet<StoreId>,
        even: bool,
        copies: Option<Copies>,
    ) -> Result<Vec<MoveView>, Refusal> {
        if let Some(copies) = &copies {
            copies::check(self.state, copies)?;
        }
        let seen = self.seen();
        let seen = Seen {
            empty: &seen.empty | empty,
            even,
            copies,
            thorough: true,
            ..seen
        };
        let all = moves(self.state, &seen);
        Ok(all.iter().map(|m| self.move_view(m, &seen.full)).collect())
    }

    fn seen(&self) -> Seen {
        let reports = self.health.stores();
        let held = |r: &StoreReport| {
            let slices = r.held.iter().take(HELD_SLICES_MAX);
            let mut held: Vec<_> = slices.map(|slice| (slice.nsid, slice.bytes)).collect();
            held.sort_unstable();
            held
        };
        let high_water = u64::from(self.state.space_limits().high_water_percent);
        let fill = |r: &StoreReport| Fill {
            used: r.used_bytes,
            free: (r.size_bytes / 100 * high_water).saturating_sub(r.used_bytes),
            held: held(r),
        };
        let stores = self.state.stores.keys();
        let lost =
            stores.filter(|id| self.health.outages.offline_ns(self.now, **id) >= TARGET_TIMEOUT_NS);
        let replaced = self.replaced();
        Seen {
            lost: lost.copied().chain(replaced.iter().copied()).collect(),
            avoid: self.avoid(),
            even: false,
            copies: None,
            thorough: false,
            empty: replaced,
            full: self.full(),
            stranded: self.stranded(),
            stalled: self.stalled(),
            unreachable: self.stores_from(Liveness::Suspect),
            offline: self.stores_from(Liveness::Offline),
            moved: self.health.moved(),
            too_small: self.health.too_small(self.now),
            fill: reports.iter().map(|(id, r)| (*id, fill(r))).collect(),
        }
    }

    /// Returns the stores whose liveness is this or worse. A faulted store is offline.
    pub(crate) fn stores_from(&self, least: Liveness) -> BTreeSet<StoreId> {
        let stores = self.state.stores.iter();
        let found = stores.filter(|(id, store)| self.store_liveness(**id, store.server) >= least);
        found.map(|(id, _)| *id).collect()
    }

    /// Returns the volumes whose moves make no progress, and those of offline hosts. A host that died together with the
    /// previous leader has never reported to this one.
    fn stalled(&self) -> BTreeSet<VolumeId> {
        let is_offline =
            |host| self.health.liveness(self.now, Reporter::Host(host)) == Liveness::Offline;
        let stalled = self.state.volumes.iter().filter(|(id, volume)| {
            volume.user().is_some_and(is_offline)
                || self.health.move_progress.is_stalled(self.now, **id)
        });
        stalled.map(|(id, _)| *id).collect()
    }

    /// Returns the volumes whose host has stopped reporting and is offline.
    fn stranded(&self) -> BTreeSet<VolumeId> {
        let volumes = self.state.volumes.iter();
        let stranded = volumes.filter(|(_, v)| self.silent_host(v).is_some());
        stranded.map(|(id, _)| *id).collect()
    }

    /// Returns the volume's host if it is offline. A host that has never reported to this leader does not count: it may
    /// be a client that sends no reports.
    fn silent_host(&self, volume: &Volume) -> Option<HostId> {
        let host = volume.attachment?.host;
        let of = Reporter::Host(host);
        let is_silent = self.health.liveness(self.now, of) == Liveness::Offline;
        (is_silent && self.health.has_reported(of)).then_some(host)
    }

    /// Returns the stores that have no free capacity for a joining replica.
    pub(crate) fn full(&self) -> BTreeSet<StoreId> {
        let reports = self.health.stores().into_iter();
        let full = reports.filter(|(_, report)| is_full(report));
        full.map(|(id, _)| id).collect()
    }

    /// Explains why a running move makes no progress; empty if nothing blocks it.
    fn waits_for(&self, m: &Move, to: StoreId, full: &BTreeSet<StoreId>) -> String {
        let volume = &self.state.volumes[&m.volume];
        if let Some(silent) = self.waits_for_host(volume) {
            return silent;
        }
        if volume.isr.contains(&to) {
            let behind = volume
                .out_of_sync()
                .map(|store| self.state.store_name(store));
            let behind: Vec<String> = behind.collect();
            return match behind.is_empty() {
                true => "copied; about to leave".into(),
                false => format!("copied; leaves when {} is in sync", behind.join(", ")),
            };
        }
        let offline_ns = self.health.outages.offline_ns(self.now, to.disk());
        if offline_ns > 0 {
            let name = self.state.store_name(to);
            let minutes = TARGET_TIMEOUT_NS
                .saturating_sub(offline_ns)
                .div_ceil(60_000_000_000);
            return format!(
                "{name} is offline: another target is chosen in {minutes} min, or immediately after `ubsctl store \
                 evacuate {} --partly`",
                to.disk()
            );
        }
        if full.contains(&to.disk()) {
            let name = self.state.store_name(to);
            return format!("{name} is full: grow it, or delete snapshots or volumes on it");
        }
        match self.may_maintain(m.volume) {
            Err(refusal) if volume.attachment.is_none() => {
                let from = m.from.disk();
                let is_awaited = volume.isr.contains(&m.from) && !self.is_available(m.from);
                let cure =
                    format!("; if it is permanently lost, run `ubsctl store give-up {from}`");
                refusal.sentence + if is_awaited { &cure } else { "" }
            }
            _ if self.health.move_progress.is_stalled(self.now, m.volume) => {
                format!(
                    "no progress; `ubsctl volume explain {}` shows why",
                    volume.name
                )
            }
            _ => String::new(),
        }
    }

    fn waits_for_host(&self, volume: &Volume) -> Option<String> {
        let host = self.state.host_name(self.silent_host(volume)?);
        let name = &volume.name;
        Some(format!(
            "it is attached on host {host}, which is offline; if the host is permanently lost, run `ubsctl volume \
             force-detach {name}`"
        ))
    }

    fn queue_reason(&self, m: &Move) -> String {
        let volume = &self.state.volumes[&m.volume];
        if let Some(silent) = self.waits_for_host(volume) {
            return silent;
        }
        let turn = if volume.clone_of.is_some() {
            "after its parent volume"
        } else if self.state.clones_of(m.volume, None).next().is_some() {
            "with its clones"
        } else {
            "after others"
        };
        turn.to_owned()
    }

    fn move_view(&self, m: &Move, full: &BTreeSet<StoreId>) -> MoveView {
        let is_new = self.state.volumes[&m.volume].phase == Phase::Creating;
        let (stage, to, note) = match &m.step {
            Step::Next(NOBODY) if is_new => (
                MoveStage::Next,
                None,
                "the new volume starts without it".into(),
            ),
            Step::Running(NOBODY) => (MoveStage::Running, None, "about to leave".into()),
            Step::Next(NOBODY) => (MoveStage::Next, None, "not needed".into()),
            Step::Running(to) => {
                let note = self.waits_for(m, *to, full);
                (MoveStage::Running, Some(*to), note)
            }
            Step::Next(to) if m.is_copied(self.state) => {
                let was_in_sync = self.state.volumes[&m.volume].isr.contains(&m.from);
                let copied = if was_in_sync { "copied; " } else { "" };
                let note = format!("{copied}about to leave");
                (MoveStage::Running, Some(*to), note)
            }
            Step::Next(to) => (MoveStage::Next, Some(*to), String::new()),
            Step::Waits => (MoveStage::Waits, None, self.queue_reason(m)),
            Step::Stuck(why) => (MoveStage::Stuck, None, why.to_string()),
        };
        let mut running = self.health.running();
        let is_this = |r: &&ResilverReport| r.volume == m.volume && Some(r.store) == to;
        let copied = running.find(|r| stage == MoveStage::Running && is_this(r));
        MoveView {
            volume: m.volume,
            volume_name: self.state.volume_name(m.volume),
            from: m.from.disk(),
            from_name: match m.from {
                NOBODY => String::new(),
                from => self.state.store_name(from),
            },
            to: to.map(StoreId::disk),
            to_name: to.map(|to| self.state.store_name(to)).unwrap_or_default(),
            bytes: m.bytes,
            stage,
            note,
            copied_bytes: copied.map_or(0, |r| r.done_bytes),
            total_bytes: copied.map_or(0, |r| r.total_bytes),
            bytes_per_s: copied.map_or(0, |r| r.bytes_per_s),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::server_report;
    use control_state::fixtures::{Cluster0, asks, server, store, volume};
    use control_state::{NewVolume, Standing, VolumeChange};
    use shardmap::units::ServerId;

    /// Builds three volumes that must leave server 1. The first two have begun to move to server 4.
    fn two_running_moves() -> Cluster0 {
        let mut it = Cluster0::with_servers(3);
        for i in 1..=3 {
            it.run(Command::CreateVolume(NewVolume {
                id: VolumeId([i; 16]),
                ..volume(&format!("v{i}"))
            }));
        }
        it.confirm_all();
        it.run(server(4));
        it.run(store(4, 4));
        it.run(Command::SetServerStanding {
            server: ServerId(1),
            standing: Standing::Draining,
        });
        for volume in [1, 2].map(|i| VolumeId([i; 16])) {
            let change = VolumeChange::Move {
                from: StoreId(1),
                to: StoreId(4),
            };
            it.run(Command::ChangeVolume { volume, change });
        }
        it
    }

    /// Returns whether a leader that has tracked the moves for this long begins another one. Only the servers report to
    /// it.
    fn begins_a_move(state: &State, after_ms: u64) -> bool {
        let mut health = Health::new(10, 30);
        for id in 1..=4 {
            let stores = vec![StoreReport {
                store: StoreId(id),
                size_bytes: 64 << 30,
                ..StoreReport::default()
            }];
            health.on_report(Moment(0), 1, server_report(id, stores));
        }
        let now = Moment(0).plus_ms(after_ms);
        track(&mut health, state, Moment(0));
        track(&mut health, state, now);
        let health = &health;
        !LeaderView { state, health, now }.advance_moves().is_empty()
    }

    #[test]
    fn moves_without_progress_free_their_slots() {
        let it = two_running_moves();
        assert!(!begins_a_move(&it.state, 29_000));
        assert!(begins_a_move(&it.state, 30_000));
    }

    #[test]
    fn a_host_that_died_with_the_previous_leader_occupies_no_slot() {
        let mut it = two_running_moves();
        it.run(asks::desire(VolumeId([1; 16]), 1));
        it.run(asks::attach(VolumeId([1; 16]), 1));
        assert!(!begins_a_move(&it.state, 29), "it may still report");
        assert!(begins_a_move(&it.state, 30));
    }

    #[test]
    fn a_store_is_full_when_its_space_or_its_metadata_is_used_up() {
        let is = |used_bytes, metadata_percent| {
            is_full(&StoreReport {
                size_bytes: 1000,
                used_bytes,
                metadata_percent,
                ..StoreReport::default()
            })
        };
        assert!(!is(970, 97) && is(980, 1) && is(10, 98));
    }
}
