//! Tests of the rebuild with hand-made inventories. `test/histories.rs` derives inventories from random histories.

mod backups;
mod histories;
mod input;
mod model;
mod outdated;
mod pools;

use crate::inventory::{FORMAT, Parent, Pool, Server, Slice, Stamp, Store, VERSION};
use crate::*;
use control_state::desired_state::slices_of_server;
use control_state::fixtures::{CLUSTER, VOL};
use control_state::{Content, Domain, Origin, Volume};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::map::{Layout, Shape};
use shardmap::replica_set::ReplicaSet;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, Generation, MembershipSeq, Nsid, ReplicaId, ShardIndex, VolumeId};
use std::collections::BTreeSet;
use uuid::Uuid;

const OTHER: VolumeId = VolumeId([8; 16]);
const SHARD_BLOCKS: u32 = 1024;

const fn shape(stride: u16, replicas: u8) -> Shape {
    Shape {
        shard_blocks: SHARD_BLOCKS,
        stride,
        replicas,
        layout: Layout::Ring,
    }
}

fn stamp(seq: u64, in_sync: &[u16], members: &[u16]) -> Stamp {
    Stamp {
        seq: MembershipSeq(seq),
        in_sync: in_sync.iter().copied().collect(),
        members: members.iter().copied().collect(),
        unfinished: Unfinished::Nothing,
    }
}

/// Returns a slice of [`VOL`], which has twelve shards.
fn slice(nsid: u32, shape: Shape, slot: u16, stamp: Stamp) -> Slice {
    Slice {
        nsid: Nsid(nsid),
        volume: Uuid::from_bytes(VOL.0),
        size_blocks: 12 * u64::from(SHARD_BLOCKS),
        shape,
        slot,
        open_access: false,
        parent: None,
        restoring: false,
        s3: false,
        backup: None,
        incomplete: false,
        epoch: Epoch::new(1, 5).unwrap(),
        stamp,
        head: Generation(1),
        snapshots: BTreeSet::new(),
        held: false,
        pending_snapshots: BTreeSet::new(),
    }
}

/// Returns the slices of a volume with three replicas that are all in sync.
fn mirrors() -> [Slice; 3] {
    let all = stamp(4, &[0, 1, 2], &[0, 1, 2]);
    [0, 1, 2].map(|slot| slice(u32::from(slot) + 1, shape(3, 3), slot, all.clone()))
}

/// Returns the inventory of server `number`, which has one store, in a cluster of `servers`.
fn file(number: u8, servers: u8, slices: Vec<Slice>) -> InventoryFile {
    let inventory = Inventory {
        format: FORMAT.into(),
        version: VERSION,
        cluster: CLUSTER,
        server: Server {
            uuid: Uuid::from_u128(number.into()),
            name: format!("s{number}"),
            address: ([127, 0, 0, number], 4420).into(),
            labels: [("rack".to_owned(), format!("r{number}"))].into(),
        },
        list_index: 9,
        known_servers: (1..=servers).map(|n| Uuid::from_u128(n.into())).collect(),
        excluded_stores: Vec::new(),
        stores: vec![Store {
            uuid: Uuid::from_u128(1000 + u128::from(number)),
            path: "/dev/sdb".into(),
            capacity_bytes: 64 << 30,
            pool: Pool::default(),
            slices,
        }],
    };
    let name = format!("s{number}.json");
    InventoryFile { name, inventory }
}

/// Puts each slice on its own server.
fn spread<const N: usize>(slices: [Slice; N]) -> Vec<InventoryFile> {
    let servers = u8::try_from(N).unwrap();
    let numbered = (1..).zip(slices);
    numbered
        .map(|(n, slice)| file(n, servers, vec![slice]))
        .collect()
}

fn slices_of(file: &mut InventoryFile) -> &mut Vec<Slice> {
    &mut file.inventory.stores[0].slices
}

fn options(partial: bool, accept_stale: bool) -> Options {
    Options {
        cluster_name: "lab".into(),
        now_unix_ms: 77,
        partial,
        accept_stale,
    }
}

