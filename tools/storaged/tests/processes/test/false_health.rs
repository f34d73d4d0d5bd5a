//! Tests that the cluster does not appear healthy after faults that are easy to miss: a truncated or deleted store
//! file, or a metad whose data directory was reverted to an old copy.

use super::client::Client;
use super::rebuild::create;
use control_api::{StoreHealth, StoreView, VolumeView};
use control_health::assessment::{Cause, assess};
use std::path::Path;
use std::process::Command;
use testcluster::metad::Metad;
use testcluster::programs::Programs;
use testcluster::storaged::{Setup, Storaged};
use testcluster::{program, reserve_ip, run_in_dir, until_async};

fn note_if(health: StoreHealth, stores: &[StoreView]) -> Option<&str> {
    let report = stores.first()?.report.as_ref()?;
    (report.health == health).then_some(report.note.as_str())
}

fn is_reported_after(damage: fn(&Path), health: StoreHealth, expected: &str) {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        let _storaged = Storaged::with_store(dir, &metad, 64 << 20);
        metad
            .stores_until(|s| note_if(StoreHealth::Online, s).is_some())
            .await;
        damage(&dir.join("s1.img"));
        let is_reported =
            |s: &[StoreView]| note_if(health, s).is_some_and(|n| n.contains(expected));
        metad.stores_until(is_reported).await;
    });
}

#[test]
fn a_store_whose_file_is_truncated_is_faulted_and_closed() {
    let truncate = |path: &Path| {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_len(63 << 20).unwrap();
    };
    // Only the attempt to open the store again gives this reason.
    is_reported_after(truncate, StoreHealth::Faulted, "it shrank");
}

#[test]
fn a_store_whose_file_is_deleted_stays_online_with_a_warning() {
    let delete = |path: &Path| std::fs::remove_file(path).unwrap();
    is_reported_after(delete, StoreHealth::Online, "was deleted");
}

#[test]
fn a_scrub_that_its_limit_makes_too_slow_is_reported() {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        let setup = Setup {
            name: "s1",
            listen: &format!("{}:0", reserve_ip()),
            more: "scrub_days = 0.00001\nscrub_bytes_per_s_max = 65536",
            tables: &format!(
                "[[store]]\npath = {:?}\ncreate_bytes = \"128MiB\"\n",
                dir.join("s1.img")
            ),
        };
        let storaged = Storaged::launch(dir, &metad.address, &setup);
        metad
            .stores_until(|s| note_if(StoreHealth::Online, s) == Some(""))
            .await;
        let image = dir.join("image").display().to_string();
        std::fs::write(&image, vec![1; 40 << 20]).unwrap();
        let import = metad.ubsctl(&["volume", "import", "v", "--replicas", "1", "--from", &image]);
        let import = import.await.unwrap();
        assert!(import.status.success(), "{import:?}");
        // The restart ends the scrub's long pause on the empty store.
        storaged.stop();
        let _storaged = Storaged::launch(dir, &metad.address, &setup);
        metad
            .stores_until(|s| {
                note_if(StoreHealth::Online, s).is_some_and(|n| n.contains("scrub is overdue"))
            })
            .await;
    });
}

/// Starts a cluster with the volume `v`, and keeps a copy of metad's directory.
async fn start_with_copy(dir: &Path) -> Programs {
    let mut it = Programs::new(dir);
    it.start().await;
    it.ctl("volume create v --size 8MiB --replicas 1 --stride 1 --wait")
        .await;
    copy_metad(&mut it);
    it
}

pub(super) fn copy_metad(it: &mut Programs) {
    it.stop("metad");
    let mut copy = Command::new("cp");
    copy.arg("-a").args([it.path("metad"), it.path("copy")]);
    assert!(copy.status().unwrap().success());
    it.start_metad();
}

pub(super) fn revert(it: &mut Programs) {
    it.stop("metad");
    std::fs::remove_dir_all(it.path("metad")).unwrap();
    std::fs::rename(it.path("copy"), it.path("metad")).unwrap();
}

pub(super) fn recover(it: &mut Programs) {
    let mut command = Command::new(program("metad"));
    command
        .args(["--recover", "ublkstor", "--config"])
        .arg(it.path("metad.toml"));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    it.start_metad();
}

