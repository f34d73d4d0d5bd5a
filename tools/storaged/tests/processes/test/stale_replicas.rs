//! Tests `ubsctl volume accept-stale` against real daemons (rule D14).

use super::client::Client;
use super::held_slices::output;
use super::rebuild::{content, create, settled, write};
use control_api::{Liveness, VolumeView};
use shardmap::units::VolumeId;
use testcluster::programs::Programs;
use testcluster::run_in_dir;

async fn until_liveness(it: &Programs, offline: &[u16]) {
    let is_reached = |v: &VolumeView| {
        v.slices.iter().all(|slice| {
            let is_offline = offline.iter().any(|it| u32::from(*it) == slice.server.0);
            slice.liveness == [Liveness::Online, Liveness::Offline][usize::from(is_offline)]
        })
    };
    it.metad.one_until("v", "reported", is_reached).await;
}

/// Writes and takes a snapshot while the `stale` servers are stopped. Then loses the first server, and starts those.
async fn lose_first_server(it: &mut Programs, volume: VolumeId, stale: &[u16]) {
    stale
        .iter()
        .for_each(|number| it.stop(&format!("s{number}")));
    write(it, volume, 2).await;
    it.ctl("snapshot create v@lost").await;
    it.kill("s1");
    stale.iter().for_each(|number| it.start_server(*number));
    until_liveness(it, &[1]).await;
}

#[test]
fn a_volume_continues_on_a_stale_replica_and_the_lost_disk_never_wins() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let volume = create(&it, "v", "--replicas 3").await;
        write(&it, volume, 1).await;
        it.ctl("snapshot create v@old").await;
        let old = content(&it, "v@old").await;
        settled(&it, "v").await;
        assert!(
            it.ctl("volume accept-stale v --yes")
                .await
                .contains("nothing was changed")
        );
        lose_first_server(&mut it, volume, &[2, 3]).await;

        let (_, explained) = output(&it, "volume explain v").await;
        assert!(
            explained.contains("`ubsctl volume accept-stale v`"),
            "{explained}"
        );
        let (code, text) = output(&it, "volume accept-stale v").await;
        assert_eq!(code, 3, "{text}");
        assert!(
            text.contains("deleted: lost.") && text.contains("return: store-1 (s1)."),
            "{text}"
        );
        let (code, text) = output(
            &it,
            "volume set v --durable-checksums on --wait --timeout 1",
        )
        .await;
        assert_eq!(code, 4, "{text}");
        it.ctl("volume accept-stale v --yes").await;
        it.ctl("volume set v --durable-checksums off --wait").await;
        Client::attach(&it.metad, volume, "h").await.detach().await;

        it.start_server(1);
        settled(&it, "v").await;
        it.ctl("snapshot create v@new").await;
        it.ctl("snapshot compare v@new").await;
        assert!(content(&it, "v@new").await == old && content(&it, "v@old").await == old);
    });
}

#[test]
fn the_replicas_of_a_wide_volume_agree_afterwards() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let volume = create(&it, "v", "--replicas 2 --stride 3").await;
        write(&it, volume, 1).await;
        settled(&it, "v").await;
        lose_first_server(&mut it, volume, &[2]).await;
        let (_, text) = output(&it, "volume accept-stale v").await;
        assert!(text.contains("can also replace newer data"), "{text}");
        let json = it.ctl("volume accept-stale v --yes -o json").await;
        assert!(
            json.contains("deletedSnapshots") && json.contains("\"lost\""),
            "{json}"
        );
        it.start_server(1);
        settled(&it, "v").await;
        it.ctl("snapshot create v@new").await;
        it.ctl("snapshot compare v@new").await;
    });
}
