//! The routes of named schedules and their runs.

use super::handler::{Answer, Routes};
use crate::cluster::{Cluster, Handle};
use crate::extract::{Body, Path};
use crate::responses::{DeletionDocument, ScheduleDocument, ScheduleList};
use axum::extract::State;
use control_state::{Command, Schedule, ScheduleAction, Selector, Timing};
use documents::schedule::Keep;
use operations::backups::{bucket_names, only_bucket};
use operations::lookup::optional;
use operations::{Failure, Session, schedules};
use serde::Deserialize;
use std::collections::BTreeMap;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list_schedules, create_schedule))
        .routes(routes!(get_schedule, replace_schedule, delete_schedule))
        .routes(routes!(pause_schedule))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct SchedulePath {
    /// The name of the schedule.
    schedule: String,
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum ScheduledAction {
    Backup,
    Snapshot,
}

/// Give either `volume` or `selector`, and either `everySeconds` or `at`.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ScheduleSettings {
    name: String,
    action: ScheduledAction,
    /// The bucket of the backups. The default is the only one.
    bucket: Option<String>,
    /// The name or UUID of a volume.
    volume: Option<String>,
    /// The labels that a volume must have. `{}` covers all volumes.
    selector: Option<BTreeMap<String, String>>,
    every_seconds: Option<u64>,
    /// The time of day, such as `02:30`.
    at: Option<String>,
    /// Such as `["sat", "sun"]`. The default is every day.
    days: Option<Vec<String>>,
    /// Such as `Europe/Berlin`. The default is `UTC`.
    time_zone: Option<String>,
    #[serde(default)]
    keep: Keep,
    #[serde(default)]
    paused: bool,
}

impl ScheduleSettings {
    fn timing(&self) -> Result<Timing, String> {
        match (self.every_seconds, &self.at, &self.days) {
            (Some(seconds), None, None) => Ok(Timing::Every(seconds)),
            (None, Some(_), Some(days)) if days.is_empty() => {
                Err("`days` is empty; omit it to run every day".into())
            }
            (None, Some(at), days) => {
                let weekdays = days.as_ref().map_or(Ok(Timing::EVERY_DAY), |days| {
                    schedules::parse_days(&days.join(","))
                })?;
                Ok(Timing::Daily {
                    minute: schedules::parse_time_of_day(at)?,
                    weekdays,
                })
            }
            _ => Err("give either `everySeconds`, or `at` and optionally `days`".into()),
        }
    }

    async fn into_schedule(self, cluster: &Cluster) -> Result<Schedule, Failure> {
        let timing = self.timing().map_err(Failure::Usage)?;
        let time_zone = schedules::parse_zone(self.time_zone.as_deref().unwrap_or("UTC"))
            .map_err(Failure::Usage)?;
        let selector = match (self.volume, self.selector) {
            (Some(volume), None) => schedules::select_volume(cluster, &volume).await?,
            (None, Some(labels)) => Selector::Labels(labels),
            _ => {
                return Err(Failure::usage(
                    "give either `volume` or `selector`; `\"selector\": {}` covers all volumes",
                ));
            }
        };
        let action = match (self.action, self.bucket) {
            (ScheduledAction::Snapshot, None) => ScheduleAction::Snapshot,
            (ScheduledAction::Snapshot, Some(_)) => {
                return Err(Failure::usage(
                    "snapshots stay in the cluster; omit `bucket`",
                ));
            }
            (ScheduledAction::Backup, Some(bucket)) => ScheduleAction::Backup(bucket),
            (ScheduledAction::Backup, None) => ScheduleAction::Backup(only_bucket(
                &bucket_names(cluster, &cluster.buckets()).await?,
                "`bucket`",
            )?),
        };
        Ok(Schedule {
            name: self.name,
            action,
            selector,
            timing,
            time_zone,
            retention: self.keep.into(),
            paused: self.paused,
        })
    }
}

async fn document(session: &Session, name: &str) -> Result<ScheduleDocument, Failure> {
    let listing = schedules::listing(session).await?;
    let schedule = schedules::find_in(&listing.schedules.list, name)?;
    Ok(ScheduleDocument::of(
        (&listing.entry(schedule, &listing.activity())).into(),
    ))
}

