//! Tests that `metad --recover` does not revive the key of a data directory from before a rotation.

use control_api::client::{ClientConfig, Credentials, MetadClient};
use control_state::KeyId;
use testcluster::metad_processes::{Cluster, metad, note};
use testcluster::run;
use trust::{ClusterKey, KeyRing, Name, tls};

#[test]
fn a_directory_from_before_a_rotation_is_recovered_under_the_new_key() {
    let old = KeyRing::new(ClusterKey::generate());
    let both = old.with_key(ClusterKey::generate()).unwrap();
    for saved in [both.newest_only(), both] {
        let mut cluster = Cluster::lay_out(1, "");
        cluster.write_key(0, &old);
        cluster.start(0);
        run(async {
            note(
                &cluster.client_as(&old.identity(Name::ROOT)),
                "the old key works",
            )
            .await
        });
        cluster.stop(0);

        cluster.write_key(0, &saved);
        let mut command = metad();
        command.arg("--config").arg(cluster.config(0));
        let output = command.args(["--recover", "lab"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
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
