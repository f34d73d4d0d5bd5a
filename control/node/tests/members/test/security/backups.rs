//! Tests of restoring a cluster with a key from a metadata backup.

use super::*;
use control_node::{MetadataBackup, Restore, SignatureError};

/// Replaces the only member with one that has this key and is restored from the backup.
pub(super) async fn restore(cluster: &mut Cluster, backup: MetadataBackup, ring: &KeyRing) {
    cluster.stop(0).await;
    let config = cluster.members[0].config.clone();
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    give_key(cluster, 0, ring);
    let restore = Restore::prepare(&config, backup).await.unwrap();
    let lineage = restore.lineage(0).unwrap();
    restore.begin(lineage).await.unwrap();
    cluster.restart(0).await;
    assert!(!cluster.node(0).accepts_plaintext());
}

#[test]
fn a_backup_is_restored_only_with_its_signature_and_its_key() {
    run(async {
        let (mut cluster, ring, root) = begin_secure(1).await;
        let thief = join(&root, Role::Admin, "stolen").await;
        let uuid = thief.name().uuid;
        root.change_security(SecurityChange::Revoke { uuid })
            .await
            .unwrap();
        let bytes = cluster.node(0).metadata_backup().await.unwrap().bytes;
        let later = join(&root, Role::Viewer, "later").await;

        let open = MetadataBackup::open_verified;
        assert!(matches!(open(&bytes, None), Err(SignatureError::NoKey)));
        assert!(matches!(
            open(&bytes, Some(&new_ring())),
            Err(SignatureError::OtherKey(_))
        ));
        assert!(matches!(
            open(&bytes[48..], Some(&ring)),
            Err(SignatureError::Unsigned)
        ));
        // This image has valid checksums, so only the signature shows that it was replaced.
        let other = cluster.node(0).metadata_backup().await.unwrap().bytes;
        let altered = [&bytes[..48], &other[48..]].concat();
        MetadataBackup::open(&altered).unwrap();
        assert!(matches!(
            open(&altered, Some(&ring)),
            Err(SignatureError::Damaged(_))
        ));

        restore(&mut cluster, open(&bytes, Some(&ring)).unwrap(), &ring).await;
        assert_forbidden(client_as(&cluster, &thief).cluster().await, "revoked");
        let view = client_as(&cluster, &later).security().await.unwrap();
        assert!(
            view.identities
                .iter()
                .any(|one| one.uuid == later.name().uuid)
        );
        cluster.stop_all().await;
    });
}

#[test]
fn after_a_restore_with_a_new_key_every_machine_joins_again() {
    run(async {
        let (mut cluster, old, root) = begin_secure(1).await;
        let identity = join(&root, Role::Client, "h1").await;
        let (uuid, h1) = (identity.name().uuid, client_as(&cluster, &identity));
        h1.register_host(new_host(uuid, "h1")).await.unwrap();
        let bytes = cluster.node(0).metadata_backup().await.unwrap().bytes;
        let backup = MetadataBackup::open(&bytes).unwrap();
        assert!(matches!(
            backup.clone().with_new_key(&old),
            Err(SignatureError::KeyIsNotNew)
        ));

        let ring = new_ring();
        restore(&mut cluster, backup.with_new_key(&ring).unwrap(), &ring).await;
        assert_forbidden(h1.cluster().await, "no cluster key in common");
        let root = client_as(&cluster, &ring.identity(Name::ROOT));
        assert_eq!(root.security().await.unwrap().without_certificate.len(), 1);
        assert_eq!(join(&root, Role::Client, "h1").await.name().uuid, uuid);
        cluster.stop_all().await;
    });
}

#[test]
fn a_backup_from_before_a_rotation_does_not_revive_the_old_key() {
    run(async {
        let (mut cluster, old, root) = begin_secure(1).await;
        root.cluster().await.unwrap();
        let bytes = cluster.node(0).metadata_backup().await.unwrap().bytes;
        let saved = old.with_key(trust::ClusterKey::generate()).unwrap();
        let backup = MetadataBackup::open_verified(&bytes, Some(&saved)).unwrap();
        restore(&mut cluster, backup, &saved).await;
        let current = client_as(&cluster, &saved.identity(Name::ROOT));
        assert_eq!(current.security().await.unwrap().keys.len(), 1);
        assert_forbidden(root.cluster().await, "no cluster key in common");
        cluster.stop_all().await;
    });
}

#[test]
fn an_empty_member_that_waits_for_the_key_does_not_prevent_a_restore() {
    run(async {
        let (mut cluster, ring, root) = begin_secure(2).await;
        root.cluster().await.unwrap();
        let leader = cluster.leader(&root).await;
        let bytes = cluster.node(leader).metadata_backup().await.unwrap().bytes;
        cluster.stop(0).await;
        cluster.stop(1).await;
        for member in &mut cluster.members {
            member.config.data_dir.set_extension("replaced");
            member.config.allows_plaintext = false;
        }
        cluster.restart(1).await;
        let config = cluster.members[0].config.clone();
        let backup = MetadataBackup::open(&bytes).unwrap();
        // With --new-key, the restoring member has no key yet either.
        Restore::prepare(&config, backup.clone()).await.unwrap();
        give_key(&cluster, 0, &ring);
        Restore::prepare(&config, backup).await.unwrap();
        cluster.stop_all().await;
    });
}
