//! Tests a restored leader with stores that report hand-made inventories. Store N is on server N.

mod approvals;
mod backups;
mod held_slices;
mod levels;
mod limits;
mod new_volumes;
mod operator;
mod pools;
mod reclaims;

use super::*;
use crate::access::{Caller, may};
use crate::fixtures::{KEY, first_report, server_report};
use crate::{Config, Connection, HistoryCheck, Leader, Program};
use control_api::{Question, Report, ReportContents, SliceCounters, StoreReport, VolumeView};
use control_state::desired_state::slices_of_server;
use control_state::fixtures::{TestCluster, VOL, replicas, requests, server, store};
use control_state::inventory::{InventoryPage, Slice, Stamp};
use control_state::limits::NSIDS_SKIPPED;
use control_state::{ClientId, Origin, Reply, SecurityChange, VolumeChange};
use shardmap::map::Layout;
use shardmap::units::{Epoch, Generation, MembershipSeq, Moment, Nsid, ReplicaId, ServerId};
use std::rc::Rc;

const NEW: VolumeId = VolumeId([9; 16]);
const ALL: [u32; 5] = [1, 2, 3, 4, 5];

struct Lab {
    it: TestCluster,
    leader: Leader,
    disks: Vec<(u32, Slice)>,
    now: Moment,
}

impl Lab {
    /// The backup has [`VOL`] in slots 0 to 2 on stores 1 to 3, and two more stores.
    fn restored() -> Self {
        Self::restored_after(|_| ())
    }

    fn restored_after(prepare: impl FnOnce(&mut TestCluster)) -> Self {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        prepare(&mut it);
        Self::restored_from(it)
    }

    fn restored_from(mut it: TestCluster) -> Self {
        for number in [4, 5] {
            it.run(server(number));
            it.run(store(number, number));
        }
        it.restore(2);
        Self {
            it,
            leader: Leader::new(Config::default(), Moment(0)),
            disks: Vec::new(),
            now: Moment(0),
        }
    }

    /// The volume has moved from store 1 to store 4.
    fn moved() -> Self {
        let mut lab = Self::restored();
        lab.put(VOL, 3, &[(2, 2, 1), (3, 3, 2), (4, 4, 3)]);
        lab
    }

    fn with_new_volume(nsid: u32) -> Self {
        let mut lab = Self::restored();
        lab.put(NEW, 1, &[(1, nsid, 0), (2, nsid + 1, 1), (3, nsid + 2, 2)]);
        lab
    }

    /// Puts the members of one membership on the disks, each as its store, NSID and slot.
    fn put(&mut self, volume: VolumeId, seq: u64, members: &[(u32, u32, u16)]) {
        let (map, in_sync) = (
            &self.it.state.volumes[&VOL].map,
            members.iter().map(|m| m.2).collect(),
        );
        let stamp = Stamp {
            seq: MembershipSeq(seq),
            in_sync,
            ..Stamp::default()
        };
        for &(store, nsid, slot) in members {
            self.disks.retain(|(_, slice)| slice.nsid.0 != nsid);
            let slice = Slice {
                nsid: Nsid(nsid),
                volume: Uuid::from_bytes(volume.0),
                size_blocks: map.size_blocks,
                shape: map.shape,
                slot,
                open_access: false,
                parent: None,
                restoring: false,
                s3: false,
                incomplete: false,
                epoch: Epoch::new(1, 5).unwrap(),
                stamp: stamp.clone(),
                head: Generation(1),
                snapshots: [].into(),
                held: false,
                pending_snapshots: [].into(),
                backup: None,
            };
            self.disks.push((store, slice));
        }
    }

    fn report_of(&self, number: u32, edit: impl FnOnce(&mut InventoryPage)) -> Report {
        let (store, here) = (
            StoreId(number),
            self.disks.iter().filter(|(on, _)| *on == number),
        );
        let slices = here.map(|(_, slice)| slice.clone()).collect();
        let mut page = InventoryPage {
            store: self.it.state.stores[&store].uuid,
            lineage: 2,
            page: 0,
            pages: 1,
            slices,
        };
        edit(&mut page);
        server_report(
            number,
            vec![StoreReport {
                store,
                inventory: Some(page),
                ..StoreReport::default()
            }],
        )
    }

    fn send(&mut self, number: u32, edit: impl FnOnce(&mut InventoryPage)) {
        self.deliver(number, self.report_of(number, edit));
    }

