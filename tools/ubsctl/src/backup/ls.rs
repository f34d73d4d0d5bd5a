//! `ubsctl backup ls` and `show`.

use super::Safe;
use super::find::{Called, Kept, Which, full_name, point, volumes, volumes_called};
use crate::failure::Failure;
use crate::output::{Format, Row, one, print_list, size, time};
use backup::format::{Point, Stored, points};
use serde_json::{Value, json};
use shardmap::units::BLOCK_BYTES;

pub(super) async fn run(safe: &Safe, wanted: Option<&str>, format: Format) -> Result<(), Failure> {
    let of = match wanted {
        Some(wanted) => volumes_called(safe, wanted).await?,
        None => volumes(safe).await?,
    };
    let mut rows = Vec::new();
    for kept in &of {
        let name = kept.only_name(&of);
        let all = points(&safe.bucket, &kept.place, &safe.vault).await?;
        for stored in &all {
            let point = Called::only(stored.job, all.iter().map(|stored| stored.job));
            rows.push(row(kept, (&name, point), stored));
        }
    }
    rows.sort_by(|a: &Row, b: &Row| a.cells[0].cmp(&b.cells[0]));
    let mut columns = vec!["VOLUME", "POINT", "CREATED", "SIZE", "SENT", "VOLUME ID"];
    if of
        .iter()
        .any(|kept| kept.place.cluster != of[0].place.cluster)
    {
        columns.push("CLUSTER");
    } else {
        rows.iter_mut().for_each(|row| drop(row.cells.pop()));
    }
    let kind = "BackupList";
    print_list(format, kind, &columns, rows);
    Ok(())
}

pub(super) async fn show(safe: &Safe, which: &Which, format: Format) -> Result<(), Failure> {
    let (kept, Stored { job, point, .. }) = point(safe, which, &[]).await?;
    let shown = point?;
    let name = full_name(&shown, job.number);
    let pairs = [
        ("point", name.clone()),
        ("created", time(shown.snapshot.created_unix_ms)),
        ("snapshot", shown.snapshot.name.clone()),
        ("size", size(size_bytes(&shown))),
        ("sent", size(shown.sent_bytes)),
        ("replicas", shown.volume.replicas.to_string()),
        ("volume id", kept.place.volume.to_string()),
        ("cluster", kept.place.cluster.to_string()),
    ];
    let mut json = to_json(&kept, job.number, &shown);
    json["snapshot"] = shown.snapshot.name.into();
    json["replicas"] = shown.volume.replicas.into();
    one(format, "Backup", &name, &pairs, json);
    Ok(())
}

fn row(kept: &Kept, (volume, called): (&str, Called), stored: &Stored) -> Row {
    let number = stored.job.number;
    let name = format!("{volume}@{called}");
    match &stored.point {
        Ok(point) => Row {
            name,
            cells: vec![
                point.volume.name.clone(),
                called.to_string(),
                time(point.snapshot.created_unix_ms),
                size(size_bytes(point)),
                size(point.sent_bytes),
                kept.place.volume.to_string(),
                kept.place.cluster.to_string(),
            ],
            json: to_json(kept, number, point),
        },
        Err(why) => Row {
            name,
            cells: vec![
                kept.name.clone(),
                called.to_string(),
                "-".into(),
                "-".into(),
                why.to_string(),
                kept.place.volume.to_string(),
                kept.place.cluster.to_string(),
            ],
            json: json!({
                "volume": kept.name,
                "volumeId": kept.place.volume.to_string(),
                "cluster": kept.place.cluster.to_string(),
                "point": number,
                "damage": why.to_string(),
            }),
        },
    }
}

fn size_bytes(point: &Point) -> u64 {
    point.volume.size_blocks * u64::from(BLOCK_BYTES)
}

/// A point, for scripts.
pub(super) fn to_json(kept: &Kept, number: u32, point: &Point) -> Value {
    json!({
        "volume": point.volume.name,
        "volumeId": kept.place.volume.to_string(),
        "cluster": kept.place.cluster.to_string(),
        "point": number,
        "createdUnixMs": point.snapshot.created_unix_ms,
        "sizeBytes": size_bytes(point),
        "sectorSize": point.volume.sector_size.bytes(),
        "sentBytes": point.sent_bytes,
    })
}