fn state_of(files: &[InventoryFile]) -> State {
    let rebuilt = rebuild(files, &options(false, false)).unwrap();
    let report = rebuilt.report;
    rebuilt.state.unwrap_or_else(|e| panic!("{e}\n{report}"))
}

fn accepted(files: &[InventoryFile]) -> State {
    rebuild(files, &options(true, true)).unwrap().state.unwrap()
}

fn obstacle(files: &[InventoryFile], accept_stale: bool) -> Obstacle {
    let report = rebuild(files, &options(true, accept_stale)).unwrap().report;
    assert_eq!(report.left_out.len(), 1, "{report}");
    report.left_out[0].obstacle.clone()
}

fn missing_members(slots: &[u16]) -> Obstacle {
    Obstacle::MayBeStale(Doubt::MissingMembers(slots.iter().copied().collect()))
}

/// Returns the NSIDs of the in-sync slices of [`VOL`].
fn in_sync(state: &State) -> Vec<u32> {
    let volume: &Volume = &state.volumes[&VOL];
    let slices = volume.slices_by_slot();
    let slices = slices.filter(|(_, store, _)| volume.isr.contains(store));
    slices.map(|(.., nsid)| nsid.0).collect()
}

#[test]
fn a_healthy_volume_is_recovered_unverified_and_is_never_formatted() {
    let state = state_of(&spread(mirrors()));
    let volume = &state.volumes[&VOL];
    assert_eq!(volume.name, format!("recovered-{VOL}"));
    assert_eq!((volume.verified, volume.content), (false, Content::Unknown));
    assert_eq!((in_sync(&state), volume.seq.0), (vec![1, 2, 3], 4));
    assert_eq!(
        (volume.map.shape, volume.map.desired_replicas),
        (shape(3, 3), 0)
    );
    assert_eq!(state.domain_of(volume), Some(&Domain::Server));
    assert_eq!(state.server_named("s2").unwrap().1.labels["rack"], "r2");
    let mut reversed = spread(mirrors());
    reversed.reverse();
    assert_eq!(state_of(&reversed), state);
}

#[test]
fn the_newest_stamp_decides_which_replicas_are_in_sync() {
    let mut slices = mirrors();
    slices[2].stamp = stamp(5, &[2], &[0, 1, 2]);
    let state = state_of(&spread(slices));
    assert_eq!(in_sync(&state), [3]);
    assert_eq!(state.volumes[&VOL].out_of_sync().count(), 2);
}

/// The third server may have gone on alone, and the other two would not know.
#[test]
fn a_missing_inventory_that_may_hide_newer_data_needs_both_options() {
    let files = &spread(mirrors())[..2];
    let refusal = |partial, stale| {
        rebuild(files, &options(partial, stale))
            .unwrap()
            .state
            .err()
    };
    assert_eq!(refusal(false, false), Some(Refused::MissingInventories));
    assert_eq!(refusal(false, true), Some(Refused::MissingInventories));
    assert_eq!(refusal(true, false), Some(Refused::NothingRecovered));
    assert_eq!(obstacle(files, false), missing_members(&[2]));

    let Rebuilt { report, state } = rebuild(files, &options(true, true)).unwrap();
    assert!(
        report
            .to_string()
            .contains("WARNING: its data may be stale")
    );
    assert_eq!(report.missing_servers, [Uuid::from_u128(3)].into());
    let state = state.unwrap();
    let volume = &state.volumes[&VOL];
    assert_eq!((in_sync(&state), volume.map.replicas()), (vec![1, 2], 3));
    assert_eq!(volume.seq.0, 5, "the first holder must not wait for slot 2");
}

#[test]
fn a_missing_stale_replica_causes_no_doubt_and_is_replaced() {
    let mut slices = mirrors();
    slices[0].stamp = stamp(5, &[0, 1], &[0, 1, 2]);
    slices[1].stamp = slices[0].stamp.clone();
    let rebuilt = rebuild(&spread(slices)[..2], &options(true, false)).unwrap();
    assert_eq!(rebuilt.state.unwrap().volumes[&VOL].map.desired_replicas, 3);
}

