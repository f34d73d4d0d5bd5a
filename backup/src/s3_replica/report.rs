//! Builds the part of a store's report to metad that describes its S3 slices.

use control_api::S3SliceReport;
use shardmap::units::Nsid;
use std::collections::BTreeMap;
use storaged_core::offload::{S3SliceStatus, S3SliceUsage};

/// metad refuses reports with longer texts.
const PROBLEM_BYTES_MAX: usize = 512;

/// Combines the state of the offload decision with the usage that the reactor has reported. `origin_unix_ms` is the
/// time at which the clock of the server's state machine was zero.
pub fn slice_reports(
    statuses: Vec<S3SliceStatus>,
    usage: &BTreeMap<Nsid, S3SliceUsage>,
    origin_unix_ms: u64,
) -> Vec<S3SliceReport> {
    let report = |status: S3SliceStatus| {
        let usage = usage.get(&status.nsid);
        let problem = status.problem.as_ref();
        S3SliceReport {
            volume: status.volume,
            nsid: status.nsid,
            offloaded: status.offloaded,
            local_bytes: usage.map_or(0, |usage| usage.local_bytes),
            // A scheduler skips the backup of an unchanged volume, so a slice counts as changed until it is inspected.
            changed: usage.is_none_or(|usage| usage.changed),
            problem: problem.map_or(String::new(), |(message, _)| shortened(message)),
            problem_since_unix_ms: problem.map_or(0, |(_, at)| origin_unix_ms + at.0 / 1_000_000),
            damaged: status.damaged,
            unproved: !status.is_proved,
        }
    };
    statuses.into_iter().map(report).collect()
}

/// Removes the middle of a long message, because it begins with the cause and ends with the remedy.
fn shortened(message: &str) -> String {
    const GAP: &str = " ... ";
    if message.len() <= PROBLEM_BYTES_MAX {
        return message.to_owned();
    }
    let half = (PROBLEM_BYTES_MAX - GAP.len()) / 2;
    let head = &message[..message.floor_char_boundary(half)];
    let tail = &message[message.ceil_char_boundary(message.len() - half)..];
    [head, GAP, tail].concat()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_long_problem_keeps_its_cause_and_its_remedy() {
        let short = shortened(&format!("cause {} remedy", "é".repeat(600)));
        assert!(short.len() <= PROBLEM_BYTES_MAX);
        assert!(short.starts_with("cause") && short.ends_with("remedy"));
    }
}
