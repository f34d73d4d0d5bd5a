//! Tests the offload decision. Each test supplies the answers of metad, the bucket and the store.

use super::*;
use control_state::S3Backup;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::map::Shape;
use shardmap::units::StoreId;
use uuid::Uuid;

const N: Nsid = Nsid(5);
const VOLUME: VolumeId = VolumeId([3; 16]);

const fn job(number: u32) -> BackupJob {
    BackupJob { number, random: 9 }
}

/// In these tests the job of a backup has the number of its generation, unless a test says otherwise.
const fn backup(generation: u32) -> Offloaded {
    Offloaded {
        generation: Generation(generation),
        job: job(generation),
    }
}

fn jobs(numbers: &[u32]) -> BTreeSet<BackupJob> {
    numbers.iter().copied().map(job).collect()
}

/// Returns a slice whose volume has these snapshots, and whose newest backup is that of `generation`.
fn desired(generation: u32, snapshots: &[u32]) -> DesiredSlice {
    let snapshots = snapshots.iter().map(|g| (*g, SnapshotState::Complete));
    DesiredSlice {
        store: StoreId(4),
        store_uuid: Uuid::nil(),
        nsid: N,
        volume: VOLUME,
        size_blocks: 4096,
        has_blocks: 4096,
        shape: Shape::single(1024),
        position: 0,
        open_access: false,
        parent: None,
        confirmed: true,
        remove: false,
        generations: Some(VolumeGenerations::of(100, snapshots)),
        backup: String::new(),
        independent: true,
        awaits_inventory: false,
        awaited_stamp: shardmap::units::MembershipSeq(0),
        durable_checksums: false,
        guesses_cleared_index: 0,
        held: false,
        s3: Some(S3Backup {
            address: format!("site:{generation}"),
            generation: Generation(generation),
        }),
        access: control_state::SliceAccess::default(),
        reserved_bytes: 0,
        reservation_excludes_snapshots: false,
    }
}

fn summary(generation: u32, older: &[u32]) -> BackupSummary {
    BackupSummary {
        volume: VOLUME,
        backup: backup(generation),
        older_snapshots: Some(older.iter().map(|g| (Generation(*g), job(*g))).collect()),
    }
}

fn task(action: BucketAction) -> Effect {
    Effect::Bucket(BucketTask {
        nsid: N,
        volume: VOLUME,
        bucket: "site".into(),
        action,
    })
}

fn open(generation: u32) -> Effect {
    task(BucketAction::OpenAddress(format!("site:{generation}")))
}

fn pin(numbers: &[u32]) -> Effect {
    task(BucketAction::Pin(jobs(numbers)))
}

fn unpin(keep: &[u32]) -> Effect {
    task(BucketAction::Unpin { keep: jobs(keep) })
}

fn offload(snapshots: &[u32]) -> Effect {
    Effect::Request(Request::Offload {
        store_index: 0,
        nsid: N,
        offloaded: backup(*snapshots.last().unwrap()),
        snapshots: snapshots.iter().copied().map(Generation).collect(),
    })
}

fn outage() -> BucketProblem {
    BucketProblem::new("the bucket is down".into())
}

fn lost(object: &str) -> BucketProblem {
    BucketProblem {
        message: "lost".into(),
        damaged_object: Some(object.into()),
    }
}

#[derive(Default)]
struct Fixture {
    offloads: Offloads,
    now: Moment,
    saved: BTreeMap<Nsid, SavedS3Slice>,
    logged: Vec<String>,
}

impl Fixture {
    /// Returns a new slice that is opening the backup of `generation`.
    fn opening(generation: u32, snapshots: &[u32]) -> Self {
        let mut it = Self::default();
        assert_eq!(it.desire(desired(generation, snapshots)), []);
        it.offloads.on_created(0, N, VOLUME);
        assert_eq!(it.work(), [open(generation)]);
        it
    }

    /// Returns an idle slice that has offloaded generation 4, and has the older snapshot 2.
    fn offloaded() -> Self {
        let mut it = Self::opening(4, &[2, 4]);
        assert_eq!(it.opened(summary(4, &[2])), [pin(&[2, 4])]);
        assert_eq!(it.done(), [offload(&[2, 4])]);
        assert_eq!(it.store_answers(Ok(())), [unpin(&[2, 4])]);
        assert_eq!(it.done(), []);
        it
    }

    /// Restarts the server. Its store has the slice, at this backup.
    fn restart(&mut self, offloaded: Offloaded) -> Vec<Effect> {
        self.offloads = Offloads::new(self.saved.clone());
        self.offloads.on_found(0, N, VOLUME, Some(offloaded));
        self.work()
    }

