//! Checks the behaviour of S3 servers that ublkstor relies on.

use bucket::config::{BucketConfig, Secret};
use bucket::{Bucket, Fault, Part, Retrying, list_all};
use bucket_s3::connect;
use bytes::Bytes;
use std::path::PathBuf;
use std::time::Duration;
use testcluster::s3::proxy;

/// Loads the bucket configuration, with a prefix that is unique to the test.
fn config(prefix: &str) -> BucketConfig {
    let file = std::env::var_os("UBS_TEST_BUCKET").expect("run tests/conform/s3.sh");
    let file = PathBuf::from(file);
    let name = file.file_stem().unwrap().to_str().unwrap();
    let config = BucketConfig::load(file.parent().unwrap(), name).unwrap();
    BucketConfig {
        prefix: format!("{}/{prefix}-{}", config.prefix, std::process::id()),
        ..config
    }
}

fn run<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().unwrap();
    runtime.block_on(test)
}

fn content(seed: u64, bytes: usize) -> Bytes {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut content = vec![0; bytes];
    random.fill(&mut content);
    content.into()
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn an_object_is_readable_whole_and_in_parts_until_it_is_deleted() {
    let client = connect(&config("parts")).unwrap();
    run(async {
        let whole = content(1, 9 << 20);
        let name = "a/b-1_2.3/0000";
        client.put(name, whole.clone()).await.unwrap();
        assert_eq!(client.get(name, Part::All).await.unwrap(), whole);
        let middle = client.get(name, Part::Range(4_000..9_000)).await.unwrap();
        assert_eq!(middle, whole.slice(4_000..9_000));
        let end = client.get(name, Part::Last(12)).await.unwrap();
        assert_eq!(end, whole.slice(whole.len() - 12..));
        let behind = client.get(name, Part::Range(10 << 20..11 << 20)).await;
        assert!(matches!(behind, Err(Fault::TooShort(_))), "{behind:?}");
        let across = client.get(name, Part::Range(8 << 20..10 << 20)).await;
        assert!(matches!(across, Err(Fault::TooShort(_))), "{across:?}");
        client.put(name, Bytes::from_static(b"x")).await.unwrap();
        assert_eq!(client.get(name, Part::Last(12)).await.unwrap(), "x");
        client.delete(name).await.unwrap();
        client.delete(name).await.unwrap();
        let gone = client.get(name, Part::All).await;
        assert_eq!(gone, Err(Fault::NotFound(name.into())));
    });
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn a_listing_continues_after_any_name() {
    let client = connect(&config("pages")).unwrap();
    run(async {
        let names: Vec<String> = (0..1_050).map(|n| format!("m/{n:04}")).collect();
        for names in names.chunks(8) {
            let puts = names
                .iter()
                .map(|name| client.put(name, Bytes::from_static(b"abc")));
            let puts = futures::future::join_all(puts).await;
            assert!(puts.iter().all(Result::is_ok), "{puts:?}");
        }
        client.put("n/1", Bytes::new()).await.unwrap();
        let all = list_all(&client, "m/").await.unwrap();
        assert!(all.iter().map(|f| &f.name).eq(&names));
        assert!(all.iter().all(|f| f.bytes == 3));
        let page = client.list("m/", "").await.unwrap();
        assert!(page.has_more && page.objects.len() < names.len());
        // Continue after a name that does not exist.
        let page = client.list("m/", "m/1047x").await.unwrap();
        assert_eq!(
            (
                page.objects[0].name.as_str(),
                page.objects.len(),
                page.has_more
            ),
            ("m/1048", 2, false)
        );
        let page = client.list("", "m0").await.unwrap();
        assert_eq!(page.objects[0].name, "n/1");
        assert!(client.list("none/", "").await.unwrap().objects.is_empty());
    });
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn foreign_names_are_listed_exactly_and_folder_markers_are_not() {
    let client = connect(&config("foreign")).unwrap();
    run(async {
        // In byte order, which is not the order of servers that keep directories.
        let names = ["m/a b+c", "m/a%20&<", "m/d-1", "m/d.1", "m/d/1", "m/é"];
        for name in ["m/", "m/folder/"].iter().chain(&names) {
            client.put(name, Bytes::new()).await.unwrap();
        }
        let found = list_all(&client, "").await.unwrap();
        let found: Vec<_> = found.iter().map(|found| &found.name).collect();
        assert_eq!(found, names);
    });
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn a_conditional_write_of_an_existing_object_is_refused_or_overwrites_it() {
    let client = connect(&config("absent")).unwrap();
    run(async {
        client
            .put_if_absent("a", Bytes::from_static(b"1"))
            .await
            .unwrap();
        let second = client.put_if_absent("a", Bytes::from_static(b"2")).await;
        // Some servers close the connection when they refuse the write.
        let client = Retrying::new(client, Duration::from_secs(10));
        let there = client.get("a", Part::All).await.unwrap();
        match second {
            Err(Fault::AlreadyExists(_)) => assert_eq!(there, "1"),
            Ok(()) => {
                assert_eq!(there, "2");
                println!("this server ignores If-None-Match");
            }
            Err(fault) => panic!("{fault}"),
        }
    });
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn wrong_keys_and_buckets_are_refused_with_a_remedy() {
    let good = config("refused");
    let no_bucket = BucketConfig {
        bucket: "no-such-bucket".into(),
        ..good.clone()
    };
    let wrong_secret = BucketConfig {
        secret_access_key: Some(Secret::from("wrong")),
        ..good
    };
    let mut cases = vec![(no_bucket, "`bucket`")];
    if std::env::var_os("UBS_TEST_KEYS_COUNT").is_some() {
        cases.push((wrong_secret, "`secret_access_key`"));
    }
    for (config, remedy) in cases {
        let client = connect(&config).unwrap();
        let message = run(client.put("a", Bytes::new())).unwrap_err();
        assert!(matches!(message, Fault::Refused { .. }), "{message:?}");
        assert!(message.to_string().contains(remedy), "{message}");
    }
}

#[test]
#[ignore = "needs an S3 server: tests/conform/s3.sh"]
fn a_bad_network_loses_and_corrupts_no_data() {
    let direct = config("faults");
    let server = direct.endpoint.rsplit('/').next().unwrap().parse().unwrap();
    let proxy = proxy::begin(server, 3);
    let client = connect(&BucketConfig {
        endpoint: format!("http://{}", proxy.at),
        ..direct.clone()
    });
    let retrying = Retrying::new(client.unwrap(), Duration::from_secs(60));
    run(async {
        for n in 0..60 {
            let name = format!("{n:02}");
            retrying.put(&name, content(n, 200_000)).await.unwrap();
            assert_eq!(
                retrying.get(&name, Part::All).await.unwrap(),
                content(n, 200_000)
            );
        }
        for n in 0..30 {
            retrying.delete(&format!("{n:02}")).await.unwrap();
        }
        let left = list_all(&connect(&direct).unwrap(), "").await.unwrap();
        assert_eq!(left.len(), 30);
    });
    let done = proxy.fault_counts();
    assert!(
        done.iter().all(|count| *count > 3),
        "cut, 503, slow: {done:?}"
    );
}
