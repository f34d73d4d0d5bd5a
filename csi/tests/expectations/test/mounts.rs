//! Tests of staging on loop devices, without a VM. They must run as root, in their own mount namespace.
//! `tests/vm/scripts/csi_failed_mounts.sh` covers the same on ublk devices, and with encryption.

use super::lab::{GIB, Lab, block, refused, size, usage, with_disks};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use tonic::Code;
use ubs_csi::proto::volume_capability::access_mode::Mode;
use ubs_csi::proto::volume_capability::{AccessType, MountVolume};
use ubs_csi::proto::*;

fn is_mounted(path: &str) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    table.contains(&format!(" {path} "))
}

/// Creates, attaches and stages a volume, and returns the staging request.
async fn stage_new_volume(lab: &mut Lab) -> NodeStageVolumeRequest {
    let volume_id = lab.create("v").await;
    lab.publish(&volume_id, "h1").await.unwrap();
    let stage = NodeStageVolumeRequest {
        volume_id,
        publish_context: [("trim".into(), "true".into())].into(),
        staging_target_path: lab.dir.path().join("staged").display().to_string(),
        volume_capability: Some(usage(Mode::SingleNodeWriter)),
        ..Default::default()
    };
    lab.node.node_stage_volume(stage.clone()).await.unwrap();
    stage
}

async fn unstage(lab: &mut Lab, stage: &NodeStageVolumeRequest) {
    let unstage = NodeUnstageVolumeRequest {
        volume_id: stage.volume_id.clone(),
        staging_target_path: stage.staging_target_path.clone(),
    };
    lab.node.node_unstage_volume(unstage).await.unwrap();
}