async fn until_metad_asks_for_recovery(it: &Programs) {
    until_async("metad asks for a recovery", async || {
        let (_, status) = it.metad.client.member_statuses().await.remove(0);
        status.is_ok_and(|status| status.note.contains("--recover ublkstor"))
    })
    .await;
}

#[test]
fn a_reverted_metad_stops_serving_even_if_the_servers_restart() {
    run_in_dir(async |dir| {
        let mut it = start_with_copy(dir).await;
        it.ctl("volume grow v --size 16MiB --wait").await;
        let grown = it
            .metad
            .one_until("v", "grown", |v| v.growing_to == 0)
            .await;
        revert(&mut it);
        it.start_metad();
        until_metad_asks_for_recovery(&it).await;
        let refused = it.try_ctl("--timeout 2 volume label v a=b").await;
        assert!(!refused.status.success(), "{refused:?}");

        it.stop_all();
        it.start_metad();
        (1..=3).for_each(|number| it.start_server(number));
        until_metad_asks_for_recovery(&it).await;

        it.stop("metad");
        recover(&mut it);
        let has_grown = |v: &VolumeView| v.map.size_blocks == grown.map.size_blocks;
        it.metad.one_until("v", "grown again", has_grown).await;
    });
}

#[test]
fn the_stamps_on_the_stores_stop_a_reverted_metad() {
    for servers_restart in [false, true] {
        run_in_dir(async |dir| {
            let mut it = Programs::new(dir);
            it.start().await;
            let volume = create(&it, "v", "--replicas 3").await;
            let mut host = Client::attach(&it.metad, volume, "h1").await;
            copy_metad(&mut it);
            // The removal of the third store changes the list of no server.
            it.kill("s3");
            host.write(0, 1).await;
            revert(&mut it);
            for number in (1..=2).filter(|_| servers_restart) {
                it.stop(&format!("s{number}"));
                it.start_server(number);
            }
            it.start_metad();
            until_metad_asks_for_recovery(&it).await;
        });
    }
}

#[test]
fn a_volume_that_cannot_be_verified_after_a_recovery_is_unavailable() {
    run_in_dir(async |dir| {
        let mut it = start_with_copy(dir).await;
        it.ctl("volume delete v --yes --now").await;
        it.metad
            .stores_until(|all| all.iter().all(|store| store.slices == 0))
            .await;
        revert(&mut it);
        recover(&mut it);
        let has_failed = |v: &VolumeView| {
            assess(v).unwrap().cause == Some(Cause::VerificationFailed)
                && v.unverified
                    .iter()
                    .any(|it| it.adoption.contains("missing"))
        };
        it.metad.one_until("v", "unavailable", has_failed).await;
        let doctor = it.try_ctl("doctor --cluster-only").await;
        let found = String::from_utf8_lossy(&doctor.stdout);
        assert!(
            !doctor.status.success() && found.contains("no store has a slice"),
            "{found}"
        );
    });
}

mod as_root {
    use super::*;

    /// An open loop device cannot be removed, but it can get the size zero, with which a removal begins.
    #[test]
    #[ignore = "needs root"]
    fn an_idle_store_is_faulted_while_its_device_is_removed() {
        run_in_dir(async |dir| {
            let metad = Metad::begin(dir).await;
            let (image, saved) = (dir.join("disk"), dir.join("saved"));
            std::fs::File::create(&image)
                .unwrap()
                .set_len(32 << 20)
                .unwrap();
            let device = testcluster::LoopDevice::over(&image);
            let prepared = metad
                .ubsctl(&["store", "prepare", &device.0])
                .await
                .unwrap();
            assert!(prepared.status.success(), "{prepared:?}");
            let storaged = Storaged::start(dir, &metad.address, &[Path::new(&device.0)]);
            let is_online = |s: &[StoreView]| note_if(StoreHealth::Online, s) == Some("");
            metad.stores_until(is_online).await;

            std::fs::copy(&image, &saved).unwrap();
            std::fs::write(&image, "").unwrap();
            device.resize();
            storaged
                .log_until("access to the removed device failed")
                .await;
            metad
                .stores_until(|s| note_if(StoreHealth::Faulted, s).is_some())
                .await;

            std::fs::copy(&saved, &image).unwrap();
            device.resize();
            metad.stores_until(is_online).await;
        });
    }
}
