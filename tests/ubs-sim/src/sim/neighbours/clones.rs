//! Simulates additional volumes (*neighbours*) that are cloned from one volume's snapshot within a group snapshot. The
//! clones are used like any other volume: they are attached, grown, moved, snapshotted and cloned again.

use super::groups::first_address;
use super::state::{Neighbour, volume_id};
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::clones::oracle_from_image;
use crate::sim::metad::Refused;
use control_state::{Command, Origin, RefusalCode, Reply};
use reactor::sim::Prng;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;

/// A salt that gives these clones a random stream of their own.
const CLONE_SALT: u64 = 0x6f66_6673_7072_0000;
/// The maximum number of clones at a time.
const CLONES_MAX: usize = 3;

/// The random choices of the user who creates the clones.
#[derive(Debug)]
pub(super) struct NeighbourClones(Prng);

impl NeighbourClones {
    /// Enables the clones in half of the clusters with groups.
    pub(super) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ CLONE_SALT);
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
        let Some(NeighbourClones(prng)) = &mut self.neighbours.clones else {
            return;
        };
        if clones >= CLONES_MAX || parts.is_empty() || !prng.chance(1, 2) {
            return;
        }
        let (name, origin) = &parts[index(prng, parts.len())];
        // The contents may be unreadable now, because stores are offline.
        if let Some(image) = self.image_of_part(name, origin.volume) {
            self.clone_neighbour(*origin, image);
        }
    }

    fn clone_neighbour(&mut self, origin: Origin, image: BTreeMap<u64, u64>) {
        let number = self.neighbours.created;
        self.neighbours.created += 1;
        let id = volume_id(number);
        let reply = self.execute(Command::CreateClone {
            id,
            name: format!("beside{number}"),
            origin,
            avoid: [].into(),
        });
        if let Reply::Volume(_) = reply {
            self.rare.note(Rare::NeighbourCloned);
            let image = self.cut_to_clone(id, image);
            let neighbour = Neighbour {
                oracle: oracle_from_image(&image),
                ..Neighbour::default()
            };
            self.neighbours.all.insert(id, neighbour);
            let addresses = image.keys().map(|block| first_address(id) + block);
            self.neighbours.add_initial_data(addresses);
        } else if reply.is_refused(&[RefusalCode::NotReady, RefusalCode::NoRoom]) {
            // The parent is moving off a store, or the overcommit limit is reached.
            self.log(format_args!("clone of a neighbour refused: {reply:?}"));
        } else {
            self.fail(format!(
                "cannot clone the neighbour's snapshot {origin:?}: {reply:?}"
            ));
        }
    }
}
