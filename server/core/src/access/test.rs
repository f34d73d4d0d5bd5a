//! Tests the access decisions by table, with tickets that a real cluster key has signed.

use super::signature_budget::{BURST, INTERVAL_MS, SignatureBudget};
use super::*;
use crate::access_tracker::AccessTracker;
use crate::test::deletion::slice;
use crate::{Effect, Request};
use control_state::{
    CLIENTD_NQN_PREFIX, DataPathPolicy, DesiredSlice, RevokedCertificate, SecurityMode,
    SliceAccess, reader_host_nqn, storaged_host_nqn,
};
use shardmap::units::{Epoch, Generation, Moment, Nsid, VolumeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use trust::{ClusterKey, HostSecret, KeyRing, Name, Role, TicketClaims, TicketKind};
use uuid::Uuid;

const VOLUME: VolumeId = VolumeId([1; 16]);
const OTHER_VOLUME: VolumeId = VolumeId([2; 16]);
const SLICE: Nsid = Nsid(1);
/// An open-access slice of another volume.
const OTHER_SLICE: Nsid = Nsid(2);
const STANDARD: &str = "nqn.2014-08.org.example:host";
const SECRET: HostSecret = HostSecret {
    host: [1; 32],
    controller: [2; 32],
};
const SNAPSHOT: Generation = Generation(3);
const HOLD: TicketKind = TicketKind::Hold { epoch: 5 };
const OPEN: Operation = Operation::Open(Epoch(5));
const READ_SNAPSHOT: Operation = Operation::ReadBlocks(SNAPSHOT);

/// Each operation with the letter that stands for it in the tables.
const OPERATIONS: [(char, Operation); 11] = [
    ('s', Operation::ReadStatus),
    ('u', Operation::ReadUsage),
    ('r', READ_SNAPSHOT),
    ('d', Operation::DescribeBlocks(SNAPSHOT)),
    ('h', Operation::ReadBlocks(Generation(0))),
    ('w', Operation::Write),
    ('o', OPEN),
    ('c', Operation::Close),
    ('p', Operation::Replicate),
    ('R', Operation::ReadReplica),
    ('G', Operation::GrowStore),
];

fn ring(secret: u8) -> KeyRing {
    KeyRing::new(ClusterKey::from_secret([secret; 32]))
}

fn peer(role: Role, uuid: u128) -> Peer {
    let uuid = Uuid::from_u128(uuid);
    Peer {
        name: Name { role, uuid },
        serial: 10,
        encrypted: true,
    }
}

fn client_nqn(uuid: u128) -> String {
    format!("{CLIENTD_NQN_PREFIX}{}", Uuid::from_u128(uuid))
}

fn server_nqn(uuid: u128) -> String {
    storaged_host_nqn(Uuid::from_u128(uuid))
}

fn reader_nqn() -> String {
    reader_host_nqn(Uuid::from_u128(99))
}

fn ticket(kind: TicketKind, volume: VolumeId, bearer: Peer) -> Vec<u8> {
    let (volume, bearer) = (volume.0, bearer.name);
    ring(1)
        .ticket(TicketClaims {
            kind,
            volume,
            bearer,
        })
        .into_bytes()
}

const fn read_ticket(number: u64) -> TicketKind {
    let generation = SNAPSHOT.0;
    TicketKind::Read { number, generation }
}

fn revoked(uuid: u128, up_to_serial: u64) -> RevokedCertificate {
    let uuid = Uuid::from_u128(uuid);
    RevokedCertificate { uuid, up_to_serial }
}

/// A server's control thread and one reactor, and the state of metad.
struct Fixture {
    tracker: AccessTracker,
    control: AccessControl,
    saved: Option<Arc<AccessRules>>,
    lineage: u64,
    policy: DataPathPolicy,
    hosts: Vec<String>,
    /// `None` if metad does not list the volume.
    access: Option<SliceAccess>,
}

impl Fixture {
    fn new(mode: SecurityMode) -> Self {
        let mut fixture = Self {
            tracker: AccessTracker::begin(None, None, &mut Vec::new()),
            control: AccessControl::default(),
            saved: None,
            lineage: 1,
            policy: DataPathPolicy {
                mode,
                ..DataPathPolicy::default()
            },
            hosts: vec![
                client_nqn(1),
                client_nqn(2),
                server_nqn(3),
                reader_nqn(),
                STANDARD.into(),
            ],
            access: Some(SliceAccess {
                lowest_epoch: Epoch(5),
                lowest_read: 7,
                peers: BTreeSet::from([Uuid::from_u128(3)]),
                ..SliceAccess::default()
            }),
        };
        fixture.restart(mode != SecurityMode::Off);
        fixture.sync();
        fixture
    }

    fn restart(&mut self, has_certificate: bool) {
        let mut effects = Vec::new();
        let verifier = has_certificate.then(|| ring(1).ticket_verifier());
        self.tracker = AccessTracker::begin(self.saved.clone(), verifier, &mut effects);
        self.control = AccessControl::default();
        self.control.set_slice(SLICE, VOLUME, false);
        self.control.set_slice(OTHER_SLICE, OTHER_VOLUME, true);
        self.carry_out(&effects);
    }

    fn carry_out(&mut self, effects: &[Effect]) {
        for effect in effects {
            if let Effect::SaveAccess(rules) = effect {
                self.saved = Some(Arc::clone(rules));
            } else if let Effect::Request(Request::Access(update)) = effect {
                assert!(
                    self.saved.is_none() || self.saved == update.rules,
                    "not saved first"
                );
                self.control.update(update.clone());
            }
        }
    }

    /// Delivers metad's desired state.
    fn sync(&mut self) -> Vec<Effect> {
        let desired = |access: &SliceAccess| DesiredSlice {
            volume: VOLUME,
            access: access.clone(),
            ..slice(SLICE.0, false)
        };
        let slices: Vec<_> = self.access.iter().map(desired).collect();
        let secrets = [(STANDARD.to_owned(), SECRET)].into_iter().collect();
        let (index, mut effects) = (((self.lineage - 1) << 48) + 1, Vec::new());
        let lists = (slices.as_slice(), self.hosts.as_slice());
        self.tracker
            .on_desired(index, self.policy.clone(), lists, secrets, &mut effects);
        self.control.set_hosts(self.hosts.clone());
        self.carry_out(&effects);
        effects
    }

    fn change_access(&mut self, change: impl FnOnce(&mut SliceAccess)) {
        change(self.access.as_mut().unwrap());
        self.sync();
    }

    fn refusal(&self, host_nqn: &str, peer: Option<Peer>) -> Option<Refusal> {
        self.control.admit(host_nqn, peer).err()
    }

    /// Replaces the only association.
    fn connect(&mut self, host_nqn: &str, proof: Proof) {
        self.control.on_association_ended(1);
        self.control.on_association(1, host_nqn, proof);
    }

    /// Connects the first client, and shows a ticket of its own.
    fn connect_with(&mut self, kind: TicketKind) -> Result<(), Refusal> {
        self.connect(&client_nqn(1), Proof::Certificate(peer(Role::Client, 1)));
        self.show(&ticket(kind, VOLUME, peer(Role::Client, 1)))
    }

    fn show(&mut self, ticket: &[u8]) -> Result<(), Refusal> {
        self.control
            .show_ticket(Moment::default(), 1, SLICE, ticket)
    }

    fn check(&self, operation: Operation) -> Result<(), Refusal> {
        self.control.check(1, SLICE, operation)
    }

    /// Returns the letters of the operations that the association may perform.
    fn allowed(&self, nsid: Nsid) -> String {
        let all = OPERATIONS.into_iter();
        let allowed = all.filter(|(_, operation)| self.control.check(1, nsid, *operation).is_ok());
        allowed.map(|(letter, _)| letter).collect()
    }
}

#[test]
fn a_certificate_admits_only_the_nqns_of_its_name() {
    use Refusal::{UnknownHost, WrongName};
    for mode in [SecurityMode::Optional, SecurityMode::Required] {
        let fixture = Fixture::new(mode);
        for (role, uuid, nqn, expected) in [
            (Role::Client, 1, client_nqn(1), None),
            (Role::Client, 1, client_nqn(2), Some(WrongName)),
            (Role::Client, 3, server_nqn(3), Some(WrongName)),
            (Role::Client, 1, reader_nqn(), Some(WrongName)),
            (Role::Client, 1, STANDARD.into(), Some(WrongName)),
            (Role::Client, 8, client_nqn(8), Some(UnknownHost)),
            (Role::Storage, 3, server_nqn(3), None),
            (Role::Storage, 4, server_nqn(3), Some(WrongName)),
            (Role::Storage, 1, client_nqn(1), Some(WrongName)),
            (Role::Admin, 0, reader_nqn(), None),
            (Role::Admin, 0, client_nqn(2), None),
            (Role::Admin, 0, server_nqn(3), Some(WrongName)),
            (Role::Backup, 5, reader_nqn(), None),
            (Role::Backup, 1, client_nqn(1), Some(WrongName)),
            (Role::Csi, 5, reader_nqn(), None),
            (Role::Csi, 1, client_nqn(1), Some(WrongName)),
            (Role::Viewer, 5, reader_nqn(), Some(Refusal::Role)),
            (Role::Metad, 0, reader_nqn(), Some(Refusal::Role)),
        ] {
            let refusal = fixture.refusal(&nqn, Some(peer(role, uuid)));
            assert_eq!(refusal, expected, "{mode:?}: {role} {uuid} as {nqn}");
        }
    }
}

#[test]
fn plaintext_is_served_until_security_is_required() {
    for mode in [SecurityMode::Off, SecurityMode::Optional] {
        let mut fixture = Fixture::new(mode);
        for (nqn, allowed) in [
            (client_nqn(1), "surdhwocp"),
            (STANDARD.into(), "surdhwocp"),
            (server_nqn(3), "surdhwocpR"),
            (reader_nqn(), "surdhwocpG"),
        ] {
            assert!(fixture.control.admit(&nqn, None) == Ok(Admitted::Now));
            fixture.connect(&nqn, Proof::None);
            assert_eq!(fixture.show(b"anything"), Ok(()));
            assert_eq!(fixture.allowed(SLICE), allowed, "{mode:?}: {nqn}");
        }
        assert_eq!(
            fixture.refusal("nqn.other", None),
            Some(Refusal::UnknownHost)
        );

        fixture.policy.mode = SecurityMode::Required;
        fixture.sync();
        assert_eq!(fixture.allowed(OTHER_SLICE), "");
        assert_eq!(
            fixture.refusal(&client_nqn(1), None),
            Some(Refusal::Plaintext)
        );
        assert!(fixture.control.admit(STANDARD, None) == Ok(Admitted::WithSecret(&[SECRET])));
        fixture.connect(STANDARD, Proof::Secret);
        assert_eq!(fixture.allowed(OTHER_SLICE), "rhw");
        assert_eq!(fixture.allowed(SLICE), "");
    }
}

#[test]
fn each_role_and_ticket_allows_only_its_operations() {
    for (role, uuid, kind, is_csi, allowed, on_other_volume) in [
        (Role::Admin, 0, None, false, "surdhwocpRG", "surdhwocpRG"),
        (Role::Backup, 5, None, false, "surdh", "surdh"),
        (Role::Backup, 5, Some(HOLD), false, "surdh", "surdh"),
        (Role::Csi, 5, None, true, "surdh", ""),
        (Role::Csi, 5, None, false, "", ""),
        (Role::Viewer, 5, Some(HOLD), true, "", ""),
        (Role::Metad, 0, None, true, "", ""),
        (Role::Client, 3, None, true, "c", "c"),
        (Role::Client, 3, Some(HOLD), false, "surdhwocp", "c"),
        (Role::Client, 3, Some(read_ticket(7)), false, "srdc", "c"),
        (Role::Storage, 3, None, false, "cR", "c"),
        (Role::Storage, 4, None, false, "c", "c"),
        (Role::Storage, 4, Some(HOLD), false, "surdhwocp", "c"),
    ] {
        let mut fixture = Fixture::new(SecurityMode::Required);
        fixture.change_access(|access| access.csi = is_csi);
        fixture.connect(&reader_nqn(), Proof::Certificate(peer(role, uuid)));
        if let Some(kind) = kind {
            fixture
                .show(&ticket(kind, VOLUME, peer(role, uuid)))
                .unwrap();
        }
        assert_eq!(fixture.allowed(SLICE), allowed, "{role} {uuid} {kind:?}");
        assert_eq!(
            fixture.allowed(OTHER_SLICE),
            on_other_volume,
            "{role} {uuid} {kind:?}"
        );
    }
}

#[test]
fn a_wrong_ticket_grants_nothing() {
    use Refusal::{ExpiredTicket, ForeignTicket, InvalidTicket};
    let own = peer(Role::Client, 1);
    let mut altered = ticket(HOLD, VOLUME, own);
    altered[15] += 1;
    let claims = TicketClaims {
        kind: HOLD,
        volume: VOLUME.0,
        bearer: own.name,
    };
    for (wrong, expected) in [
        (Vec::new(), InvalidTicket),
        (altered, InvalidTicket),
        (ring(2).ticket(claims).into_bytes(), InvalidTicket),
        (ticket(HOLD, VOLUME, peer(Role::Client, 2)), ForeignTicket),
        (ticket(HOLD, VOLUME, peer(Role::Storage, 1)), ForeignTicket),
        (ticket(HOLD, OTHER_VOLUME, own), ForeignTicket),
        (
            ticket(TicketKind::Hold { epoch: 4 }, VOLUME, own),
            ExpiredTicket,
        ),
        (ticket(read_ticket(6), VOLUME, own), ExpiredTicket),
    ] {
        let mut fixture = Fixture::new(SecurityMode::Required);
        fixture.connect(&client_nqn(1), Proof::Certificate(own));
        assert_eq!(fixture.show(&wrong), Err(expected));
        assert_eq!(fixture.allowed(SLICE), "c");
        fixture.connect_with(HOLD).unwrap();
        assert_eq!(fixture.show(&wrong), Err(expected));
        assert_eq!(fixture.check(OPEN), Ok(()), "the valid ticket remains");
    }
}

#[test]
fn a_hold_ticket_opens_only_its_epoch_and_ends_when_the_floor_rises() {
    let mut fixture = Fixture::new(SecurityMode::Required);
    fixture.connect_with(HOLD).unwrap();
    let open =
        |fixture: &Fixture| [4, 5, 6].map(|e| fixture.check(Operation::Open(Epoch(e))).err());
    let (fenced, no_ticket) = (Some(Refusal::Fenced), Some(Refusal::NoTicket));
    assert_eq!(open(&fixture), [fenced, None, no_ticket]);

    fixture.change_access(|access| access.lowest_epoch = Epoch(6));
    assert_eq!(open(&fixture), [fenced, fenced, no_ticket]);
    assert_eq!(fixture.check(Operation::Write).err(), fenced);
    assert_eq!(fixture.allowed(SLICE), "c");

    // The ticket of a new attachment can arrive before the desired state that announces it.
    let next = ticket(TicketKind::Hold { epoch: 7 }, VOLUME, peer(Role::Client, 1));
    fixture.show(&next).unwrap();
    assert_eq!(fixture.check(Operation::Open(Epoch(7))), Ok(()));
}

#[test]
fn the_end_of_a_view_ends_only_its_own_ticket() {
    let mut fixture = Fixture::new(SecurityMode::Required);
    fixture.connect_with(read_ticket(7)).unwrap();
    let other = TicketKind::Read {
        number: 8,
        generation: 4,
    };
    fixture
        .show(&ticket(other, VOLUME, peer(Role::Client, 1)))
        .unwrap();
    let read_other = Operation::ReadBlocks(Generation(4));
    assert_eq!(fixture.check(read_other), Ok(()));
    fixture.change_access(|access| (access.lowest_read, access.open_reads) = (9, [7].into()));
    assert_eq!(fixture.check(read_other), Err(Refusal::NoTicket));
    assert_eq!(fixture.check(READ_SNAPSHOT), Ok(()));
    fixture.change_access(|access| access.open_reads.clear());
    assert_eq!(fixture.allowed(SLICE), "c");
}

#[test]
fn a_revocation_covers_the_certificates_up_to_its_serial_number() {
    let mut fixture = Fixture::new(SecurityMode::Optional);
    fixture.policy.revoked = vec![revoked(1, 10), revoked(2, 9)];
    fixture.sync();
    let refusal = |uuid| fixture.refusal(&client_nqn(uuid), Some(peer(Role::Client, uuid)));
    assert_eq!([refusal(1), refusal(2)], [Some(Refusal::Revoked), None]);
}

#[test]
fn revocations_outlast_a_key_rotation_until_the_server_drops_the_old_key() {
    let mut fixture = Fixture::new(SecurityMode::Required);
    fixture.policy.revoked = vec![revoked(5, 10)];
    fixture.sync();
    fixture.policy.revoked.clear();
    let both = ring(1).with_key(ClusterKey::from_secret([2; 32])).unwrap();
    for (keys, expected) in [(both, Some(Refusal::Revoked)), (ring(2), None)] {
        fixture
            .tracker
            .on_identity(keys.ticket_verifier(), &mut Vec::new());
        fixture.sync();
        assert_eq!(
            fixture.refusal(&reader_nqn(), Some(peer(Role::Admin, 5))),
            expected
        );
    }
}

#[test]
fn a_standard_host_keeps_its_secrets_until_they_are_replaced_or_it_is_removed() {
    let fixture = Fixture::new(SecurityMode::Required);
    let new = HostSecret {
        host: [9; 32],
        ..SECRET
    };
    for (hosts, sent, expected) in [
        (&fixture.hosts[..], None, Some(SECRET)),
        (&fixture.hosts[..], Some(new), Some(new)),
        (&[], None, None),
    ] {
        let sent = sent
            .iter()
            .map(|secret| (STANDARD.to_owned(), *secret))
            .collect();
        let saved = fixture.saved.as_ref().unwrap();
        let rules = saved.followed_by(2, fixture.policy.clone(), (&[], hosts), sent);
        assert!(rules.host_secrets.of(STANDARD) == expected.as_slice());
    }
}

#[test]
fn a_restart_without_metad_keeps_the_rules_or_refuses_every_host() {
    let mut fixture = Fixture::new(SecurityMode::Required);
    fixture.policy.revoked = vec![revoked(2, 10)];
    fixture.sync();
    let refusals = |fixture: &Fixture| {
        [Some(peer(Role::Client, 1)), None].map(|peer| fixture.refusal(&client_nqn(1), peer))
    };
    fixture.restart(true);
    assert_eq!(refusals(&fixture), [None, Some(Refusal::Plaintext)]);
    let second = fixture.refusal(&client_nqn(2), Some(peer(Role::Client, 2)));
    assert_eq!(second, Some(Refusal::Revoked));
    assert_eq!(fixture.connect_with(HOLD), Ok(()));
    let expired = fixture.connect_with(TicketKind::Hold { epoch: 4 });
    assert_eq!(expired, Err(Refusal::ExpiredTicket));

    fixture.restart(false);
    assert_eq!(
        fixture.refusal(&client_nqn(1), None),
        Some(Refusal::Plaintext)
    );

    fixture.saved = None;
    fixture.restart(true);
    assert_eq!(refusals(&fixture), [Some(Refusal::NoRules); 2]);
    fixture.sync();
    assert_eq!(refusals(&fixture), [None, Some(Refusal::Plaintext)]);
}

#[test]
fn a_restored_metad_neither_revives_old_tickets_nor_ends_current_ones() {
    let lowest_epoch = Epoch::new(1, 5).unwrap();
    let hold = |epoch| TicketKind::Hold { epoch };
    for access in [Some(SliceAccess::default()), None] {
        let mut fixture = Fixture::new(SecurityMode::Required);
        fixture.policy.revoked = vec![revoked(2, 10)];
        fixture.change_access(|access| access.lowest_epoch = lowest_epoch);
        fixture.connect_with(hold(lowest_epoch.0)).unwrap();

        (fixture.lineage, fixture.access) = (2, access);
        (fixture.policy.revoked, fixture.policy.incomplete) = (Vec::new(), true);
        fixture.hosts.clear();
        fixture.sync();
        assert_eq!(fixture.sync(), []);
        assert_eq!(fixture.check(Operation::Write), Ok(()));
        let refusal = |uuid| fixture.refusal(&client_nqn(uuid), Some(peer(Role::Client, uuid)));
        assert_eq!([refusal(1), refusal(2)], [None, Some(Refusal::Revoked)]);
        assert_eq!(fixture.refusal(STANDARD, None), Some(Refusal::UnknownHost));
        for kind in [hold(lowest_epoch.0 - 1), read_ticket(6)] {
            assert_eq!(fixture.connect_with(kind), Err(Refusal::ExpiredTicket));
        }
        assert_eq!(
            fixture.connect_with(hold(Epoch::new(2, 1).unwrap().0)),
            Ok(())
        );

        // A host that registers again and is then removed is not admitted any more.
        for hosts in [vec![client_nqn(1)], Vec::new()] {
            fixture.hosts = hosts;
            fixture.sync();
        }
        let removed = fixture.refusal(&client_nqn(1), Some(peer(Role::Client, 1)));
        assert_eq!(removed, Some(Refusal::UnknownHost));
    }
}

#[test]
fn nothing_is_saved_or_sent_while_security_is_off() {
    let mut effects = Vec::new();
    AccessTracker::begin(None, None, &mut effects);
    let mut fixture = Fixture::new(SecurityMode::Off);
    fixture.hosts.pop();
    assert_eq!((effects, fixture.sync()), (vec![], vec![]));
    assert!(fixture.control.is_off() && fixture.saved.is_none());
}

#[test]
fn signature_checks_are_limited_for_each_identity() {
    let (mut budget, start) = (SignatureBudget::default(), Moment::default());
    let [one, other] = [1, 2].map(|uuid| peer(Role::Client, uuid).name);
    assert!((0..BURST).all(|_| budget.take(start, one)));
    assert!(budget.take(start, other) && !budget.take(start, one));
    let later = start.plus_ms(INTERVAL_MS);
    assert!(budget.take(later, one) && !budget.take(later, one));

    let mut fixture = Fixture::new(SecurityMode::Required);
    fixture.connect_with(HOLD).unwrap();
    assert!((1..BURST).all(|_| fixture.show(&[]) == Err(Refusal::InvalidTicket)));
    assert_eq!(fixture.connect_with(HOLD), Err(Refusal::TooManyTickets));
}