#[test]
fn a_volume_that_started_degraded_still_needs_its_last_replica() {
    let mut slices = mirrors();
    slices[0].stamp = stamp(2, &[0, 1], &[0, 1, 2]);
    slices[1].stamp = slices[0].stamp.clone();
    (slices[2].stamp, slices[2].epoch) = Default::default();
    slices[2].incomplete = true;
    let blank = spread(slices.clone());
    let mut absent = spread(slices);
    slices_of(&mut absent[2]).clear();
    for files in [blank, absent] {
        let state = state_of(&files);
        assert_eq!(in_sync(&state), [1, 2]);
        assert_eq!(state.volumes[&VOL].map.replicas(), 3);
    }
}

#[test]
fn a_blank_or_much_older_slice_does_not_stand_in_for_a_member() {
    let changes: [fn(&mut Slice); 3] = [
        |slice| slice.incomplete = true,
        |slice| slice.stamp.seq = MembershipSeq(2),
        |slice| slice.stamp = Stamp::default(),
    ];
    for change in changes {
        let mut slices = mirrors();
        change(&mut slices[1]);
        let files = spread(slices);
        assert_eq!(obstacle(&files, false), missing_members(&[1]));
        assert_eq!(in_sync(&accepted(&files)), [1, 3]);
    }
}

#[test]
fn a_member_that_missed_the_last_stamp_or_attach_is_resilvered_unless_it_is_needed() {
    let changes: [fn(&mut Slice); 2] = [|slice| slice.stamp.seq.0 -= 1, |slice| slice.epoch.0 -= 1];
    for change in changes {
        let mut slices = mirrors();
        change(&mut slices[1]);
        assert_eq!(in_sync(&state_of(&spread(slices.clone()))), [1, 3]);
        slices
            .iter_mut()
            .for_each(|slice| slice.shape = shape(3, 1));
        assert_eq!(in_sync(&state_of(&spread(slices))), [1, 2, 3]);
    }
}

#[test]
fn of_two_slices_in_one_slot_the_later_one_is_used() {
    let [a, b, c] = mirrors();
    let with = |nsid, stamp| slice(nsid, c.shape, 2, stamp);
    let old = with(3, stamp(1, &[0, 1, 2], &[0, 1, 2]));
    let state = state_of(&spread([
        a.clone(),
        b.clone(),
        old.clone(),
        with(9, c.stamp.clone()),
    ]));
    assert_eq!(in_sync(&state), [1, 2, 9]);
    assert!(!state.slices.contains_key(&Nsid(3)));
    // An earlier restore of metad forgot the slice with the higher NSID.
    let state = state_of(&spread([a, b, c.clone(), with(9, old.stamp)]));
    assert_eq!((in_sync(&state), state.last_ids.nsid), (vec![1, 2, 3], 9));
}

#[test]
fn replicas_that_were_never_attached_are_trusted_only_if_none_is_missing() {
    let mut slices = mirrors();
    slices
        .iter_mut()
        .for_each(|s| (s.stamp, s.epoch) = Default::default());
    let mut files = spread(slices);
    assert_eq!(in_sync(&state_of(&files)), [1, 2, 3]);
    let doubt = Obstacle::MayBeStale(Doubt::NeverStamped);
    assert_eq!(obstacle(&files[..2], false), doubt);
    assert_eq!(accepted(&files[..2]).volumes[&VOL].map.replicas(), 3);
    slices_of(&mut files[2])[0].incomplete = true;
    assert_eq!(obstacle(&files, false), doubt);
    slices_of(&mut files[2]).clear();
    assert_eq!(obstacle(&files, false), doubt);
}

