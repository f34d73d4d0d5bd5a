//! The leader lets volumes move: away from stores that are to be empty, or that are replaced.

use super::node::Node;
use super::views::Scene;
use control_api::{Liveness, MoveStage, MoveView, Reporter, ResilverReport, StoreReport};
use control_state::limits::HELD_SLICES_MAX;
use control_state::moves::{Fill, Move, Seen, Step, is_moving, moves, newcomers_on};
use control_state::{
    Command, Copies, HostId, NewSpaceLimits, Refusal, State, Subject, Volume, copies,
};
use shardmap::map::NOBODY;
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How soon what may go on is looked for again while volumes come and go.
pub(super) const SOON: Duration = Duration::from_secs(1);
/// A look that takes longer is not repeated as soon: the leader has one thread for everybody.
const QUICK: Duration = Duration::from_millis(20);
/// Most moves that begin in one look.
const BEGUN_PER_LOOK: usize = 64;
/// What was begun on a store that is away for so long begins elsewhere. A server reboots in less, a disk that hangs
/// answers again, and what was copied counts.
const PATIENCE_NS: u64 = 15 * 60 * 1_000_000_000;

/// A store of which less than this part is free has no room for what is being filled. It keeps a little less for
/// replicas in sync itself (`KEPT_FOR_WHOLE_SHARE`), and may be about to reach that.
const FULL_SHARE: u64 = 39;
/// The same of its metadata, which a volume that is written here and there uses up first.
const FULL_METADATA_PERCENT: u8 = 98;

/// Whether a store has no room for what is being filled.
fn is_full(report: &StoreReport) -> bool {
    let free = report.size_bytes.saturating_sub(report.used_bytes);
    free < report.size_bytes / FULL_SHARE || report.metadata_percent >= FULL_METADATA_PERCENT
}

/// Begins what can begin. True if anything does, or leaves, and it is cheap to look again soon.
pub(super) async fn go_on(node: &Rc<Node>) -> bool {
    // What fills its new store does not come back there: it would go in circles.
    let too_large = node.scene(|scene| newcomers_on(scene.state, &scene.full()));
    let now = node.now();
    let volumes = |state: &State| {
        let moving = state.volumes.iter().filter(|(_, v)| is_moving(v));
        moving.map(|(id, _)| *id).collect()
    };
    let moving = node.scene(|scene| volumes(scene.state));
    {
        let mut health = node.health.borrow_mut();
        health.note_too_small(now, too_large);
        health.note_moving(now, moving);
    }
    tokio::task::yield_now().await; // as between the other parts of a look
    let began = Instant::now();
    let all = node.scene(|scene| moves(scene.state, &scene.seen()));
    let is_quick = began.elapsed() < QUICK;
    if all.is_empty() && node.scene(|scene| scene.is_even()) {
        end_evening_out(node).await;
        return false;
    }
    let next = all
        .into_iter()
        .filter_map(|m| Some((m.volume, m.change()?)));
    let mut any = false;
    for (volume, change) in next.take(BEGUN_PER_LOOK) {
        if !node.propose(Command::ChangeVolume { volume, change }).await {
            return false; // no majority: looked for again
        }
        any = true;
    }
    any && is_quick
}

async fn end_evening_out(node: &Rc<Node>) {
    let limits = NewSpaceLimits {
        even_out: Some(false),
        ..NewSpaceLimits::default()
    };
    if node.propose(Command::SetSpaceLimits(limits)).await {
        let text = "stores are filled as evenly as volumes can move".to_owned();
        let subject = Subject::Cluster;
        node.propose(Command::Note { subject, text }).await;
    }
}

