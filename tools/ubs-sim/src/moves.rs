//! An operator who lets the volume move from store to store, have more or fewer replicas, and lie on more stores, or who
//! empties stores and takes them back, in any weather. What it has must be there all the time, and nothing may stay behind.

use crate::metad::VOLUME;
use crate::plan::index;
use crate::rare::Rare;
use crate::sim::{Sim, Task};
use control_state::moves::{Move, Seen, Step, moves};
use control_state::{Command, Domain, Reply, VolumeChange};
use reactor::sim::Prng;
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeSet;

/// Makes the operator's chance another one than the world's.
const MOVE_SEED: u64 = 0x6d6f_7665_7300_0000;
const DRAIN_SEED: u64 = 0x6472_6169_6e00_0000;
/// One seed in so many has such an operator.
const ONE_IN: u64 = 4;
const PAUSE_NS: (u64, u64) = (500_000_000, 40_000_000_000);
/// One operator in so many empties stores, and leaves it to the leader what goes where.
const DRAINS_ONE_IN: u64 = 3;
/// That leader looks so often what can go on, and the operator has a new wish at one look in so many.
const LOOK_NS: (u64, u64) = (100_000_000, 5_000_000_000);
const WISH_ONE_IN: u64 = 20;
/// Stores that are to be empty at a time.
const DRAINED_MAX: usize = 2;

/// The operator looks so often, in the end, whether what was wanted has come.
const LOOKS: u32 = 60;

/// The operator, and a leader that takes stores for lost.
pub(crate) struct Moves {
    prng: Prng,
    /// A metad that was restored does not know where the volume went, so it stays then.
    pub(crate) stays: bool,
    /// The volume was found whole, and is looked at as it is.
    pub(crate) ended: bool,
    /// The stores that are to be empty, if this operator drains.
    drained: Option<BTreeSet<StoreId>>,
}

impl Moves {
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ MOVE_SEED);
        let drains = Prng::new(seed ^ DRAIN_SEED).chance(1, DRAINS_ONE_IN);
        prng.chance(1, ONE_IN).then_some(Self {
            prng,
            stays: false,
            ended: false,
            drained: drains.then(BTreeSet::new),
        })
    }
}

impl Sim {
    /// In-sync stores that do not report, if the leader takes them for lost. They may be back at once.
    pub(crate) fn lost_to_leader(&mut self, volume: VolumeId) -> BTreeSet<StoreId> {
        let volume = self.metad.state.volumes.get(&volume);
        let isr = volume.map(|v| v.isr.clone()).unwrap_or_default();
        let (there, away): (BTreeSet<StoreId>, BTreeSet<StoreId>) =
            isr.iter().partition(|store| self.is_there(**store));
        let moves = self.moves.as_mut().filter(|_| !self.calm);
        let lost = moves.is_some_and(|moves| moves.prng.chance(1, 2));
        if there.is_empty() || away.is_empty() || !lost {
            return BTreeSet::new();
        }
        self.rare.note(Rare::GivenUp);
        away
    }

    /// Whether volumes move from store to store.
    pub(crate) fn has_moves(&self) -> bool {
        self.moves.as_ref().is_some_and(|moves| !moves.stays)
    }

    pub(crate) fn move_later(&mut self) {
        let restored = self.backups.is_some();
        let lacks_room = self.has_neighbours() && self.neighbours.are_sparse();
        let Some(moves) = &mut self.moves else {
            return;
        };
        moves.stays = restored;
        if lacks_room {
            moves.drained = None; // this leader hears nothing of how full stores are
        }
        if !restored {
            let (least, most) = moves.drained.as_ref().map_or(PAUSE_NS, |_| LOOK_NS);
            let pause = moves.prng.within(least, most);
            self.schedule(pause, Task::Move);
        }
    }

    pub(crate) fn on_move(&mut self) {
        match self.drained() {
            _ if self.calm => {} // what was wanted last goes on
            Some(_) => self.drain(),
            None => self.change_volume(),
        }
        self.follow_plan();
        self.move_later();
    }

    fn drained(&self) -> Option<&BTreeSet<StoreId>> {
        self.moves.as_ref()?.drained.as_ref()
    }

    /// Now and then a store of the volume is to be empty, or one is taken back, however far it has come.
    fn drain(&mut self) {
        let seats = self.recorded().map.seats();
        let ours: Vec<StoreId> = seats.map(|(_, store)| store.disk()).collect();
        let Some(Moves {
            prng,
            drained: Some(drained),
            ..
        }) = &mut self.moves
        else {
            return;
        };
        if !prng.chance(1, WISH_ONE_IN) {
            return;
        }
        if index(prng, DRAINED_MAX) < drained.len() {
            let back = drained.iter().nth(index(prng, drained.len())).copied();
            drained.retain(|store| Some(*store) != back);
        } else {
            drained.insert(ours[index(prng, ours.len())]);
        }
        let drained = drained.clone();
        self.trouble(format_args!("an operator wants {drained:?} empty"));
    }

