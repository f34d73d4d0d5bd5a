//! Tests of the host's connection setup: the commands that it sends, timeouts, and which controllers it refuses.

use super::*;

#[test]
fn setup_sends_exactly_the_expected_commands() {
    let mut rig = Rig::new(config());
    let mut seen = Vec::new();
    let mut effects = rig.step(Event::Start);
    loop {
        for effect in &effects {
            if let Effect::Send { queue, header, .. } = effect {
                let note = match header {
                    Header::IcReq(_) => "icreq".into(),
                    Header::CapsuleCmd(sqe) if sqe.opcode == admin::FABRICS => {
                        format!("fabrics {:02x} {:x}", fabrics::fctype(sqe), sqe.cdw(11))
                    }
                    Header::CapsuleCmd(sqe) => {
                        format!("{:02x} {:x} {:x}", sqe.opcode, sqe.cdw(10), sqe.cdw(11))
                    }
                    other => panic!("{other:?}"),
                };
                seen.push(format!("{} {note}", queue.qid()));
            }
        }
        match rig.answer(&effects) {
            Some(next) => effects = next,
            None => break,
        }
    }
    let expected = [
        "0 icreq",
        "0 fabrics 01 4001f", // Connect: SQSIZE 31, no flow control
        "0 fabrics 04 0",     // CAP
        "0 fabrics 00 14",    // CC
        "0 fabrics 04 1c",    // CSTS
        "0 06 1 0",           // Identify Controller
        "0 09 7 0",           // one IO queue
        "0 09 b 100",         // enable namespace change events
        "1 icreq",
        "1 fabrics 01 4007f", // Connect: SQSIZE 127
        "0 0c 0 0",           // the first event request
    ];
    assert_eq!(seen, expected);
    assert_eq!(rig.host.phase(), Phase::Ready);
    let info = rig.host.info().unwrap();
    assert_eq!(
        (info.cntlid, info.queue_depth, info.in_capsule_bytes),
        (3, 127, 16384)
    );
    assert!(info.write_cache && info.write_zeroes && info.dataset_management);
}

#[test]
fn the_io_queue_connects_to_the_same_controller_under_the_same_names() {
    let mut rig = Rig::new(config());
    let mut connects = Vec::new();
    let mut effects = rig.step(Event::Start);
    while let Some(next) = rig.answer(&effects) {
        connects.extend(effects.iter().filter_map(|effect| match effect {
            Effect::Send {
                header: Header::CapsuleCmd(sqe),
                payload: Payload::Connect(data),
                ..
            } => Some((ConnectCommand::of(sqe), data.clone())),
            _ => None,
        }));
        effects = next;
    }
    let [(admin, first), (io, second)] = &connects[..] else {
        panic!("{connects:?}")
    };
    assert_eq!(
        (admin.qid.get(), admin.kato_ms.get(), first.cntlid.get()),
        (0, 15_000, 0xffff)
    );
    assert_eq!(
        (io.qid.get(), io.kato_ms.get(), second.cntlid.get()),
        (1, 0, 3)
    );
    assert_eq!(io.sgl, Sgl::in_capsule(1024));
    for data in [first, second] {
        assert_eq!(
            fabrics::nqn(&data.subnqn),
            Some("nqn.2026-01.io.ublkstor:storaged:s")
        );
        assert_eq!(
            fabrics::nqn(&data.hostnqn),
            Some("nqn.2026-01.io.ublkstor:clientd:h")
        );
        assert_eq!(data.hostid, [7; 16]);
    }
}

#[test]
fn a_refused_step_ends_the_association_with_its_status() {
    let mut rig = Rig::new(config());
    let effects = rig.step(Event::Start);
    let effects = rig.answer(&effects).unwrap();
    let effects = rig.answer(&effects).unwrap();
    let (queue, sqe, _) = capsule(&effects);
    let status = Status::CONNECT_CONTROLLER_BUSY;
    let effects = rig.respond(queue, sqe.cid.get(), status, 0);
    let phase = Phase::Connecting(QueueId::Admin);
    assert_eq!(lost(&effects), Some(LostReason::Refused { phase, status }));
    assert_eq!(rig.step(Event::Timer), []);
}

#[test]
fn an_unready_controller_is_polled_again_after_a_delay() {
    let mut rig = Rig::new(config());
    let mut effects = rig.step(Event::Start);
    while rig.host.phase() != Phase::AwaitingReady {
        effects = rig.answer(&effects).unwrap();
    }
    let (queue, sqe, _) = capsule(&effects);
    let effects = rig.respond(queue, sqe.cid.get(), Status::SUCCESS, 0);
    let at_ns = rig.now_ns + READY_POLL_NS;
    assert_eq!(effects, [Effect::Arm { at_ns }]);
    rig.now_ns = at_ns;
    let effects = rig.step(Event::Timer);
    let (_, sqe, _) = capsule(&effects);
    assert_eq!((fabrics::fctype(&sqe), sqe.cdw(11)), (4, 0x1c));
    let fatal = u64::from(fabrics::CSTS_FATAL);
    let effects = rig.respond(queue, sqe.cid.get(), Status::SUCCESS, fatal);
    assert_eq!(lost(&effects), Some(UnsuitableController::Fatal(2).into()));
}

#[test]
fn a_stalled_setup_times_out() {
    let mut rig = Rig::new(config());
    let effects = rig.step(Event::Start);
    assert!(effects.contains(&Effect::Arm {
        at_ns: 1 + 10 * SECOND_NS
    }));
    rig.answer(&effects).unwrap();
    rig.now_ns += 10 * SECOND_NS;
    let effects = rig.step(Event::Timer);
    let phase = Phase::Initializing(QueueId::Admin);
    assert_eq!(lost(&effects), Some(LostReason::ConnectTimeout { phase }));
}

