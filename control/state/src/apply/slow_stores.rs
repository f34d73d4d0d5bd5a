//! Applies the commands about slow stores: the automatic evacuation of one, and the setting with which a volume keeps
//! its slow replicas. Both exist from cluster level 14 on.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::model::AdminState;
use super::super::refusal::Refusal;
use super::Step;
use shardmap::units::{StoreId, VolumeId};

impl Step<'_> {
    /// Does nothing unless the store is active, because the operator may have changed that since the leader decided.
    pub(super) fn evacuate_slow_store(&mut self, id: StoreId) -> Result<Reply, Refusal> {
        let Some(store) = self.state.stores.get(&id) else {
            return Err(Refusal::not_found("store", id));
        };
        if self.state.admin_state_of(store) == AdminState::Active {
            let store = self.state.stores.get_mut(&id).expect("just read");
            (store.admin_state, store.evacuated_as_slow) = (AdminState::Draining, true);
            self.emit(Change::SlowStoreDraining(id));
        }
        Ok(Reply::Done)
    }

    pub(super) fn keep_slow_replicas(
        &mut self,
        id: VolumeId,
        keep: bool,
    ) -> Result<Reply, Refusal> {
        if std::mem::replace(&mut self.volume(id)?.keep_slow_replicas, keep) != keep {
            self.emit(Change::VolumeChanged(
                id,
                VolumeEvent::KeepSlowReplicas(keep),
            ));
            self.wake_holders(id);
        }
        Ok(Reply::Done)
    }
}
