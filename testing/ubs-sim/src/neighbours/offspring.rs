//! Simulates neighbours that are clones of a part of a group snapshot. They are used like any other volume: they are
//! attached, grow, move, get snapshots and are cloned again.

use super::groups::first_place;
use super::{Neighbour, volume_id};
use crate::clones::shows;
use crate::metad::Refused;
use crate::plan::index;
use crate::rare::Rare;
use crate::sim::Sim;
use control_state::{Command, Origin, RefusalCode, Reply};
use reactor::sim::Prng;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;

/// A salt that gives these clones a random stream of their own.
const OFFSPRING_SEED: u64 = 0x6f66_6673_7072_0000;
/// The maximum number of clones at a time.
const CLONES_MAX: usize = 3;

/// The random choices of the user who creates the clones.
#[derive(Debug)]
pub(super) struct Offspring(Prng);

impl Offspring {
    /// Enables the clones in half of the clusters with groups.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ OFFSPRING_SEED);
        prng.chance(1, 2).then_some(Self(prng))
    }
}

impl Sim {
    pub(super) fn is_clone(&self, id: VolumeId) -> bool {
        let volume = self.metad.state.volumes.get(&id);
        volume.is_some_and(|volume| volume.clone_of.is_some())
    }

    /// May clone one part of a complete group snapshot.
    pub(super) fn clone_a_part(&mut self) {
        let clones = self.neighbours.all.keys();
        let clones = clones.filter(|id| self.is_clone(**id)).count();
        let parts = self.neighbours.complete_parts();
        let Some(Offspring(prng)) = &mut self.neighbours.offspring else {
            return;
        };
        if clones >= CLONES_MAX || parts.is_empty() || !prng.chance(1, 2) {
            return;
        }
        let (name, origin) = &parts[index(prng, parts.len())];
        // The contents may be unreadable now, because stores are offline.
        if let Some(image) = self.image_of_part(name, origin.volume) {
            self.clone_beside(*origin, &image);
        }
    }

    fn clone_beside(&mut self, origin: Origin, image: &BTreeMap<u64, u64>) {
        let number = self.neighbours.made;
        self.neighbours.made += 1;
        let id = volume_id(number);
        let reply = self.tell_metad(Command::CreateClone {
            id,
            name: format!("beside{number}"),
            origin,
            avoid: [].into(),
        });
        if let Reply::Volume(_) = reply {
            self.rare.note(Rare::NeighbourCloned);
            let neighbour = Neighbour {
                oracle: shows(image),
                ..Neighbour::default()
            };
            self.neighbours.all.insert(id, neighbour);
            let places = image.keys().map(|block| first_place(id) + block);
            self.neighbours.shows_at(places);
        } else if reply.is_refused(&[RefusalCode::NotReady, RefusalCode::NoRoom]) {
            // The parent is moving off a store, or the overcommit limit is reached.
            self.say(format_args!("clone of a neighbour refused: {reply:?}"));
        } else {
            self.find(format!(
                "cannot clone the neighbour's snapshot {origin:?}: {reply:?}"
            ));
        }
    }
}
