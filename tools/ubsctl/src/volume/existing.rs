//! Decides whether an existing volume satisfies `--if-not-exists` of `volume create`, `volume import` and `backup
//! restore`. Only the options that the operator has given are compared.

use crate::context::Context;
use crate::failure::Failure;
use crate::output::size;
use backup::restore::Overrides;
use control_api::VolumeView;
use control_state::VolumeChange;
use control_state::limits::STRIDE_WIDEST;
use shardmap::map::Layout;
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;
use std::fmt::Display;

/// Fails if the volume is incomplete or contradicts an option. `may_be_restoring` accepts a running instant restore.
pub(crate) fn check(v: &VolumeView, given: &Overrides, may_be_restoring: bool) -> Result<(), Failure> {
    let name = &v.name;
    let restoring = (!v.restores_from.is_empty() && !may_be_restoring).then_some("restore");
    if let Some(operation) = v.unfinished.operation().or(restoring) {
        return Err(Failure::error(format!(
            "volume {name} already exists, but its {operation} has not finished; see `ubsctl volume explain {name}`"
        )));
    }
    if !v.shows.is_empty() {
        return Err(Failure::error(format!(
            "volume {name} already exists as a read-only view of {}; choose another name",
            v.shows
        )));
    }
    let has_bytes = v.map.size_bytes();
    if let Some(wanted) = given.size_bytes.filter(|wanted| *wanted != has_bytes) {
        return Err(conflict(v, &format!("a size of {}, not {}", size(has_bytes), size(wanted)), "grow"));
    }
    if let Some(wanted) = given.sector_size.filter(|wanted| *wanted != v.sector_size) {
        return Err(conflict(v, &format!("{}-byte sectors, not {wanted}", v.sector_size), "set --sector-size"));
    }
    for (key, wanted) in labels(given) {
        if let Some(has) = v.labels.get(&key).filter(|has| **has != wanted) {
            return Err(conflict(v, &format!("the label {key}={has}, not {key}={wanted}"), "label"));
        }
    }
    let layout = |layout: Layout| format!("{layout:?}").to_lowercase();
    let shard_bytes = u64::from(v.map.shape.shard_blocks) * u64::from(BLOCK_BYTES);
    compare(v, "replicas", v.map.replicas(), given.replicas)?;
    compare(v, "min-in-sync", v.min_in_sync, given.min_in_sync)?;
    compare(v, "shard", shard_bytes, given.shard_bytes)?;
    compare(v, "layout", layout(v.map.shape.layout), given.layout.map(layout))?;
    // `--stride max` and `--server` describe only the moment of the creation.
    compare(v, "stride", v.map.stride(), given.stride.filter(|stride| *stride != STRIDE_WIDEST))?;
    // The domain is empty if metad does not list it.
    compare(v, "domain", &v.domain, given.domain.as_ref().filter(|_| !v.domain.is_empty()))?;
    compare(v, "pool", &v.pool, given.pool.as_ref())?;
    compare(v, "iops-max", v.iops_max, given.iops_max)?;
    compare(v, "bytes-per-s-max", v.bytes_per_s_max, given.bytes_per_s_max)
}

/// Fails if the option was given with another value than the volume has.
pub(super) fn compare(v: &VolumeView, option: &str, has: impl Display, wanted: Option<impl Display>) -> Result<(), Failure> {
    let has = has.to_string();
    match wanted.map(|wanted| wanted.to_string()) {
        Some(wanted) if wanted != has => Err(conflict(v, &format!("--{option} {has}, not {wanted}"), "set --help")),
        Some(_) | None => Ok(()),
    }
}

fn conflict(v: &VolumeView, difference: &str, verb: &str) -> Failure {
    Failure::error(format!(
        "volume {} already exists with {difference}; choose another name, or see `ubsctl volume {verb}`",
        v.name
    ))
}

fn labels(given: &Overrides) -> BTreeMap<String, String> {
    given.labels.iter().cloned().collect()
}

/// Adds the given labels that the volume lacks, and returns whether there are any. Labels are the last step of a
/// creation, which an interrupted or concurrent command may not have reached.
pub(crate) async fn complete_labels(context: &Context, v: &VolumeView, given: &Overrides, dry_run: bool) -> Result<bool, Failure> {
    let mut missing = labels(given);
    missing.retain(|key, value| !value.is_empty() && !v.labels.contains_key(key));
    let changed = !missing.is_empty();
    if changed && !dry_run {
        context.client.change_volume(v.id, VolumeChange::Label(missing)).await?;
    }
    Ok(changed)
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::unfinished::Unfinished;

    #[test]
    fn an_unfinished_volume_does_not_count_as_existing() {
        let mut v = control_health::fixtures::volume([true; 3]);
        let accepts = |v: &VolumeView| [false, true].map(|instant| check(v, &Overrides::default(), instant).is_ok());
        assert_eq!(accepts(&v), [true, true]);
        v.restores_from = "site".into();
        assert_eq!(accepts(&v), [false, true]);
        v.restores_from.clear();
        v.unfinished = Unfinished::Import;
        assert_eq!(accepts(&v), [false, false]);
    }
}