impl Scene<'_> {
    /// Whether volumes were to move until stores are filled evenly, and nobody has to be waited for who could still give
    /// or take something.
    fn is_even(&self) -> bool {
        if !self.state.space_limits().even_out {
            return false;
        }
        let replaced = self.replaced();
        let mut volumes = self.state.volumes.values();
        self.silent().all(|store| replaced.contains(&store))
            && !volumes.any(|volume| volume.out_of_sync().any(|store| self.is_there(store)))
    }

    /// What moves, and what would if these stores were to be empty as well, or all filled evenly, or a volume to have other
    /// replicas.
    pub(super) fn moves(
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
        let lost = stores.filter(|id| self.health.away_ns(self.now, **id) >= PATIENCE_NS);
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
            moved: self.health.moved(),
            too_small: self.health.too_small(self.now),
            fill: reports.iter().map(|(id, r)| (*id, fill(r))).collect(),
        }
    }

    /// Volumes whose host has been silent for long.
    fn stranded(&self) -> BTreeSet<VolumeId> {
        let volumes = self.state.volumes.iter();
        let stranded = volumes.filter(|(_, v)| self.silent_host(v).is_some());
        stranded.map(|(id, _)| *id).collect()
    }

    /// One that this leader has never heard of may be a client that does not report.
    fn silent_host(&self, volume: &Volume) -> Option<HostId> {
        let host = volume.attachment?.host;
        let of = Reporter::Host(host);
        let is_silent = self.health.liveness(self.now, of) == Liveness::Offline;
        (is_silent && self.health.has_heard(of)).then_some(host)
    }

    /// Stores without room for what is being filled.
    pub(super) fn full(&self) -> BTreeSet<StoreId> {
        let reports = self.health.stores().into_iter();
        let full = reports.filter(|(_, report)| is_full(report));
        full.map(|(id, _)| id).collect()
    }

    /// What keeps a volume from its new store, or from leaving the one before.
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
        let away_ns = self.health.away_ns(self.now, to.disk());
        if away_ns > 0 {
            let name = self.state.store_name(to);
            let minutes = PATIENCE_NS.saturating_sub(away_ns).div_ceil(60_000_000_000);
            return format!(
                "{name} is away: another store is looked for in {minutes} min, or at once after `ubsctl store evacuate {} \
                 --partly`",
                to.disk()
            );
        }
        if full.contains(&to.disk()) {
            let name = self.state.store_name(to);
            return format!("{name} is full: grow it, or delete something there");
        }
        match self.may_maintain(m.volume) {
            Err(refusal) if volume.attachment.is_none() => {
                let from = m.from.disk();
                let is_awaited = volume.isr.contains(&m.from) && !self.is_there(m.from);
                let cure = format!("; if it is lost for good, `ubsctl store give-up {from}`");
                refusal.sentence + if is_awaited { &cure } else { "" }
            }
            _ => String::new(),
        }
    }

    fn waits_for_host(&self, volume: &Volume) -> Option<String> {
        let host = self.state.host_name(self.silent_host(volume)?);
        let name = &volume.name;
        Some(format!(
            "host {host} has it, and is silent; if it is gone for good, `ubsctl volume force-detach {name}`"
        ))
    }

    fn turn_of(&self, m: &Move) -> String {
        let volume = &self.state.volumes[&m.volume];
        if let Some(silent) = self.waits_for_host(volume) {
            return silent;
        }
        let turn = if volume.clone_of.is_some() {
            "after what it is a clone of"
        } else if self.state.clones_of(m.volume, None).next().is_some() {
            "with its clones"
        } else {
            "after others"
        };
        turn.to_owned()
    }

    fn move_view(&self, m: &Move, full: &BTreeSet<StoreId>) -> MoveView {
        let (stage, to, note) = match &m.step {
            Step::Running(NOBODY) => (MoveStage::Running, None, "about to leave".into()),
            Step::Next(NOBODY) => (MoveStage::Next, None, "not needed".into()),
            Step::Running(to) => {
                let note = self.waits_for(m, *to, full);
                (MoveStage::Running, Some(*to), note)
            }
            Step::Next(to) if m.is_copied(self.state) => {
                let was_whole = self.state.volumes[&m.volume].isr.contains(&m.from);
                let copied = if was_whole { "copied; " } else { "" };
                let note = format!("{copied}about to leave");
                (MoveStage::Running, Some(*to), note)
            }
            Step::Next(to) => (MoveStage::Next, Some(*to), String::new()),
            Step::Waits => (MoveStage::Waits, None, self.turn_of(m)),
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

    #[test]
    fn a_store_is_full_when_its_space_is_used_up_or_its_metadata() {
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
