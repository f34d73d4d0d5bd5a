//! Decides whether an existing volume satisfies `--if-not-exists` of `volume create`, `volume import` and `backup
//! restore`. Only the options that the operator has given are compared.

use crate::Failure;
use backup::restore::Overrides;
use control_api::VolumeView;
use control_state::limits::STRIDE_WIDEST;
use shardmap::map::Layout;
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;
use std::fmt::Display;
use transfer::size;

fn not_finished(name: &str, operation: &str) -> Failure {
    Failure::error(format!(
        "volume {name} already exists, but its {operation} has not finished; see `ubsctl volume explain {name}`"
    ))
}

/// Fails if an interrupted import, restore or rollback has left the volume with partial contents.
pub fn check_finished(v: &VolumeView) -> Result<(), Failure> {
    v.unfinished
        .operation()
        .map_or(Ok(()), |operation| Err(not_finished(&v.name, operation)))
}

/// Fails if the volume is incomplete or a view. `may_be_restoring` accepts a running instant restore.
pub fn check_complete(v: &VolumeView, may_be_restoring: bool) -> Result<(), Failure> {
    check_finished(v)?;
    let name = &v.name;
    if !v.restores_from.is_empty() && !may_be_restoring {
        return Err(not_finished(name, "restore"));
    }
    if !v.shows.is_empty() {
        return Err(Failure::error(format!(
            "volume {name} already exists as a read-only view of {}; choose another name",
            v.shows
        )));
    }
    Ok(())
}

/// Fails unless the volume is complete and agrees with all given options.
pub fn check_agrees(
    v: &VolumeView,
    given: &Overrides,
    may_be_restoring: bool,
) -> Result<(), Failure> {
    check_complete(v, may_be_restoring)?;
    check_sizes(v, given)?;
    check_pool_and_limits(v, given)?;
    differences(v, given).into_iter().next().map_or(Ok(()), Err)
}

pub fn check_sizes(v: &VolumeView, given: &Overrides) -> Result<(), Failure> {
    let has_bytes = v.map.size_bytes();
    if let Some(wanted) = given.size_bytes.filter(|wanted| *wanted != has_bytes) {
        return Err(conflict(
            v,
            &format!("a size of {}, not {}", size(has_bytes), size(wanted)),
            "grow",
        ));
    }
    if let Some(wanted) = given.sector_size.filter(|wanted| *wanted != v.sector_size) {
        return Err(conflict(
            v,
            &format!("{}-byte sectors, not {wanted}", v.sector_size),
            "set --sector-size",
        ));
    }
    Ok(())
}

/// Returns how the volume's replicas, layout and labels differ from the options.
pub fn differences(v: &VolumeView, given: &Overrides) -> Vec<Failure> {
    let layout = |layout: Layout| format!("{layout:?}").to_lowercase();
    let shard_bytes = u64::from(v.map.shape.shard_blocks) * u64::from(BLOCK_BYTES);
    let options = [
        compare(v, "replicas", v.map.replicas(), given.replicas),
        compare(v, "min-in-sync", v.min_in_sync, given.min_in_sync),
        compare(v, "shard", shard_bytes, given.shard_bytes),
        compare(
            v,
            "layout",
            layout(v.map.shape.layout),
            given.layout.map(layout),
        ),
        // A stride that metad chooses, like `--server`, describes only the moment of the creation.
        compare(
            v,
            "stride",
            v.map.stride(),
            given
                .stride
                .filter(|stride| (1..STRIDE_WIDEST).contains(stride)),
        ),
        // The domain is empty if metad does not list it.
        compare(
            v,
            "domain",
            &v.domain,
            given.domain.as_ref().filter(|_| !v.domain.is_empty()),
        ),
    ];
    let mut found: Vec<Failure> = options.into_iter().filter_map(Result::err).collect();
    let labels: BTreeMap<String, String> = given.labels.iter().cloned().collect();
    for (key, wanted) in &labels {
        let difference = match v.labels.get(key) {
            Some(has) if has != wanted => format!("the label {key}={has}, not {key}={wanted}"),
            None if !wanted.is_empty() => format!("no label {key}"),
            Some(_) | None => continue,
        };
        found.push(conflict(v, &difference, "label"));
    }
    found
}

pub fn check_pool_and_limits(v: &VolumeView, given: &Overrides) -> Result<(), Failure> {
    compare(v, "pool", &v.pool, given.pool.as_ref())?;
    compare(v, "iops-max", v.iops_max, given.iops_max)?;
    compare(
        v,
        "bytes-per-s-max",
        v.bytes_per_s_max,
        given.bytes_per_s_max,
    )
}

/// Fails if the option was given with another value than the volume has.
pub fn compare(
    v: &VolumeView,
    option: &str,
    has: impl Display,
    wanted: Option<impl Display>,
) -> Result<(), Failure> {
    let has = has.to_string();
    match wanted.map(|wanted| wanted.to_string()) {
        Some(wanted) if wanted != has => Err(conflict(
            v,
            &format!("--{option} {has}, not {wanted}"),
            "set --help",
        )),
        Some(_) | None => Ok(()),
    }
}

fn conflict(v: &VolumeView, difference: &str, verb: &str) -> Failure {
    Failure::error(format!(
        "volume {} already exists with {difference}; choose another name, or see `ubsctl volume {verb}`",
        v.name
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use shardmap::unfinished::Unfinished;

    #[test]
    fn only_an_instant_restore_may_be_unfinished() {
        let mut v = control_health::fixtures::volume([true; 3]);
        let accepts =
            |v: &VolumeView| [false, true].map(|instant| check_complete(v, instant).is_ok());
        assert_eq!(accepts(&v), [true, true]);
        v.restores_from = "site".into();
        assert_eq!(accepts(&v), [false, true]);
        v.restores_from.clear();
        v.unfinished = Unfinished::Import;
        assert_eq!(accepts(&v), [false, false]);
    }
}
