//! Sets the reservation of a volume. Available from cluster level 14.
//!
//! The state machine does not know the usage of the stores, so it only keeps the sum of the reservations within the
//! size of each store. The leader checks the usage before it proposes the command.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::limits;
use super::super::model::{Phase, State, Volume};
use super::super::refusal::Refusal;
use super::Step;
use crate::query::reservations::{ByStore, by_store};
use crate::query::{check_not_view, not_ready};
use crate::reservation::Reservation;
use shardmap::units::{VolumeId, format_bytes};

/// Checks that a reservation of a number of bytes is in range.
pub(super) fn check_reservation(name: &str, reservation: Reservation) -> Result<(), Refusal> {
    match reservation {
        Reservation::Bytes(bytes) if !(1..=limits::VOLUME_BYTES_MAX).contains(&bytes) => {
            Err(Refusal::invalid(
                format!(
                    "volume {name}: a reservation of {} is out of range",
                    format_bytes(bytes)
                ),
                format!(
                    "reserve 1 byte to {}, or nothing",
                    format_bytes(limits::VOLUME_BYTES_MAX)
                ),
            ))
        }
        Reservation::None | Reservation::Bytes(_) | Reservation::Full | Reservation::Guaranteed => {
            Ok(())
        }
    }
}

/// Checks that the stores are large enough for these bytes in addition to all existing reservations.
pub(super) fn check_store_sizes(
    state: &State,
    name: &str,
    needed: &ByStore,
) -> Result<(), Refusal> {
    if needed.values().all(|bytes| *bytes == 0) {
        return Ok(());
    }
    let reserved = by_store(state.shares().map(|share| (share.store, share.bytes)));
    state.check_reservable(name, needed, &reserved)
}

/// Checks that the stores are large enough if a volume gets this reservation and size.
pub(super) fn check_new_shares(
    state: &State,
    volume: &Volume,
    reservation: Reservation,
    size_blocks: u64,
) -> Result<(), Refusal> {
    let shares = volume
        .shares_of(reservation, size_blocks)
        .zip(volume.shares());
    let added = shares.map(|(new, old)| (new.store, new.bytes.saturating_sub(old.bytes)));
    check_store_sizes(state, &volume.name, &by_store(added))
}

impl Step<'_> {
    pub(super) fn reserve(
        &mut self,
        id: VolumeId,
        reservation: Reservation,
    ) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        check_not_view(volume, "has no space of its own")?;
        if volume.phase == Phase::Deleting {
            return Err(not_ready(volume));
        }
        check_reservation(&volume.name, reservation)?;
        check_new_shares(self.state, volume, reservation, volume.target_blocks())?;
        self.set_reservation(id, reservation);
        Ok(Reply::Done)
    }

    pub(super) fn set_reservation(&mut self, id: VolumeId, reservation: Reservation) {
        if self.state.volumes[&id].reservation == reservation {
            return;
        }
        self.state
            .volumes
            .get_mut(&id)
            .expect("just read")
            .reservation = reservation;
        self.emit(Change::VolumeChanged(
            id,
            VolumeEvent::Reservation(reservation),
        ));
        self.wake_stores(id);
    }
}

#[cfg(test)]
mod test {
    use crate::desired_state::slices_of_server;
    use crate::fixtures::{TestCluster, VOL, volume};
    use crate::{Command, NewVolume, RefusalCode, Reply, Reservation, VolumeChange};
    use shardmap::level::Level;
    use shardmap::units::VolumeId;

    const fn change(change: VolumeChange) -> Command {
        Command::ChangeVolume {
            volume: VOL,
            change,
        }
    }

    const fn reserve(reservation: Reservation) -> Command {
        change(VolumeChange::Reserve(reservation))
    }

    /// Returns the reserved MiB of each slice, as its storaged learns them.
    fn reserved_mib(it: &TestCluster) -> Vec<u64> {
        let servers = it.state.servers.keys();
        let slices = servers.flat_map(|server| slices_of_server(&it.state, *server));
        slices.map(|slice| slice.reserved_bytes >> 20).collect()
    }

    #[test]
    fn each_slice_reserves_its_share_and_a_full_reservation_follows_a_growth() {
        let mut it = TestCluster::with_servers(4);
        it.ready_volume();
        assert_eq!(reserved_mib(&it), [0; 4]);
        it.woken.servers.clear();
        assert_eq!(it.run(reserve(Reservation::Bytes(2 << 30))), Reply::Done);
        assert_eq!(
            (reserved_mib(&it), it.woken.servers.len()),
            (vec![1536; 4], 4)
        );
        it.run(reserve(Reservation::Full));
        assert_eq!(reserved_mib(&it), [768; 4]);
        let (volume, size_bytes) = (VOL, 4 << 30);
        it.run(Command::GrowVolume { volume, size_bytes });
        assert_eq!(reserved_mib(&it), [3072; 4]);
        it.run(reserve(Reservation::None));
        assert_eq!(reserved_mib(&it), [0; 4]);
    }

    #[test]
    fn reservations_never_exceed_the_size_of_a_store() {
        let mut it = TestCluster::with_servers(3);
        let create = |id, reservation| {
            Command::CreateVolume(NewVolume {
                id: VolumeId([id; 16]),
                reservation,
                ..volume(&format!("v{id}"))
            })
        };
        it.run(create(7, Reservation::Full));
        it.run(create(8, Reservation::Bytes(60 << 30)));
        it.confirm_all();
        let more = Reservation::Bytes(3 << 30);
        let (volume, size_bytes) = (VOL, 3 << 30);
        for command in [
            create(9, more),
            reserve(more),
            Command::GrowVolume { volume, size_bytes },
        ] {
            assert_eq!(it.refused(command), RefusalCode::NoRoom);
        }
        assert_eq!(it.run(reserve(Reservation::Bytes(2 << 30))), Reply::Done);
        for bytes in [0, u64::MAX] {
            let reservation = Reservation::Bytes(bytes);
            assert_eq!(it.refused(reserve(reservation)), RefusalCode::Invalid);
            assert_eq!(it.refused(create(9, reservation)), RefusalCode::Invalid);
        }
    }

    #[test]
    fn a_volume_in_the_trash_reserves_nothing() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.run(reserve(Reservation::Full));
        it.run(change(VolumeChange::Trash {
            with_snapshots: false,
            keep_s: 60,
        }));
        assert_eq!(reserved_mib(&it), [0; 3]);
        assert_eq!(
            it.refused(reserve(Reservation::Full)),
            RefusalCode::NotReady
        );
    }

    #[test]
    fn reservations_need_level_14() {
        let create = Command::CreateVolume(NewVolume {
            reservation: Reservation::Full,
            ..volume("v")
        });
        assert_eq!(create.required_level(), Level(14));
        assert_eq!(reserve(Reservation::None).required_level(), Level(14));
    }
}
