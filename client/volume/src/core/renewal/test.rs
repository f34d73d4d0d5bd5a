//! Tests of the decisions to renew associations.

use super::*;

const NOW: Moment = Moment(1);
const PLAINTEXT: Protection = Protection {
    offer: None,
    peer: None,
};

fn with_policy(encrypt: bool) -> Renewal {
    let mut renewal = Renewal::default();
    renewal.set_policy(PathPolicy {
        encrypt,
        ..PathPolicy::default()
    });
    renewal
}

/// Returns the protection of an association that is started now.
fn authenticated(renewal: &Renewal, encrypted: bool) -> Protection {
    let peer = ProvedServer {
        uuid: [7; 16],
        serial: 5,
        encrypted,
    };
    Protection {
        offer: renewal.offer(),
        peer: Some(peer),
    }
}

fn connected(server: usize, protection: Protection) -> Connected {
    Connected {
        server,
        protection,
        has_tickets: true,
        has_refused_ticket: false,
        is_reopening: false,
    }
}

#[test]
fn nothing_happens_without_a_policy_or_when_all_associations_match() {
    let plaintext = [connected(0, PLAINTEXT)];
    assert_eq!(Renewal::default().advance(NOW, &plaintext), []);
    for encrypt in [false, true] {
        let mut renewal = with_policy(encrypt);
        let current = [connected(0, authenticated(&renewal, encrypt))];
        assert_eq!(renewal.advance(NOW, &current), []);
    }
}

#[test]
fn the_next_server_waits_until_the_slices_of_the_previous_one_are_open() {
    let mut renewal = with_policy(false);
    let mut all = [connected(0, PLAINTEXT), connected(1, PLAINTEXT)];
    assert_eq!(renewal.advance(NOW, &all), [Action::Connect(0)]);
    assert_eq!(renewal.advance(NOW, &all), []);
    let new = authenticated(&renewal, false);
    assert!(renewal.on_replacement(NOW, PLAINTEXT, Some(new)));
    let wait = [Action::WakeAt(NOW.plus_ms(REOPEN_POLL_MS))];
    assert_eq!(renewal.advance(NOW, &all[1..]), wait);
    (all[0].protection, all[0].is_reopening) = (new, true);
    assert_eq!(renewal.advance(NOW, &all), wait);
    all[0].is_reopening = false;
    assert_eq!(renewal.advance(NOW, &all), [Action::Connect(1)]);
}

#[test]
fn a_slice_that_does_not_reopen_delays_the_next_server_only_until_the_timeout() {
    let mut renewal = with_policy(false);
    let all = [connected(0, PLAINTEXT), connected(1, PLAINTEXT)];
    renewal.advance(NOW, &all);
    renewal.on_replacement(NOW, PLAINTEXT, Some(authenticated(&renewal, false)));
    let later = NOW.plus_ms(REOPEN_TIMEOUT_MS);
    assert_eq!(renewal.advance(later, &all[1..]), [Action::Connect(1)]);
}

#[test]
fn a_server_without_a_certificate_keeps_its_association_and_is_retried_with_a_backoff() {
    let mut renewal = with_policy(false);
    let (all, mut now, mut pauses) = ([connected(0, PLAINTEXT)], NOW, Vec::new());
    for _ in 0..7 {
        assert_eq!(renewal.advance(now, &all), [Action::Connect(0)]);
        assert!(!renewal.on_replacement(now, PLAINTEXT, Some(PLAINTEXT)));
        let [Action::WakeAt(due)] = renewal.advance(now, &all)[..] else {
            panic!("no backoff");
        };
        pauses.push((due.0 - now.0) / 1_000_000);
        now = due;
    }
    assert_eq!(pauses, [250, 500, 1000, 2000, 4000, 8000, 8000]);
    renewal.advance(now, &all);
    renewal.on_replacement(now, PLAINTEXT, None);
    let both = [all[0], connected(1, PLAINTEXT)];
    assert_eq!(renewal.advance(now, &both), [Action::Connect(1)]);
}

#[test]
fn a_plaintext_association_stays_until_its_volumes_have_tickets() {
    let mut server = connected(0, PLAINTEXT);
    server.has_tickets = false;
    assert_eq!(with_policy(true).advance(NOW, &[server]), []);
}

#[test]
fn a_clear_association_within_one_machine_is_renewed_only_once() {
    let old = authenticated(&with_policy(false), false);
    let mut renewal = with_policy(true);
    let actions = renewal.advance(NOW, &[connected(0, old)]);
    assert_eq!(actions, [Action::Connect(0)]);
    let new = authenticated(&renewal, false);
    assert!(renewal.on_replacement(NOW, old, Some(new)));
    assert_eq!(renewal.advance(NOW, &[connected(0, new)]), []);
}

#[test]
fn an_encrypted_association_stays_until_the_server_accepts_a_clear_one() {
    let old = authenticated(&with_policy(true), true);
    let mut renewal = with_policy(false);
    let all = [connected(0, old)];
    renewal.advance(NOW, &all);
    assert!(!renewal.on_replacement(NOW, old, Some(authenticated(&renewal, true))));
    let later = NOW.plus_ms(RETRY_MS.0);
    assert_eq!(renewal.advance(later, &all), [Action::Connect(0)]);
    assert!(renewal.on_replacement(later, old, Some(authenticated(&renewal, false))));
}

#[test]
fn a_new_certificate_renews_an_association_but_never_to_plaintext() {
    let mut renewal = with_policy(false);
    let old = authenticated(&renewal, false);
    renewal.set_policy(PathPolicy {
        certificate: 1,
        ..PathPolicy::default()
    });
    let actions = renewal.advance(NOW, &[connected(0, old)]);
    assert_eq!(actions, [Action::Connect(0)]);
    assert!(!renewal.on_replacement(NOW, old, Some(PLAINTEXT)));
}

#[test]
fn forbidden_associations_are_all_closed_at_once() {
    let mut renewal = with_policy(false);
    let proved = authenticated(&renewal, false);
    let all = [connected(0, PLAINTEXT), connected(1, proved)];
    for (serial, closed) in [(4, 1), (5, 2)] {
        renewal.set_policy(PathPolicy {
            required: true,
            revoked: [([7; 16], serial)].into(),
            ..PathPolicy::default()
        });
        let expected: Vec<Action> = (0..closed).map(Action::Close).collect();
        assert_eq!(renewal.advance(NOW, &all), expected);
    }
}
