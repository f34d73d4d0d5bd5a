//! Explains why a scheduled backup or snapshot is late.

use crate::schedules::{Status, Task};
use crate::text::time;
use control_state::{EventRecord, RunRecord, Subject};

/// Explains the status of a task to the operator. Returns `None` if the task is on time or paused.
pub fn reason(task: &Task, status: Status<'_>) -> Option<String> {
    let failed = |record: &RunRecord| {
        format!(
            "{} on {}: {}",
            time(record.started_unix_ms),
            record.machine,
            record.failure
        )
    };
    let record = &task.record;
    Some(match status {
        Status::OnTime | Status::Paused => return None,
        Status::Running => {
            let running = format!(
                "running on {} since {}",
                record.machine,
                time(record.started_unix_ms)
            );
            match record.failure.as_str() {
                "" => running,
                reason => format!("{running}; the previous attempt failed: {reason}"),
            }
        }
        Status::Failed => format!("the last attempt failed {}", failed(record)),
        Status::Queued => "waiting for the runs of other volumes".into(),
        Status::Blocked(other) => format!(
            "waiting after the run of another volume failed {}",
            failed(other)
        ),
        Status::NoScheduler => format!("no scheduler runs: {}", start_scheduler(task)),
        Status::Overdue => format!("no scheduler has started it: {}", start_scheduler(task)),
    })
}

/// Returns the remedy for a task that no scheduler runs.
pub fn start_scheduler(task: &Task) -> String {
    let machine = task
        .bucket()
        .map(|bucket| format!(" that has the file of bucket {bucket}"));
    format!(
        "run `systemctl enable --now ubs-backups` on a machine{}",
        machine.unwrap_or_default()
    )
}

/// Explains the status like [`reason`]. Below level 13 metad records no runs, so this searches the events of the volume
/// instead.
pub fn reason_with_events(
    task: &Task,
    status: Status<'_>,
    events: &[EventRecord],
    now_unix_ms: u64,
) -> Option<String> {
    let recorded = reason(task, status)?;
    let Some(bucket) = task.bucket().filter(|_| !task.is_leased) else {
        return Some(recorded);
    };
    let (failed, snapshot) = (failure_note_prefix(bucket), format!("@backup-{bucket}-"));
    let due = task.due_unix_ms(now_unix_ms);
    let recent = events
        .iter()
        .rev()
        .take_while(|event| event.at_unix_ms >= due);
    let from_event = recent
        .filter(|event| event.subject == Subject::Volume(task.volume))
        .find_map(|event| {
            let at = time(event.at_unix_ms);
            if let Some(reason) = event.text.strip_prefix(&failed) {
                return Some(format!("the last attempt failed {at} on {reason}"));
            }
            let started = event.kind == "SnapshotCompleted" && event.text.contains(&snapshot);
            started.then(|| format!("a backup has been running since {at}, or was interrupted"))
        });
    Some(from_event.unwrap_or(recorded))
}

/// Returns the prefix of the event that records a failed backup below level 13. The machine name and a colon follow it.
/// Release 0.2 reads and writes the same text.
pub fn failure_note_prefix(bucket: &str) -> String {
    format!("no backup to bucket {bucket} from ")
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::volume;
    use crate::schedules::{Activity, tasks};
    use control_api::{BackupView, SchedulesView};
    use shardmap::level::Level;

    #[test]
    fn below_level_13_the_events_explain_a_late_backup() {
        let mut v = volume([true; 3]);
        v.backups = vec![BackupView {
            bucket: "site".into(),
            every_s: 3600,
            keep: 0,
            since_unix_ms: 1_000,
            last_backup: 1,
            last_unix_ms: 10_000_000,
            idle: false,
        }];
        let event = |at_unix_ms, kind: &str, text: &str| EventRecord {
            index: 1,
            at_unix_ms,
            subject: Subject::Volume(v.id),
            kind: kind.into(),
            text: text.into(),
        };
        let schedules = SchedulesView {
            level: Level(12),
            ..SchedulesView::default()
        };
        let all = tasks(&schedules, std::slice::from_ref(&v), |_| None);
        let message = |events: &[EventRecord], now| {
            reason_with_events(
                &all[0],
                Activity::new(&all, now).status(&all[0]),
                events,
                now,
            )
        };
        let (due, late) = (13_600_000, 13_660_000);
        assert_eq!(message(&[], late - 1), None, "it may be about to begin");
        let text = "no backup to bucket site from alpha: 403";
        let older = event(due - 1, "Noted", text);
        assert!(
            message(&[older], late)
                .unwrap()
                .contains("enable --now ubs-backups")
        );
        let mut events = vec![
            event(due, "Noted", text),
            event(due, "Noted", "no backup to bucket other from alpha: 404"),
        ];
        assert!(message(&events, late).unwrap().ends_with("on alpha: 403"));
        events.push(event(
            due,
            "SnapshotCompleted",
            "snapshot v@backup-site-2 is complete",
        ));
        assert!(
            message(&events, late)
                .unwrap()
                .starts_with("a backup has been running")
        );
    }
}