#[test]
fn an_unsuitable_controller_is_refused_with_the_reason() {
    type Edit = fn(&mut IdentifyController);
    let cases: [(Edit, UnsuitableController); 9] = [
        (
            |id| id.cntlid = 4.into(),
            UnsuitableController::ControllerId {
                connect: 3,
                identify: 4,
            },
        ),
        (
            |id| id.cntrltype = 2,
            UnsuitableController::ControllerType(2),
        ),
        (|id| id.kas = 0.into(), UnsuitableController::KeepAlive),
        (
            |id| id.ioccsz = 3.into(),
            UnsuitableController::Capsules {
                command: 3,
                response: 1,
            },
        ),
        (
            |id| id.iorcsz = 0.into(),
            UnsuitableController::Capsules {
                command: 1028,
                response: 0,
            },
        ),
        (
            |id| id.icdoff = 1.into(),
            UnsuitableController::DataOffset(1),
        ),
        (|id| id.sgls = 0.into(), UnsuitableController::Sgls(0)),
        (|id| id.mdts = 4, UnsuitableController::TransferSize(65536)),
        (
            |id| id.maxcmd = 1.into(),
            UnsuitableController::QueueDepth(1),
        ),
    ];
    for (edit, reason) in cases {
        let mut rig = Rig::new(config());
        edit(&mut rig.identify);
        assert_eq!(lost(&rig.run_setup()), Some(reason.into()));
    }
}

#[test]
fn an_unusual_but_valid_controller_is_accepted() {
    let mut rig = Rig::new(config());
    rig.identify.mdts = 0; // no limit
    rig.identify.maxcmd = 0.into(); // not stated
    rig.identify.oaes = 0.into(); // no events
    rig.identify.cntrltype = 0; // not reported
    rig.identify.ioccsz = u32::MAX.into();
    rig.run_setup();
    let info = rig.host.info().unwrap();
    assert_eq!(
        (info.transfer_bytes_max, info.in_capsule_bytes),
        (u32::MAX, IO_BYTES_MAX)
    );
    assert!(!info.namespace_change_events);
    assert_eq!(rig.host.in_flight(QueueId::Admin), 0);
}

#[test]
fn icresp_is_checked() {
    type Edit = fn(&mut IcResp);
    let cases: [(Edit, FatalError); 4] = [
        (|resp| resp.pfv = 1.into(), FatalError::field(8)),
        (|resp| resp.cpda = 32, FatalError::field(10)),
        (|resp| resp.maxh2cdata = 4092.into(), FatalError::field(12)),
        (|resp| resp.maxh2cdata = 4098.into(), FatalError::field(12)),
    ];
    for (edit, fatal) in cases {
        let mut rig = Rig::new(config());
        rig.step(Event::Start);
        rig.step(Event::Opened {
            queue: QueueId::Admin,
        });
        let mut resp = IcResp::new(Digests::default(), 8192);
        edit(&mut resp);
        let effects = rig.pdu(QueueId::Admin, &Header::IcResp(resp), 0);
        let reason = LostReason::ProtocolViolation {
            queue: QueueId::Admin,
            fatal,
        };
        assert_eq!(lost(&effects), Some(reason));
    }
}

#[test]
fn digests_are_on_unless_the_data_is_encrypted_or_a_setting_says_otherwise() {
    for (protection, header, data, expected) in [
        (Protection::Plaintext, None, None, (true, true)),
        (Protection::Clear, None, None, (true, true)),
        (Protection::Encrypted, None, None, (false, false)),
        (Protection::Plaintext, Some(false), None, (false, true)),
        (Protection::Clear, None, Some(false), (true, false)),
        (Protection::Encrypted, Some(true), None, (true, false)),
        (Protection::Encrypted, None, Some(true), (false, true)),
    ] {
        let mut rig = Rig::new(HostConfig {
            digests: DigestSettings { header, data },
            ..config()
        });
        rig.host.set_protection(protection);
        rig.run_setup();
        assert_eq!(rig.host.phase(), Phase::Ready);
        for queue in [QueueId::Admin, QueueId::Io] {
            let used = rig.host.framing(queue).digests;
            assert_eq!((used.header, used.data), expected, "{protection:?}");
        }
    }
}

#[test]
fn digests_that_differ_from_the_requested_ones_are_refused() {
    let digests = Digests {
        header: true,
        data: false,
    };
    let mut rig = Rig::new(HostConfig {
        digests: digests.into(),
        ..config()
    });
    rig.step(Event::Start);
    rig.step(Event::Opened {
        queue: QueueId::Admin,
    });
    let resp = Header::IcResp(IcResp::new(Digests::default(), 8192));
    let effects = rig.pdu(QueueId::Admin, &resp, 0);
    assert_eq!(
        lost(&effects),
        Some(UnsuitableController::Digests(Digests::default()).into())
    );
}

#[test]
fn anything_but_icresp_first_and_a_second_icresp_are_sequence_errors() {
    let sequence = FatalError::plain(Fes::SequenceError);
    let mut rig = Rig::new(config());
    rig.step(Event::Start);
    rig.step(Event::Opened {
        queue: QueueId::Admin,
    });
    let effects = rig.respond(QueueId::Admin, 0, Status::SUCCESS, 0);
    let reason = LostReason::ProtocolViolation {
        queue: QueueId::Admin,
        fatal: sequence,
    };
    assert_eq!(lost(&effects), Some(reason));

    let mut rig = Rig::ready();
    let resp = Header::IcResp(IcResp::new(Digests::default(), 8192));
    assert_violation(&rig.pdu(QueueId::Io, &resp, 0), sequence);
}
