//! Tests of writing, reading and deleting objects, and of the classification of each error response.

use super::{KEYS, Reply, S3, Server, assert_refused, assert_retried, config, run, with};
use bucket::{Bucket as _, Fault, Part};
use bytes::Bytes;

const CONTENT: Bytes = Bytes::from_static(b"content");

#[test]
fn an_upload_has_a_signed_md5_and_no_other_checksum() {
    let large: Bytes = (0..=250).cycle().take(1_000_003).collect();
    let requests = with([Reply::ok(), Reply::ok(), Reply::ok()], async |client| {
        client.put("a/b", CONTENT).await.unwrap();
        client.put_if_absent("a/b", Bytes::new()).await.unwrap();
        client.put("large", large.clone()).await.unwrap();
    });
    let headers = &requests[0].headers;
    assert!(requests[0].line.starts_with("PUT /safe/some/where/a/b"));
    assert_eq!(requests[0].body, b"content");
    assert_eq!(headers["content-md5"], "mgNkuembtIDdJeHwKEyFVQ==");
    assert_eq!(headers["x-amz-content-sha256"], "UNSIGNED-PAYLOAD");
    for part in ["Credential=operator/", "/site_1/s3/", ";content-md5;"] {
        assert!(
            headers["authorization"].contains(part),
            "{part}: {headers:?}"
        );
    }
    for absent in [
        "hush",
        "checksum",
        "chunked",
        "if-none-match",
        "encryption",
        "storage-class",
    ] {
        assert!(
            !format!("{headers:?}").contains(absent),
            "{absent}: {headers:?}"
        );
    }
    assert_eq!(requests[1].headers["if-none-match"], "*");
    assert_eq!(requests[1].headers["content-length"], "0");
    assert!(requests[2].body == large);
}

#[test]
fn the_options_of_the_bucket_file_become_headers() {
    let server = Server::start([Reply::ok()]);
    let options = "session_token = 'token'\nserver_side_encryption = 'aws:kms'\nkms_key_id = \
     'key'\nstorage_class = 'NEARLINE'";
    let client = S3::new(&config(&server.url(), &format!("{KEYS}{options}"))).unwrap();
    run(client.put("a", CONTENT)).unwrap();
    let headers = &server.finish()[0].headers;
    assert_eq!(headers["x-amz-security-token"], "token");
    assert_eq!(headers["x-amz-server-side-encryption"], "aws:kms");
    assert_eq!(
        headers["x-amz-server-side-encryption-aws-kms-key-id"],
        "key"
    );
    assert_eq!(headers["x-amz-storage-class"], "NEARLINE");
}

#[test]
fn the_bucket_is_named_in_the_path_or_in_the_host() {
    let url = |lines| crate::client::sdk::bucket_url(&config("https://s3.example:9000", lines));
    assert_eq!(url(""), "https://s3.example:9000/safe");
    assert_eq!(url("path_style = false"), "https://safe.s3.example:9000");
}

#[test]
fn transient_errors_are_left_to_the_caller_to_retry() {
    for (status, code) in [
        (500, "InternalError"),
        (502, ""),
        (503, "SlowDown"),
        (429, "TooManyRequests"),
        (400, "RequestTimeout"),
        (400, "IncompleteBody"),
        (409, "ConditionalRequestConflict"),
        (404, "NoSuchKey"),
        (200, "InternalError"),
    ] {
        with([Reply::error(status, code)], async |client| {
            assert_retried(client.put("a", CONTENT).await, "writing a: ");
        });
    }
}

#[test]
fn refusals_name_the_remedy() {
    for (status, code, remedy) in [
        (401, "", "allow this key"),
        (403, "AccessDenied", "allow this key"),
        (403, "RequestTimeTooSkewed", "set the clock"),
        (403, "InvalidAccessKeyId", "`access_key_id`"),
        (403, "SignatureDoesNotMatch", "`secret_access_key`"),
        (400, "ExpiredToken", "`session_token`"),
        (400, "KMS.NotFoundException", "`kms_key_id`"),
        (400, "InvalidStorageClass", "`storage_class`"),
        (301, "PermanentRedirect", "`region`"),
        (400, "AuthorizationHeaderMalformed", "`region`"),
        (404, "NoSuchBucket", "create the bucket"),
        (407, "", "`proxy`"),
        (501, "NotImplemented", "is an S3 server"),
    ] {
        with([Reply::error(status, code)], async |client| {
            let result = client.put("a", CONTENT).await;
            assert_refused(result.clone(), &format!("writing a: {status}"));
            assert_refused(result, remedy);
        });
    }
}

#[test]
fn a_wrong_clock_is_reported_with_the_difference() {
    let reply = Reply::with_headers(403, "date: Tue, 01 Jan 2019 00:00:00 GMT\r\n", "");
    with([reply], async |client| {
        assert_refused(client.delete("a").await, " s ahead of the server's")
    });
}