    /// Returns the requests to the bucket and the store, and records the other effects.
    fn work(&mut self) -> Vec<Effect> {
        let (mut out, mut work) = (Vec::new(), Vec::new());
        self.offloads.advance(self.now, &mut out);
        for effect in out {
            if let Effect::SaveS3Slices(saved) = effect {
                self.saved = saved;
            } else if let Effect::S3Problem(_, message) = effect {
                self.logged.push(message);
            } else {
                work.push(effect);
            }
        }
        work
    }

    fn desire(&mut self, slice: DesiredSlice) -> Vec<Effect> {
        self.offloads.set_desired(&[slice]);
        self.work()
    }

    fn answer(&mut self, result: Result<BucketReply, BucketProblem>) -> Vec<Effect> {
        self.offloads
            .on_bucket(self.now, N, BucketEvent::Done(result));
        self.work()
    }

    fn opened(&mut self, summary: BackupSummary) -> Vec<Effect> {
        self.answer(Ok(BucketReply::Opened(summary)))
    }

    fn done(&mut self) -> Vec<Effect> {
        self.answer(Ok(BucketReply::Done))
    }

    fn store_answers(&mut self, result: Result<(), String>) -> Vec<Effect> {
        self.offloads.on_offloaded(self.now, N, result);
        self.work()
    }

    fn read_fails(&mut self, offloaded: u32, snapshot: u32, problem: BucketProblem) -> Vec<Effect> {
        let event = BucketEvent::ReadFailed {
            offloaded: backup(offloaded),
            snapshot: Generation(snapshot),
            problem,
        };
        self.offloads.on_bucket(self.now, N, event);
        self.work()
    }

    /// Advances to the next deadline, which must be exactly `ms` away.
    fn wait(&mut self, ms: u64) -> Vec<Effect> {
        self.now = self.now.plus_ms(ms);
        assert_eq!(self.offloads.next_due(), Some(self.now));
        self.work()
    }

    fn status(&self) -> S3SliceStatus {
        self.offloads.statuses(0).remove(0)
    }

    fn problem(&self) -> String {
        self.status().problem.unwrap_or_default().0
    }

    #[track_caller]
    fn assert_idle_at(&mut self, generation: u32) {
        let probe_at = (generation > 0).then(|| self.now.plus_ms(slice::PROBE_AFTER_MS));
        assert_eq!((self.work(), self.offloads.next_due()), (vec![], probe_at));
        let status = self.status();
        assert_eq!(
            (status.offloaded.0, status.problem, status.damaged),
            (generation, None, false)
        );
    }
}

#[test]
fn a_backup_is_pinned_before_the_offload_and_older_pins_go_after_it() {
    let mut it = Fixture::offloaded();
    it.assert_idle_at(4);
    assert_eq!(it.desire(desired(4, &[2, 4, 6])), []);
    assert_eq!(it.desire(desired(6, &[2, 6])), [open(6)]);
    // Snapshot 4 was deleted after the backup was made, and snapshot 2 is already pinned.
    assert_eq!(it.opened(summary(6, &[2, 4])), [pin(&[6])]);
    assert_eq!(it.done(), [offload(&[2, 6])]);
    assert_eq!(it.status().offloaded, Generation(4));
    assert_eq!(it.store_answers(Ok(())), [unpin(&[2, 6])]);
    assert_eq!(it.done(), []);
    it.assert_idle_at(6);
}

#[test]
fn a_backup_that_fails_a_check_is_not_used() {
    let other_volume = BackupSummary {
        volume: VolumeId([8; 16]),
        ..summary(4, &[2])
    };
    let ordinary = BackupSummary {
        older_snapshots: None,
        ..summary(4, &[2])
    };
    for (summary, cause) in [
        (other_volume, "metad expects"),
        (summary(3, &[2]), "metad expects"),
        (ordinary, "does not list"),
        (summary(4, &[1]), "generation 2"),
    ] {
        let mut it = Fixture::opening(4, &[2, 4]);
        assert_eq!(it.opened(summary), []);
        let problem = it.problem();
        assert!(
            problem.contains(cause) && problem.contains("backup create"),
            "{problem}"
        );
    }
}

#[test]
fn a_failed_pin_prevents_the_offload_and_is_retried_with_backoff() {
    let mut it = Fixture::opening(4, &[4]);
    for delay_ms in [1000, 2000, 4000, 8000, 16_000, 30_000, 30_000] {
        assert_eq!(it.opened(summary(4, &[])), [pin(&[4])]);
        assert_eq!(it.answer(Err(outage())), []);
        assert_eq!(it.status().problem, Some((outage().message, Moment(0))));
        assert_eq!(it.wait(delay_ms), [open(4)]);
    }
    assert_eq!(it.logged, [outage().message]);
    it.opened(summary(4, &[]));
    assert_eq!(it.done(), [offload(&[4])]);
    it.store_answers(Ok(()));
    it.done();
    it.assert_idle_at(4);
}

