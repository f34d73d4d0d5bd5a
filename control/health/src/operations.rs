//! Describes what a flatten, a reservation, a crash recovery or an interrupted operation has left open in a volume.

use crate::free_space::blocks_writes;
use crate::problem::Problem;
use crate::text::{size, time};
use control_api::{FlattenView, VolumeView};
use control_state::Reservation;
use control_state::unfinished_remedy;
use shardmap::unfinished::Unfinished;
use uuid::Uuid;

pub fn flatten_progress(flatten: &FlattenView) -> String {
    let (done, replicas) = (flatten.replicas_done, flatten.replicas);
    let stores = format!("{done} of {replicas} stores finished");
    // A store reports its total only after it has begun to copy.
    if flatten.total_bytes == 0 {
        return stores;
    }
    let (copied, total) = (size(flatten.copied_bytes), size(flatten.total_bytes));
    format!("{copied} of {total} copied, {stores}")
}

/// Returns why the volume's flatten is stalled, if it is.
pub fn stalled_flatten(v: &VolumeView) -> Option<Problem> {
    let problem = &v.flatten.as_ref()?.problem;
    let (what, remedy) = problem
        .split_once("; ")
        .unwrap_or((problem, "it is retried automatically"));
    (!what.is_empty()).then(|| Problem::new(format!("its flatten is stalled: {what}"), remedy))
}

/// Formats the size of the guessed blocks, if there are any.
pub fn guessed_amount(volume: &VolumeView) -> Option<String> {
    let guesses = &volume.guesses;
    let limit = if guesses.is_approximate {
        "at most "
    } else {
        ""
    };
    (guesses.bytes > 0).then(|| format!("{limit}{}", size(guesses.bytes)))
}

pub fn describe_guesses(volume: &VolumeView) -> Option<String> {
    Some(format!(
        "it has {} of guessed blocks (last reported {}), which no checksum or other replica could verify; after a \
         crash these are usually just the last writes",
        guessed_amount(volume)?,
        time(volume.guesses.reported_unix_ms)
    ))
}

pub fn guessed_blocks(volume: &VolumeView) -> Option<Problem> {
    let (description, name) = (describe_guesses(volume)?, &volume.name);
    let remedy = format!(
        "list them with `ubsctl volume guesses {name}`, check the data, and then clear the list"
    );
    Some(Problem::new(description, remedy))
}

pub fn unfinished_operation(volume: &VolumeView) -> Option<Problem> {
    let (name, operation) = (&volume.name, volume.unfinished.operation()?);
    let remedy = if matches!(volume.unfinished, Unfinished::Rollback { .. }) {
        format!(
            "roll it back again; `ubsctl volume accept-unfinished {name}` without --yes names the snapshots"
        )
    } else {
        unfinished_remedy(name, volume.unfinished, |_| None)
    };
    let description = format!("its {operation} is unfinished, so it cannot be attached");
    Some(Problem::new(description, remedy))
}

/// Describes a `full` reservation that no longer covers an overwrite of the volume, because its snapshots count too.
pub fn used_up_reservation(v: &VolumeView) -> Option<Problem> {
    (v.reservation == Reservation::Full && v.snapshots > 0 && !v.is_deleted()).then(|| {
        Problem::new(
            "its snapshots count towards its `full` reservation, which therefore no longer covers an overwrite",
            format!("run `ubsctl volume set {} --reserve guaranteed`, or reserve more than its size", v.name),
        )
    })
}

/// Advises an automatic stride for a volume whose writes wait for space.
pub fn chosen_stride(v: &VolumeView) -> Option<String> {
    let is_full = v.slices.iter().any(|s| blocks_writes(v, s));
    (is_full && !v.auto_stride && !v.open_access && v.s3_replica.is_none()).then(|| {
        let name = v.clone_of.split_once('@').map_or(v.name.as_str(), |(parent, _)| parent);
        format!(
            "its stride of {} is fixed; after `ubsctl volume set {name} --stride auto`, metad spreads it over more stores \
             if the pool has any",
            v.map.stride()
        )
    })
}

/// Names the stores that do not hold their share of the reservation yet, if there are any.
pub fn pending_reservation(v: &VolumeView) -> Option<String> {
    let stores: Vec<String> = v
        .unreserved_stores
        .iter()
        .map(ToString::to_string)
        .collect();
    (!stores.is_empty()).then(|| {
        format!(
            "its reservation is not in effect yet on {}; if that lasts, `ubsctl doctor` gives the reason",
            stores.join(", ")
        )
    })
}

/// Returns whether this is the name of the temporary host of an import.
pub(crate) fn is_import_host(name: &str) -> bool {
    is_host_of("import-", name)
}

/// Returns whether this is the name of the temporary host of a restore.
pub(crate) fn is_restore_host(name: &str) -> bool {
    is_host_of("restore-", name)
}

fn is_host_of(prefix: &str, name: &str) -> bool {
    let parts = name
        .strip_prefix(prefix)
        .and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(checksum, run)| checksum.len() == 8 && Uuid::try_parse(run).is_ok())
}
