//! Names and identities, as Kubernetes and as metad have them.

use control_state::{Origin, limits};
use shardmap::units::{Generation, VolumeId};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

/// What the name of a snapshot begins with that is one of several of one moment.
const GROUP: &str = "group.";

/// What metad calls something that Kubernetes calls so: the same, if metad takes it, or else a digest of it. Either
/// way a repeated call finds what the first one has made.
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

/// Name of each snapshot of a group: the identity of the group, too.
pub fn group_name(asked: &str) -> String {
    format!("{GROUP}{}", name(asked))
}

/// The group that a snapshot of this name belongs to; empty: none.
pub fn group_of(snapshot: &str) -> &str {
    if snapshot.starts_with(GROUP) {
        snapshot
    } else {
        ""
    }
}

/// Reads the identity of a volume; `None`: no volume of ours has it.
pub fn volume_id(text: &str) -> Option<VolumeId> {
    let id = Uuid::try_parse(text).ok()?;
    Some(VolumeId(id.into_bytes()))
}

/// The identity of a snapshot: `VOLUME@GENERATION`. It is still right when metad was restored from a backup and has
/// forgotten the snapshot's name.
pub fn snapshot_id(snapshot: Origin) -> String {
    format!("{}@{}", snapshot.volume, snapshot.generation.0)
}

/// The opposite of [`snapshot_id`].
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
    fn names_that_metad_takes_stay_and_others_are_told_apart() {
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
    fn a_snapshot_is_found_by_its_identity_and_nothing_else_is_one() {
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
    fn a_snapshot_of_a_group_says_so_by_its_name() {
        let group = group_name("groupsnapshot-1");
        assert_eq!(group_of(&group), group);
        assert_eq!(group_of("snapshot-1"), "");
    }
}
