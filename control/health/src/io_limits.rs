//! Describes a volume's limits on IOPS and bandwidth, and whether its requests wait for them.

use crate::text::size;
use control_api::VolumeView;

/// Returns the line of `ubsctl volume explain`. A limit is intended, so it does not affect the volume's health.
pub(crate) fn summary(v: &VolumeView) -> Option<String> {
    let (limits, flags) = match (v.iops_max, v.bytes_per_s_max) {
        (0, 0) => return None,
        (iops, 0) => (format!("{iops} IOPS"), "--iops-max N"),
        (0, bytes) => (format!("{}/s", size(bytes)), "--bytes-per-s-max SIZE"),
        (iops, bytes) => (
            format!("{iops} IOPS and {}/s", size(bytes)),
            "--iops-max N --bytes-per-s-max SIZE",
        ),
    };
    let percent = v.rates().map_or(0, |r| r.throttled_ms_per_s.div_ceil(10));
    Some(match percent {
        0 => format!("it is limited to {limits}"),
        _ => format!(
            "it is limited to {limits}, and is throttled {percent} % of the time; to allow more, run `ubsctl volume \
             set {} {flags}`",
            v.name
        ),
    })
}

#[cfg(test)]
mod test {
    use crate::explain::{lines, problems};
    use crate::fixtures::{EMPTY_CLUSTER, volume};
    use control_api::{Liveness, VolumeRates, VolumeView};

    #[test]
    fn throttling_is_explained_and_is_no_problem() {
        let says = |v: &VolumeView, text: &str| lines(v, EMPTY_CLUSTER).join("\n").contains(text);
        let mut v = volume([true; 3]);
        assert!(!says(&v, "limited"));
        (v.iops_max, v.bytes_per_s_max) = (500, 8 << 20);
        assert!(says(&v, "limited to 500 IOPS and 8.0 MiB/s") && !says(&v, "throttled"));
        v.report.as_mut().unwrap().rates = Some(VolumeRates {
            throttled_ms_per_s: 400,
            ..VolumeRates::default()
        });
        assert!(says(&v, "throttled 40 % of the time"));
        assert!(problems(&v, EMPTY_CLUSTER).is_empty());
        v.holder_liveness = Liveness::Offline;
        assert!(!says(&v, "throttled"), "the report is outdated");
    }
}
