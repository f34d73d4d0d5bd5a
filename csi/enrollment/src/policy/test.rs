use super::*;
use serde_json::json;
use trust::{ClusterKey, KeyRing, Name, PrivateKey};
use uuid::Uuid;

const STORAGED: &str = "system:serviceaccount:ublkstor:storaged";
const CLIENTD: &str = "system:serviceaccount:ublkstor:clientd";

fn request(name: &str, user: &str, node: &str) -> SigningRequest {
    let mut request = SigningRequest::for_key(&PrivateKey::generate()).unwrap();
    request.0["metadata"] = json!({ "name": name, "creationTimestamp": name });
    request.0["spec"]["username"] = user.into();
    request.0["spec"]["extra"] = json!({
        "authentication.kubernetes.io/node-name": [node],
        "authentication.kubernetes.io/node-uid": ["1234"],
    });
    request
}

#[test]
fn a_key_is_created_only_for_a_new_cluster() {
    let new = KeyState {
        secret_is_writable: true,
        ..KeyState::default()
    };
    assert_eq!(key_source(new), KeySource::New);
    assert_eq!(
        key_source(KeyState {
            secret_has_key: true,
            ..new
        }),
        KeySource::Secret
    );
    for state in [
        KeyState {
            secret_is_writable: false,
            ..new
        },
        KeyState {
            member_has_data: true,
            ..new
        },
        KeyState {
            is_any_member_running: true,
            ..new
        },
    ] {
        assert_eq!(key_source(state), KeySource::Operator, "{state:?}");
    }
}

#[test]
fn the_service_account_selects_the_role_and_the_node_selects_the_name() {
    let identity = |user, node| {
        applicant(&request("a", user, node), "ublkstor")
            .map(|a| (a.role, a.name))
            .ok()
    };
    let long = "n".repeat(64);
    assert_eq!(
        identity(STORAGED, "node1"),
        Some((Role::Storage, "node1".into()))
    );
    assert_eq!(
        identity(CLIENTD, "node2"),
        Some((Role::Client, "node2".into()))
    );
    assert_eq!(
        identity(CLIENTD, &long),
        Some((Role::Client, "node-1234".into()))
    );
    assert_eq!(identity(CLIENTD, ""), None);
    for user in [
        "system:serviceaccount:other:clientd",
        "system:serviceaccount:ublkstor:metad",
        "system:node:node1",
    ] {
        assert_eq!(identity(user, "node1"), None, "{user}");
    }
}

#[test]
fn only_the_newest_request_of_a_daemon_is_granted() {
    let mut answered = request("5", STORAGED, "node1");
    answered.0["status"]["certificate"] = "YQ==".into();
    let all = vec![
        request("1", CLIENTD, "node1"),
        request("2", CLIENTD, "node2"),
        request("3", CLIENTD, "node1"),
        request("4", STORAGED, "node1"),
        answered,
    ];
    let open = open_requests(all, "ublkstor");
    let open: Vec<_> = open
        .iter()
        .map(|(request, verdict)| (request.name(), verdict.is_ok()))
        .collect();
    assert_eq!(open, [("4", false), ("3", true), ("2", true), ("1", false)]);
}

#[test]
fn a_name_is_taken_over_only_while_it_is_offline_and_not_revoked() {
    let unused = NameState::default();
    let with = |liveness| NameState {
        liveness: Some(liveness),
        ..unused
    };
    assert_eq!(obstacle(unused, false, false), None);
    assert_eq!(obstacle(with(Liveness::Offline), true, false), None);
    let revoked = NameState {
        is_revoked: true,
        ..unused
    };
    for (state, may_replace) in [(with(Liveness::Offline), false), (revoked, true)] {
        assert!(
            obstacle(state, may_replace, false)
                .unwrap()
                .contains("approve")
        );
        assert_eq!(obstacle(state, may_replace, true), None);
    }
    let standard = NameState {
        is_standard_host: true,
        ..unused
    };
    for state in [
        with(Liveness::Online),
        with(Liveness::Suspect),
        with(Liveness::Unknown),
        standard,
    ] {
        assert!(obstacle(state, true, true).is_some(), "{state:?}");
    }
}

#[test]
fn a_shared_identity_is_renewed_only_while_it_is_valid() {
    let ring = KeyRing::new(ClusterKey::generate());
    let (key, uuid) = (KeyId(ring.newest().0), Uuid::from_u128(1));
    let stored = ring.identity(Name {
        role: trust::Role::Csi,
        uuid,
    });
    let other = KeyId(!key.0);
    let record = IdentityView {
        uuid,
        role: Role::Csi,
        name: "kubernetes".into(),
        serial: 0,
        key,
        revoked: false,
    };
    let decide = |keys: &[KeyId], record: &IdentityView| {
        maintenance(&stored, keys, std::slice::from_ref(record))
    };
    assert_eq!(decide(&[key], &record), Maintenance::Keep);
    assert_eq!(maintenance(&stored, &[key], &[]), Maintenance::Keep);
    assert_eq!(decide(&[key, other], &record), Maintenance::Renew);
    assert_eq!(decide(&[other], &record), Maintenance::Replace);
    for outdated in [
        IdentityView {
            revoked: true,
            ..record.clone()
        },
        IdentityView {
            serial: 1,
            ..record
        },
    ] {
        assert_eq!(decide(&[key, other], &outdated), Maintenance::Replace);
    }
}
