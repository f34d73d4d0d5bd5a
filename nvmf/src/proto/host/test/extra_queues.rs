//! Tests of the states of the host's extra IO queues.

use super::*;

const EXTRA: QueueId = QueueId::Io2;

/// Returns a ready host that has sent the Connect of an extra queue, and the cid of that command.
fn connecting() -> (Rig, u16) {
    let mut rig = Rig::ready();
    rig.host.extra_queues_granted = 3;
    let open = rig.step(Event::AddQueue);
    let icreq = rig.answer(&open).unwrap();
    let (queue, connect, _) = capsule(&rig.answer(&icreq).unwrap());
    assert_eq!((queue, ConnectCommand::of(&connect).qid.get()), (EXTRA, 2));
    (rig, connect.cid.get())
}

/// Also answers the Connect, and returns the cid of the Keep Alive.
fn confirming() -> (Rig, u16) {
    let (mut rig, cid) = connecting();
    let (queue, sqe, _) = capsule(&rig.respond(EXTRA, cid, Status::SUCCESS, 3));
    assert_eq!((queue, sqe.opcode), (QueueId::Admin, admin::KEEP_ALIVE));
    (rig, sqe.cid.get())
}

#[test]
fn a_controller_that_grants_one_queue_gets_no_second_connection() {
    assert_eq!(Rig::ready().step(Event::AddQueue), []);
}

#[test]
fn an_extra_queue_carries_no_command_until_the_admin_queue_has_answered() {
    let (mut rig, cid) = confirming();
    assert_eq!(rig.host.free_slots(EXTRA), 0);
    rig.respond(QueueId::Admin, cid, Status::SUCCESS, 0);
    assert_eq!(rig.host.free_slots(EXTRA), 127);
}

#[test]
fn the_loss_of_an_extra_queue_ends_the_association_only_once_it_is_open() {
    let reason = LostReason::PeerClosed { queue: EXTRA };
    let (mut rig, cid) = confirming();
    let (queue, failure) = (EXTRA, Some(reason));
    assert_eq!(
        rig.step(Event::Disconnected(reason)),
        [Effect::Close { queue, failure }]
    );
    assert_eq!(rig.respond(QueueId::Admin, cid, Status::SUCCESS, 0), []);
    assert!(rig.host.is_closed(EXTRA));

    let (mut rig, cid) = confirming();
    rig.respond(QueueId::Admin, cid, Status::SUCCESS, 0);
    assert_eq!(lost(&rig.step(Event::Disconnected(reason))), Some(reason));
}

#[test]
fn an_unanswered_connect_closes_only_its_queue_and_delays_the_next_attempt() {
    let (mut rig, _) = connecting();
    rig.now_ns += 10 * SECOND_NS;
    assert_eq!(lost(&rig.step(Event::Timer)), None);
    let next = |seconds: u64| rig.host.next_extra_queue(rig.now_ns + seconds * SECOND_NS);
    assert_eq!([next(29), next(30)], [None, Some(EXTRA)]);
}
