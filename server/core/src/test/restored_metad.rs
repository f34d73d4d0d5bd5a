//! Tests a server after metad was restored from an older metadata backup. The stores then have slices (parts of
//! volumes) that metad does not know, or that are larger than it has recorded. Their data must be kept.

use super::deletion::slice;
use super::*;
use shardmap::generations::VolumeGenerations;

/// Sends the list of a metad that was restored this many times.
pub(super) fn list(fixture: &mut Fixture, restores: u64, slices: Vec<DesiredSlice>) -> Vec<Effect> {
    fixture.step(Event::Desired {
        index: (restores << 48) + 1,
        slices,
        host_nqns: Vec::new(),
        policy: control_state::DataPathPolicy::default(),
        host_secrets: crate::access::HostSecrets::default(),
    })
}

fn created(size_blocks: u64) -> Event {
    let end = SliceOutcome::Created {
        incomplete: false,
        restoring: false,
        has_parent: false,
        lost_bytes: 0,
        size_blocks,
    };
    Event::Slice(Nsid(5), SliceUpdate::Done(end))
}

fn touches_a_store(effect: &Effect) -> bool {
    matches!(effect, Effect::Request(request) if request.store_index().is_some())
}

/// Slice 5 was created after the backup that metad has been restored from.
fn with_unknown_slice() -> Fixture {
    let mut fixture = Fixture::serving(5);
    list(&mut fixture, 0, vec![slice(5, false)]);
    fixture.step(created(4096));
    fixture.reply(Reply::Done);
    assert_eq!(fixture.server.unknown_slices(0), []);
    assert!(
        !list(&mut fixture, 1, Vec::new())
            .iter()
            .any(touches_a_store)
    );
    fixture.reply(Reply::Server(US));
    fixture.reply(Reply::Store(StoreId(7)));
    fixture.find(None);
    fixture
}

#[test]
fn a_slice_that_metad_does_not_know_is_kept_and_reported() {
    let fixture = with_unknown_slice();
    assert_eq!(fixture.server.unknown_slices(0), [slice(5, false).volume]);
}

#[test]
fn a_slice_survives_when_metad_gives_its_id_to_another_volume_and_deletes_that() {
    let mut fixture = with_unknown_slice();
    let other = |remove| DesiredSlice {
        volume: VolumeId([4; 16]),
        generations: Some(VolumeGenerations::of(3, [])),
        ..slice(5, remove)
    };
    let effects = list(&mut fixture, 1, vec![other(false)]);
    assert!(!effects.iter().any(touches_a_store), "{effects:?}");
    let refusal = fixture.server.refusal_on(StoreId(7)).unwrap();
    assert!(refusal.contains("create it again"), "{refusal}");

    let effects = list(&mut fixture, 1, vec![other(true)]);
    assert!(!effects.iter().any(touches_a_store), "{effects:?}");
    let (store, nsid) = (StoreId(7), Nsid(5));
    let gone = MetadCall::from(Command::ConfirmSliceGone { store, nsid });
    assert_eq!(asked(&effects), [&gone]);
    assert_eq!(fixture.server.unknown_slices(0), [slice(5, false).volume]);
}

#[test]
fn a_refused_growth_is_requested_again_until_the_volume_has_grown() {
    let mut fixture = Fixture::serving(5);
    let known = DesiredSlice {
        confirmed: true,
        has_blocks: 4096,
        ..slice(5, false)
    };
    let grow = MetadCall::from(Command::GrowVolume {
        volume: known.volume,
        size_bytes: 8192 * 4096,
    });
    let refusal = || Event::Answer(Answer::Refused("no room".into()));
    list(&mut fixture, 0, vec![known.clone()]);
    assert_eq!(asked(&fixture.step(created(8192))), [&grow]);
    assert_eq!(fixture.step(refusal()), []);
    assert!(
        fixture
            .server
            .refusal_on(StoreId(7))
            .unwrap()
            .ends_with("no room")
    );
    assert_eq!(asked(&fixture.wait(30_000)), [&grow]);

    fixture.step(refusal());
    let size_blocks = 8192;
    list(
        &mut fixture,
        0,
        vec![DesiredSlice {
            size_blocks,
            ..known
        }],
    );
    assert_eq!(fixture.server.refusal_on(StoreId(7)), None);
    assert_eq!(fixture.wait(30_000), []);
}

/// The disk was moved to this server after the backup, so the operator must allow the move again.
#[test]
fn a_store_that_the_restored_metad_refuses_is_registered_again() {
    let mut fixture = Fixture::serving(5);
    list(&mut fixture, 0, Vec::new());
    list(&mut fixture, 1, Vec::new());
    fixture.reply(Reply::Server(US));
    let reason = "store-7 belongs to s2".to_owned();
    fixture.step(Event::Answer(Answer::Refused(reason)));
    let again = fixture.wait(30_000);
    assert!(matches!(
        asked(&again)[..],
        [call] if matches!(call.command(), Some(Command::RegisterStore(_)))
    ));
    assert_eq!(fixture.server.local_status().stores_in_service, 0);
    fixture.reply(Reply::Store(StoreId(7)));
    fixture.find(None);
    assert_eq!(fixture.server.local_status().stores_in_service, 1);
}

