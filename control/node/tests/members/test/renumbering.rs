//! Tests that metad members find each other and record their new network addresses after the operator has changed all
//! addresses in the configuration files.

use super::lab::host;
use control_api::MemberAddress;
use std::time::Duration;
use testcluster::members::Cluster;
use testcluster::{listen, run};

#[test]
fn renumbered_members_find_each_other_and_record_their_new_addresses() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let registered = host(&cluster.client()).await;
        // The new ports are taken while the old ones are in use, so that they differ.
        let (mut listeners, mut members) = (Vec::new(), Vec::new());
        for id in 1..=3 {
            let listener = listen();
            let address = listener.local_addr().unwrap().to_string();
            members.push(MemberAddress { id, address });
            listeners.push(listener);
        }
        for i in 0..3 {
            cluster.stop(i).await;
        }
        for (i, listener) in listeners.into_iter().enumerate() {
            cluster.addresses[i].clone_from(&members[i].address);
            cluster.members[i].config.members.clone_from(&members);
            cluster.start(i, listener).await;
        }
        let client = cluster.client();
        assert_eq!(host(&client).await, registered);
        while client.cluster().await.unwrap().members != members {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        cluster.stop_all().await;
    });
}
