//! Tests the security mode, joins, revocations and key rotation in the state machine.

use crate::fixtures::{TestCluster, host};
use crate::*;
use shardmap::level::Level;
use uuid::Uuid;

const OLD: KeyId = KeyId(1);
const NEW: KeyId = KeyId(2);
const HOST: Uuid = Uuid::from_u128(2001);
const OTHER_HOST: Uuid = Uuid::from_u128(2002);
const ALICE: Uuid = Uuid::from_u128(9);

fn accept(it: &mut TestCluster, change: SecurityChange) {
    assert_eq!(it.run(Command::Security(change)), Reply::Done);
}

fn refuse(it: &mut TestCluster, change: SecurityChange) -> RefusalCode {
    it.refused(Command::Security(change))
}

/// Returns a cluster with two hosts in which security has begun.
fn begun() -> TestCluster {
    let mut it = TestCluster::with_servers(0);
    accept(&mut it, SecurityChange::Begin { key: OLD });
    it
}

fn claim(uuid: Uuid, key: u8) -> SecurityChange {
    let public_key = vec![key; 32];
    SecurityChange::Claim { uuid, public_key }
}

fn join(role: Role, name: &str, key: u8, named_token_unix_ms: Option<u64>) -> SecurityChange {
    SecurityChange::Join(NewIdentity {
        uuid: ALICE,
        role,
        name: name.into(),
        public_key: vec![key; 32],
        named_token_unix_ms,
    })
}

fn observe(uuid: Uuid, role: Role, serial: u64, key: KeyId) -> SecurityChange {
    SecurityChange::Observe(Certificate {
        uuid,
        role,
        serial,
        key,
    })
}

#[test]
fn security_needs_level_13_and_a_key() {
    let begin = Command::Security(SecurityChange::Begin { key: OLD });
    assert_eq!(begin.required_level(), Level(13));
    let mut it = TestCluster::with_servers(0);
    let require = SecurityChange::Require { force: true };
    assert_eq!(refuse(&mut it, require), RefusalCode::NotReady);
    it.run(Command::RemoveHost { host: HostId(1) });
    assert_eq!(it.state.security(), &Security::default());
}

#[test]
fn each_daemon_claims_one_certificate_before_tls_is_required() {
    let mut it = begun();
    accept(&mut it, claim(HOST, 1));
    accept(&mut it, claim(HOST, 1));
    assert_eq!(refuse(&mut it, claim(HOST, 2)), RefusalCode::Forbidden);
    assert_eq!(refuse(&mut it, claim(ALICE, 1)), RefusalCode::NotFound);
    let other_key = SecurityChange::Begin { key: NEW };
    assert_eq!(refuse(&mut it, other_key), RefusalCode::StillUsed);
    let require = |force| SecurityChange::Require { force };
    assert_eq!(refuse(&mut it, require(false)), RefusalCode::StillUsed);
    accept(&mut it, require(true));
    let late = claim(OTHER_HOST, 3);
    assert_eq!(refuse(&mut it, late.clone()), RefusalCode::Forbidden);
    accept(&mut it, SecurityChange::Relax);
    accept(&mut it, late);
    accept(&mut it, require(false));
}

#[test]
fn only_a_new_token_for_a_name_replaces_its_identity() {
    let mut it = begun();
    accept(&mut it, claim(HOST, 1));
    for token in [None, Some(1)] {
        let taken = refuse(&mut it, join(Role::Client, "h1", 2, token));
        assert_eq!(taken, RefusalCode::NameTaken);
    }
    accept(&mut it, join(Role::Client, "h1", 2, Some(2)));
    accept(&mut it, join(Role::Client, "h1", 2, Some(2)));
    let security = it.state.security();
    assert!(security.is_revoked(HOST, 1) && !security.is_revoked(HOST, 2));
    assert_eq!(security.identities.keys().collect::<Vec<_>>(), [&HOST]);
    let reused = join(Role::Client, "h1", 3, Some(2));
    assert_eq!(refuse(&mut it, reused), RefusalCode::NameTaken);
}

#[test]
fn a_repeated_join_does_not_undo_a_revocation() {
    let mut it = begun();
    let alice = join(Role::Admin, "alice", 1, Some(1));
    accept(&mut it, alice.clone());
    it.woken = Woken::default();
    accept(&mut it, SecurityChange::Revoke { uuid: ALICE });
    assert!(it.woken.security);
    assert_eq!(refuse(&mut it, alice), RefusalCode::NameTaken);
    let root = SecurityChange::Revoke { uuid: Uuid::nil() };
    assert_eq!(refuse(&mut it, root), RefusalCode::Invalid);
}

#[test]
fn a_revocation_cancels_earlier_tokens_although_the_clock_is_behind() {
    let mut it = begun();
    accept(&mut it, join(Role::Admin, "alice", 1, Some(5_000)));
    let made = it.state.security().last_serial(ALICE) + 1;
    accept(&mut it, SecurityChange::Revoke { uuid: ALICE });
    let early = join(Role::Admin, "alice", 2, Some(made));
    assert_eq!(refuse(&mut it, early), RefusalCode::NameTaken);
}