/// Returns the page that the store is asked to fill.
fn inventory_read(effects: Vec<Effect>) -> Option<control_state::inventory::InventoryPage> {
    effects.into_iter().find_map(|effect| {
        let Effect::Request(Request::ReadInventory { page, .. }) = effect else {
            return None;
        };
        Some(page)
    })
}

#[test]
fn a_store_reports_its_inventory_only_while_it_is_not_suspected_of_a_revert() {
    let mut fixture = with_unknown_slice();
    assert_eq!(inventory_read(list(&mut fixture, 1, Vec::new())), None);
    let page = inventory_read(fixture.store(0, StoreUpdate::OpenIdConfirmed(OpenId(5)))).unwrap();
    fixture.store(0, StoreUpdate::Inventory(page.clone()));
    assert_eq!(fixture.server.inventory(0), Some(&page));
    fixture.store(0, StoreUpdate::UnknownOpenId(OpenId(9)));
    fixture.store(0, StoreUpdate::Inventory(page));
    assert_eq!(fixture.server.inventory(0), None);
}

#[test]
fn a_quiet_cluster_sends_no_inventory() {
    for (restores, slices_sent) in [(0, None), (1, Some(0))] {
        let mut fixture = Fixture::serving(5);
        fixture.store(0, StoreUpdate::OpenIdConfirmed(OpenId(5)));
        let verified = DesiredSlice {
            generations: Some(VolumeGenerations::default()),
            ..slice(5, false)
        };
        list(&mut fixture, restores, vec![verified.clone()]);
        fixture.step(created(4096));
        assert_eq!(
            inventory_read(list(&mut fixture, restores, vec![verified])),
            None
        );
        assert_eq!(
            fixture.server.inventory(0).map(|page| page.slices.len()),
            slices_sent
        );
        assert_eq!(fixture.server.next_due(), None);
    }
}

#[test]
fn a_missing_slice_is_not_created_until_metad_has_read_the_inventories() {
    let mut fixture = Fixture::serving(5);
    for awaits_inventory in [true, false] {
        let effects = list(
            &mut fixture,
            1,
            vec![DesiredSlice {
                awaits_inventory,
                ..slice(5, false)
            }],
        );
        assert_eq!(effects.iter().any(touches_a_store), !awaits_inventory);
    }
}

#[test]
fn a_page_with_too_many_snapshots_is_split_instead_of_reported() {
    use control_state::inventory::{Slice, Stamp};
    use shardmap::units::{Epoch, Generation};
    let mut fixture = with_unknown_slice();
    list(&mut fixture, 1, Vec::new());
    let mut page =
        inventory_read(fixture.store(0, StoreUpdate::OpenIdConfirmed(OpenId(5)))).unwrap();
    let desired = slice(5, false);
    let described = Slice {
        nsid: desired.nsid,
        volume: page.store,
        size_blocks: 1024,
        shape: desired.shape,
        slot: 0,
        open_access: false,
        parent: None,
        restoring: false,
        s3: false,
        incomplete: false,
        epoch: Epoch(1),
        stamp: Stamp::default(),
        head: Generation(1001),
        snapshots: (1..=1000).map(Generation).collect(),
        held: false,
        pending_snapshots: [].into(),
        backup: None,
    };
    page.slices = vec![described.clone(); 600];
    let mut half = inventory_read(fixture.store(0, StoreUpdate::Inventory(page))).unwrap();
    assert!(half.pages == 2 && fixture.server.inventory(0).is_none());
    half.slices = vec![described; 300];
    fixture.store(0, StoreUpdate::Inventory(half));
    assert!(fixture.server.inventory(0).is_some());
}

#[test]
fn a_late_answer_of_the_lost_metad_does_not_confirm_a_growth() {
    let mut fixture = Fixture::serving(5);
    let with_size = |size_blocks| {
        vec![DesiredSlice {
            confirmed: true,
            has_blocks: 4096,
            size_blocks,
            ..slice(5, false)
        }]
    };
    let confirm = MetadCall::from(Command::ConfirmSlice {
        store: StoreId(7),
        nsid: Nsid(5),
        size_blocks: 8192,
    });
    list(&mut fixture, 0, with_size(8192));
    assert_eq!(asked(&fixture.step(created(8192))), [&confirm]);
    list(&mut fixture, 1, with_size(4096));
    fixture.reply(Reply::Done);
    fixture.reply(Reply::Server(US));
    fixture.reply(Reply::Store(StoreId(7)));
    fixture.find(None);
    fixture.step(created(8192));
    fixture.reply(Reply::Done); // metad repeats the growth
    list(&mut fixture, 1, with_size(8192));
    assert_eq!(asked(&fixture.step(created(8192))), [&confirm]);
}
