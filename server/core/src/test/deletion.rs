//! Tests a server that removes many slices of deleted volumes while metad resends the desired state after every
//! confirmation. Each removal must be confirmed once, and new slices must not wait behind the removals.

use super::*;
use std::collections::VecDeque;

pub(crate) fn slice(nsid: u32, remove: bool) -> DesiredSlice {
    DesiredSlice {
        store: StoreId(7),
        store_uuid: A,
        nsid: Nsid(nsid),
        volume: VolumeId([3; 16]),
        size_blocks: 4096,
        has_blocks: 0,
        shape: Shape::single(1024),
        position: 0,
        open_access: false,
        parent: None,
        confirmed: false,
        remove,
        generations: None,
        backup: String::new(),
        s3: None,
        independent: true,
        awaits_inventory: false,
        awaited_stamp: shardmap::units::MembershipSeq(0),
        durable_checksums: false,
        guesses_cleared_index: 0,
        held: false,
        access: control_state::SliceAccess::default(),
        reserved_bytes: 0,
        reservation_excludes_snapshots: false,
    }
}

/// A server whose store answers at once, and whose metad answers when the test says so.
struct Deletion {
    fixture: Fixture,
    list: Vec<DesiredSlice>,
    index: u64,
    asked: Option<Command>,
    /// Removals that the store has carried out.
    removals: usize,
}

impl Deletion {
    fn begin(slices: u32) -> Self {
        let mut deletion = Self {
            fixture: Fixture::serving(5),
            list: (1..=slices).map(|nsid| slice(nsid, true)).collect(),
            index: 0,
            asked: None,
            removals: 0,
        };
        deletion.send_list();
        deletion
    }

    fn list_event(&mut self) -> Event {
        self.index += 1;
        Event::Desired {
            index: self.index,
            slices: self.list.clone(),
            host_nqns: Vec::new(),
            policy: control_state::DataPathPolicy::default(),
            host_secrets: crate::access::HostSecrets::default(),
        }
    }

    fn send_list(&mut self) {
        let list = self.list_event();
        self.run(list);
    }

    fn run(&mut self, event: Event) {
        let mut effects = VecDeque::from(self.fixture.step(event));
        while let Some(effect) = effects.pop_front() {
            let (nsid, end) = if let Effect::Request(Request::Remove { nsid, .. }) = effect {
                self.removals += 1;
                (nsid, SliceOutcome::Removed)
            } else if let Effect::Request(Request::Create { spec, .. }) = effect {
                let (incomplete, restoring) = (false, false);
                (
                    spec.nsid,
                    SliceOutcome::Created {
                        incomplete,
                        restoring,
                        has_parent: false,
                        lost_bytes: 0,
                        size_blocks: spec.size_blocks,
                    },
                )
            } else {
                if let Effect::CallMetad(MetadCall::Command(command)) = effect {
                    self.asked = Some(*command);
                }
                continue;
            };
            effects.extend(
                self.fixture
                    .step(Event::Slice(nsid, SliceUpdate::Done(end))),
            );
        }
    }

    /// Commits the pending command, which costs one log entry, and sends the new list.
    fn commit(&mut self) -> Option<Command> {
        let command = self.asked.take()?;
        if let Command::ConfirmSliceGone { nsid, .. } = command {
            self.list.retain(|slice| slice.nsid != nsid);
        }
        self.run(Event::Answer(Answer::Reply(Reply::Done)));
        self.send_list();
        Some(command)
    }
}

#[test]
fn each_removed_slice_is_confirmed_once() {
    let mut deletion = Deletion::begin(1_000);
    let entries = std::iter::from_fn(|| deletion.commit()).take(2_000).count();
    assert_eq!((entries, deletion.removals), (1_000, 1_000));
    assert_eq!(deletion.list, []);
}

#[test]
fn a_new_slice_is_confirmed_before_the_queued_removals() {
    let mut deletion = Deletion::begin(1_000);
    deletion.list.push(slice(1_001, false));
    deletion.send_list();
    let is_new = |command| matches!(command, Command::ConfirmSlice { .. });
    let position = std::iter::from_fn(|| deletion.commit()).position(is_new);
    assert_eq!(position, Some(1), "only the pending command comes first");
}

#[test]
fn a_new_slice_is_created_before_the_queued_removals() {
    let mut deletion = Deletion::begin(0);
    deletion.list = (1..=1_000).map(|nsid| slice(nsid, nsid < 1_000)).collect();
    let list = deletion.list_event();
    let is_create = |effect: &Effect| matches!(effect, Effect::Request(Request::Create { .. }));
    assert!(deletion.fixture.step(list).iter().any(is_create));
}

#[test]
fn a_removal_is_repeated_if_metad_refused_the_confirmation() {
    let mut deletion = Deletion::begin(1);
    deletion.run(Event::Answer(Answer::Refused("the log is full".into())));
    deletion.send_list();
    assert_eq!(deletion.removals, 2);
}

#[test]
fn an_accepted_removal_is_repeated_if_metad_lists_the_slice_again() {
    let mut deletion = Deletion::begin(1);
    deletion.asked = None;
    deletion.run(Event::Answer(Answer::Reply(Reply::Done)));
    deletion.send_list();
    assert_eq!(deletion.removals, 1);
    deletion.fixture.now = deletion.fixture.now.plus_ms(30_000);
    deletion.run(Event::Due);
    assert_eq!(deletion.removals, 2);
    assert!(matches!(
        deletion.commit(),
        Some(Command::ConfirmSliceGone { .. })
    ));
}

#[test]
fn a_removal_is_repeated_after_a_restore_of_metad() {
    let mut deletion = Deletion::begin(1);
    deletion.run(Event::Answer(Answer::Reply(Reply::Done)));
    deletion.send_list();
    assert_eq!(
        deletion.removals, 1,
        "the list is older than the confirmation"
    );
    deletion.index += 1 << 48;
    deletion.send_list();
    assert_eq!(deletion.removals, 2);
}
