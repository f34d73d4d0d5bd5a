//! Why a scheduled backup is not there, as the events of its volume tell.

use crate::output::time;
use control_api::{BackupView, VolumeView};
use control_state::{EventRecord, Subject};

/// Whoever makes backups looks more often than this, and goes on where another one has failed.
pub(super) const GRACE_MS: u64 = 60_000;

/// Whether a backup should have been begun by now.
pub(crate) fn is_overdue(of: &BackupView, now_unix_ms: u64) -> bool {
    of.is_due(now_unix_ms.saturating_sub(GRACE_MS))
}

/// The event of a backup that failed on a machine.
pub(super) fn failure(bucket: &str, machine: &str, why: &impl std::fmt::Display) -> String {
    format!("{}{machine}: {why}", failed(bucket))
}

fn failed(bucket: &str) -> String {
    format!("no backup to bucket {bucket} from ")
}

/// Why it is late; `None`: it is not.
pub(crate) fn why(
    volume: &VolumeView,
    of: &BackupView,
    events: &[EventRecord],
    now_unix_ms: u64,
) -> Option<String> {
    if !is_overdue(of, now_unix_ms) {
        return None;
    }
    let (failed, snapshot) = (failed(&of.bucket), format!("@backup-{}-", of.bucket));
    let due = of.next_unix_ms()?;
    let since = events.iter().rev().take_while(|e| e.at_unix_ms >= due);
    let mut ours = since.filter(|e| e.subject == Subject::Volume(volume.id));
    let said = ours.find_map(|e| {
        let at = time(e.at_unix_ms);
        if let Some(why) = e.text.strip_prefix(&failed) {
            return Some(format!("the last attempt failed {at} on {why}"));
        }
        let begins = e.kind == "SnapshotCompleted" && e.text.contains(&snapshot);
        begins.then(|| format!("one is being made since {at}, or was interrupted"))
    });
    Some(said.unwrap_or_else(|| {
        format!(
            "nobody makes it: `systemctl enable --now ubs-backups` on a machine that has the file of bucket {}",
            of.bucket
        )
    }))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::test::volume;

    #[test]
    fn a_late_backup_says_what_was_tried_last_or_that_nobody_has() {
        let v = volume([true; 3]);
        let due = BackupView {
            bucket: "site".into(),
            every_s: 3600,
            keep: 0,
            since_unix_ms: 1_000,
            last_point: 1,
            last_unix_ms: 10_000_000,
        };
        let event = |at_unix_ms, kind: &str, text: &str| EventRecord {
            index: 1,
            at_unix_ms,
            subject: Subject::Volume(v.id),
            kind: kind.into(),
            text: text.into(),
        };
        let next = due.next_unix_ms().unwrap();
        let said = |events: &[EventRecord], now| why(&v, &due, events, now);
        assert_eq!(
            said(&[], next + GRACE_MS - 1),
            None,
            "it may be about to begin"
        );
        let now = next + GRACE_MS;
        assert!(said(&[], now).unwrap().contains("enable --now ubs-backups"));
        let text = failure("site", "alpha", &"403");
        let older = event(next - 1, "Noted", &text);
        assert!(said(&[older], now).unwrap().starts_with("nobody makes it"));
        let mut events = vec![event(next, "Noted", &text)];
        events.push(event(next, "Noted", &failure("other", "alpha", &"404")));
        let failed = said(&events, now).unwrap();
        assert!(
            failed.contains("failed") && failed.ends_with("on alpha: 403"),
            "{failed}"
        );
        events.push(event(
            next,
            "SnapshotCompleted",
            "snapshot v@backup-site-2 is complete",
        ));
        assert!(said(&events, now).unwrap().starts_with("one is being made"));
    }
}
