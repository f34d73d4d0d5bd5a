//! Tests the client and the server of clientd's local Unix socket. Requests that clientd forwards to metad are tested
//! with the CSI driver.

use super::*;
use crate::VolumeHealth;
use crate::client::{ClientConfig, MetadClient};
use shardmap::units::VolumeId;
use tokio::sync::{mpsc, watch};

fn held(n: u8) -> HeldVolume {
    HeldVolume {
        report: VolumeReport {
            volume: VolumeId([n; 16]),
            health: VolumeHealth::Degraded,
            device: format!("/dev/ublkb{n}"),
            note: "s2 is offline".into(),
            full_stores: [].into(),
            rates: None,
            standby: false,
            clients: Vec::new(),
        },
        epoch: Epoch(u64::from(n)),
        wanted: n == 1,
        content: Content::Ext4,
    }
}

#[test]
fn clients_see_every_change_and_can_request_a_new_device() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join(SOCKET);
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let first = HostState {
            version: 1,
            name: "h1".into(),
            cluster: Uuid::from_u128(5),
            devices_max: 128,
            volumes: vec![held(1), held(2)],
        };
        let (tell, state) = watch::channel(first.clone());
        let (renewals, mut renewed) = mpsc::channel(1);
        let unreachable = ClientConfig::new(vec!["127.0.0.1:1".into()], "test");
        let client = MetadClient::new(unreachable);
        let server = HostServer {
            client,
            state,
            renewals,
        };
        server.listen(&socket).unwrap();
        server.listen(&socket).unwrap(); // replaces the earlier socket
        let program = HostClient::connect(&socket).await.unwrap();
        assert_eq!(program.state(0).await.unwrap(), first);
        let (next, ()) = tokio::join!(program.state(1), async {
            tell.send_modify(|state| (state.version, state.volumes) = (2, Vec::new()));
        });
        assert_eq!(next.unwrap().version, 2);
        program.renew(VolumeId([2; 16])).await.unwrap();
        assert_eq!(renewed.recv().await, Some(VolumeId([2; 16])));
        drop(tell);
        assert!(program.state(2).await.is_err(), "clientd ends");
    });
}
