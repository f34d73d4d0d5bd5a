//! Tests the `ubsctl meta` commands that change metad's Raft membership, with a single running member.

use super::lab::Lab;
use testcluster::free_address;

#[test]
fn members_are_added_listed_and_removed() {
    let lab = Lab::start();
    let members = || lab.json(&["meta", "members"])["items"].clone();
    assert_eq!(members()[0]["role"], "leader");
    assert_eq!(members()[0]["address"], *lab.address);

    let at = free_address();
    let message = lab.ok(&["meta", "add", "2", &at]);
    assert!(message.contains("as soon as metad runs"), "{message}");
    assert_eq!(
        (&members()[1]["role"], &members()[1]["id"]),
        (&"waiting".into(), &2.into())
    );
    let shown = lab.ok(&["meta", "members"]);
    assert!(shown.contains("start metad there"), "{shown}");
    let (code, message) = lab.fails(&["meta", "add", "2", &at, "--wait", "--timeout", "1"]);
    assert_eq!(code, 4, "{message}");
    lab.ok(&["meta", "remove", "2", "--wait"]);
    lab.ok(&["meta", "rm", "2"]);
    assert_eq!(members().as_array().unwrap().len(), 1);
}

#[test]
fn invalid_membership_changes_are_refused() {
    let lab = Lab::start();
    let at = free_address();
    let before = lab.json(&["meta", "members"]);
    let cases: [(&[&str], i32, &str); 7] = [
        (&["rm", "1"], 3, "not a quorum"),
        (&["rm", "7"], 5, "no member 7"),
        (&["add", "2", "nowhere"], 2, "host:port"),
        (&["add", "0", &at], 2, "0 is not in"),
        (&["add", "2", &lab.address], 2, "member 1 of metad is at"),
        (
            &["add", "9", &at],
            2,
            "could not be distinguished from member 1",
        ),
        (&["transfer"], 1, "no other member"),
    ];
    for (args, code, part) in cases {
        let args = [&["meta"], args].concat();
        let (ended, message) = lab.fails(&args);
        assert_eq!(ended, code, "{args:?}: {message}");
        assert!(message.contains(part), "{args:?}: {message}");
    }
    assert_eq!(lab.json(&["meta", "members"]), before);
}