mod as_root {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_raw_device_is_write_protected_unless_a_pod_may_write() {
        with_disks(async |lab| {
            let volume_id = lab.create("v").await;
            lab.publish(&volume_id, "h1").await.unwrap();
            let dir = lab.dir.path().to_owned();
            let path = |name: &str| dir.join(name).display().to_string();
            let mut writable = Vec::new();
            // Each entry says whether a pod is read-only. The pods of one list share the device.
            for pods in [&[true, true][..], &[true, false, true], &[false, true]] {
                for (pod, readonly) in pods.iter().enumerate() {
                    let publish = NodePublishVolumeRequest {
                        volume_id: volume_id.clone(),
                        staging_target_path: path("staged"),
                        target_path: path(&pod.to_string()),
                        volume_capability: Some(block()),
                        readonly: *readonly,
                        ..Default::default()
                    };
                    lab.node.node_publish_volume(publish).await.unwrap();
                }
                for pod in 0..pods.len() {
                    let target_path = path(&pod.to_string());
                    writable.push(fs::write(&target_path, [1_u8; 4096]).is_ok());
                    let unpublish = NodeUnpublishVolumeRequest {
                        volume_id: volume_id.clone(),
                        target_path,
                    };
                    lab.node.node_unpublish_volume(unpublish).await.unwrap();
                }
            }
            assert_eq!(writable, [false, false, true, true, true, true, true]);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_deleted_file_returns_its_space() {
        with_disks(async |lab| {
            let stage = stage_new_volume(lab).await;
            let root = Path::new(&stage.staging_target_path);
            let image = lab.dir.path().join(format!("{}.img", stage.volume_id));
            let allocated = || fs::metadata(&image).unwrap().blocks() * 512;
            let sync = || rustix::fs::syncfs(File::open(root).unwrap()).unwrap();
            fs::write(root.join("deleted"), vec![1_u8; 64 << 20]).unwrap();
            sync();
            let (full, began) = (allocated(), Instant::now());
            fs::remove_file(root.join("deleted")).unwrap();
            while allocated() > full - (32 << 20) {
                assert!(began.elapsed() < Duration::from_secs(30), "no trim");
                fs::write(root.join("busy"), "a pod keeps writing").unwrap();
                sync();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            unstage(lab, &stage).await;
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn ext4_reserves_no_blocks_for_root() {
        with_disks(async |lab| {
            let stage = stage_new_volume(lab).await;
            let found = rustix::fs::statvfs(stage.staging_target_path.as_str()).unwrap();
            // The kernel keeps up to 2 % for its own use. The default for root is another 5 %.
            assert!(found.f_bfree - found.f_bavail < found.f_blocks * 3 / 100);
            unstage(lab, &stage).await;
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn an_error_is_final_only_if_nothing_stays_mounted() {
        with_disks(async |lab| {
            let mut stage = stage_new_volume(lab).await;
            let target_path = lab.dir.path().join("pod").display().to_string();
            let mut publish = NodePublishVolumeRequest {
                volume_id: stage.volume_id.clone(),
                staging_target_path: stage.staging_target_path.clone(),
                target_path: target_path.clone(),
                volume_capability: stage.volume_capability.clone(),
                ..Default::default()
            };
            lab.node.node_publish_volume(publish.clone()).await.unwrap();

            // kubelet restarts and repeats its calls, with a Secret that has become invalid.
            stage.secrets = [("passphrase".into(), String::new())].into();
            publish.secrets = stage.secrets.clone();
            let staged = lab.node.node_stage_volume(stage.clone()).await;
            refused(staged, Code::Aborted, &["is empty", &target_path]);
            let published = lab.node.node_publish_volume(publish.clone()).await;
            refused(published, Code::Aborted, &["is empty"]);
            assert!(is_mounted(&target_path) && is_mounted(&stage.staging_target_path));

            let unpublish = NodeUnpublishVolumeRequest {
                volume_id: stage.volume_id.clone(),
                target_path,
            };
            lab.node.node_unpublish_volume(unpublish).await.unwrap();
            let published = lab.node.node_publish_volume(publish).await;
            refused(published, Code::InvalidArgument, &["is empty"]);
            let staged = lab.node.node_stage_volume(stage.clone()).await;
            refused(staged, Code::InvalidArgument, &["is empty"]);
            assert!(!is_mounted(&stage.staging_target_path));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_volume_that_has_grown_can_be_mounted_read_only() {
        with_disks(async |lab| {
            let mut stage = stage_new_volume(lab).await;
            unstage(lab, &stage).await;
            let expand = ControllerExpandVolumeRequest {
                volume_id: stage.volume_id.clone(),
                capacity_range: size(2 * GIB, 0),
                ..Default::default()
            };
            lab.controller
                .controller_expand_volume(expand)
                .await
                .unwrap();
            lab.unpublish(&stage.volume_id, "h1").await.unwrap();
            lab.publish(&stage.volume_id, "h1").await.unwrap();

            let mount = MountVolume {
                mount_flags: vec!["ro".into()],
                ..Default::default()
            };
            stage.volume_capability.as_mut().unwrap().access_type = Some(AccessType::Mount(mount));
            lab.node.node_stage_volume(stage.clone()).await.unwrap();
            let expand = NodeExpandVolumeRequest {
                volume_id: stage.volume_id.clone(),
                volume_path: stage.staging_target_path.clone(),
                capacity_range: size(2 * GIB, 0),
                ..Default::default()
            };
            let expanded = lab.node.node_expand_volume(expand).await;
            refused(expanded, Code::FailedPrecondition, &["read-only"]);
            unstage(lab, &stage).await;
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_read_only_claim_replays_its_journal_and_refuses_writes() {
        with_disks(async |lab| {
            let mut stage = stage_new_volume(lab).await;
            let file = Path::new(&stage.staging_target_path).join("file");
            fs::write(&file, "committed").unwrap();
            File::open(&file).unwrap().sync_all().unwrap();
            // Like a snapshot, a copy of a mounted file system has the new file only in its journal.
            let image = lab.dir.path().join(format!("{}.img", stage.volume_id));
            let copy = lab.dir.path().join("copy.img");
            let copied = Command::new("cp").arg(&image).arg(&copy).status();
            assert!(copied.unwrap().success());
            unstage(lab, &stage).await;
            lab.unpublish(&stage.volume_id, "h1").await.unwrap();
            fs::rename(copy, image).unwrap();
            lab.publish(&stage.volume_id, "h1").await.unwrap();

            stage.volume_capability = Some(usage(Mode::MultiNodeReaderOnly));
            lab.node.node_stage_volume(stage.clone()).await.unwrap();
            let pod = lab.dir.path().join("pod");
            let publish = NodePublishVolumeRequest {
                volume_id: stage.volume_id.clone(),
                staging_target_path: stage.staging_target_path.clone(),
                target_path: pod.display().to_string(),
                volume_capability: stage.volume_capability.clone(),
                ..Default::default()
            };
            lab.node.node_publish_volume(publish.clone()).await.unwrap();
            assert_eq!(fs::read_to_string(pod.join("file")).unwrap(), "committed");
            let error = fs::write(pod.join("file"), "changed").unwrap_err();
            assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem);
            let unpublish = NodeUnpublishVolumeRequest {
                volume_id: publish.volume_id,
                target_path: publish.target_path,
            };
            lab.node.node_unpublish_volume(unpublish).await.unwrap();
            unstage(lab, &stage).await;
        });
    }
}
