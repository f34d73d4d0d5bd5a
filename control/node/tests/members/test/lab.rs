//! The host and the volume that the tests share.

use control_api::client::MetadClient;
use control_state::{HostId, NewHost, NewVolume};
use shardmap::units::{ServerId, VolumeId};
use uuid::Uuid;

pub(super) const VOLUME: VolumeId = VolumeId([7; 16]);

pub(super) async fn host(client: &MetadClient) -> HostId {
    let new = NewHost {
        uuid: Uuid::from_u128(500),
        name: "h".into(),
        host_nqn: "nqn.2026-01.io.ublkstor:clientd:h".into(),
    };
    client.register_host(new).await.unwrap()
}

pub(super) fn volume(replicas: u8) -> NewVolume {
    NewVolume {
        replicas,
        ..NewVolume::new(VOLUME, "v", 1 << 30)
    }
}

/// Plays storaged: confirms every slice in its desired state.
pub(super) async fn confirm_all(client: &MetadClient, server: ServerId) {
    let desire = client.watch_slices(server, 0).await.unwrap();
    for slice in desire.slices {
        let has = slice.size_blocks;
        client
            .confirm_slice(slice.store, slice.nsid, has)
            .await
            .unwrap();
    }
}