/// List the schedules, with their last and next run for each volume.
#[utoipa::path(get, path = "/v1/schedules", tag = "schedules", responses((status = OK, body = ScheduleList)))]
async fn list_schedules(State(cluster): State<Handle>) -> Answer<ScheduleList> {
    let list = cluster.run(async |it| {
        let listing = schedules::listing(it).await?;
        let activity = listing.activity();
        let entries = Vec::from_iter(
            listing
                .schedules
                .list
                .iter()
                .map(|schedule| listing.entry(schedule, &activity)),
        );
        Ok(entries.iter().collect())
    });
    list.await
}

/// Create a schedule, unless one with this name has the same settings.
#[utoipa::path(
    post, path = "/v1/schedules", tag = "schedules", request_body = ScheduleSettings,
    responses((status = OK, body = ScheduleDocument))
)]
async fn create_schedule(
    State(cluster): State<Handle>,
    Body(body): Body<ScheduleSettings>,
) -> Answer<ScheduleDocument> {
    let created = cluster.run(async move |it| {
        let schedule = body.into_schedule(it).await?;
        let existing = schedules::create(it, &schedule, true).await?;
        if existing
            .as_ref()
            .is_some_and(|existing| *existing != schedule)
        {
            return Err(schedules::has_other_settings(&schedule.name));
        }
        Ok(document(it, &schedule.name)
            .await?
            .changed(existing.is_none()))
    });
    created.await
}

/// Show a schedule, with its last and next run for each volume.
#[utoipa::path(
    get, path = "/v1/schedules/{schedule}", tag = "schedules", params(SchedulePath),
    responses((status = OK, body = ScheduleDocument))
)]
async fn get_schedule(
    State(cluster): State<Handle>,
    Path(path): Path<SchedulePath>,
) -> Answer<ScheduleDocument> {
    cluster
        .run(async move |it| document(it, &path.schedule).await)
        .await
}

/// Replace all settings of a schedule.
#[utoipa::path(
    put, path = "/v1/schedules/{schedule}", tag = "schedules", params(SchedulePath), request_body = ScheduleSettings,
    responses((status = OK, body = ScheduleDocument))
)]
async fn replace_schedule(
    State(cluster): State<Handle>,
    Path(path): Path<SchedulePath>,
    Body(body): Body<ScheduleSettings>,
) -> Answer<ScheduleDocument> {
    let replaced = cluster.run(async move |it| {
        let before = schedules::find(it, &path.schedule).await?;
        if body.name != before.name {
            return Err(Failure::usage(format!(
                "schedule {0} cannot be renamed; set `name` to {0}",
                before.name
            )));
        }
        let schedule = body.into_schedule(it).await?;
        let has_changed = schedule != before;
        it.client
            .run::<()>(Command::SetSchedule {
                schedule,
                update: true,
            })
            .await?;
        Ok(document(it, &before.name).await?.changed(has_changed))
    });
    replaced.await
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Pause {
    paused: bool,
}

/// Pause or resume a schedule.
#[utoipa::path(
    put, path = "/v1/schedules/{schedule}/paused", tag = "schedules", params(SchedulePath), request_body = Pause,
    responses((status = OK, body = ScheduleDocument))
)]
async fn pause_schedule(
    State(cluster): State<Handle>,
    Path(path): Path<SchedulePath>,
    Body(body): Body<Pause>,
) -> Answer<ScheduleDocument> {
    let paused = cluster.run(async move |it| {
        let has_changed = schedules::set_paused(it, &path.schedule, body.paused).await?;
        Ok(document(it, &path.schedule).await?.changed(has_changed))
    });
    paused.await
}

/// Delete a schedule. Its backups and snapshots are kept.
#[utoipa::path(
    delete, path = "/v1/schedules/{schedule}", tag = "schedules", params(SchedulePath),
    responses((status = OK, body = DeletionDocument))
)]
async fn delete_schedule(
    State(cluster): State<Handle>,
    Path(path): Path<SchedulePath>,
) -> Answer<DeletionDocument> {
    let deleted = cluster.run(async move |it| {
        let deleted = it
            .client
            .run::<()>(Command::DeleteSchedule {
                name: path.schedule.clone(),
            })
            .await;
        Ok(DeletionDocument::of_one(
            path.schedule,
            optional(deleted.map_err(Failure::from))?.is_some(),
        ))
    });
    deleted.await
}
