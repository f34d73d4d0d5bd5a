//! Changes whether a volume has durable checksums. Available from cluster level 15.

use super::Step;
use crate::command::{Change, Reply, VolumeEvent};
use crate::durable_checksums::DurableChecksums;
use crate::query::check_not_view;
use crate::refusal::Refusal;
use shardmap::units::VolumeId;

impl Step<'_> {
    pub(super) fn set_durable_checksums(
        &mut self,
        id: VolumeId,
        setting: DurableChecksums,
    ) -> Result<Reply, Refusal> {
        let setting = setting.or_default_at(self.state.level());
        let volume = self.volume(id)?;
        check_not_view(volume, "is never written")?;
        if std::mem::replace(&mut volume.durable_checksums, setting) != setting {
            self.emit(Change::VolumeChanged(
                id,
                VolumeEvent::DurableChecksums(setting),
            ));
            self.wake_stores(id);
        }
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::apply::clone::test::{create, desired, with_snapshot};
    use crate::fixtures::{TestCluster, VOL, volume};
    use crate::{Command, Domain, NewVolume, VolumeChange};
    use shardmap::level::Level;
    use shardmap::units::ServerId;

    fn is_enabled(it: &TestCluster, id: VolumeId) -> bool {
        desired(it, id)[0].durable_checksums
    }

    #[test]
    fn only_volumes_that_are_created_after_the_upgrade_get_the_default() {
        let mut it = TestCluster::at_level(Level(14), 3);
        let create = |id, name| {
            Command::CreateVolume(NewVolume {
                id,
                replicas: 1,
                ..volume(name)
            })
        };
        let new = VolumeId([9; 16]);
        it.run(create(VOL, "old"));
        it.run(Command::SetLevel {
            level: Level(15),
            without: [].into(),
            without_members: [].into(),
        });
        it.run(create(new, "new"));
        assert!(!is_enabled(&it, VOL) && is_enabled(&it, new));
    }

    #[test]
    fn the_servers_learn_of_each_change_of_the_setting_or_of_the_replicas() {
        let mut it = with_snapshot();
        let replicas = |replicas| VolumeChange::Replication {
            replicas,
            domain: Domain::Server,
            stride: 0,
        };
        for (change, expected) in [
            (replicas(1), true),
            (replicas(3), false),
            (VolumeChange::DurableChecksums(DurableChecksums::On), true),
            (VolumeChange::DurableChecksums(DurableChecksums::Off), false),
        ] {
            let before = it.state.servers[&ServerId(1)].desired_index;
            assert_eq!(
                it.run(Command::ChangeVolume {
                    volume: VOL,
                    change
                }),
                Reply::Done
            );
            assert_eq!(is_enabled(&it, VOL), expected);
            assert!(it.state.servers[&ServerId(1)].desired_index > before);
        }
    }

    #[test]
    fn a_clone_inherits_the_setting() {
        let (mut it, clone) = (with_snapshot(), VolumeId([9; 16]));
        let change = VolumeChange::DurableChecksums(DurableChecksums::On);
        it.run(Command::ChangeVolume {
            volume: VOL,
            change,
        });
        it.run(create(clone, "c", VOL, 1));
        assert!(is_enabled(&it, clone));
    }
}
