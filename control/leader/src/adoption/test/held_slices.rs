//! Tests a restored leader with stores that hold their slices after a revert (rules B22, B25 and B26).

use super::*;
use control_state::{HeldImage, HeldReport};

impl Lab {
    fn hold(&mut self, store: u32) -> &mut Slice {
        let (_, slice) = self.disks.iter_mut().find(|(on, _)| *on == store).unwrap();
        slice.held = true;
        slice
    }

    fn propose(&mut self, mut command: Command) -> Option<Reply> {
        let client = ClientId(Uuid::nil());
        self.leader
            .admit(&self.it.state, Moment(0), client, &mut command)
            .ok()?;
        Some(self.it.run(command))
    }

    /// Reports the slice on store 1, with a claim that the leader must not believe.
    fn report_held(&mut self) -> Option<Reply> {
        self.propose(Command::DecideHeldSlice(Box::new(HeldReport {
            store: StoreId(1),
            nsid: Nsid(1),
            volume: VOL,
            image: Some(HeldImage::default()),
            is_flagged: true,
            has_clones: false,
            sources: replicas(&[2, 3]),
            found: None,
        })))
    }
}

#[test]
fn a_held_member_is_left_out_once_all_stores_have_reported_and_its_size_does_not_count() {
    let mut lab = Lab::restored();
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.disks.iter_mut().for_each(|(_, it)| it.size_blocks *= 2);
    lab.hold(1).size_blocks /= 2;
    lab.report(&[1, 2, 3, 4]);
    assert_eq!(
        [lab.report_held(), lab.report_held()],
        [Some(Reply::Done), None]
    );
    assert_eq!(lab.members(VOL), Some(vec![1, 2, 3]));
    lab.report(&ALL);
    assert_eq!(lab.report_held(), Some(Reply::Done));
    assert_eq!(lab.members(VOL), Some(vec![2, 3]));
    assert_eq!(lab.listed().map.size_blocks, lab.disks[1].1.size_blocks);
}

#[test]
fn an_image_is_kept_if_its_stamp_shows_that_the_others_are_even_older() {
    let mut lab = Lab::restored();
    lab.put(VOL, 1, &[(1, 1, 0), (2, 2, 1), (3, 3, 2)]);
    lab.put(VOL, 2, &[(1, 1, 0)]);
    lab.hold(1);
    lab.report(&ALL);
    assert_eq!(lab.report_held(), Some(Reply::Kept([Nsid(1)].into())));
    assert_eq!(lab.members(VOL), Some(vec![1]));
}

#[test]
fn an_unknown_volume_with_a_held_member_needs_accept_stale() {
    let mut lab = Lab::with_new_volume(10);
    lab.hold(2);
    lab.report(&ALL);
    assert!(lab.note().contains("was reverted"), "{}", lab.note());
    assert!(!lab.adopt(NEW, false) && lab.adopt(NEW, true));
    assert_eq!(lab.members(NEW), Some(vec![1, 3]));
}

#[test]
fn a_report_from_before_the_revert_is_no_answer() {
    let mut it = TestCluster::with_servers(3);
    it.ready_volume();
    let leader = Leader::new(Config::default(), Moment(0));
    let mut lab = Lab {
        it,
        leader,
        disks: Vec::new(),
        now: Moment(0),
    };
    lab.send(2, |_| ());
    let store = StoreId(1);
    assert_eq!(
        lab.propose(Command::ReportReverted { store }),
        Some(Reply::Done)
    );
    assert_eq!(lab.report_held(), Some(Reply::Done));
    let report = lab.report_of(2, |_| ());
    lab.leader.health.on_report(Moment(1), 2, report);
    assert_eq!(lab.report_held(), Some(Reply::Kept([].into())));
}
