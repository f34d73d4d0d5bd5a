//! `ubsctl store replace`: checks that the new disk will not serve in the failure domain of another replica.

use control_api::{ServerView, SliceView, StoreView, VolumeView};
use control_health::text::some_names;
use control_state::Phase;
use operations::Failure;
use std::net::{IpAddr, UdpSocket};

/// Returns whether an address belongs to this machine. No packet is sent.
pub(crate) fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Returns the servers on this machine, one of which presumably gets the new disk. Returns none if the old store's
/// server is among them.
pub(crate) fn likely_servers<'a>(
    old: &StoreView,
    servers: &'a [ServerView],
    is_local: impl Fn(IpAddr) -> bool,
) -> Vec<&'a ServerView> {
    let local: Vec<&ServerView> = servers
        .iter()
        .filter(|s| is_local(s.address.ip()))
        .collect();
    match local.iter().any(|s| s.id == old.server) {
        true => Vec::new(),
        false => local,
    }
}

/// Refuses if a replica of the old store would share a failure domain with another replica on `target`.
pub(crate) fn check(
    old: &StoreView,
    target: &ServerView,
    servers: &[ServerView],
    volumes: &[VolumeView],
) -> Result<(), Failure> {
    if target.id == old.server {
        return Ok(());
    }
    let live = volumes
        .iter()
        .filter(|v| v.phase != Phase::Deleting && v.shows.is_empty());
    let affected: Vec<&VolumeView> = live
        .filter(|v| shares_a_domain(v, old, target, servers))
        .collect();
    if affected.is_empty() {
        return Ok(());
    }
    Err(Failure::Unsafe(format!(
        "on server {}, {} would not be in a failure domain of its own for {}; put the new disk into {} or into another \
         failure domain (--server), or use --allow-shared-domain. Nothing was changed",
        target.name,
        old.id,
        some_names(&affected),
        old.server_name
    )))
}

fn shares_a_domain(
    v: &VolumeView,
    old: &StoreView,
    target: &ServerView,
    servers: &[ServerView],
) -> bool {
    let is_beside = |other: &SliceView| match v.domain.strip_prefix("label:") {
        Some(key) => {
            let theirs = servers
                .iter()
                .find(|s| s.id == other.server)
                .and_then(|s| s.labels.get(key));
            target
                .labels
                .get(key)
                .is_none_or(|ours| theirs == Some(ours))
        }
        None => v.domain == "server" && other.server == target.id,
    };
    let shard_group = |s: &SliceView| v.map.shape.shard_group(s.layer, s.position);
    let staying = || v.slices.iter().filter(|s| !s.leaving);
    staying()
        .filter(|s| s.store.real_id() == old.id)
        .any(|ours| {
            let others = staying()
                .filter(|s| s.store.real_id() != old.id && shard_group(s) != shard_group(ours));
            others
                .filter(|s| {
                    v.map
                        .need_distinct_domains(shard_group(ours), shard_group(s))
                })
                .any(is_beside)
        })
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::Liveness;
    use control_health::fixtures::{store, volume};
    use control_state::AdminState;
    use shardmap::units::ServerId;
    use uuid::Uuid;

    /// Returns six servers. Servers 1 to 3 have the replicas. Server 4 is in the rack of server 1, server 5 is in the
    /// rack of server 3, and server 6 has no rack.
    fn servers() -> Vec<ServerView> {
        let racks = [Some("a"), Some("b"), Some("c"), Some("a"), Some("c"), None];
        let server = |(id, rack): (u8, Option<&str>)| ServerView {
            id: ServerId(id.into()),
            uuid: Uuid::nil(),
            name: format!("s{id}"),
            address: ([127, 0, 0, id], 4420).into(),
            subsystem_nqn: String::new(),
            labels: rack
                .map(|rack| ("rack".to_owned(), rack.to_owned()))
                .into_iter()
                .collect(),
            admin_state: AdminState::Active,
            liveness: Liveness::Online,
            stores: 1,
            maintenance_until_unix_ms: 0,
            boot_id: uuid::Uuid::nil(),
            list_index: 0,
            reported_list_index: 0,
        };
        (1..).zip(racks).map(server).collect()
    }

    #[test]
    fn the_new_disk_must_not_share_a_failure_domain_with_another_replica() {
        let (servers, third) = (servers(), store(0, 0));
        for (domain, allowed) in [
            ("store", &[1, 2, 3, 4, 5, 6][..]),
            ("server", &[3, 4, 5, 6]),
            ("label:rack", &[3, 5]),
        ] {
            let volumes = [VolumeView {
                domain: domain.into(),
                ..volume([true; 3])
            }];
            let passed = servers
                .iter()
                .filter(|target| check(&third, target, &servers, &volumes).is_ok());
            assert_eq!(
                passed.map(|s| s.id.0).collect::<Vec<_>>(),
                allowed,
                "{domain}"
            );
        }
    }

    #[test]
    fn the_new_disk_is_expected_on_the_server_of_this_machine() {
        let (servers, third) = (servers(), store(0, 0));
        let likely = |local: &[u8]| {
            let is_local = |ip| local.iter().any(|id| ip == IpAddr::from([127, 0, 0, *id]));
            let found = likely_servers(&third, &servers, is_local);
            found.iter().map(|s| s.id.0).collect::<Vec<_>>()
        };
        assert_eq!(likely(&[1]), [1]);
        assert!(likely(&[1, 3]).is_empty() && likely(&[]).is_empty());
    }
}
