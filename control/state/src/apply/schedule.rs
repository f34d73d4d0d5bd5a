//! Creates and deletes backup and snapshot schedules. Grants each run to one scheduler with a lease, so that two
//! schedulers do not perform it at once.
//!
//! ```text
//! idle ──BeginRun──► running ──RenewRun──► running ──EndRun──► idle
//!                       └── the lease expires: another scheduler may begin the run
//! ```
//!
//! A volume has a [`RunRecord`] for exactly the named schedules that cover it, and for its unnamed schedules once they
//! have run.

use super::super::command::{Change, Reply, ScheduleEvent, VolumeEvent};
use super::super::limits;
use super::super::model::{Phase, State};
use super::super::refusal::{Refusal, RefusalCode};
use super::super::schedule::{
    RunOutcome, RunRecord, Schedule, ScheduleAction, Selector, Timing, UNNAMED_PREFIX,
};
use super::cluster::check_labels_of;
use super::{Step, check_limit, check_name};
use shardmap::units::VolumeId;
use std::collections::BTreeMap;

impl Step<'_> {
    pub(super) fn set_schedule(&mut self, new: Schedule, update: bool) -> Result<Reply, Refusal> {
        check_schedule(&new)?;
        let name = new.name.clone();
        let old = self.state.schedule(&name);
        match old {
            Some(old) if *old == new => return Ok(Reply::Done),
            Some(_) if !update => {
                return Err(Refusal::new(
                    RefusalCode::NameTaken,
                    format!("schedule {name} already exists with other settings"),
                    format!("change it with `ubsctl schedule set {name}`, or choose another name"),
                ));
            }
            Some(old) if old.action != new.action => {
                return Err(Refusal::invalid(
                    format!("the destination of schedule {name} cannot be changed"),
                    "create another schedule",
                ));
            }
            None if update => return Err(no_such_schedule(&name)),
            Some(_) | None => {}
        }
        check_selector(self.state, &new)?;
        let restarts = old.is_some_and(|old| {
            (old.timing, &old.time_zone, old.paused) != (new.timing, &new.time_zone, new.paused)
        });
        let event = match old {
            Some(_) => ScheduleEvent::Changed,
            None => ScheduleEvent::Created,
        };
        self.schedules().insert(name.clone(), new);
        self.update_run_records(&name, restarts);
        self.emit(Change::Schedule(name, event));
        Ok(Reply::Done)
    }

    /// Deletes a schedule. Its snapshots and backups are kept.
    pub(super) fn delete_schedule(&mut self, name: String) -> Result<Reply, Refusal> {
        if self.schedules().remove(&name).is_none() {
            return Err(no_such_schedule(&name));
        }
        self.update_run_records(&name, false);
        self.emit(Change::Schedule(name, ScheduleEvent::Deleted));
        Ok(Reply::Done)
    }

    /// Deletes the schedules that select only this volume, which is being deleted permanently.
    pub(super) fn delete_schedules_of(&mut self, id: VolumeId) {
        let own = self.state.schedules();
        let own = own.filter(|schedule| schedule.selector == Selector::Volume(id));
        for name in own.map(|s| s.name.clone()).collect::<Vec<_>>() {
            self.schedules().remove(&name);
            self.update_run_record(id, &name, false);
            self.emit(Change::Schedule(name, ScheduleEvent::Deleted));
        }
    }

    /// Applies all schedules to a volume that is new or has new labels. `restart` is true if it has just left the
    /// trash.
    pub(super) fn apply_schedules(&mut self, id: VolumeId, restart: bool) {
        let names: Vec<String> = self.state.schedules().map(|s| s.name.clone()).collect();
        for name in names {
            self.update_run_record(id, &name, restart);
        }
    }

    fn schedules(&mut self) -> &mut BTreeMap<String, Schedule> {
        let cluster = self.state.cluster.as_mut();
        &mut cluster.expect("checked by the caller").schedules
    }

    fn update_run_records(&mut self, name: &str, restart: bool) {
        let all: Vec<VolumeId> = self.state.volumes.iter().map(|(id, _)| *id).collect();
        for id in all {
            if self.state.volumes[&id].runs.contains_key(name) {
                self.leave_evidence(id); // the schedule may now retain more
            }
            self.update_run_record(id, name, restart);
        }
    }

    fn update_run_record(&mut self, id: VolumeId, name: &str, restart: bool) {
        let volume = &self.state.volumes[&id];
        let schedule = self.state.schedule(name);
        let covered = schedule.is_some_and(|s| s.selector.covers(id, volume));
        if covered == volume.runs.contains_key(name) && !(covered && restart) {
            return;
        }
        let runs = &mut self.state.volumes.get_mut(&id).expect("just read").runs;
        if covered {
            let record = runs.entry(name.to_owned()).or_default();
            (record.schedule, record.since_unix_ms) = (name.to_owned(), self.at_unix_ms);
        } else {
            runs.remove(name);
            self.leave_evidence(id);
        }
    }

    /// Grants the run if the record still has the `version` that the scheduler saw. The run gets the next version.
    pub(super) fn begin_run(
        &mut self,
        id: VolumeId,
        schedule: String,
        version: u64,
        machine: String,
    ) -> Result<Reply, Refusal> {
        check_length("machine name", &machine, limits::ADDRESS_BYTES_MAX)?;
        let now = self.at_unix_ms;
        let volume = self.volume(id)?;
        let bucket = schedule.strip_prefix(UNNAMED_PREFIX);
        let unnamed = bucket.and_then(|bucket| volume.backups.get(bucket));
        let first = unnamed.filter(|b| b.every_s > 0).map(|b| RunRecord {
            schedule: schedule.clone(),
            since_unix_ms: b.since_unix_ms,
            ..RunRecord::default()
        });
        let record = volume.runs.get(&schedule).cloned().or(first);
        let record = record.filter(|_| !volume.is_deleted());
        let mut record = record.ok_or_else(|| not_covered(&schedule, &volume.name))?;
        if record.version != version || record.is_running(now) {
            return Err(taken_over(&record, &volume.name));
        }
        (record.version, record.machine) = (version + 1, machine);
        (record.started_unix_ms, record.renewed_unix_ms) = (now, now);
        volume.runs.insert(schedule, record);
        Ok(Reply::Done)
    }

    pub(super) fn renew_run(
        &mut self,
        id: VolumeId,
        schedule: &str,
        version: u64,
    ) -> Result<Reply, Refusal> {
        let now = self.at_unix_ms;
        self.running(id, schedule, version)?.renewed_unix_ms = now;
        Ok(Reply::Done)
    }

    pub(super) fn end_run(
        &mut self,
        id: VolumeId,
        schedule: String,
        version: u64,
        outcome: RunOutcome,
    ) -> Result<Reply, Refusal> {
        if let RunOutcome::Failed(reason) = &outcome {
            check_length("failure", reason, limits::NOTE_BYTES_MAX)?;
        }
        let record = self.running(id, &schedule, version)?;
        (record.version, record.renewed_unix_ms) = (version + 1, 0);
        match outcome {
            RunOutcome::Cancelled => {}
            RunOutcome::Failed(reason) => {
                // Retries that fail in the same way would push other events out of the log.
                if std::mem::replace(&mut record.failure, reason.clone()) != reason {
                    let machine = record.machine.clone();
                    let event = VolumeEvent::RunFailed(schedule, machine, reason);
                    self.emit(Change::VolumeChanged(id, event));
                }
            }
            RunOutcome::Succeeded(number) => {
                record.succeeded_unix_ms = record.started_unix_ms;
                record.since_unix_ms = record.since_unix_ms.min(record.started_unix_ms);
                record.failure.clear();
                let action = self.state.schedule(&schedule).map(|s| s.action.clone());
                if let Some(ScheduleAction::Backup(bucket)) = action {
                    let event = VolumeEvent::BackedUp(bucket, number);
                    self.emit(Change::VolumeChanged(id, event));
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Returns the record of a run that has not ended and that no other scheduler has taken over.
    fn running(
        &mut self,
        id: VolumeId,
        schedule: &str,
        version: u64,
    ) -> Result<&mut RunRecord, Refusal> {
        let volume = self.volume(id)?;
        match volume.runs.get_mut(schedule) {
            None => Err(not_covered(schedule, &volume.name)),
            Some(record) if record.version == version && record.renewed_unix_ms > 0 => Ok(record),
            Some(record) => Err(taken_over(record, &volume.name)),
        }
    }
}

fn no_such_schedule(name: &str) -> Refusal {
    Refusal::new(
        RefusalCode::NotFound,
        format!("there is no schedule {name}"),
        "see `ubsctl schedule ls`",
    )
}

fn not_covered(schedule: &str, volume: &str) -> Refusal {
    Refusal::new(
        RefusalCode::NotFound,
        format!("schedule {schedule} does not cover volume {volume}"),
        "see `ubsctl schedule ls`",
    )
}

fn taken_over(record: &RunRecord, volume: &str) -> Refusal {
    let (schedule, machine) = (&record.schedule, &record.machine);
    Refusal::new(
        RefusalCode::StillUsed,
        format!("the scheduler on {machine} has started schedule {schedule} for volume {volume}"),
        "wait for that run to end",
    )
}

fn check_length(what: &str, text: &str, most: usize) -> Result<(), Refusal> {
    if (1..=most).contains(&text.len()) {
        return Ok(());
    }
    Err(Refusal::invalid(
        format!("the {what} has {} bytes", text.len()),
        format!("use 1 to {most} bytes"),
    ))
}

fn check_schedule(schedule: &Schedule) -> Result<(), Refusal> {
    check_length(
        "schedule name",
        &schedule.name,
        limits::SCHEDULE_NAME_BYTES_MAX,
    )?;
    check_name("schedule", &schedule.name)?;
    // Whether the zone exists depends on the machine's time zone database, so `ubsctl` checks that.
    let zone = &schedule.time_zone;
    check_length("time zone", zone, limits::NAME_BYTES_MAX)?;
    if !zone
        .bytes()
        .all(|b| b.is_ascii_alphanumeric() || b"/_+-".contains(&b))
    {
        return Err(Refusal::invalid(
            format!("{zone:?} is not the name of a time zone"),
            "use a name such as UTC or Europe/Berlin",
        ));
    }
    check_timing(schedule.timing)?;
    let tiers = schedule.retention.tiers();
    let kept: u64 = tiers.iter().map(|(_, count)| u64::from(*count)).sum();
    let most = match &schedule.action {
        ScheduleAction::Snapshot if kept == 0 => {
            return Err(Refusal::invalid(
                "a snapshot schedule needs a retention, because the number of snapshots is limited",
                "add an option such as --keep-last 24 or --keep-daily 7",
            ));
        }
        ScheduleAction::Snapshot => limits::RETAINED_SNAPSHOTS_MAX,
        ScheduleAction::Backup(bucket) => {
            check_name("bucket", bucket)?;
            limits::RETAINED_BACKUPS_MAX
        }
    };
    if kept > most {
        return Err(Refusal::invalid(
            format!("the retention tiers add up to {kept}"),
            format!("keep at most {most} in total"),
        ));
    }
    Ok(())
}

fn check_timing(timing: Timing) -> Result<(), Refusal> {
    let intervals = limits::BACKUP_EVERY_S_MIN..=limits::TIME_S_MAX;
    match timing {
        Timing::Every(seconds) if !intervals.contains(&seconds) => Err(Refusal::invalid(
            format!("an interval of {seconds} s is out of range"),
            "use an interval from one minute to ten years",
        )),
        Timing::Daily { minute, weekdays }
            if minute >= 24 * 60 || !(1..=Timing::EVERY_DAY).contains(&weekdays) =>
        {
            Err(Refusal::invalid(
                format!("minute {minute} on weekdays {weekdays:#b} is out of range"),
                "use a time from 00:00 to 23:59, on at least one day of the week",
            ))
        }
        Timing::Every(_) | Timing::Daily { .. } => Ok(()),
    }
}

/// Checks a schedule's selector, and the limits on the number of schedules, which bound the run records of each volume.
fn check_selector(state: &State, new: &Schedule) -> Result<(), Refusal> {
    let others = || state.schedules().filter(|other| other.name != new.name);
    check_limit("schedule", others().count(), limits::SCHEDULES_MAX)?;
    let id = match &new.selector {
        Selector::Volume(id) => *id,
        Selector::Labels(labels) => {
            check_labels_of("the selector", labels)?;
            let by_label = others().filter(|other| matches!(other.selector, Selector::Labels(_)));
            return check_limit(
                "label schedule",
                by_label.count(),
                limits::LABEL_SCHEDULES_MAX,
            );
        }
    };
    let volume = state
        .volumes
        .get(&id)
        .filter(|v| v.phase != Phase::Deleting);
    let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
    let name = &volume.name;
    if !new.selector.covers(id, volume) {
        return Err(Refusal::invalid(
            format!("{name} is a view or an open-access volume, and cannot have snapshots"),
            "schedule the volume that the view shows; back up an open-access volume where it is mounted",
        ));
    }
    let count = others()
        .filter(|other| other.selector == new.selector)
        .count();
    if count >= limits::VOLUME_SCHEDULES_MAX {
        return Err(Refusal::new(
            RefusalCode::Limit,
            format!("volume {name} has {count} schedules, which is the limit"),
            "delete one of them with `ubsctl schedule delete`",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod test;
