//! Tests the limits on the NSIDs in the commands that follow from an inventory.

use super::*;

#[test]
fn an_implausible_nsid_is_not_adopted_and_its_deletion_does_not_raise_the_counter() {
    let mut lab = Lab::with_new_volume(1 << 31);
    let before = lab.it.state.last_ids.nsid;
    lab.report(&ALL);
    assert!(!lab.adopt(NEW, true) && lab.delete(NEW, None));
    assert_eq!(lab.it.state.last_ids.nsid, before);
}

#[test]
fn one_command_deletes_a_limited_number_of_slices() {
    let mut lab = Lab::with_new_volume(10);
    let slice = lab.disks[0].1.clone();
    let copies = (100..).map(|nsid| {
        (
            4,
            Slice {
                nsid: Nsid(nsid),
                ..slice.clone()
            },
        )
    });
    lab.disks.extend(copies.take(DISCARDS_PER_COMMAND));
    lab.report(&ALL);
    assert!(!lab.delete(NEW, None) && lab.delete(NEW, Some(4)));
}