#[test]
fn quota_errors_mean_that_the_bucket_is_full() {
    let denied = "<Error><Code>AccessDenied</Code><Message>Cannot upload files, storage cap \
     exceeded.</Message></Error>";
    for reply in [
        Reply::error(403, "QuotaExceeded"),
        Reply::error(400, "XMinioAdminBucketQuotaExceeded"),
        Reply::error(507, "XMinioStorageFull"),
        Reply::new(507, ""),
        Reply::new(403, denied),
    ] {
        with([reply], async |client| {
            let result = client.put("a", CONTENT).await;
            assert!(matches!(result, Err(Fault::Full(_))), "{result:?}");
        });
    }
}

#[test]
fn a_corrupt_upload_is_sent_three_times() {
    let corrupt = Reply::error(400, "BadDigest");
    with(
        [corrupt.clone(), corrupt.clone(), Reply::ok()],
        async |client| client.put("a", CONTENT).await.unwrap(),
    );
    with(vec![corrupt; 3], async |client| {
        assert_refused(client.put("a", CONTENT).await, "test the memory")
    });
}

#[test]
fn only_no_such_key_means_that_an_object_is_absent() {
    with(vec![Reply::error(404, "NoSuchKey"); 2], async |client| {
        assert_eq!(
            client.get("a", Part::All).await,
            Err(Fault::NotFound("a".into()))
        );
        client.delete("a").await.unwrap();
    });
    for body in [
        "",
        "404 page not found\n",
        "<html>NoSuchKey</html>",
        "<Error><Code>NotFound</Code></Error>",
    ] {
        with(vec![Reply::new(404, body); 4], async |client| {
            assert_retried(client.get("a", Part::All).await, "404");
            assert_retried(client.delete("a").await, "404");
            assert_retried(client.put("a", CONTENT).await, "404");
            assert_retried(client.list("", "").await, "404");
        });
    }
}

#[test]
fn a_listing_tells_whether_a_denied_object_is_absent() {
    let get = |listing| {
        let server = Server::start([Reply::error(403, "AccessDenied"), listing]);
        run(S3::new(&config(&server.url(), KEYS))
            .unwrap()
            .get("a", Part::All))
    };
    assert_eq!(
        get(Reply::last_page(&["ab"])),
        Err(Fault::NotFound("a".into()))
    );
    assert_refused(get(Reply::last_page(&["a", "ab"])), "reading a: 403");
    assert_refused(get(Reply::error(403, "AccessDenied")), "reading a: 403");
    assert_retried(get(Reply::error(503, "SlowDown")), "503");
}

#[test]
fn an_archived_object_is_reported_as_such() {
    with([Reply::error(403, "InvalidObjectState")], async |client| {
        assert_eq!(
            client.get("a", Part::All).await,
            Err(Fault::Archived("a".into()))
        );
    });
}

#[test]
fn a_listing_replaces_a_conditional_write_that_the_server_lacks() {
    let replies = [
        Reply::error(412, "PreconditionFailed"),
        Reply::error(501, "NotImplemented"),
        Reply::last_page(&["a"]),
        Reply::error(400, "NotImplemented"),
        Reply::last_page(&[]),
        Reply::ok(),
    ];
    let requests = with(replies, async |client| {
        for _ in 0..2 {
            assert_eq!(
                client.put_if_absent("a", CONTENT).await,
                Err(Fault::AlreadyExists("a".into()))
            );
        }
        client.put_if_absent("a", CONTENT).await.unwrap();
    });
    assert_eq!(requests[5].body, b"content");
    assert!(!requests[5].headers.contains_key("if-none-match"));
}

#[test]
fn a_response_must_hold_the_requested_bytes() {
    let partial =
        |range, body| Reply::with_headers(206, &format!("content-range: bytes {range}\r\n"), body);
    let middle = || Part::Range(1..4);
    for (part, header, reply, expected) in [
        (middle(), "bytes=1-3", partial("1-3/10", "123"), "123"),
        (middle(), "bytes=1-3", partial("1-3/*", "123"), "123"),
        (middle(), "bytes=1-3", Reply::new(200, "0123456789"), "123"),
        (middle(), "bytes=1-3", partial("1-2/3", "12"), "too short"),
        (
            middle(),
            "bytes=1-3",
            Reply::error(416, "InvalidRange"),
            "too short",
        ),
        (middle(), "bytes=1-3", partial("1-2/10", "12"), "retried"),
        (middle(), "bytes=1-3", partial("0-2/10", "012"), "retried"),
        (middle(), "bytes=1-3", Reply::new(206, "123"), "retried"),
        (Part::Last(2), "bytes=-2", partial("8-9/10", "89"), "89"),
        (Part::Last(9), "bytes=-9", partial("0-1/2", "01"), "01"),
        (
            Part::Last(2),
            "bytes=-2",
            partial("0-1/10", "01"),
            "retried",
        ),
        (Part::All, "", Reply::new(200, "0123"), "0123"),
        (Part::All, "", partial("0-1/10", "01"), "retried"),
    ] {
        let requests = with([reply.clone()], async |client| {
            let outcome = match client.get("a", part).await {
                Ok(content) => content,
                Err(Fault::TooShort(_)) => "too short".into(),
                Err(Fault::Transient(_)) => "retried".into(),
                Err(fault) => panic!("{fault}"),
            };
            assert_eq!(outcome, expected, "{reply:?}");
        });
        assert_eq!(
            requests[0].headers.get("range").map_or("", String::as_str),
            header
        );
    }
}
