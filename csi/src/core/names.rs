//! Converts names and IDs between Kubernetes and metad.

use control_state::{Origin, limits};
use shardmap::units::{Generation, VolumeId};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

/// The name prefix of the snapshots that belong to a group snapshot.
const GROUP: &str = "group.";

/// Converts a Kubernetes name to a metad name: the same name if it is valid there, and otherwise a hash of it. The
/// result is deterministic, so a retried call finds what the first call created.
pub fn name(asked: &str) -> String {
    let is_plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let first = asked.bytes().next();
    let begins_well = first.is_some_and(|b| b.is_ascii_alphanumeric());
    let is_short = asked.len() <= limits::NAME_BYTES_MAX - GROUP.len();
    if begins_well && is_short && asked.bytes().all(is_plain) {
        return asked.to_owned();
    }
    format!("csi-{:032x}", xxh3_128(asked.as_bytes()))
}

/// Returns the name of each snapshot in a group, which is also the ID of the group.
pub fn group_name(asked: &str) -> String {
    format!("{GROUP}{}", name(asked))
}

/// Returns whether the snapshots of this name form a group.
pub fn is_group(snapshot: &str) -> bool {
    snapshot.starts_with(GROUP)
}

/// Parses a volume ID. Returns `None` if the text cannot be the ID of a ublkstor volume.
pub fn volume_id(text: &str) -> Option<VolumeId> {
    let id = Uuid::try_parse(text).ok()?;
    Some(VolumeId(id.into_bytes()))
}

/// Formats a snapshot ID as `VOLUME@GENERATION`. The ID stays valid even if metad is restored from a backup and loses
/// the snapshot's name.
pub fn snapshot_id(snapshot: Origin) -> String {
    format!("{}@{}", snapshot.volume, snapshot.generation.0)
}

/// Parses a snapshot ID; the inverse of [`snapshot_id`].
pub fn snapshot_of(text: &str) -> Option<Origin> {
    let (volume, generation) = text.split_once('@')?;
    Some(Origin {
        volume: volume_id(volume)?,
        generation: Generation(generation.parse().ok()?),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn valid_names_are_unchanged_and_invalid_names_get_distinct_hashes() {
        let claim = "pvc-0b0e6e5c-3cbb-4b26-9be1-0f4c6f4d3f5e";
        assert_eq!(name(claim), claim);
        let long = "a".repeat(128);
        let others = [long.as_str(), &long[1..], "ü", "-a", "a/b", ""].map(name);
        for (at, other) in others.iter().enumerate() {
            assert!(other.starts_with("csi-") && other.len() == 36, "{other}");
            assert!(!others[..at].contains(other), "{other} stands for two");
        }
        let longest = "a".repeat(limits::NAME_BYTES_MAX - GROUP.len());
        assert_eq!(group_name(&longest).len(), limits::NAME_BYTES_MAX);
    }

    #[test]
    fn snapshot_ids_round_trip_and_malformed_ids_are_rejected() {
        let snapshot = Origin {
            volume: VolumeId([7; 16]),
            generation: Generation(12),
        };
        let id = snapshot_id(snapshot);
        assert_eq!(id, "07070707-0707-0707-0707-070707070707@12");
        assert_eq!(snapshot_of(&id), Some(snapshot));
        for wrong in ["", "@", "x@1", &id[..36], &id[..37], &format!("{id}x")] {
            assert_eq!(snapshot_of(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn the_name_of_a_snapshot_identifies_its_group() {
        let group = group_name("groupsnapshot-1");
        assert!(is_group(&group));
        assert!(!is_group("snapshot-1"));
    }
}