#[test]
fn a_name_belongs_to_the_machine_that_joined_under_it() {
    let mut it = begun();
    accept(&mut it, join(Role::Client, "h3", 1, None));
    assert_eq!(it.refused(host(3)), RefusalCode::NameTaken);
    accept(&mut it, SecurityChange::Revoke { uuid: ALICE });
    assert_eq!(it.run(host(3)), Reply::Host(HostId(3)));
}

#[test]
fn removing_a_host_revokes_its_certificate() {
    let mut it = begun();
    accept(&mut it, claim(HOST, 1));
    it.run(Command::RemoveHost { host: HostId(1) });
    assert!(it.state.security().is_revoked(HOST, 1));
    it.run(host(1));
    assert_eq!(refuse(&mut it, claim(HOST, 1)), RefusalCode::Forbidden);
}

#[test]
fn a_token_for_a_name_stays_spent_after_the_host_is_removed_or_renamed() {
    let mut it = begun();
    accept(&mut it, join(Role::Client, "h1", 1, Some(5)));
    it.run(Command::RemoveHost { host: HostId(1) });
    let spent = it.state.tokens_spent_until(Role::Client, "h1");
    for made in [5, spent] {
        let reused = join(Role::Client, "h1", 2, Some(made));
        assert_eq!(refuse(&mut it, reused), RefusalCode::NameTaken);
    }
    let newer = |key| join(Role::Client, "h1", key, Some(spent + 1));
    accept(&mut it, newer(2));
    it.run(Command::RegisterHost(NewHost {
        uuid: ALICE,
        name: "renamed".into(),
        host_nqn: format!("{CLIENTD_NQN_PREFIX}{ALICE}"),
    }));
    assert_eq!(refuse(&mut it, newer(3)), RefusalCode::NameTaken);
}

#[test]
fn a_certificate_that_a_restore_has_forgotten_is_recorded_again() {
    let mut it = begun();
    accept(&mut it, observe(HOST, Role::Client, 5, OLD));
    assert_eq!(it.state.security().identities[&HOST].name, "h1");
    accept(&mut it, observe(HOST, Role::Client, 8, OLD));
    accept(&mut it, observe(HOST, Role::Client, 5, OLD));
    let security = it.state.security();
    assert!(security.is_revoked(HOST, 5) && !security.is_revoked(HOST, 8));
    assert_eq!(security.identities[&HOST].serial, 8);
}

#[test]
fn a_rotation_ends_when_every_identity_uses_the_new_key() {
    let mut it = begun();
    accept(&mut it, claim(HOST, 1));
    accept(&mut it, join(Role::Admin, "alice", 1, None));
    accept(&mut it, SecurityChange::Revoke { uuid: ALICE });
    accept(&mut it, SecurityChange::AddKey { key: NEW });
    let third = SecurityChange::AddKey { key: KeyId(3) };
    assert_eq!(refuse(&mut it, third), RefusalCode::NotReady);
    let finish = SecurityChange::FinishRekey { force: false };
    assert_eq!(refuse(&mut it, finish.clone()), RefusalCode::StillUsed);
    accept(&mut it, observe(HOST, Role::Client, 1, NEW));
    accept(&mut it, SecurityChange::Revoke { uuid: OTHER_HOST });
    accept(&mut it, finish);
    let security = it.state.security();
    assert_eq!(security.keys, [NEW]);
    assert_eq!(security.revoked.keys().collect::<Vec<_>>(), [&OTHER_HOST]);
}

#[test]
fn a_forced_rotation_names_the_locked_out_identities_from_level_14() {
    for (level, ending) in [(13, "are invalid"), (14, "; locked out: viewer alice")] {
        let mut it = TestCluster::at_level(Level(level), 0);
        accept(&mut it, SecurityChange::Begin { key: OLD });
        accept(&mut it, join(Role::Viewer, "alice", 1, None));
        accept(&mut it, SecurityChange::AddKey { key: NEW });
        accept(&mut it, SecurityChange::FinishRekey { force: true });
        let text = &it.state.events.back().unwrap().text;
        assert!(text.ends_with(ending), "{text}");
    }
}

#[test]
fn the_operator_confirms_that_standard_hosts_have_their_new_secrets() {
    let mut it = begun();
    accept(&mut it, claim(HOST, 1));
    accept(&mut it, SecurityChange::Revoke { uuid: OTHER_HOST });
    accept(&mut it, SecurityChange::Require { force: false });
    it.run(Command::AddHost(NewHost {
        uuid: Uuid::from_u128(7),
        name: "web1".into(),
        host_nqn: "nqn.2014-08.example:web1".into(),
    }));
    accept(&mut it, SecurityChange::AddKey { key: NEW });
    let refusal = |it: &mut TestCluster| {
        let finish = SecurityChange::FinishRekey { force: false };
        format!("{:?}", it.run(Command::Security(finish)))
    };
    // The advice to use --force must not appear while that would lock out a daemon.
    assert!(refusal(&mut it).contains("still use key"));
    accept(&mut it, observe(HOST, Role::Client, 1, NEW));
    assert!(refusal(&mut it).contains("web1"));
    assert_eq!(it.state.security().keys, [OLD, NEW]);
    accept(&mut it, SecurityChange::FinishRekey { force: true });
    assert_eq!(it.state.security().keys, [NEW]);
}
