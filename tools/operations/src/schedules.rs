//! Finds and creates named schedules, and parses their times.

use crate::creation::create_or_find;
use crate::lookup::{named, optional};
use crate::{Failure, Session};
use backup::schedule::core::tasks;
use backup::schedule::find_zone;
use control_state::{Command, Schedule, Selector};
use documents::schedule::{DAYS, Listing};
use jiff::tz::TimeZone;

const DAY_NAMES: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

/// Reads the schedules, with the runs for their volumes.
pub async fn listing(session: &Session) -> Result<Listing, Failure> {
    let volumes = session.client.volumes(named("")).await?.list;
    let schedules = session.client.schedules().await?;
    let mut tasks = tasks(&schedules, &volumes, find_zone);
    tasks.sort_by(|a, b| a.volume_name.cmp(&b.volume_name));
    Ok(Listing {
        schedules,
        volumes,
        tasks,
    })
}

pub fn find_in<'a>(all: &'a [Schedule], name: &str) -> Result<&'a Schedule, Failure> {
    let found = all.iter().find(|schedule| schedule.name == name);
    found.ok_or_else(|| Failure::not_found("schedule", name))
}

pub async fn find(session: &Session, name: &str) -> Result<Schedule, Failure> {
    find_in(&session.client.schedules().await?.list, name).cloned()
}

/// Creates a schedule, or returns the existing one like [`create_or_find`].
pub async fn create(
    session: &Session,
    schedule: &Schedule,
    if_not_exists: bool,
) -> Result<Option<Schedule>, Failure> {
    let create = async || {
        let (schedule, update) = (schedule.clone(), false);
        session
            .client
            .run::<()>(Command::SetSchedule { schedule, update })
            .await
    };
    create_or_find(if_not_exists, create, async || {
        optional(find(session, &schedule.name).await)
    })
    .await
}

/// Returns whether that has changed the schedule.
pub async fn set_paused(session: &Session, name: &str, paused: bool) -> Result<bool, Failure> {
    let before = find(session, name).await?;
    let has_changed = before.paused != paused;
    let (schedule, update) = (Schedule { paused, ..before }, true);
    session
        .client
        .command(Command::SetSchedule { schedule, update })
        .await?;
    Ok(has_changed)
}

pub fn has_other_settings(name: &str) -> Failure {
    Failure::error(format!(
        "schedule {name} already exists with other settings; change it with `ubsctl schedule set {name}`, or choose \
         another name"
    ))
}

/// Returns the selector of a single volume, which must not be deleted.
pub async fn select_volume(session: &Session, volume: &str) -> Result<Selector, Failure> {
    let volume = session.volume(volume).await?;
    if volume.is_deleted() {
        let name = volume.name;
        return Err(Failure::error(format!(
            "volume {name} is deleted; run `ubsctl volume restore {name}` first"
        )));
    }
    Ok(Selector::Volume(volume.id))
}

/// Returns the name of this machine's time zone, or UTC if it has none.
pub fn local_zone() -> String {
    TimeZone::system().iana_name().unwrap_or("UTC").to_owned()
}

/// Returns the name as the time zone database spells it.
pub fn parse_zone(text: &str) -> Result<String, String> {
    let name = find_zone(text).and_then(|zone| zone.iana_name().map(str::to_owned));
    name.ok_or_else(|| {
        format!("{text:?} is not a known time zone; use a name such as UTC or Europe/Berlin, and check that tzdata is installed")
    })
}

/// Returns the minutes after midnight.
pub fn parse_time_of_day(text: &str) -> Result<u16, String> {
    let number = |digits: &str, below: u16| {
        let is_plain = digits.len() <= 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits
            .parse::<u16>()
            .ok()
            .filter(|number| is_plain && *number < below)
    };
    let parts = text.split_once(':').filter(|(_, minute)| minute.len() == 2);
    let minutes =
        parts.and_then(|(hour, minute)| Some(number(hour, 24)? * 60 + number(minute, 60)?));
    minutes.ok_or_else(|| format!("{text:?} is not a time of day; use 00:00 to 23:59"))
}

/// Parses a list of days and ranges. A range may wrap around the weekend, as `fri-mon` does.
pub fn parse_days(text: &str) -> Result<u8, String> {
    let day = |name: &str| {
        let name = name.trim().to_ascii_lowercase();
        let found = (0..7).find(|day| DAYS[*day] == name || DAY_NAMES[*day] == name);
        found.ok_or_else(|| {
            format!("{name:?} is not a day of the week; use a list such as mon-fri or sat,sun")
        })
    };
    let mut days = 0;
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (day(first)?, day(last)?);
        for offset in 0..=(last + 7 - first) % 7 {
            days |= 1 << ((first + offset) % 7);
        }
    }
    Ok(days)
}

#[cfg(test)]
mod test {
    use super::*;
    use control_state::Timing;

    #[test]
    fn times_of_day_are_parsed_strictly() {
        assert_eq!(
            ["00:00", "2:30", "23:59"].map(parse_time_of_day),
            [Ok(0), Ok(150), Ok(1439)]
        );
        for text in [
            "24:00", "02:60", "2:3", "230", "+2:30", "02:30:00", ":30", "2am", "",
        ] {
            assert!(parse_time_of_day(text).is_err(), "{text}");
        }
    }

    #[test]
    fn days_are_lists_of_ranges() {
        let parsed = ["mon-fri", "Sat,sunday", "fri-mon", "mon-sun"].map(parse_days);
        assert_eq!(
            parsed,
            [
                Ok(0b001_1111),
                Ok(0b110_0000),
                Ok(0b111_0001),
                Ok(Timing::EVERY_DAY)
            ]
        );
        for text in ["", "mon,", "mon-", "1-5", "weekdays"] {
            assert!(parse_days(text).is_err(), "{text}");
        }
    }
}
