//! Passes a server's notice of its stop to the volumes that use it, and acknowledges the notice once none of them is
//! still removing a store of that server (rule D13).

use super::Volumes;
use super::volume_state::Core;
use crate::core::Event;
use nvmf::initiator::AssociationId;
use reactor::Driver;

impl Volumes {
    pub(super) fn on_stopping(&mut self, io: &mut dyn Driver, association: AssociationId) {
        self.stopping.push(association);
        if let Some(index) = self.server_by(association) {
            for (slot, stores) in self.servers[index].stores_by_volume() {
                self.step(io, slot, Event::Stopping(stores));
            }
        }
    }

    pub(super) fn acknowledge_stops(&mut self, io: &mut dyn Driver) {
        while let Some(index) = self.stopping.iter().position(|id| !self.delays_stop(*id)) {
            self.initiator
                .acknowledge_stop(io, self.stopping.swap_remove(index));
        }
    }

    fn delays_stop(&self, association: AssociationId) -> bool {
        self.server_by(association).is_some_and(|index| {
            self.servers[index].users.keys().any(|(slot, at)| {
                let entry = self.slots[*slot as usize].entry.as_ref();
                matches!(&entry.expect("the volume exists").core, Core::Volume(core) if core.delays_stop(*at))
            })
        })
    }
}