    fn deliver(&mut self, number: u32, report: Report) {
        let program = &Rc::new(Program::new("storaged/test".into(), Level::NEWEST.0));
        self.leader
            .on_report(
                &self.it.state,
                self.now,
                Connection {
                    id: number.into(),
                    program,
                },
                report,
            )
            .unwrap();
    }

    fn plan(&mut self, stores: &[u32]) -> Vec<Command> {
        stores.iter().for_each(|number| self.send(*number, |_| ()));
        let (commands, status) = adopt_volumes(self.view());
        self.leader.health.inventories.status = status;
        commands
    }

    fn view(&self) -> LeaderView<'_> {
        self.leader.view(&self.it.state, Moment(0))
    }

    fn listed(&self) -> VolumeView {
        self.view().volume(VOL, &self.it.state.volumes[&VOL])
    }

    /// Returns what the operator reads about the first leftover.
    fn note(&self) -> String {
        self.view().leftovers(None).list.remove(0).note
    }

    fn report(&mut self, stores: &[u32]) {
        for command in self.plan(stores) {
            assert_eq!(self.it.run(command), Reply::Done);
        }
    }

    fn ask(&mut self, change: RecoveryChange) -> bool {
        let mut command = Command::Recovery(change);
        let admitted = self.leader.admit(
            &self.it.state,
            Moment(0),
            ClientId(Uuid::nil()),
            &mut command,
        );
        admitted.is_ok() && self.it.run(command) == Reply::Done
    }

    fn adopt(&mut self, volume: VolumeId, accept_stale: bool) -> bool {
        self.ask(RecoveryChange::AdoptLeftovers {
            volume,
            accept_stale,
        })
    }

    fn delete(&mut self, volume: VolumeId, store: Option<u32>) -> bool {
        self.ask(RecoveryChange::DeleteLeftovers {
            volume,
            store: store.map(StoreId),
        })
    }

    fn states(&self) -> Vec<LeftoverState> {
        let list = self
            .leader
            .view(&self.it.state, Moment(0))
            .leftovers(None)
            .list;
        list.iter().map(|view| view.state).collect()
    }

    /// Returns the in-sync stores of a volume that may be attached.
    fn members(&self, id: VolumeId) -> Option<Vec<u32>> {
        let volume = self
            .it
            .state
            .volumes
            .get(&id)
            .filter(|v| !v.awaits_inventory())?;
        Some(volume.isr.iter().map(|store| store.real_id().0).collect())
    }
}

#[test]
fn an_unchanged_volume_gets_an_epoch_once_its_own_stores_have_reported() {
    let mut lab = Lab::restored();
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.report(&[1, 2]);
    assert_eq!(lab.it.state.volumes[&VOL].offline_resilver, None);
    assert!(slices_of_server(&lab.it.state, ServerId(3))[0].awaits_inventory);
    lab.it.run(requests::request_attach(VOL, 1));
    assert_eq!(
        lab.it.refused(requests::attach(VOL, 1)),
        RefusalCode::NotReady
    );
    lab.report(&[3]);
    assert_eq!(lab.it.attach(1).isr, replicas(&[1, 2, 3]));
    assert_eq!(lab.plan(&ALL), []);
}

#[test]
fn an_adopted_volume_is_unverified_and_waits_for_the_hosts() {
    for (mut lab, id) in [(Lab::moved(), VOL), (Lab::with_new_volume(10), NEW)] {
        lab.report(&ALL);
        let refusal = lab
            .leader
            .view(&lab.it.state, Moment(0))
            .check_offline_resilver(id);
        assert!(refusal.unwrap_err().sentence.contains("host h1"));
        assert!(!lab.it.attach_volume(id, 1).verified);
    }
}

#[test]
fn an_adoption_waits_for_every_store_that_is_not_declared_lost() {
    for (mut lab, id) in [(Lab::moved(), VOL), (Lab::with_new_volume(10), NEW)] {
        lab.report(&[1, 2, 3, 4]);
        assert!(lab.members(id).is_none() && !lab.adopt(id, false));
        lab.it.run(Command::DeclareStoreLost { store: StoreId(5) });
        lab.report(&[]);
        assert!(lab.members(id).is_some());
    }
}

