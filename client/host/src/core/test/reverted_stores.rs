//! Tests that a host checks the members of an idle volume when metad reports a reverted or replaced disk.

use super::*;

#[test]
fn each_new_report_makes_the_volume_check_its_members_once() {
    let mut fixture = Fixture::serving();
    let mut passed = |stores: &[u32]| {
        fixture.desired.reverted_stores = stores.iter().copied().map(ReplicaId).collect();
        requests(fixture.send_desired())
    };
    assert_eq!(passed(&[1]), [Request::CheckMembers]);
    assert_eq!(passed(&[1]), []);
    assert_eq!(passed(&[]), []);
    assert_eq!(passed(&[1]), [Request::CheckMembers]);
    assert_eq!(passed(&[1, 2]), [Request::CheckMembers]);
}
