//! Provisions a volume in the trash with the space that it uses, because no host can write to it (ADR 0067). Available
//! from cluster level 14.

use super::Step;
use crate::command::Reply;
use crate::model::Phase;
use crate::query::reservations::by_store;
use crate::refusal::Refusal;
use shardmap::level::Level;
use shardmap::units::{Nsid, VolumeId};

impl Step<'_> {
    /// Does nothing if the volume has left the trash, or the slice has left the volume, since the leader decided.
    pub(super) fn record_trash_usage(
        &mut self,
        id: VolumeId,
        nsid: Nsid,
        bytes: u64,
    ) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.trash.is_some() && volume.phase == Phase::Ready && volume.slices.contains(&nsid) {
            let bytes = bytes.min(self.state.full_bytes(&self.state.slices[&nsid]));
            let slice = self.state.slices.get_mut(&nsid).expect("a volume's slice");
            slice.provisioned_bytes = bytes;
        }
        Ok(Reply::Done)
    }

    /// Provisions the full size of a volume that leaves the trash, unless a store would exceed its overcommit limit.
    pub(super) fn provision_in_full(&mut self, id: VolumeId) -> Result<(), Refusal> {
        if self.state.level() < Level(14) {
            return Ok(());
        }
        let mut missing = Vec::new();
        for nsid in &self.state.volumes[&id].slices {
            let slice = &self.state.slices[nsid];
            let bytes = self.state.full_bytes(slice) - slice.provisioned_bytes;
            if bytes > 0 {
                missing.push((*nsid, slice.store.real_id(), bytes));
            }
        }
        for (store, bytes) in by_store(missing.iter().map(|(_, store, bytes)| (*store, *bytes))) {
            self.check_overcommit(store, 0, bytes)?;
        }
        for (nsid, _, bytes) in missing {
            let slice = self.state.slices.get_mut(&nsid).expect("a volume's slice");
            slice.provisioned_bytes += bytes;
        }
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::test::{TestCluster, VOL, volume};
    use crate::{Command, NewVolume, RefusalCode, VolumeChange};

    fn change(change: VolumeChange) -> Command {
        Command::ChangeVolume {
            volume: VOL,
            change,
        }
    }

    fn report_empty(it: &mut TestCluster) {
        for nsid in it.state.volumes[&VOL].slices.clone() {
            assert_eq!(
                it.run(change(VolumeChange::TrashUsage { nsid, bytes: 0 })),
                Reply::Done
            );
        }
    }

    #[test]
    fn a_volume_leaves_the_trash_only_if_its_full_size_fits() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let before = it.state.provisioned_bytes();
        it.run(change(VolumeChange::Trash {
            with_snapshots: false,
            keep_s: 86_400,
        }));
        let id = VolumeId([0xee; 16]);
        let size_bytes = it.state.provisionable_bytes(64 << 30) / 4096 * 4096;
        let fill = Command::CreateVolume(NewVolume {
            id,
            size_bytes,
            ..volume("w")
        });
        assert!(matches!(it.run(fill.clone()), Reply::Refused(r) if r.remedy.contains("trash")));
        report_empty(&mut it);
        assert_eq!(it.run(fill), Reply::Volume(id));
        let restore = change(VolumeChange::Restore(String::new()));
        assert_eq!(it.refused(restore.clone()), RefusalCode::NoRoom);
        it.delete(id);
        assert_eq!(it.run(restore), Reply::Done);
        report_empty(&mut it); // the leader decided before the restore
        assert_eq!(it.state.provisioned_bytes(), before);
    }

    #[test]
    fn a_retirement_can_bypass_the_trash() {
        for (how, phase) in [
            (VolumeChange::Retire, Phase::Ready),
            (VolumeChange::RetireWithoutTrash, Phase::Deleting),
        ] {
            let mut it = TestCluster::with_servers(3);
            it.ready_volume();
            it.state.cluster.as_mut().unwrap().space.keep_deleted_s = 60;
            it.run(change(how));
            assert_eq!(it.state.volumes[&VOL].phase, phase);
        }
    }
}
