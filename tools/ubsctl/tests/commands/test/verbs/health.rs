//! Tests that all commands that show the health of a volume agree on it.

use super::lab::Lab;
use control_api::{HealthSummary, Question};
use serde_json::json;

#[test]
fn lists_status_explain_and_the_summary_show_the_same_health() {
    let lab = Lab::start();
    let ok = |line: &str| lab.ok(&line.split(' ').collect::<Vec<_>>());
    for name in ["a", "v", "z"] {
        ok(&format!("volume create {name} --size 1GiB --wait"));
    }
    ok("volume attach v z --on h1 --wait");
    ok("volume set z --min-in-sync 3");
    assert_eq!(ok("volume ls -o name --health healthy"), "a\nv\nz\n");
    assert_eq!(ok("status -o name"), "ok\n");
    lab.degrade("v", 2);
    assert_eq!(ok("status -o name"), "attention\n");
    lab.degrade("z", 2);
    assert_eq!(ok("status -o name"), "critical\n");

    for (name, health, available) in [
        ("a", "healthy", 3),
        ("v", "degraded", 2),
        ("z", "unavailable", 2),
    ] {
        assert_eq!(
            ok(&format!("volume ls -o name --health {health}")),
            format!("{name}\n")
        );
        let row = ok(&format!("volume ls {name} --no-headers"));
        assert!(
            row.contains(health) && row.contains(&format!("{available}/3")),
            "{row}"
        );
        for verb in ["show", "explain"] {
            let shown = lab.json(&["volume", verb, name]);
            assert_eq!(
                (&shown["overallHealth"], &shown["replicasAvailable"]),
                (&json!(health), &json!(available))
            );
        }
    }
    assert_eq!(ok("volume ls -o name --sort health"), "z\nv\na\n");
    let counts = json!({ "healthy": 1, "degraded": 1, "unavailable": 1 });
    assert_eq!(lab.json(&["status"])["volumeHealth"], counts);
    lab.run(async |client| {
        let summary: HealthSummary = client.query(Question::Health).await.unwrap();
        let names: Vec<&str> = summary.worst.iter().map(|v| v.name.as_str()).collect();
        assert_eq!((summary.unavailable, names), (1, vec!["z", "v", "a"]));
    });
}
