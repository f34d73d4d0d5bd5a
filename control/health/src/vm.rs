//! Describes the disk of a virtual machine: its live migration, and the NBD clients that know an old size.

use crate::assessment::standby_health;
use crate::problem::Problem;
use crate::text::size;
use control_api::{Liveness, PairView, VolumeHealth, VolumeView};

/// Returns lines for `ubsctl volume explain`.
pub(crate) fn summary(v: &VolumeView) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(pair) = &v.pair {
        let PairView {
            source,
            target,
            standby,
            switchovers,
            ..
        } = pair;
        lines.push(format!(
            "it is migrating from {source} to {target}; {standby} is the standby (switchovers: {switchovers})"
        ));
        let report = pair.standby_report.as_ref().filter(|r| !r.note.is_empty());
        lines.extend(report.map(|r| format!("{standby} reports: {}", r.note)));
    }
    lines.extend(v.outdated_clients().map(|client| {
        format!(
            "the NBD client {} sees the old size of {} until it reconnects",
            client.name,
            size(client.size_bytes)
        )
    }));
    lines
}

/// Returns the remedy for a host that keeps the volume `name` from the other hosts.
pub(crate) fn restart_or_remove(name: &str, host: &str) -> String {
    format!(
        "make sure that clientd is running on {host}; if {host} is lost or does not run the guest, run `ubsctl \
         volume force-detach {name} --from {host} --yes`"
    )
}

/// Returns the most urgent problem of a pair. A holder without an epoch is none, because every switchover has that step.
pub(crate) fn problem(v: &VolumeView, pair: &PairView) -> Option<Problem> {
    let (name, holder, standby) = (&v.name, &v.desired_on, &pair.standby);
    if standby_health(v) == Some(VolumeHealth::Stalled) {
        let what = format!("IO on {standby} waits, because {holder} has not released the volume");
        return Some(Problem::new(what, restart_or_remove(name, holder)));
    }
    for (host, liveness) in [
        (holder, v.holder_liveness),
        (standby, pair.standby_liveness),
    ] {
        if liveness != Liveness::Online {
            let what =
                format!("{host} takes part in its live migration, but is not reporting to metad");
            return Some(Problem::new(what, restart_or_remove(name, host)));
        }
        if v.report_of(host)
            .is_some_and(|r| r.health == VolumeHealth::Failed)
        {
            return Some(Problem::new(
                format!("it has failed on {host}, and all IO there returns errors"),
                format!(
                    "stop the guest on {host}, then run `ubsctl volume detach {name} --from {host} --wait`"
                ),
            ));
        }
    }
    let host = pair.leaving.first()?;
    Some(Problem::new(
        format!("{host} was asked to detach it, but has not done so yet"),
        format!("stop the programs that use its device on {host}"),
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::assessment::{Cause, Health, assess};
    use crate::fixtures::volume;
    use control_api::{ExportClient, VolumeReport};

    fn paired(
        health: VolumeHealth,
        standby_liveness: Liveness,
    ) -> (Option<Cause>, Option<Problem>) {
        let mut v = volume([true; 3]);
        let pair = PairView {
            source: "h".into(),
            target: "t".into(),
            standby: "t".into(),
            standby_liveness,
            standby_report: v
                .report
                .clone()
                .map(|report| VolumeReport { health, ..report }),
            ..PairView::default()
        };
        v.pair = Some(pair.clone());
        (assess(&v).unwrap().cause, problem(&v, &pair))
    }

    #[test]
    fn a_waiting_standby_makes_the_volume_unavailable_only_while_it_reports() {
        assert_eq!(paired(VolumeHealth::Online, Liveness::Online), (None, None));
        let (cause, found) = paired(VolumeHealth::Stalled, Liveness::Online);
        assert_eq!(cause, Some(Cause::SwitchoverStalled));
        assert!(found.unwrap().remedy.contains("force-detach v --from h "));
        let (cause, found) = paired(VolumeHealth::Stalled, Liveness::Offline);
        assert_eq!(cause, None);
        assert!(found.unwrap().remedy.contains("force-detach v --from t "));
    }

    #[test]
    fn a_failed_standby_makes_the_volume_unavailable_only_after_a_switchover() {
        for (switchovers, expected) in [(0, Health::Degraded), (1, Health::Unavailable)] {
            let mut v = volume([true; 3]);
            let mut report = v.report.clone().unwrap();
            report.health = VolumeHealth::Failed;
            v.pair = Some(PairView {
                switchovers,
                standby_liveness: Liveness::Online,
                standby_report: Some(report),
                ..PairView::default()
            });
            assert_eq!(assess(&v).unwrap().health(), expected);
        }
    }

    #[test]
    fn an_attach_that_keeps_failing_makes_the_volume_unavailable() {
        let mut v = volume([true; 3]);
        v.held_by.clear();
        v.report.as_mut().unwrap().health = VolumeHealth::Failed;
        assert_eq!(assess(&v).unwrap().cause, Some(Cause::FailedOnHost));
    }

    #[test]
    fn only_a_client_with_an_old_size_is_mentioned() {
        let mut v = volume([true; 3]);
        let clients = [0, 1 << 30, 4 << 30].map(|size_bytes| ExportClient {
            size_bytes,
            ..ExportClient::default()
        });
        v.report.as_mut().unwrap().clients = clients.into();
        assert_eq!(summary(&v).len(), 1);
    }
}
