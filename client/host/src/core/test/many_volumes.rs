//! Tests a host with many volumes: its limit, the batches of its requests to metad, and the pauses between its reports.

use super::*;
use crate::core::capacity::{self, VolumeLimit};
use crate::core::metad_queue::MetadQueue;
use crate::core::pacing::Pacer;
use shardmap::grant::{IsrResponse, MembershipRequest};
use shardmap::level::Level;
use volume::MetadAnswer;

fn nth(n: u128) -> VolumeId {
    VolumeId(n.to_be_bytes())
}

fn at(seconds: u64) -> Moment {
    Moment(0).plus_ms(seconds * 1_000)
}

fn change(volume: VolumeId, request: u64, isr: &[u32]) -> MembershipRequest {
    MembershipRequest {
        volume,
        request,
        epoch: EPOCH,
        seq: MembershipSeq(1),
        new_isr: isr.iter().copied().map(ReplicaId).collect(),
        found: None,
    }
}

fn commit(queue: &mut MetadQueue, now: Moment, request: MembershipRequest) {
    let response = IsrResponse::Set(MembershipSeq(2));
    queue.on_change_ended(now, &MetadAnswer::of(request, Some(response)));
}

#[test]
fn a_failover_sends_each_change_once_however_often_it_is_repeated() {
    let mut queue = MetadQueue::default();
    let mut waiting: Vec<VolumeId> = (0..1000).map(nth).collect();
    let (mut batches, mut sent) = (0, 0);
    while !waiting.is_empty() {
        let repeat = |queue: &mut MetadQueue| {
            for volume in &waiting {
                queue.request_change(at(0), change(*volume, 1, &[1, 2]));
            }
        };
        repeat(&mut queue);
        let batch = queue.next_changes().unwrap();
        repeat(&mut queue);
        assert_eq!(queue.next_changes(), None, "one batch is in flight");
        (batches, sent) = (batches + 1, sent + batch.len());
        for (request, oldest) in batch.iter().zip(waiting.drain(..batch.len())) {
            assert_eq!(request.volume, oldest);
            commit(&mut queue, at(0), request.clone());
        }
    }
    assert_eq!((batches, sent, queue.is_busy()), (32, 1000, false));
}

#[test]
fn a_newer_request_replaces_the_waiting_one_and_follows_the_one_in_flight() {
    let mut queue = MetadQueue::default();
    let [first, second, third] = [1, 2, 3].map(|request| change(VOLUME, request, &[1]));
    queue.request_change(at(0), first.clone());
    assert_eq!(queue.next_changes(), Some(vec![first.clone()]));
    queue.request_change(at(0), second);
    queue.request_change(at(0), third.clone());
    commit(&mut queue, at(0), first);
    assert_eq!(queue.next_changes(), Some(vec![third]));
}

#[test]
fn attaches_are_batched_and_do_not_delay_a_membership_change() {
    let mut queue = MetadQueue::default();
    (0..40).for_each(|n| queue.request_attach(nth(n)));
    let batch = queue.next_attaches().unwrap();
    assert_eq!((batch.len(), queue.next_attaches()), (32, None));
    queue.request_change(at(0), change(VOLUME, 1, &[1]));
    assert!(queue.next_changes().is_some());
    for volume in batch {
        queue.on_attach_ended(volume);
    }
    assert_eq!(queue.next_attaches(), Some((32..40).map(nth).collect()));
}

/// Returns a queue with a request in flight since time 0, for a volume whose stores 1 and 2 are in sync.
fn asking_for(isr: &[u32]) -> (MetadQueue, MembershipRequest) {
    let (mut queue, mut grant) = (MetadQueue::default(), granted());
    grant.isr = [ReplicaId(1), ReplicaId(2)].into();
    queue.observe(&Event::Volume(VOLUME, VolumeEvent::Granted(grant.into())));
    queue.request_change(at(0), change(VOLUME, 1, isr));
    let request = queue.next_changes().unwrap().remove(0);
    (queue, request)
}

fn is_stalled(queue: &mut MetadQueue, seconds: u64) -> bool {
    let mut reports = [Fixture::serving().report()];
    reports[0].health = VolumeHealth::Degraded;
    queue.mark_stalled(at(seconds), &mut reports);
    reports[0].health == VolumeHealth::Stalled && reports[0].note.contains("writes wait")
}

