//! Reports, for `ubsctl doctor` and `ubsctl status`, the stores that are full or running out of space, and the
//! volumes that lack a remedy for that.

use super::finding::{Finding, Level};
use crate::free_space::{largest_volumes, remedies};
use crate::operations::{chosen_stride, used_up_reservation};
use crate::text::{size, some_names};
use control_api::{StoreReport, StoreView, VolumeView};

/// Reports the reservations that snapshots have used up, and the fixed strides of volumes on full stores.
pub(super) fn of_volumes(volumes: &[VolumeView]) -> Vec<Finding> {
    let mut found = Vec::new();
    let used_up = Vec::from_iter(volumes.iter().filter(|v| used_up_reservation(v).is_some()));
    if let Some(first) = used_up.first().and_then(|v| used_up_reservation(v)) {
        let (count, names) = (used_up.len(), some_names(&used_up));
        let text = format!(
            "volumes whose `full` reservation no longer covers an overwrite, because of snapshots: {count} ({names})"
        );
        found.push(Finding::new(
            Level::Warning,
            "reservation",
            text,
            first.remedy,
        ));
    }
    let fixed = Vec::from_iter(volumes.iter().filter(|v| chosen_stride(v).is_some()));
    if let Some(remedy) = fixed.first().and_then(|v| chosen_stride(v)) {
        let (count, names) = (fixed.len(), some_names(&fixed));
        let text = format!(
            "volumes on a full store that metad may not spread over more stores: {count} ({names})"
        );
        found.push(Finding::new(Level::Warning, "stride", text, remedy));
    }
    found
}

/// Checks the space of an online store. `mark` is the high-water mark in percent.
pub(super) fn finding(s: &StoreView, report: &StoreReport, mark: u32) -> Option<Finding> {
    if !report.is_filling(mark) {
        return None;
    }
    let percent = report.used_percent();
    let reserved = match report.reserved_free_bytes {
        0 => String::new(),
        bytes => format!(", and {} more are reserved", size(bytes)),
    };
    let usage = if percent > report.data_percent() {
        format!("has {percent} % of its metadata pages in use")
    } else {
        let (used, all) = (size(report.used_bytes), size(report.size_bytes));
        format!("is {percent} % full ({used} of {all}{reserved})")
    };
    let (level, effect) = if report.is_full() {
        (Level::Problem, "has no space for writes".to_owned())
    } else if report.is_low() {
        (
            Level::Warning,
            "has no space for resilvers or new replicas".to_owned(),
        )
    } else {
        (
            Level::Warning,
            format!("receives no new replicas at {mark} % or more"),
        )
    };
    let found = format!(
        "{} on {} {usage} and {effect}{}",
        s.id,
        s.server_name,
        largest_volumes(s)
    );
    Some(Finding::new(level, "store", found, remedies(s)))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{store, volume};
    use control_api::FreeSpace;
    use control_state::Reservation;

    fn remedies_for(volume: &VolumeView) -> String {
        format!("{:?}", of_volumes(std::slice::from_ref(volume)))
    }

    #[test]
    fn a_full_reservation_with_a_snapshot_is_a_warning() {
        let mut volume = volume([true; 3]);
        volume.reservation = Reservation::Full;
        assert_eq!(remedies_for(&volume), "[]");
        volume.snapshots = 1;
        assert!(remedies_for(&volume).contains("volume set v --reserve guaranteed"));
        volume.reservation = Reservation::Guaranteed;
        assert_eq!(remedies_for(&volume), "[]");
    }

    #[test]
    fn a_chosen_stride_on_a_full_store_is_a_warning() {
        let mut volume = volume([true; 3]);
        assert_eq!(remedies_for(&volume), "[]");
        volume.slices[0].full = true;
        assert!(remedies_for(&volume).contains("volume set v --stride auto"));
        volume.auto_stride = true;
        assert_eq!(remedies_for(&volume), "[]");
    }

    #[test]
    fn a_filling_store_is_a_warning_and_a_full_one_a_problem() {
        let found = |used_percent, space| {
            let mut store = store(used_percent, 0);
            store.report.as_mut().unwrap().space = space;
            finding(&store, store.report.as_ref().unwrap(), 85)
        };
        assert_eq!(found(84, FreeSpace::Ample), None);
        for (used_percent, space, level, effect) in [
            (
                85,
                FreeSpace::Ample,
                Level::Warning,
                "no new replicas at 85 %",
            ),
            (98, FreeSpace::Low, Level::Warning, "no space for resilvers"),
            (50, FreeSpace::Full, Level::Problem, "no space for writes"),
        ] {
            let found = found(used_percent, space).unwrap();
            assert!(
                found.level == level && found.found.contains(effect),
                "{found:?}"
            );
        }
    }
}