#[test]
fn an_inventory_counts_only_if_it_is_whole_valid_and_current() {
    let edits: [fn(&mut InventoryPage); 5] = [
        |page| page.lineage = 1,
        |page| page.store = Uuid::nil(),
        |page| page.page = 1,
        |page| page.slices[0].shape.stride = 0,
        |page| page.pages = 2,
    ];
    let mut lab = Lab::moved();
    for edit in edits {
        lab.send(4, edit);
        assert_eq!(lab.plan(&[1, 2, 3, 5]), []);
    }
    lab.send(4, |page| {
        (page.page, page.pages, page.slices) = (1, 2, Vec::new())
    });
    lab.report(&[]);
    assert_eq!(lab.members(VOL), Some(vec![2, 3, 4]));
}

#[test]
fn an_inventory_counts_once_its_store_is_registered_with_the_server_that_sent_it() {
    let (mut lab, store) = (Lab::moved(), StoreId(4));
    let registered = lab.it.state.clone();
    lab.it.state.stores.get_mut(&store).unwrap().server = ServerId(5);
    ALL.iter().for_each(|number| lab.send(*number, |_| ()));
    assert_eq!(lab.view().leftovers(None).silent, [store].into());
    lab.it.state = registered;
    assert!(lab.view().leftovers(None).silent.is_empty());
}

#[test]
fn the_former_occupant_of_a_reused_slot_is_not_taken_for_the_member() {
    let mut lab = Lab::restored();
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.put(VOL, 3, &[(4, 4, 0), (2, 2, 1), (3, 3, 2)]);
    lab.report(&[1, 2, 3, 5]);
    lab.it.run(Command::DeclareStoreLost { store: StoreId(4) });
    lab.report(&[]);
    assert_eq!(lab.members(VOL), None);
    lab.report(&[4]);
    assert_eq!(lab.members(VOL), Some(vec![2, 3, 4]));
}