#[test]
fn a_refused_offload_removes_no_pin_and_is_reported_if_it_persists() {
    let mut it = Fixture::opening(4, &[4]);
    for delay_ms in [1000, 2000, 4000] {
        assert_eq!(it.problem(), "");
        it.opened(summary(4, &[]));
        assert_eq!(it.done(), [offload(&[4])]);
        assert_eq!(it.store_answers(Err("it is not a snapshot".into())), []);
        assert_eq!(it.wait(delay_ms), [open(4)]);
    }
    assert!(it.problem().contains("it is not a snapshot"));
}

#[test]
fn a_plan_is_abandoned_when_metad_changes_its_backup_or_loses_its_snapshots() {
    let mut it = Fixture::opening(4, &[4]);
    it.opened(summary(4, &[]));
    assert_eq!(it.desire(desired(6, &[6])), []);
    assert_eq!(it.done(), [open(6)]);
    it.opened(summary(6, &[]));
    let unverified = DesiredSlice {
        generations: None,
        ..desired(6, &[6])
    };
    assert_eq!(it.desire(unverified), []);
    assert_eq!(it.done(), []);
    it.assert_idle_at(0);
    assert_eq!(it.desire(desired(6, &[6])), [open(6)]);
}

#[test]
fn the_old_address_of_a_restored_metad_is_ignored() {
    let mut it = Fixture::offloaded();
    assert_eq!(it.desire(desired(2, &[2, 4])), []);
    assert_eq!(
        it.desire(desired(6, &[2, 4])),
        [],
        "its snapshot is deleted"
    );
    it.assert_idle_at(4);
}

#[test]
fn only_a_later_upload_of_the_same_snapshot_replaces_the_backup() {
    for (number, is_used) in [(3, false), (7, true)] {
        let mut it = Fixture::offloaded();
        let mut slice = desired(4, &[2, 4]);
        slice.s3.as_mut().unwrap().address = "site:again".into();
        assert_eq!(it.desire(slice).len(), 1);
        let mut again = summary(4, &[2]);
        again.backup.job = job(number);
        assert_eq!(it.opened(again), Vec::from_iter(is_used.then(|| pin(&[7]))));
    }
}

#[test]
fn after_a_restart_the_bucket_is_known_and_checked_without_metad() {
    let mut it = Fixture::offloaded();
    assert_eq!(it.restart(backup(4)), [task(BucketAction::OpenJob(job(4)))]);
    assert_eq!(it.offloads.bucket_of(N), Some("site"));
    assert_eq!(it.opened(summary(4, &[2])), []);
    it.assert_idle_at(4);
    // The previous process may have ended before it had removed the older pins.
    assert_eq!(it.desire(desired(4, &[2, 4])), [open(4)]);
    assert_eq!(it.opened(summary(4, &[2])), [pin(&[2, 4])]);
    assert_eq!(it.done(), [unpin(&[2, 4])]);
}

#[test]
fn an_outage_that_a_read_finds_is_reported_until_a_probe_succeeds() {
    let mut it = Fixture::offloaded();
    let probe = [task(BucketAction::OpenJob(job(4)))];
    assert_eq!(it.read_fails(4, 4, outage()), []);
    assert_eq!(it.read_fails(4, 2, outage()), []);
    assert_eq!(it.wait(1000), probe);
    assert_eq!(it.answer(Err(outage())), []);
    assert_eq!(it.wait(2000), probe);
    assert_eq!(it.problem(), outage().message);
    it.opened(summary(4, &[2]));
    it.assert_idle_at(4);
}

#[test]
fn damage_is_reported_until_no_backup_of_the_slice_needs_the_object() {
    let mut it = Fixture::offloaded();
    assert_eq!(it.read_fails(4, 2, lost("p1")), []);
    assert_eq!(
        it.offloads.next_due(),
        Some(it.now.plus_ms(slice::PROBE_AFTER_MS))
    );
    it.restart(backup(4));
    it.opened(summary(4, &[2]));
    for (generation, is_needed) in [(6, true), (8, false)] {
        assert!(it.status().damaged && it.problem().contains("p1"));
        it.desire(desired(generation, &[2, generation]));
        it.opened(summary(generation, &[2]));
        it.done();
        let find = BucketAction::FindObject {
            object: "p1".into(),
            jobs: jobs(&[2, generation]),
        };
        assert_eq!(it.store_answers(Ok(())), [task(find)]);
        let effects = it.answer(Ok(BucketReply::Needed(is_needed)));
        assert_eq!(effects, [unpin(&[2, generation])]);
        it.done();
    }
    it.assert_idle_at(8);
}

