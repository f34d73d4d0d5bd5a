//! `ubsctl snapshot compare`: checks that the in-sync replicas of a snapshot are identical, while the volume stays in
//! use.

use super::compare_digests::{Replica, Replicas};
use super::compare_findings::{Finding, Findings, Found};
use super::export::complete;
use super::{SnapshotName, full_name, progress, snapshot};
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{Format, or_dash, print_detail, print_line, size, table};
use futures::stream::StreamExt as _;
use input::size::parse;
use serde_json::{Value, json};
use shardmap::units::{BLOCK_BYTES, StoreId};
use std::collections::BTreeSet;
use std::pin::pin;

/// The lowest accepted rate limit. At this rate, one piece of 1 MiB takes 16 s.
const BYTES_PER_S_MIN: u64 = 64 << 10;

pub(super) fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = parse(text)?;
    if rate < BYTES_PER_S_MIN {
        return Err(format!("{text} is too slow; use at least 64KiB"));
    }
    Ok(rate)
}

pub(super) async fn run(
    context: &Context,
    wanted: &SnapshotName,
    bytes_per_s_max: Option<u64>,
) -> Result<(), Failure> {
    let of = complete(snapshot(context, wanted).await?)?;
    let name = full_name(&of);
    let volume = context.volume(&of.volume.to_string()).await?;
    if volume.map.replicas() < 2 {
        let (kind, verify) = match volume.s3_replica {
            Some(_) => ("full ", " and `ubsctl backup verify`"),
            None => ("", ""),
        };
        return Err(Failure::error(format!(
            "volume {} has one {kind}replica, so there is nothing to compare; see `ubsctl store fsck --data`{verify}",
            volume.name
        )));
    }
    let replicas = Replicas::begin(context, &volume, of.generation, bytes_per_s_max).await?;
    let bar = progress(name.clone(), volume.map.size_blocks);
    let mut findings = Findings::default();
    let mut pieces = pin!(replicas.pieces());
    while let Some((range, digests)) = pieces.next().await {
        findings.add(range, &digests);
        bar.set_position(range.end().0);
        bar.set_message(size(bytes(findings.compared_blocks)));
    }
    bar.finish_and_clear();
    let verdict = verdict(&name, &findings, &replicas);
    print(context.format, &name, &findings, &replicas, verdict.is_ok());
    verdict
}

fn bytes(blocks: u64) -> u64 {
    blocks * u64::from(BLOCK_BYTES)
}

/// Returns an error with remedies if replicas differ, are unreadable, or could not be compared.
fn verdict(name: &str, findings: &Findings, replicas: &Replicas<'_>) -> Result<(), Failure> {
    let mut reason = Vec::new();
    if findings.differing_blocks > 0 {
        reason.push(format!(
            "the replicas differ in {}, so the result of a read depends on the store: stop the storaged of \
             the store that differs, export the data from the other replicas, and check that store's disk",
            size(bytes(findings.differing_blocks))
        ));
    }
    if findings.unreadable_blocks > 0 {
        reason.push(format!(
            "{} cannot be read on some store: its storaged repairs the data from another replica if possible; \
             compare again in a minute, and check the storaged's log",
            size(bytes(findings.unreadable_blocks))
        ));
    }
    let missing = replicas
        .excluded()
        .filter(|(r, _)| r.slice.in_sync && !r.slice.layer.is_s3());
    let missing: Vec<String> = missing
        .map(|(r, reason)| format!("{} {reason}", replica_name(r)))
        .collect();
    if !missing.is_empty() {
        reason.push(format!(
            "not all in-sync stores were compared: {}; see `ubsctl doctor`",
            missing.join("; ")
        ));
    } else if findings.uncompared_blocks > 0 {
        reason.push(format!(
            "{} is in sync on one store only; see `ubsctl resilver ls`",
            size(bytes(findings.uncompared_blocks))
        ));
    }
    if reason.is_empty() {
        return Ok(());
    }
    Err(Failure::Error(format!("{name}: {}", reason.join(". "))))
}

fn replica_name(replica: &Replica<'_>) -> String {
    format!("{} on {}", replica.slice.store, replica.slice.server_name)
}

fn print(format: Format, name: &str, findings: &Findings, replicas: &Replicas<'_>, same: bool) {
    if format == Format::Name {
        let ranges = findings.listed.iter();
        return ranges
            .for_each(|f| print_line(&format!("{} {}", bytes(f.start.0), bytes(f.blocks))));
    }
    // A store can hold several slices of a volume, so remove duplicates.
    let compared: BTreeSet<String> = replicas.compared().map(replica_name).collect();
    let left = replicas
        .excluded()
        .map(|(r, reason)| format!("{}: {reason}", replica_name(r)));
    let pairs = [
        ("snapshot", name.to_owned()),
        ("compared", size(bytes(findings.compared_blocks))),
        ("stores", or_dash(&Vec::from_iter(compared).join(", "))),
        ("skipped", or_dash(&left.collect::<Vec<_>>().join("; "))),
        ("different", size(bytes(findings.differing_blocks))),
        ("unreadable", size(bytes(findings.unreadable_blocks))),
    ];
    let left = replicas.excluded().map(|(r, reason)| (r, Some(reason)));
    let stores = replicas.compared().map(|r| (r, None)).chain(left);
    let json = json!({
        "snapshot": name,
        "same": same,
        "comparedBytes": bytes(findings.compared_blocks),
        "differentBytes": bytes(findings.differing_blocks),
        "unreadableBytes": bytes(findings.unreadable_blocks),
        "stores": stores.map(|(r, reason)| json!({
            "id": r.slice.store.real_id().0,
            "server": r.slice.server_name,
            "inSync": r.slice.in_sync,
            "notCompared": reason,
        })).collect::<Vec<_>>(),
        "ranges": findings.listed.iter().map(range_json).collect::<Vec<_>>(),
        "unlistedRanges": findings.unlisted,
    });
    print_detail(format, "SnapshotComparison", name, &pairs, json);
    if format == Format::Table && !findings.listed.is_empty() {
        let row = |f: &Found| {
            let place = [f.start.0, f.blocks].map(|blocks| bytes(blocks).to_string());
            place.into_iter().chain([f.what.to_string()]).collect()
        };
        let rows: Vec<Vec<String>> = findings.listed.iter().map(row).collect();
        print_line(&format!(
            "\n{}",
            table(&["OFFSET", "LENGTH", "FOUND"], rows.iter())
        ));
        if findings.unlisted > 0 {
            print_line(&format!("and {} more", findings.unlisted));
        }
    }
}

/// Returns the JSON form of a finding. `holders` groups the stores by their content, and `minority` lists those that
/// differ from the majority.
fn range_json(found: &Found) -> Value {
    let mut json = json!({
        "offsetBytes": bytes(found.start.0),
        "lengthBytes": bytes(found.blocks),
    });
    match &found.what {
        Finding::Differs(groups) => {
            let ids = |stores: &[_]| stores.iter().map(|s: &StoreId| s.0).collect::<Vec<_>>();
            json["holders"] = groups.iter().map(|g| ids(g)).collect();
            json["odd"] = ids(&found.what.minority()).into();
        }
        Finding::Unreadable(store) => json["unreadableOn"] = store.0.into(),
    }
    json
}