#[test]
fn a_volume_that_lacks_a_shard_is_left_out_and_no_store_is_told_about_its_slices() {
    let mut files = spread(mirrors());
    for slot in [0, 1] {
        let mut part = slice(
            50 + u32::from(slot),
            shape(3, 1),
            slot,
            stamp(1, &[0, 1, 2], &[0, 1, 2]),
        );
        (part.volume, part.epoch) = (Uuid::from_bytes(OTHER.0), Epoch::new(70, 1).unwrap());
        slices_of(&mut files[usize::from(slot)]).push(part);
    }
    let strict = rebuild(&files, &options(false, true)).unwrap();
    assert_eq!(strict.state, Err(Refused::VolumesLeftOut));
    assert_eq!(
        obstacle(&files, true),
        Obstacle::MissingShard(ShardIndex(2))
    );
    let state = accepted(&files);
    let listed = state
        .servers
        .keys()
        .flat_map(|s| slices_of_server(&state, *s));
    let listed: Vec<_> = listed
        .map(|s| (s.volume, s.remove, s.generations))
        .collect();
    assert_eq!(listed, vec![(VOL, false, None); 3]);
    assert_eq!(
        (state.last_ids.nsid, state.cluster.unwrap().lineage),
        (51, 70)
    );
}

#[test]
fn the_lineage_and_the_ids_of_daemons_exceed_those_that_the_servers_have_seen() {
    let mut files = spread(mirrors());
    files[1].inventory.list_index = 65 << 48 | 3;
    let state = state_of(&files);
    assert_eq!(state.cluster.as_ref().unwrap().lineage, 66);
    assert!(state.servers.keys().all(|id| id.0 > 66 << 16) && state.last_ids.host == 66 << 16);
}

fn with_generations(slice: &mut Slice, head: u32, complete: &[u32], pending: &[u32]) {
    slice.head = Generation(head);
    slice.snapshots = complete.iter().copied().map(Generation).collect();
    slice.pending_snapshots = pending.iter().copied().map(Generation).collect();
}

#[test]
fn deleted_snapshots_stay_deleted_and_an_interrupted_one_stays_pending() {
    use SnapshotState::{Complete, Pending};
    let mut slices = mirrors();
    with_generations(&mut slices[0], 5, &[1, 3], &[4]);
    with_generations(&mut slices[1], 4, &[1, 2, 3], &[]);
    with_generations(&mut slices[2], 5, &[1, 2, 3, 4], &[]);
    let state = state_of(&spread(slices));
    let expected = VolumeGenerations::of(5, [(1, Complete), (3, Complete), (4, Pending)]);
    assert_eq!(state.volumes[&VOL].generations(), expected);
    assert!(state.volumes[&VOL].snapshot_named("restored-3").is_some());
}

#[test]
fn generations_that_are_far_apart_reveal_stale_members() {
    let mut slices = mirrors();
    with_generations(&mut slices[0], 3, &[1, 2], &[]);
    assert_eq!(
        obstacle(&spread(slices.clone()), false),
        missing_members(&[1, 2])
    );
    slices[0].incomplete = true;
    slices
        .iter_mut()
        .for_each(|s| s.stamp = stamp(4, &[1, 2], &[0, 1, 2]));
    let files = spread(slices);
    assert_eq!(
        obstacle(&files, false),
        Obstacle::MayBeStale(Doubt::NewerSnapshots)
    );
    assert_eq!(accepted(&files).volumes[&VOL].head, Generation(1));
}

/// Returns inventories in which [`OTHER`] is a clone of the first snapshot of [`VOL`].
fn with_clone() -> Vec<InventoryFile> {
    let mut files = spread(mirrors());
    for slices in files.iter_mut().map(slices_of) {
        let (nsid, generation) = (slices[0].nsid, Generation(1));
        slices.push(Slice {
            nsid: Nsid(nsid.0 + 10),
            volume: Uuid::from_bytes(OTHER.0),
            parent: Some(Parent { nsid, generation }),
            ..slices[0].clone()
        });
        with_generations(&mut slices[0], 2, &[1], &[]);
    }
    files
}