#[test]
fn a_member_that_missed_two_stamps_is_not_trusted_although_no_other_slice_has_its_slot() {
    let mut lab = Lab::restored();
    lab.put(VOL, 3, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.disks[0].1.stamp.seq = MembershipSeq(1);
    lab.report(&ALL);
    assert!(lab.members(VOL).is_none() && !lab.adopt(VOL, false) && lab.adopt(VOL, true));
    assert_eq!(lab.members(VOL), Some(vec![2, 3]));
}

#[test]
fn the_operator_decides_between_two_slices_with_the_same_stamp_and_slot() {
    for (mut lab, id) in [(Lab::moved(), VOL), (Lab::with_new_volume(10), NEW)] {
        lab.disks.push((
            5,
            Slice {
                nsid: Nsid(20),
                ..lab.disks[2].1.clone()
            },
        ));
        lab.report(&ALL);
        assert!(lab.members(id).is_none() && !lab.adopt(id, true));
        assert!(lab.delete(id, Some(5)) && lab.adopt(id, false));
        assert!(!lab.members(id).unwrap().contains(&5));
    }
}

#[test]
fn a_missing_or_reverted_member_needs_accept_stale() {
    for (mut lab, id) in [(Lab::moved(), VOL), (Lab::with_new_volume(10), NEW)] {
        lab.disks[0].1.incomplete = true;
        lab.report(&ALL);
        assert!(!lab.adopt(id, false) && lab.adopt(id, true));
        let volume = &lab.it.state.volumes[&id];
        assert_eq!((volume.isr.len(), volume.divergent.len()), (2, 1));
        assert!(volume.seq > lab.disks[1].1.stamp.seq);
    }
}

#[test]
fn a_secure_cluster_asks_unless_a_recorded_store_confirms_the_stamp() {
    let mut claimed = Lab::restored();
    claimed.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    claimed.put(VOL, 9, &[(5, 9, 3)]);
    for (mut lab, id, asks) in [
        (Lab::moved(), VOL, false),
        (claimed, VOL, true),
        (Lab::with_new_volume(10), NEW, true),
    ] {
        lab.it
            .run(Command::Security(SecurityChange::Begin { key: KEY }));
        lab.report(&ALL);
        assert_eq!(
            (lab.members(id).is_none(), lab.adopt(id, false)),
            (asks, asks)
        );
        assert!(lab.it.state.security().csi_volumes.is_empty());
    }
}

#[test]
fn no_client_may_send_an_adoption_of_its_own() {
    let mut lab = Lab::moved();
    let question = Question::Command {
        client: ClientId(Uuid::nil()),
        sequence: 1,
        command: lab.plan(&ALL).remove(0),
    };
    assert!(may(Caller::Plaintext, &lab.it.state, &question).is_err());
}

#[test]
fn a_deleted_volume_does_not_return_by_itself() {
    let mut before_backup = Lab::with_new_volume(10);
    before_backup
        .it
        .state
        .cluster
        .as_mut()
        .unwrap()
        .recovery
        .backup_last_nsid = Some(Nsid(12));
    let mut of_this_lineage = Lab::with_new_volume(10);
    of_this_lineage
        .disks
        .iter_mut()
        .for_each(|(_, slice)| slice.epoch = Epoch::new(2, 1).unwrap());
    let mut after_adoption = Lab::with_new_volume(10);
    after_adoption.report(&ALL);
    after_adoption.it.run(requests::delete(NEW, true));
    after_adoption.it.delete(NEW);
    for mut lab in [before_backup, of_this_lineage, after_adoption] {
        assert_eq!(
            (lab.plan(&ALL), lab.states()),
            (vec![], vec![LeftoverState::Blocked])
        );
        assert!(lab.adopt(NEW, false));
    }
}

#[test]
fn a_late_slice_of_a_verified_volume_is_a_leftover_until_it_is_deleted() {
    let mut lab = Lab::moved();
    let change = VolumeChange::DeclareLost(ReplicaId(1));
    lab.it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    lab.report(&[1, 2, 3]);
    let overtaken = lab.plan(&ALL).remove(0);
    assert!(!lab.delete(VOL, None) && !lab.delete(VOL, Some(4)));
    lab.it.verify(VOL, &[2, 3]);
    assert_eq!(lab.it.refused(overtaken), RefusalCode::NotReady);
    lab.put(VOL, (2 << 48) + 5, &[(4, 4, 3)]);
    assert_eq!(
        (lab.plan(&ALL), lab.states()),
        (vec![], vec![LeftoverState::Unused])
    );
    assert!(!lab.adopt(VOL, true) && lab.delete(VOL, None));
    assert!(slices_of_server(&lab.it.state, ServerId(4))[0].remove);
    assert!(!slices_of_server(&lab.it.state, ServerId(3))[0].remove);
    lab.it.run(Command::ConfirmSliceGone {
        store: StoreId(4),
        nsid: Nsid(4),
    });
    assert_eq!(slices_of_server(&lab.it.state, ServerId(4)), []);
}

#[test]
fn the_nsids_of_an_earlier_restore_are_skipped() {
    for (nsid, is_skipped) in [(NSIDS_SKIPPED + 4, true), (1 << 31, false)] {
        let mut lab = Lab::with_new_volume(nsid);
        lab.report(&[1]);
        assert_eq!(lab.it.state.last_ids.nsid > nsid, is_skipped);
    }
}

#[test]
fn an_unassigned_nsid_of_this_lineage_shows_a_reverted_metad() {
    for (nsid, lineage, is_reverted) in [(10, 2, false), (1 << 21, 1, false), (1 << 21, 2, true)] {
        let (lab, mut check) = (Lab::with_new_volume(nsid), HistoryCheck::default());
        let report = lab.report_of(1, |page| {
            page.slices[0].epoch = Epoch::new(lineage, 1).unwrap()
        });
        check.on_report(&lab.it.state, &report);
        assert_eq!(check.loss().is_some(), is_reverted);
    }
}

#[test]
fn an_epoch_or_stamp_that_this_lineage_has_not_issued_shows_a_reverted_metad() {
    let mut lab = Lab::restored();
    lab.put(VOL, 2, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.report(&ALL);
    let is_reverted = |lab: &Lab, nsid, epoch, seq| {
        let counters = vec![SliceCounters {
            nsid: Nsid(nsid),
            volume: VOL,
            epoch,
            seq: MembershipSeq(seq),
        }];
        let report = StoreReport {
            store: StoreId(1),
            counters,
            ..StoreReport::default()
        };
        let mut check = HistoryCheck::default();
        check.on_report(&lab.it.state, &server_report(1, vec![report]));
        check.loss().is_some()
    };
    let epoch = lab.it.attach(1).epoch;
    assert!(!is_reverted(&lab, 1, epoch, 9), "it is being verified");
    lab.it.verify(VOL, &[1, 2, 3]);
    let Volume { epoch, seq, .. } = lab.it.state.volumes[&VOL];
    assert!(!is_reverted(&lab, 1, epoch, seq.0));
    assert!(!is_reverted(&lab, 1, Epoch::new(1, 99).unwrap(), 99));
    assert!(!is_reverted(&lab, 9, epoch.next(), seq.0), "a leftover");
    assert!(is_reverted(&lab, 1, epoch, seq.0 + 1));
    lab.it
        .run(Command::Security(SecurityChange::Begin { key: KEY }));
    assert!(!is_reverted(&lab, 1, epoch, seq.0 + 1));
    assert!(is_reverted(&lab, 1, epoch.next(), seq.0));
    assert!(!is_reverted(&lab, 2, epoch.next(), seq.0), "another store");
    lab.it.state.volumes.get_mut(&VOL).unwrap().open_access = true;
    assert!(!is_reverted(&lab, 1, epoch.next(), seq.0));
}

#[test]
fn a_store_that_was_declared_lost_in_the_backup_does_not_end_the_wait() {
    let mut lab = Lab::restored();
    lab.it.run(Command::DeclareStoreLost { store: StoreId(1) });
    lab.it.restore(3);
    assert_eq!(lab.plan(&[]), []);
}

#[test]
fn the_operator_can_keep_the_record_after_declaring_its_store_lost() {
    let mut lab = Lab::moved();
    lab.it.run(Command::DeclareStoreLost { store: StoreId(1) });
    lab.report(&[2, 3]);
    assert_eq!(lab.members(VOL), None);
    let change = VolumeChange::DeclareLost(ReplicaId(1));
    lab.it.run(Command::ChangeVolume {
        volume: VOL,
        change,
    });
    lab.report(&[]);
    assert_eq!(lab.members(VOL), Some(vec![1, 2, 3]));
    lab.it.verify(VOL, &[2, 3]);
}

#[test]
fn a_slice_with_an_exhausted_counter_is_not_adopted() {
    let edits: [fn(&mut Slice); 2] = [
        |slice| slice.stamp.seq = MembershipSeq(u64::MAX),
        |slice| slice.epoch = Epoch::new(2, (1 << 48) - 1).unwrap(),
    ];
    for edit in edits {
        let mut lab = Lab::with_new_volume(10);
        lab.disks.iter_mut().for_each(|(_, slice)| edit(slice));
        assert_eq!(lab.plan(&ALL), []);
        assert!(!lab.adopt(NEW, true) && lab.delete(NEW, None));
    }
}

#[test]
fn a_parent_is_adopted_although_the_slot_of_its_lost_store_was_reused() {
    let mut lab = with_clone_beside_reused_slot();
    lab.it.run(Command::DeclareStoreLost { store: StoreId(1) });
    lab.report(&[2, 3, 4, 5]);
    assert_eq!(lab.members(VOL), Some(vec![2, 3, 4]));
}

#[test]
fn the_old_slices_of_a_parent_and_its_clone_become_leftovers_if_their_slot_was_reused() {
    let mut lab = with_clone_beside_reused_slot();
    move_clone_to_store_4(&mut lab);
    for _ in 0..3 {
        lab.report(&ALL);
    }
    for id in [VOL, NEW] {
        assert_eq!(lab.members(id), Some(vec![2, 3, 4]));
    }
    assert!(lab.it.state.volumes[&NEW].clone_of.is_some());
    let leftovers = lab.view().leftovers(None).list;
    let nsids: Vec<_> = leftovers
        .iter()
        .flat_map(|it| &it.slices)
        .map(|it| it.nsid.0)
        .collect();
    assert_eq!(nsids, [1, 4]);
}

#[test]
fn a_clone_follows_a_parent_that_has_no_free_slot_for_its_former_store() {
    let mut lab = with_clone_beside_reused_slot();
    move_clone_to_store_4(&mut lab);
    ALL.into_iter().for_each(|store| lab.send(store, |_| ()));
    let mut adoption = plan(&lab.view().holdings(), VOL, Consent::Adopt)
        .unwrap()
        .unwrap();
    let (index, (slot, _)) = adoption
        .map
        .slots()
        .enumerate()
        .find(|(_, (_, store))| store.real_id() == StoreId(1))
        .unwrap();
    adoption.map.free_slot(slot);
    adoption.slices.remove(index);
    assert_eq!(
        lab.it
            .run(Command::Recovery(RecoveryChange::Adopt(Box::new(adoption)))),
        Reply::Done
    );
    let clone = &lab.it.state.volumes[&NEW];
    assert_eq!(
        (clone.isr.len(), clone.aliases_on(StoreId(1)).count()),
        (3, 0),
        "the member stays, as a missing one"
    );
    for _ in 0..3 {
        lab.report(&ALL);
    }
    assert_eq!(lab.members(NEW), Some(vec![2, 3, 4]));
    assert!(lab.it.state.volumes[&NEW].slices.contains(&Nsid(21)));
}

#[test]
fn a_clone_leaves_a_shard_group_in_which_its_adopted_parent_has_no_slice() {
    let mut lab = with_clone_beside_reused_slot();
    ALL.into_iter().for_each(|store| lab.send(store, |_| ()));
    let planned = plan(&lab.view().holdings(), VOL, Consent::Adopt);
    let mut adoption = planned.unwrap().unwrap();
    let slots = Vec::from_iter(adoption.map.slots().enumerate());
    for (index, (slot, store)) in slots.into_iter().rev() {
        if [StoreId(1), StoreId(4)].contains(&store.real_id()) {
            adoption.map.free_slot(slot);
            adoption.slices.remove(index);
        }
    }
    adoption.map.trim();
    let adopt = Command::Recovery(RecoveryChange::Adopt(Box::new(adoption)));
    assert_eq!(lab.it.run(adopt), Reply::Done);
    let clone = &lab.it.state.volumes[&NEW];
    let stores = clone.map.slots().map(|(_, store)| store.real_id().0);
    assert_eq!(Vec::from_iter(stores), [2, 3]);
    assert_eq!(clone.isr.len(), 2);
}

#[test]
fn a_clone_gets_the_stride_that_its_parent_has_adopted() {
    let mut lab = with_clone_beside_reused_slot();
    lab.disks.clear();
    lab.put(VOL, 3, &[(1, 1, 0), (2, 2, 1), (3, 3, 2), (4, 20, 3)]);
    let shape = &mut lab.disks[3].1.shape;
    (shape.stride, shape.replicas) = (shape.stride * 2, 1);
    lab.report(&ALL);
    let strides = [VOL, NEW].map(|id| lab.it.state.volumes[&id].map.stride());
    assert_eq!(strides, [6, 6]);
}

fn move_clone_to_store_4(lab: &mut Lab) {
    lab.put(NEW, 1, &[(1, 4, 0)]);
    lab.put(NEW, 9, &[(4, 21, 0), (2, 5, 1), (3, 6, 2)]);
    for (store, slice) in &mut lab.disks {
        if slice.volume.into_bytes() == NEW.0 {
            let (nsid, generation) = (Nsid(if *store == 4 { 20 } else { *store }), Generation(1));
            slice.parent = Some(control_state::inventory::Parent { nsid, generation });
        }
    }
}

/// The backup has a clone. Its parent has since reused slot 0, but store 1 still has the old slice.
fn with_clone_beside_reused_slot() -> Lab {
    let mut lab = Lab::restored_after(|it| {
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "mon"));
        it.run(requests::complete(VOL, epoch, 1));
        it.run(Command::CreateClone {
            id: NEW,
            name: "clone".into(),
            origin: Origin {
                volume: VOL,
                generation: Generation(1),
            },
            avoid: [].into(),
        });
        it.confirm_all();
    });
    assert!(lab.it.state.volumes[&NEW].clone_of.is_some());
    lab.put(VOL, 1, &[(1, 1, 0)]);
    lab.disks[0].1.stamp.in_sync = [0, 1, 2].into();
    lab.put(VOL, 9, &[(4, 20, 0), (2, 2, 1), (3, 3, 2)]);
    lab
}

#[test]
fn a_recorded_volume_does_not_adopt_slices_of_five_strides() {
    let mut lab = Lab::restored();
    let mut members = vec![(1, 1, 0), (2, 2, 1), (3, 3, 2)];
    members.extend((3..8u16).map(|slot| (4, 10 + u32::from(slot), slot)));
    lab.put(VOL, 3, &members);
    for (_, Slice { shape, slot, .. }) in &mut lab.disks[3..] {
        (shape.stride, shape.replicas, shape.layout) = (3 * (*slot - 2), 1, Layout::Ring);
    }
    assert_eq!(lab.plan(&ALL), []);
    assert_eq!(lab.states(), [LeftoverState::Blocked]);
}
