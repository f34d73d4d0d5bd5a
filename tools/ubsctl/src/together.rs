//! Replicas that are lost together, as a disk was moved to a server that had another one.

use crate::explain::Matter;
use control_api::{SliceView, VolumeView};

/// The first two replicas of the same data on one server, unless the volume may lie so.
pub(crate) fn on_one_server(v: &VolumeView) -> Option<Matter> {
    let domain = v.domain.trim_start_matches("label:");
    let follows = !v.clone_of.is_empty() || !v.shows.is_empty();
    if v.open_access || ["", "store"].contains(&domain) || follows {
        return None; // clones and views go where their volume does
    }
    let place = |s: &SliceView| v.map.shape.place(s.layer, s.position);
    let stay = || v.slices.iter().filter(|s| !s.leaving);
    let pair = stay().find_map(|one| {
        let shares = |other: &&SliceView| {
            let (ours, theirs) = (place(one), place(other));
            other.server == one.server && ours != theirs && v.map.are_apart(ours, theirs)
        };
        Some((one, stay().find(shares)?))
    });
    let (one, other) = pair?;
    let [one_store, other_store] = [one, other].map(|s| s.store.disk());
    let server = &one.server_name;
    let what = match one_store == other_store {
        true => format!("{one_store} on {server} has two replicas of the same data"),
        false => format!(
            "{one_store} and {other_store} are both on {server}, and have replicas of the same data"
        ),
    };
    Some(Matter::new(
        what,
        format!(
            "`ubsctl volume set {} --domain {domain}` moves one elsewhere",
            v.name
        ),
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::test::volume;
    use shardmap::layer::Layer;
    use shardmap::units::ServerId;

    #[test]
    fn a_disk_that_was_moved_beside_another_replica_is_told() {
        let mut volume = volume([true; 3]);
        assert_eq!(on_one_server(&volume), None);
        volume.slices[1].server = ServerId(1);
        let told = on_one_server(&volume).unwrap();
        assert!(told.what.contains("store-1 and store-2"), "{told:?}");
        assert!(told.cure.contains("--domain server"), "{told:?}");
        volume.shows = "v@mon".into();
        assert_eq!(on_one_server(&volume), None);
        (volume.shows, volume.domain) = (String::new(), "store".into());
        assert_eq!(on_one_server(&volume), None);
    }

    /// The map of a volume is as if it did not move, and does not know the seats of those that are coming.
    #[test]
    fn a_piece_that_comes_to_a_server_without_its_shards_is_not_told() {
        let mut volume = volume([true; 3]);
        volume.map.shape.replicas = 2;
        let layer = Layer::widened(1).nth(1).unwrap();
        let whole = volume.map.place_of(0);
        let is_beside = |seat: &u16| {
            let piece = volume.map.shape.place(layer, *seat);
            !volume.map.overlap(whole, piece)
        };
        let position = (3..6).find(is_beside).unwrap();
        volume.slices.push(SliceView {
            layer,
            position,
            ..volume.slices[0].clone()
        });
        assert_eq!(on_one_server(&volume), None);
    }
}