#[test]
fn a_failed_read_of_a_backup_that_is_no_longer_needed_is_not_damage() {
    let mut it = Fixture::offloaded();
    it.read_fails(3, 3, lost("of the previous backup"));
    it.read_fails(4, 1, lost("of a deleted snapshot"));
    it.assert_idle_at(4);
}

#[test]
fn the_pins_of_a_removed_slice_are_removed_even_after_a_restart() {
    let mut it = Fixture::offloaded();
    it.offloads.on_removed(N, VOLUME);
    assert_eq!(it.work(), [unpin(&[])]);
    it.offloads = Offloads::new(it.saved.clone());
    it.offloads.set_desired(&[]);
    assert_eq!(it.work(), [unpin(&[])]);
    assert_eq!(it.answer(Err(outage())), []);
    assert_eq!(it.wait(1000), [unpin(&[])]);
    assert_eq!(it.done(), []);
    assert_eq!((it.saved.len(), it.offloads.next_due()), (0, None));
}

#[test]
fn the_removal_of_pins_is_not_retried_for_ever() {
    let mut it = Fixture::offloaded();
    it.offloads.on_removed(N, VOLUME);
    it.offloads.set_desired(&[]);
    for _ in 0..slice::UNPIN_ATTEMPTS_MAX {
        it.now = it.offloads.next_due().unwrap_or(it.now);
        assert_eq!(it.work(), [unpin(&[])]);
        it.answer(Err(outage()));
    }
    assert_eq!((it.saved.len(), it.offloads.next_due()), (0, None));
}

#[test]
fn a_slice_that_is_unlisted_or_on_a_closed_store_keeps_its_pins() {
    let mut it = Fixture::offloaded();
    it.offloads.set_desired(&[]);
    it.assert_idle_at(4);
    assert_eq!(it.offloads.bucket_of(N), Some("site"));
    it.offloads.on_store_closed(0);
    assert_eq!(it.work(), []);
}

#[test]
fn a_slow_bucket_does_not_delay_the_slices_of_another() {
    let mut it = Fixture::default();
    let mut slices = vec![desired(4, &[4]); 20];
    for (nsid, slice) in (1..).zip(&mut slices) {
        slice.nsid = Nsid(nsid);
        it.offloads.on_created(0, slice.nsid, VOLUME);
    }
    slices[19].s3.as_mut().unwrap().address = "other:4".into();
    it.offloads.set_desired(&slices);
    let work = it.work();
    assert_eq!(work.len(), IN_FLIGHT_MAX + 1);
    assert!(matches!(work.last(), Some(Effect::Bucket(task)) if task.bucket == "other"));
}

#[test]
fn an_idle_slice_probes_the_bucket_and_its_proof_expires_while_a_probe_hangs() {
    let mut it = Fixture::offloaded();
    assert_eq!(
        it.wait(slice::PROBE_AFTER_MS),
        [task(BucketAction::OpenJob(job(4)))]
    );
    assert!(it.status().is_proved);
    assert_eq!(it.wait(PROOF_MS - slice::PROBE_AFTER_MS), []);
    assert!(!it.status().is_proved);
    it.opened(summary(4, &[2]));
    assert!(it.status().is_proved);
    it.restart(backup(4));
    assert!(!it.status().is_proved);
}

#[test]
fn a_missing_record_is_damage_from_the_third_probe_until_a_probe_reads_it() {
    let mut it = Fixture::offloaded();
    for (delay_ms, damaged) in [(slice::PROBE_AFTER_MS, false), (1000, false), (2000, true)] {
        it.wait(delay_ms);
        it.answer(Err(lost("record")));
        assert_eq!(it.problem(), "lost");
        assert_eq!(it.status().damaged, damaged);
    }
    it.wait(4000);
    it.opened(summary(4, &[2]));
    it.assert_idle_at(4);
}

#[test]
fn a_slice_that_a_reverted_store_has_discarded_keeps_its_pins_and_offloads_again() {
    let mut it = Fixture::offloaded();
    it.offloads.on_discarded(0, N);
    assert_eq!(it.work(), []);
    it.offloads.on_created(0, N, VOLUME);
    assert_eq!(it.work(), [open(4)]);
    assert_eq!(it.opened(summary(4, &[2])), [pin(&[2, 4])]);
    assert_eq!(it.done(), [offload(&[2, 4])]);
}
