//! Tests that metad keeps serving and raises an event if it cannot use the file that configures the S3 bucket for its
//! metadata backups.

use std::time::Duration;
use testcluster::metad_processes::{Cluster, metad, note};
use testcluster::run;

#[test]
fn metad_serves_without_its_bucket_file_and_raises_an_event() {
    let mut cluster = Cluster::lay_out(1, "");
    cluster.start(0);
    run(async { note(&cluster.client(), "before").await });
    cluster.kill_9(0);
    let config = format!("bucket = \"missing\"\n{}", cluster.text(0));
    std::fs::write(cluster.config(0), config).unwrap();

    let mut restore = metad();
    restore
        .arg("--config")
        .arg(cluster.config(0))
        .args(["--restore", "lab"]);
    assert_eq!(restore.output().unwrap().status.code(), Some(2));

    cluster.start(0);
    run(async {
        let client = cluster.client();
        note(&client, "after").await;
        // `run` has a timeout.
        loop {
            let events = client.events(0, false).await.unwrap();
            if events
                .iter()
                .any(|event| event.text.contains("buckets/missing.toml"))
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}