    /// Some store of the volume is to be replaced by some other one; metad refuses what cannot be.
    fn change_volume(&mut self) {
        let stores: Vec<StoreId> = self.metad.state.stores.keys().copied().collect();
        let map = &self.recorded().map;
        let first = map.shape.stride;
        let ours: Vec<StoreId> = map.seats().map(|(_, store)| store).collect();
        let Some(Moves { prng, .. }) = &mut self.moves else {
            return;
        };
        let from = ours[index(prng, ours.len())];
        let to = stores[index(prng, stores.len())];
        let replicas = prng.within(1, 4);
        let (change, rare) = if prng.chance(1, 3) {
            let replicas = u8::try_from(replicas).expect("few");
            let widening = prng.within(0, 3);
            let change = VolumeChange::Copies {
                replicas,
                domain: Domain::Server,
                stride: first * u16::try_from(widening).expect("few"),
            };
            let is_wide = widening > 1;
            (change, if is_wide { Rare::Spread } else { Rare::Copies })
        } else {
            (VolumeChange::Move { from, to }, Rare::Moved)
        };
        let command = Command::ChangeVolume {
            volume: VOLUME,
            change: change.clone(),
        };
        if self.metad.up && self.tell_metad(command) == Reply::Done {
            self.trouble(format_args!("an operator wants {change:?}"));
            self.rare.note(rare);
        }
    }

    /// The volume gets the replicas that were wanted last and leaves the stores that are to be empty, if there is room;
    /// then nobody moves it any more. False if nothing was to come.
    pub(crate) fn prove_copies_come(&mut self) -> bool {
        let mut comes = false;
        for _ in 0..LOOKS {
            if self.found.is_some() || !self.copies_come() {
                break;
            }
            comes = true;
            self.run_for(PAUSE_NS.1 / 1_000_000_000);
        }
        if self.found.is_none() && self.copies_come() {
            let plan = self.plan_of_moves();
            let volumes: BTreeSet<VolumeId> = plan.iter().map(|m| m.volume).collect();
            volumes.into_iter().for_each(|id| self.say_how_it_is(id));
            self.find(format!("the moves do not end: {plan:?}"));
        }
        if let Some(moves) = &mut self.moves {
            moves.ended = true;
        }
        comes
    }

    fn say_how_it_is(&mut self, volume: VolumeId) {
        let record = format!("{:?}", self.metad.state.volumes[&volume]);
        self.say(format_args!("metad has {record}"));
        for index in 0..self.hosts.len() {
            let app = self.hosts[index].app.clone();
            if let Some(status) = app.and_then(|app| app.borrow().volumes().status(volume)) {
                self.say(format_args!("host {index} has {status:?}"));
            }
        }
    }

    /// Whether a replica comes or goes, or is about to. Who drains waits for all volumes, unless one has no place.
    fn copies_come(&self) -> bool {
        let plan = self.plan_of_moves();
        let goes_on = |m: &Move| matches!(m.step, Step::Running(_) | Step::Next(_));
        if self.drained().is_none() {
            return plan.iter().any(|m| m.volume == VOLUME && goes_on(m));
        }
        let waits = |m: &Move| m.step == Step::Waits;
        plan.iter().any(goes_on) || !plan.is_empty() && plan.iter().all(waits)
    }

    /// What a leader would let move. Nothing, as long as the operator alone says what goes where.
    fn plan_of_moves(&self) -> Vec<Move> {
        let drained = self.drained();
        if !self.has_moves() || drained.is_none() && self.recorded().map.wanted == 0 {
            return Vec::new();
        }
        let seen = Seen {
            empty: drained.cloned().unwrap_or_default(),
            ..Seen::default()
        };
        moves(&self.metad.state, &seen)
    }

    /// The leader lets begin what can.
    fn follow_plan(&mut self) {
        let ended = self.moves.as_ref().is_some_and(|moves| moves.ended);
        if ended || !self.metad.up {
            return;
        }
        for planned in self.plan_of_moves() {
            let Some(change) = planned.change() else {
                continue;
            };
            let is_split = matches!(change, VolumeChange::Split { .. });
            let is_drained =
                matches!(change, VolumeChange::Move { .. }) && self.drained().is_some();
            let volume = planned.volume;
            if self.tell_metad(Command::ChangeVolume { volume, change }) == Reply::Done {
                self.rare.add(Rare::Split, is_split.into());
                self.rare.add(Rare::Drained, is_drained.into());
            }
        }
    }
}
