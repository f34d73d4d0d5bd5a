//! Tests of listings as real servers produce them, and of listings that cannot be completed.

use super::{Reply, Request, assert_refused, assert_retried, with};
use bucket::{Bucket as _, list_all};

fn truncated(token: &str, names: &[&str]) -> Reply {
    let elements = format!(
        "<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>"
    );
    Reply::listing(&elements, names)
}

#[track_caller]
fn assert_lists(replies: impl IntoIterator<Item = Reply>, expected: &[&str]) -> Vec<Request> {
    with(replies, async |client| {
        let found = list_all(&client, "m/").await.unwrap();
        assert_eq!(
            found.iter().map(|found| &found.name).collect::<Vec<_>>(),
            expected
        );
    })
}

#[test]
fn empty_pages_are_passed_with_continuation_tokens() {
    let replies = [
        truncated("t1", &[]),
        truncated("t2", &["m/1"]),
        truncated("t3", &[]),
        truncated("t4", &["m/folder/"]),
        Reply::last_page(&["m/g"]),
    ];
    let requests = assert_lists(replies, &["m/1", "m/g"]);
    let parameters = [
        "prefix=some%2Fwhere%2Fm%2F",
        "continuation-token=t1",
        "start-after=some%2Fwhere%2Fm%2F1",
        "continuation-token=t3",
        "continuation-token=t4",
    ];
    for (request, parameter) in requests.iter().zip(parameters) {
        assert!(request.line.contains(parameter), "{}", request.line);
    }
}

#[test]
fn foreign_objects_do_not_disturb_a_listing() {
    let encoded = "<IsTruncated>false</IsTruncated><EncodingType>url</EncodingType>";
    let names = ["m/", "m/%01", "m/a+b%2Bc", "m%2Fd", "m/%C3%A9", "m/%FF"];
    assert_lists(
        [Reply::listing(encoded, &names)],
        &["m/\u{1}", "m/a b+c", "m/d", "m/é"],
    );
    assert_lists(
        [Reply::last_page(&["m/a&amp;b", "m/a+b%20"])],
        &["m/a&b", "m/a+b%20"],
    );
}

#[test]
fn an_unsorted_listing_is_read_to_its_end() {
    let replies = [
        truncated("t1", &["m/a/1", "m/a-1"]),
        truncated("t2", &["m/b"]),
        Reply::last_page(&["m/a.1"]),
    ];
    assert_lists(replies, &["m/a-1", "m/a.1", "m/a/1", "m/b"]);
}

#[test]
fn archive_storage_classes_are_flagged() {
    let object = |class| {
        format!(
            "<Contents><Key>some/where/{class}</Key><Size>1</Size><StorageClass>{class}</StorageClass></Contents>"
        )
    };
    let objects = ["DEEP_ARCHIVE", "GLACIER", "GLACIER_IR", "NEARLINE"]
        .map(object)
        .concat();
    with(
        [Reply::listing(
            &format!("<IsTruncated>false</IsTruncated>{objects}"),
            &[],
        )],
        async |client| {
            let found = client.list("", "").await.unwrap().objects;
            assert_eq!(
                found.iter().map(|found| found.archived).collect::<Vec<_>>(),
                [true, true, false, false]
            );
        },
    );
}

#[test]
fn a_listing_that_cannot_be_completed_is_refused() {
    for (replies, reason) in [
        (vec![truncated("", &[])], "no continuation token"),
        (
            vec![
                truncated("a", &[]),
                truncated("b", &[]),
                truncated("a", &[]),
            ],
            "repeats",
        ),
        (vec![truncated("a", &["m/1", "m/2"]); 2], "names after"),
        (
            vec![Reply::listing("", &["m/1"])],
            "whether the listing is complete",
        ),
        (
            vec![Reply::last_page(&["other"])],
            "does not have the prefix",
        ),
    ] {
        with(replies, async |client| {
            assert_refused(list_all(&client, "m/").await, reason)
        });
    }
}

#[test]
fn a_malformed_listing_is_retried() {
    let start = "<ListBucketResult><IsTruncated>false</IsTruncated><Contents><Key>some/where/m/1</Key><Size>5</Size></Contents>";
    for body in [
        "",
        "<html></html>",
        start,
        &format!("{start}<Contents><Key"),
        &format!("{start}<<</ListBucketResult>"),
    ] {
        with([Reply::new(200, body)], async |client| {
            assert_retried(list_all(&client, "m/").await, "listing ")
        });
    }
}
