//! Tests that attach volumes to hosts and detach them.

use super::lab::{until, with_lab};
use control_api::host::{HostClient, SOCKET};
use control_state::Content;
use std::time::{Duration, Instant};
use tonic::Code;

#[test]
fn a_volume_stays_on_one_host_until_that_host_releases_it() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        for _ in 0..10 {
            lab.publish(&volume, "h1").await.unwrap();
        }
        let state = lab.list().await.remove(0).status.unwrap();
        assert_eq!(state.published_node_ids, ["h1"]);
        let elsewhere = lab.publish(&volume, "h2").await.unwrap_err();
        assert_eq!(elsewhere.code(), Code::FailedPrecondition);
        assert!(
            elsewhere.message().contains("h1"),
            "{}",
            elsewhere.message()
        );
        let deleted = lab.delete(&volume).await.unwrap_err();
        assert_eq!(deleted.code(), Code::FailedPrecondition);
        assert!(deleted.message().contains("h1"), "{}", deleted.message());

        lab.unpublish(&volume, "h1").await.unwrap();
        lab.publish(&volume, "h2").await.unwrap();
        lab.unpublish(&volume, "h1").await.unwrap();
        let state = lab.list().await.remove(0).status.unwrap();
        assert_eq!(state.published_node_ids, ["h2"], "a late repeat");
        lab.unpublish(&volume, "").await.unwrap();
        lab.delete(&volume).await.unwrap();
        lab.unpublish(&volume, "h2").await.unwrap();
    });
}

#[test]
fn a_volume_detached_by_an_operator_stays_published_and_can_be_attached_again() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        lab.publish(&volume, "h1").await.unwrap();
        let id = ubs_csi::core::names::volume_id(&volume).unwrap();
        lab.metad.request_detach(id).await.unwrap();
        let state = lab.list().await.remove(0).status.unwrap();
        assert_eq!(state.published_node_ids, ["h1"]);
        lab.publish(&volume, "h1").await.unwrap();
        let shown = lab.metad.volumes(control_api::Filter::default()).await;
        assert_eq!(shown.unwrap().list[0].desired_on, "h1");
    });
}

#[test]
fn an_offline_host_is_force_detached_and_gets_no_new_volume() {
    with_lab(async |lab| {
        let (held, other) = (lab.create("v").await, lab.create("w").await);
        lab.publish(&held, "h2").await.unwrap();
        let observe = |filter| lab.metad.volumes(filter);
        until(observe, |volumes| volumes.iter().any(|v| v.held_by == "h2")).await;
        lab.lose("h2").await;
        let begun = Instant::now();
        lab.unpublish(&held, "h2").await.unwrap();
        assert!(
            begun.elapsed() > Duration::from_secs(1),
            "the host has reported recently"
        );
        lab.publish(&held, "h1").await.unwrap();
        let away = lab.publish(&other, "h2").await.unwrap_err();
        assert_eq!(away.code(), Code::Unavailable);
        assert!(away.message().contains("h2"), "{}", away.message());
        lab.host("h2").await;
        lab.publish(&other, "h2").await.unwrap();
    });
}

/// Kubernetes keeps the old name as the node's ID until the node plugin restarts.
#[test]
fn a_volume_is_detached_from_a_host_that_was_renamed() {
    with_lab(async |lab| {
        for (name, old, new, is_lost) in [("v", "h2", "h2-b", false), ("w", "h2-b", "h2-c", true)] {
            let volume = lab.create(name).await;
            lab.publish(&volume, old).await.unwrap();
            let observe = |filter| lab.metad.volumes(filter);
            until(observe, |volumes| volumes.iter().any(|v| v.held_by == old)).await;
            lab.lose(old).await;
            lab.host(new).await;
            if is_lost {
                lab.lose(new).await;
            }
            lab.unpublish(&volume, old).await.unwrap();
            lab.publish(&volume, "h1").await.unwrap();
            let unknown = lab.publish(&volume, old).await.unwrap_err();
            assert_eq!(unknown.code(), Code::NotFound);
            assert!(unknown.message().contains("renamed"), "{unknown}");
        }
    });
}

#[test]
fn an_unknown_node_does_not_detach_a_volume_that_the_operator_attached() {
    with_lab(async |lab| {
        let volume = lab.create("v").await;
        let id = ubs_csi::core::names::volume_id(&volume).unwrap();
        let hosts = lab.metad.hosts(control_api::Filter::default()).await;
        let host = hosts.unwrap().list.remove(0);
        lab.metad.request_attach(id, host.id).await.unwrap();
        let observe = |filter| lab.metad.volumes(filter);
        until(observe, |volumes| volumes[0].held_by == host.name).await;
        lab.unpublish(&volume, "unknown").await.unwrap();
        let shown = lab.metad.volumes(control_api::Filter::default()).await;
        assert_eq!(shown.unwrap().list[0].desired_on, host.name);
    });
}

#[test]
fn only_a_volume_that_was_never_used_may_be_formatted() {
    with_lab(async |lab| {
        let clientd = HostClient::connect(&lab.dir.path().join(SOCKET))
            .await
            .unwrap();
        let held = async |volume: &str| {
            let id = ubs_csi::core::names::volume_id(volume).unwrap();
            let mut turn = 0;
            loop {
                let state = clientd.state(turn).await.unwrap();
                let found = state.volumes.into_iter().find(|v| v.report.volume == id);
                match found.filter(|v| v.epoch.0 > 0) {
                    Some(found) => return (id, found.epoch),
                    None => turn = state.version,
                }
            }
        };
        let volume = lab.create("new").await;
        lab.publish(&volume, "h1").await.unwrap();
        let (id, epoch) = held(&volume).await;
        let earlier = shardmap::units::Epoch(epoch.0 - 1);
        assert!(clientd.may_format(id, epoch).await.unwrap());
        assert!(!clientd.may_format(id, earlier).await.unwrap());
        assert!(!clientd.record(id, earlier, Content::Ext4).await.unwrap());
        assert!(clientd.record(id, epoch, Content::Ext4).await.unwrap());
        assert!(!clientd.may_format(id, epoch).await.unwrap());

        let by_hand = lab.create("by-hand").await;
        let id = ubs_csi::core::names::volume_id(&by_hand).unwrap();
        let hosts = lab.metad.hosts(control_api::Filter::default()).await;
        let host = hosts.unwrap().list.into_iter().find(|h| h.name == "h1");
        lab.metad
            .request_attach(id, host.unwrap().id)
            .await
            .unwrap();
        let (id, epoch) = held(&by_hand).await;
        assert!(!clientd.may_format(id, epoch).await.unwrap());
    });
}
