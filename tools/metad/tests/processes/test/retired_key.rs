//! Tests which keys are valid after `metad --recover` of a data directory from before a rotation.

use control_api::client::{ClientConfig, Credentials, MetadClient};
use control_state::KeyId;
use testcluster::metad_processes::{Cluster, metad, note};
use testcluster::run;
use trust::{ClusterKey, KeyRing, Name, tls};

const KEEP: &[&str] = &["--keep-previous-key"];

/// Returns a stopped cluster of one member that has run with this key.
fn stopped_cluster(ring: &KeyRing) -> Cluster {
    let mut cluster = Cluster::lay_out(1, "");
    cluster.write_key(0, ring);
    cluster.start(0);
    let root = cluster.client_as(&ring.identity(Name::ROOT));
    run(note(&root, "the first key works"));
    cluster.stop(0);
    cluster
}

/// Runs the recovery, checks its exit code, and returns all its output.
fn recover(cluster: &Cluster, options: &[&str], code: i32) -> String {
    let mut command = metad();
    command.arg("--config").arg(cluster.config(0));
    command.args(["--recover", "lab"]).args(options);
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn a_directory_from_before_a_rotation_is_recovered_under_the_new_key() {
    let old = KeyRing::new(ClusterKey::generate());
    let both = old.with_key(ClusterKey::generate()).unwrap();
    for saved in [both.newest_only(), both] {
        let mut cluster = stopped_cluster(&old);
        cluster.write_key(0, &saved);
        let printed = recover(&cluster, &[], 0);
        let notice = format!("key {} was dropped", old.newest());
        assert_eq!(
            printed.contains(&notice),
            saved.ids().len() == 2,
            "{printed}"
        );
        cluster.start(0);
        let root = cluster.client_as(&saved.identity(Name::ROOT));
        assert_eq!(
            run(root.security()).unwrap().keys,
            [KeyId(saved.newest().0)]
        );
        let retired = MetadClient::new(ClientConfig {
            credentials: Some(Credentials::new(tls::client_config(
                &old.identity(Name::ROOT),
            ))),
            fail_when_denied: true,
            ..ClientConfig::new(cluster.addresses.clone(), "test")
        });
        assert!(run(retired.security()).is_err());
    }
}

#[test]
fn the_operator_can_keep_the_previous_key_of_an_unfinished_rotation() {
    let old = KeyRing::new(ClusterKey::generate());
    let both = old.with_key(ClusterKey::generate()).unwrap();
    let mut cluster = stopped_cluster(&old);
    let refusal = recover(&cluster, KEEP, 1);
    assert!(refusal.contains("does not have the two keys"), "{refusal}");
    cluster.write_key(0, &both);
    // The metadata lacks the rotation in the first recovery, and has it in the second.
    for _ in 0..2 {
        let printed = recover(&cluster, KEEP, 0);
        assert!(printed.contains("stays valid"), "{printed}");
        cluster.start(0);
        let unrenewed = cluster.client_as(&old.identity(Name::ROOT));
        assert_eq!(
            run(unrenewed.security()).unwrap().keys,
            [KeyId(old.newest().0), KeyId(both.newest().0)]
        );
        cluster.stop(0);
    }
}

#[test]
fn a_key_that_the_metadata_has_retired_cannot_be_kept() {
    let old = KeyRing::new(ClusterKey::generate());
    let both = old.with_key(ClusterKey::generate()).unwrap();
    let cluster = stopped_cluster(&both.newest_only());
    cluster.write_key(0, &both);
    let refusal = recover(&cluster, KEEP, 1);
    assert!(refusal.contains("is retired"), "{refusal}");
}