#[test]
fn a_volume_is_stalled_while_its_writes_wait_for_a_removal() {
    let (mut queue, request) = asking_for(&[1]);
    let stalled = [4, 5, 30].map(|s| is_stalled(&mut queue, s));
    assert_eq!(stalled, [false, true, true]);
    queue.on_change_ended(at(30), &MetadAnswer::of(request.clone(), None));
    assert!(is_stalled(&mut queue, 31));
    queue.request_change(at(32), request.clone());
    assert!(queue.next_changes().is_some() && is_stalled(&mut queue, 32));
    assert_eq!(queue.mark_stalled(at(32), &mut []), Some(at(33)));
    commit(&mut queue, at(33), request);
    assert!(!is_stalled(&mut queue, 33));
    assert_eq!(queue.mark_stalled(at(33), &mut []), None);
}

#[test]
fn neither_a_join_nor_a_removal_that_no_write_waits_for_is_a_stall() {
    assert!(!is_stalled(&mut asking_for(&[1, 2, 3]).0, 30));
    let (mut queue, request) = asking_for(&[1]);
    queue.on_change_ended(at(30), &MetadAnswer::of(request, None));
    assert!(!is_stalled(&mut queue, 45));
}

#[test]
fn the_number_of_reports_does_not_grow_with_the_volumes() {
    // Each volume causes five events, 0.2 ms apart.
    let passes = [50, 1000].map(|volumes: usize| {
        let (mut pacer, mut passes) = (Pacer::default(), 0);
        for now in (0..5 * volumes as u64).map(|event| Moment(event * 200_000)) {
            pacer.request(now);
            if pacer.is_due(now) {
                pacer.on_pass(now, volumes);
                passes += 1;
            }
        }
        assert!(pacer.next_due().is_some(), "the last event is reported");
        passes
    });
    assert_eq!(passes, [5, 5]);
}

/// Sends a desired state with these volumes, and returns those that the host asks metad for.
fn requested(fixture: &mut Fixture, volumes: &[(u128, Option<Epoch>)]) -> Vec<VolumeId> {
    let one = |&(n, epoch): &(u128, Option<Epoch>)| DesiredAttachment {
        volume: nth(n),
        epoch,
        ..desired(true)
    };
    let effects = fixture.step(Event::Desired(volumes.iter().map(one).collect()));
    let is_requested = |v: &VolumeId| effects.contains(&Effect::RequestAttach(*v));
    (0..9).map(nth).filter(is_requested).collect()
}

#[test]
fn a_volume_beyond_the_limit_waits_with_the_remedy_until_another_has_left() {
    let mut fixture = Fixture::new(true);
    fixture.host.limit_volumes(VolumeLimit::configured(2));
    let all = [(1, None), (2, None), (3, Some(EPOCH))];
    assert_eq!(requested(&mut fixture, &all), [nth(1), nth(3)]);
    assert_eq!(requested(&mut fixture, &all), []);
    let note = &fixture.host.reports()[1].note;
    assert!(note.contains("limit of 2 volumes") && note.contains("volumes_max"));
    assert_eq!(requested(&mut fixture, &all[..2]), [nth(2)]);
}

#[test]
fn attached_volumes_are_taken_over_beyond_the_limit() {
    let mut fixture = Fixture::new(true);
    fixture.host.limit_volumes(VolumeLimit::configured(1));
    let all = [(1, Some(EPOCH)), (2, Some(EPOCH)), (3, None)];
    assert_eq!(requested(&mut fixture, &all), [nth(1), nth(2)]);
    assert_eq!(requested(&mut fixture, &all[..2]), []);
    assert_eq!(fixture.host.reports().len(), 2);
}

#[test]
fn the_default_limits_follow_the_memory_and_keep_those_of_release_0_4() {
    let volumes = [1, 8, 64].map(|reactors| capacity::default_volumes(reactors, 256));
    assert_eq!(volumes, [1000, 2040, 4000]);
    let devices = [0, 1, 4, 512].map(|gib| capacity::ublk_requests(gib << 30) / 128);
    assert_eq!(devices, [128, 256, 1024, 1024]);
    let at_level = |level| {
        let requests = capacity::usable_ublk_requests(Level(level), 1024 * 128);
        let limit = VolumeLimit::at(Level(level), 1000, 1, 256);
        (limit.volumes, requests / 128)
    };
    assert_eq!([14, 15].map(at_level), [(255, 128), (1000, 1024)]);
}