#[test]
fn a_clone_is_recovered_only_with_its_parent_and_its_snapshot() {
    let mut files = with_clone();
    let (volume, generation) = (VOL, Generation(1));
    let origin = state_of(&files).volumes[&OTHER].clone_of;
    assert_eq!(origin, Some(Origin { volume, generation }));

    slices_of(&mut files[2]).pop();
    slices_of(&mut files[2])[0].snapshots.clear();
    assert_eq!(
        obstacle(&files, true),
        Obstacle::ParentSnapshotMissing(generation)
    );

    let mut files = with_clone();
    slices_of(&mut files[0])[0].stamp = stamp(9, &[3], &[3]);
    let left_out = rebuild(&files, &options(true, true))
        .unwrap()
        .report
        .left_out;
    assert_eq!(left_out[1].obstacle, Obstacle::ParentLeftOut);
}

#[test]
fn a_position_without_data_needs_no_slice() {
    let mut files = with_clone();
    for slice in files.iter_mut().flat_map(slices_of) {
        (slice.shape, slice.size_blocks) = (shape(3, 1), 2 * u64::from(SHARD_BLOCKS));
    }
    slices_of(&mut files[2]).clear();
    assert_eq!(
        rebuild(&files, &options(true, false))
            .unwrap()
            .report
            .left_out[0]
            .obstacle,
        missing_members(&[2]),
        "the volume may have grown on the missing slice"
    );
    let state = accepted(&files);
    assert_eq!(in_sync(&state), [1, 2]);
    for volume in [VOL, OTHER].map(|id| &state.volumes[&id]) {
        let blank: Vec<_> = volume.map.stores_of(ShardIndex(2)).collect();
        assert_eq!(blank, Vec::from_iter(volume.out_of_sync()));
        assert_eq!((blank.len(), volume.map.replicas()), (1, 1));
    }
    assert!(state.volumes[&OTHER].clone_of.is_some());
}

#[test]
fn a_clone_with_one_flattened_slice_is_recovered_as_an_ordinary_volume() {
    let mut files = with_clone();
    slices_of(&mut files[0])[1].parent = None;
    let state = state_of(&files);
    let volume = &state.volumes[&OTHER];
    assert_eq!((volume.clone_of, volume.isr.len()), (None, files.len()));
}

#[test]
fn slices_that_read_from_an_unknown_backup_are_witnesses_but_not_replicas() {
    let both = stamp(3, &[0, 1], &[0, 1]);
    let full = slice(1, shape(1, 1), 0, both.clone());
    for is_s3 in [true, false] {
        let mut other = slice(2, shape(1, 1), 1, both.clone());
        (other.s3, other.restoring) = (is_s3, !is_s3);
        let files = spread([full.clone(), other.clone()]);
        let Rebuilt { report, state } = rebuild(&files, &options(false, false)).unwrap();
        let (state, recovered) = (state.unwrap(), &report.recovered[0]);
        assert_eq!((state.slices.len(), in_sync(&state)), (1, vec![1]));
        assert_eq!(
            (recovered.unused_slices, recovered.had_s3_replica),
            (1, is_s3)
        );
        assert_eq!(recovered.replicas, if is_s3 { 1 } else { 2 });

        other.stamp = stamp(4, &[1], &[0, 1]);
        let expected = match is_s3 {
            true => Obstacle::OnlyS3Replica(ShardIndex(0)),
            false => Obstacle::UnfinishedRestore(ShardIndex(0)),
        };
        assert_eq!(obstacle(&spread([full.clone(), other]), true), expected);
    }
}

#[test]
fn an_interrupted_growth_keeps_the_old_size() {
    let mut slices = mirrors();
    let size_blocks = slices[1].size_blocks;
    slices[0].size_blocks *= 2;
    assert_eq!(
        state_of(&spread(slices)).volumes[&VOL].map.size_blocks,
        size_blocks
    );
}

