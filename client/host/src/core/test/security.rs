//! Tests how tickets reach the volumes, and when the host starts to use its certificate.

use super::*;
use control_state::{DataPathPolicy, RevokedCertificate, SecurityMode, WireMode};
use volume::PathPolicy;

fn policy(mode: SecurityMode) -> DataPathPolicy {
    DataPathPolicy {
        mode,
        ..DataPathPolicy::default()
    }
}

fn secure(required: bool, encrypt: bool, certificate: u64) -> Effect {
    Effect::Secure(PathPolicy {
        required,
        encrypt,
        certificate,
        revoked: [].into(),
    })
}

#[test]
fn a_ticket_is_passed_once_and_only_for_the_epoch_of_the_attachment() {
    let mut fixture = Fixture::serving();
    fixture.desired.ticket = vec![1];
    assert_eq!(requests(fixture.send_desired()), [Request::Ticket(vec![1])]);
    assert_eq!(fixture.send_desired(), []);
    fixture.desired.ticket.clear();
    assert_eq!(fixture.send_desired(), []);
    (fixture.desired.epoch, fixture.desired.ticket) = (Some(Epoch(2)), vec![2]);
    let passed = requests(fixture.send_desired());
    assert!(!passed.contains(&Request::Ticket(vec![2])), "{passed:?}");
}

#[test]
fn during_a_migration_the_certificate_is_used_only_after_the_tickets_have_arrived() {
    let mut fixture = Fixture::serving();
    assert_eq!(fixture.step(Event::Certificate(1)), []);
    let optional = Event::Policy(policy(SecurityMode::Optional));
    assert_eq!(fixture.step(optional.clone()), []);
    fixture.desired.ticket = vec![1];
    let ticket = Effect::Request(VOLUME, Request::Ticket(vec![1]));
    assert_eq!(fixture.send_desired(), [ticket, secure(false, false, 1)]);
    assert_eq!(fixture.step(optional), []);
    let renewed = fixture.step(Event::Certificate(2));
    assert_eq!(renewed, [secure(false, false, 2)]);
}

#[test]
fn a_host_without_volumes_stays_in_plaintext_while_security_is_off() {
    let mut fixture = Fixture::new(false);
    assert_eq!(fixture.step(Event::Certificate(1)), []);
    assert_eq!(fixture.step(Event::Policy(policy(SecurityMode::Off))), []);
}

#[test]
fn a_required_policy_does_not_wait_for_tickets() {
    let mut fixture = Fixture::serving();
    let required = DataPathPolicy {
        wire: WireMode::Encrypted,
        ..policy(SecurityMode::Required)
    };
    assert_eq!(fixture.step(Event::Policy(required)), []);
    assert_eq!(fixture.step(Event::Certificate(1)), [secure(true, true, 1)]);
}

#[test]
fn a_restored_metad_does_not_undo_the_revocation_of_a_server() {
    let mut fixture = Fixture::new(false);
    fixture.step(Event::Certificate(1));
    let mut revoking = policy(SecurityMode::Required);
    revoking.revoked.push(RevokedCertificate {
        uuid: Default::default(),
        up_to_serial: 4,
    });
    let [Effect::Secure(applied)] = &fixture.step(Event::Policy(revoking))[..] else {
        panic!("the policy was not applied");
    };
    assert_eq!(applied.revoked, [([0; 16], 4)].into());
    let restored = DataPathPolicy {
        incomplete: true,
        ..policy(SecurityMode::Required)
    };
    assert_eq!(fixture.step(Event::Policy(restored)), []);
}
