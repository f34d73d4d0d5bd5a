//! Tests the tasks of the offload decision.

use super::*;
use crate::format::pin::pins_of;
use crate::format::{BackupAddress, Object, VolumePrefix};
use crate::s3_replica::access::job_of;
use bucket::memory::Faults;
use std::collections::BTreeSet;
use storaged_core::offload::{BackupJob, BackupSummary};

fn three_backups() -> (History, [BackupJob; 3]) {
    let mut history = History::new(1024);
    let jobs = [1, 2, 3].map(|version| history.back_up([(version.into(), version)]).offloaded.job);
    (history, jobs)
}

async fn pinned(history: &History) -> Vec<BackupJob> {
    let bucket = history.chain.memory.without_faults();
    let jobs = pins_of(&bucket, &PREFIX, Nsid(7)).await.unwrap();
    jobs.into_iter().map(backup_job_of).collect()
}

fn unpin(keep: &[BackupJob]) -> BucketAction {
    let keep = keep.iter().copied().collect();
    BucketAction::Unpin { keep }
}

#[test]
fn a_backup_is_opened_only_below_the_prefix_of_its_volume() {
    let (history, [first, second, _]) = three_backups();
    let open = |prefix| {
        let (bucket, job) = ("b".into(), job_of(second));
        BucketAction::OpenAddress(
            BackupAddress {
                bucket,
                prefix,
                job,
            }
            .to_string(),
        )
    };
    run(&history, 5, async |server| {
        let summary = BackupSummary {
            volume: VOLUME,
            backup: history.snapshots[1].0,
            older_snapshots: Some([(Generation(first.number), first)].into()),
        };
        assert_eq!(
            server.execute(open(PREFIX)).await,
            Ok(BucketReply::Opened(summary))
        );
        let foreign = VolumePrefix {
            cluster: Uuid::nil(),
            ..PREFIX
        };
        let problem = server.execute(open(foreign)).await.unwrap_err();
        assert!(problem.message.contains("not the address"), "{problem:?}");
    });
}

#[test]
fn only_older_pins_are_removed_until_the_slice_is_removed() {
    let (history, jobs) = three_backups();
    history.chain.memory.set_faults(Faults {
        busy: 20,
        lost: 20,
        ..Faults::default()
    });
    run(&history, 5, async |server| {
        for (action, left) in [
            (BucketAction::Pin(jobs.into()), &jobs[..]),
            (unpin(&jobs[..2]), &jobs[..]),
            (unpin(&jobs[1..2]), &jobs[1..]),
            (unpin(&[]), &[]),
        ] {
            assert_eq!(server.execute(action).await, Ok(BucketReply::Done));
            assert_eq!(pinned(&history).await, left);
        }
    });
}

#[test]
fn a_deleted_backup_cannot_be_pinned_and_counts_as_damage() {
    let (history, jobs) = three_backups();
    let void = PREFIX.name(job_of(jobs[0]), Object::Void);
    history
        .chain
        .memory
        .tamper(&void, Some(bytes::Bytes::new()));
    run(&history, 5, async |server| {
        let problem = server
            .execute(BucketAction::Pin(jobs.into()))
            .await
            .unwrap_err();
        assert!(problem.message.contains("was deleted") && problem.damaged_object.is_some());
    });
}

#[test]
fn a_full_bucket_or_a_key_that_cannot_delete_is_reported_with_its_remedy() {
    let (history, jobs) = three_backups();
    let memory = &history.chain.memory;
    run(&history, 5, async |server| {
        memory.set_faults(Faults {
            quota_bytes: Some(0),
            ..Faults::default()
        });
        let problem = server
            .execute(BucketAction::Pin(jobs.into()))
            .await
            .unwrap_err();
        assert!(problem.message.contains("raise its quota"), "{problem:?}");
        memory.set_faults(Faults {
            undeletable: true,
            ..Faults::default()
        });
        server
            .execute(BucketAction::Pin(jobs.into()))
            .await
            .unwrap();
        let problem = server.execute(unpin(&[])).await.unwrap_err();
        assert!(
            problem.message.contains("may write and delete"),
            "{problem:?}"
        );
        assert_eq!(problem.damaged_object, None);
    });
}

#[test]
fn an_object_is_needed_by_the_backups_that_build_on_it() {
    let (mut history, [first, _, third]) = three_backups();
    history.chain.begin_full_backup();
    let full = history.back_up([(1, 1)]).offloaded.job;
    run(&history, 5, async |server| {
        for object in [Object::Pack(0), Object::Map(0)] {
            for (jobs, is_needed) in [(vec![third, full], true), (vec![full], false)] {
                let object = PREFIX.name(job_of(first), object);
                let jobs = BTreeSet::from_iter(jobs);
                let found = server
                    .execute(BucketAction::FindObject { object, jobs })
                    .await;
                assert_eq!(found, Ok(BucketReply::Needed(is_needed)));
            }
        }
    });
}