#[test]
fn a_half_finished_widening_continues() {
    let now = stamp(2, &[0, 1, 4], &[0, 1, 4, 5]);
    let old = |slot: u16| slice(1 + u32::from(slot), shape(2, 2), slot, now.clone());
    let mut joining = slice(4, shape(4, 1), 5, Stamp::default());
    joining.incomplete = true;
    let state = state_of(&spread([
        old(0),
        old(1),
        slice(3, shape(4, 1), 4, now.clone()),
        joining,
    ]));
    let map = &state.volumes[&VOL].map;
    assert_eq!(
        (map.stride(), map.replicas(), in_sync(&state)),
        (4, 2, vec![1, 2, 3])
    );
}

#[test]
fn replicas_on_one_server_keep_the_store_as_their_failure_domain() {
    let mut files = spread(mirrors());
    let moved = files.pop().unwrap().inventory.stores;
    files[0].inventory.stores.extend(moved);
    files
        .iter_mut()
        .for_each(|f| f.inventory.known_servers.retain(|s| s.as_u128() < 3));
    let state = state_of(&files);
    assert_eq!(state.domain_of(&state.volumes[&VOL]), Some(&Domain::Store));
}

#[test]
fn an_open_access_volume_keeps_its_only_replica() {
    let attempt = |nsid, slot| Slice {
        open_access: true,
        epoch: Epoch(0),
        ..slice(nsid, shape(1, 1), slot, Stamp::default())
    };
    let state = state_of(&spread([attempt(1, 0), attempt(2, 1)]));
    let volume = &state.volumes[&VOL];
    assert!(volume.open_access && volume.slices == [Nsid(2)] && volume.map.replicas() == 1);
}

#[test]
fn contradicting_slices_leave_out_only_their_volume() {
    let mut slices = mirrors();
    slices[1].stamp.in_sync.remove(&0);
    assert!(matches!(
        obstacle(&spread(slices), true),
        Obstacle::Contradiction(_)
    ));
    let mut slices = mirrors();
    slices[1].shape = shape(4, 2);
    assert_eq!(
        obstacle(&spread(slices), true),
        Obstacle::Contradiction("shapes")
    );
    let mut files = spread(mirrors());
    let mut twin = slice(2, shape(1, 1), 0, stamp(1, &[0], &[0]));
    twin.volume = Uuid::from_bytes(OTHER.0);
    slices_of(&mut files[0]).push(twin);
    assert_eq!(obstacle(&files, true), Obstacle::DuplicateNsid);
}

#[test]
fn a_volume_is_unfinished_if_an_in_sync_replica_records_that() {
    let (to, before) = (Generation(1), Generation(2));
    for (operation, remedy) in [
        (Unfinished::Import, "repeat the import"),
        (Unfinished::Restore, "repeat the restore"),
        (Unfinished::Rollback { to, before }, "@restored-1`; to undo"),
    ] {
        let mut slices = mirrors();
        for slice in &mut slices {
            (slice.snapshots, slice.head) = ([to, before].into(), Generation(3));
        }
        slices[1].stamp.unfinished = operation;
        let Rebuilt { report, state } =
            rebuild(&spread(slices.clone()), &options(false, false)).unwrap();
        assert_eq!(state.unwrap().volumes[&VOL].unfinished, operation);
        assert!(report.to_string().contains(remedy), "{report}");

        // The operation has finished without that replica.
        slices[2].stamp = stamp(5, &[2], &[0, 1, 2]);
        assert!(
            state_of(&spread(slices)).volumes[&VOL]
                .unfinished
                .is_nothing()
        );
    }
}

#[test]
fn a_recorded_s3_slice_does_not_raise_the_replica_count() {
    let only = slice(1, shape(1, 1), 0, stamp(1, &[0], &[0]));
    let mut map = state_of(&[file(1, 1, vec![only])]).volumes[&VOL]
        .map
        .clone();
    map.assign_slot(1, ReplicaId(2), ReplicaSet::S3);
    assert_eq!(layout::replica_count(&map, &[].into(), &[].into()), 1);
}
