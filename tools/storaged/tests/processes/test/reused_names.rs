//! Tests a view of a deleted volume whose name a new volume has taken.

use super::client::content;
use testcluster::programs::Programs;
use testcluster::run_in_dir;

#[test]
fn a_view_is_not_confused_with_the_snapshot_of_a_newer_volume() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        it.start().await;
        let at = dir.display();
        let image = |version| Vec::from_iter((0..1024).flat_map(|lba| content(lba, version)));
        let create = async |version| {
            std::fs::write(it.path("image"), image(version)).unwrap();
            it.ctl(&format!("volume import v --from {at}/image")).await;
            it.ctl("snapshot create v@s").await;
        };
        create(1).await;
        it.ctl("snapshot view v@s view").await;
        it.ctl("volume delete v --yes --keep-snapshots").await;
        create(2).await;

        it.ctl(&format!("volume export view --to {at}/exported"))
            .await;
        assert!(std::fs::read(it.path("exported")).unwrap() == image(1));
        let repeated = it.try_ctl("snapshot view v@s view --if-not-exists").await;
        assert_eq!(repeated.status.code(), Some(1), "{repeated:?}");
    });
}
