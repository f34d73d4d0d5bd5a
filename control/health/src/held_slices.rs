//! Describes the replicas that a reverted store holds, and those with whose old data a volume continues.

use crate::copies::fewest_copies;
use crate::problem::Problem;
use control_api::{Liveness, SliceView, VolumeView};
use control_state::{HoldState, SliceHold};

/// Returns whether metad has yet to decide on the replica of a reverted store.
pub fn is_held(slice: &SliceView) -> bool {
    slice.hold.is_some_and(SliceHold::is_undecided)
}

/// Iterates over the replicas in this state.
pub fn in_state(volume: &VolumeView, state: HoldState) -> impl Iterator<Item = &SliceView> {
    volume
        .slices
        .iter()
        .filter(move |it| it.hold.is_some_and(|hold| hold.state == state))
}

/// Returns the replicas that are out of sync, were not reverted, and may be newer than an image that waits for consent.
pub fn rivals_of_images(volume: &VolumeView) -> Vec<&SliceView> {
    let is_rival = |it: &&SliceView| {
        let mut images = in_state(volume, HoldState::Operator);
        !it.in_sync
            && !it.joining
            && !is_held(it)
            && !it.layer.is_s3()
            && images.any(|image| share_shard(volume, image, it))
    };
    volume.slices.iter().filter(is_rival).collect()
}

fn share_shard(volume: &VolumeView, one: &SliceView, other: &SliceView) -> bool {
    let has = |shard, slice: &SliceView| volume.map.stores_of(shard).any(|it| it == slice.store);
    let mut shards = volume.map.existing_period();
    one.store != other.store && shards.any(|shard| has(shard, one) && has(shard, other))
}

/// Says what the consent to the waiting images would destroy (rule B24).
pub fn dangers_of_consent(volume: &VolumeView) -> String {
    let rivals = rivals_of_images(volume);
    let is_mixed = in_state(volume, HoldState::Operator).any(|image| {
        let mut members = volume.slices.iter().filter(|it| it.in_sync || is_held(it));
        members.any(|it| share_shard(volume, image, it))
    });
    let mix = (is_mixed || rivals.is_empty()).then(|| {
        "its old data can replace newer data in the parts of which it is not the last copy"
            .to_owned()
    });
    let overwritten = rivals.iter().map(|it| {
        let (store, server) = (it.store.real_id(), &it.server_name);
        format!("it would overwrite the replica on {store} on {server}, which is out of sync but may be newer")
    });
    Vec::from_iter(mix.into_iter().chain(overwritten)).join(", and ")
}

fn consent_problem(volume: &VolumeView, slice: &SliceView) -> Problem {
    let (name, store, server) = (&volume.name, slice.store.real_id(), &slice.server_name);
    let accept = format!("continue with the old data: `ubsctl volume accept-reverted {name}`");
    Problem::new(
        format!(
            "{store} on {server} was reverted to an old image, and its replica is held, because {}",
            dangers_of_consent(volume)
        ),
        match rivals_of_images(volume).is_empty() {
            true => accept,
            false => format!(
                "start all servers and run `ubsctl volume accept-stale {name}`; if the other replica is older or \
                 permanently lost, {accept}"
            ),
        },
    )
}

/// Says what a held replica waits for, or that the volume has lost writes.
pub(crate) fn problem(volume: &VolumeView, slice: &SliceView) -> Option<Problem> {
    let (name, store) = (&volume.name, slice.store.real_id());
    let (what, remedy) = match slice.hold?.state {
        HoldState::Report => (
            "its replica is held until its storaged reports it",
            format!("if this lasts, see `ubsctl store show {store}`"),
        ),
        HoldState::OtherSlices => (
            "its replica is held until metad has decided on the other reverted replicas",
            "keep all stores of the volume online".into(),
        ),
        HoldState::NewerCopy => ("its replica is held until one with newer data answers", how_to_reach_newer_data(volume)),
        HoldState::Verification => (
            "its replica is held until all stores have reported and the volume is verified",
            "start all servers, or run `ubsctl store give-up` for the stores that are permanently lost".into(),
        ),
        HoldState::Operator => return Some(consent_problem(volume, slice)),
        HoldState::Clones => (
            "its replica is held while a clone on that store reads from it",
            "if this lasts, run `ubsctl volume flatten` for the clone, or see `ubsctl store leftovers`".into(),
        ),
        HoldState::Kept => (
            "had the last copy of some data, so the writes since that image are lost",
            format!("run `ubsctl volume accept-reverted {name}`, and check the file system"),
        ),
    };
    let server = &slice.server_name;
    Some(Problem::new(
        format!("{store} on {server} was reverted to an old image, and {what}"),
        remedy,
    ))
}

/// Says why a revert keeps an out-of-sync replica from being resilvered, if it does.
pub(crate) fn resilver_obstacle(volume: &VolumeView, slice: &SliceView) -> Option<Problem> {
    if is_held(slice) {
        return problem(volume, slice);
    }
    // metad keeps a member for every shard, and only a revert makes one count as out of sync.
    let is_lost = slice.liveness == Liveness::Online
        && fewest_copies(volume, |_| true) == 0
        && !volume.slices.iter().any(is_held);
    is_lost.then(|| {
        Problem::new(
            "the last in-sync store of some data was replaced, or reverted to an image without that replica",
            "put the newer disk back if it still exists, or restore the volume from a backup",
        )
    })
}

fn how_to_reach_newer_data(volume: &VolumeView) -> String {
    let offline = volume
        .slices
        .iter()
        .filter(|it| it.in_sync && it.liveness >= Liveness::Suspect);
    let stores = Vec::from_iter(offline.map(|it| it.store.real_id().to_string())).join(" ");
    if stores.is_empty() {
        return "if this lasts, repair the other replicas, or copy the old data with `ubs-rescue export`".into();
    }
    format!(
        "restore access to {stores}, or, if the newer data is permanently lost, detach the volume and run `ubsctl store \
         give-up {stores} --yes`"
    )
}
