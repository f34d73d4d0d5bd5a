//! Tests the contents, sort order and output formats of listing commands, such as `volume ls` and `events`.

use super::lab::Lab;
use control_state::NewStore;
use shardmap::units::ServerId;
use uuid::Uuid;

fn make(lab: &Lab) {
    for (name, size) in [("db-2", "3GiB"), ("web", "1GiB"), ("db-1", "2GiB")] {
        lab.ok(&["volume", "create", name, "--size", size, "--wait"]);
    }
    lab.ok(&["volume", "attach", "web", "--on", "h1", "--wait"]);
}

#[test]
fn volumes_are_sorted_and_filtered() {
    let lab = Lab::start();
    make(&lab);
    let names = |args: &[&str]| {
        let all = [&["volume", "ls", "-o", "name"], args].concat();
        lab.ok(&all).replace('\n', " ")
    };
    for (args, expected) in [
        (&[][..], "db-1 db-2 web "),
        (&["--reverse"], "web db-2 db-1 "),
        (&["--sort", "size"], "web db-1 db-2 "),
        (&["db-*"], "db-1 db-2 "),
        (&["web", "db-2"], "db-2 web "),
        (&["--state", "online"], "web "),
        (&["--state", "detached,failed"], "db-1 db-2 "),
        (&["--on", "h1"], "web "),
    ] {
        assert_eq!(names(args), expected, "{args:?}");
    }
    let (code, message) = lab.fails(&["volume", "ls", "--state", "degrded"]);
    assert!(code == 2 && message.contains("'degraded'"), "{message}");
    // The mock servers accept no connections.
    let used = lab.ctl(&["volume", "ls", "--used"]);
    let table = String::from_utf8(used.stdout).unwrap();
    assert!(table.starts_with("NAME  SIZE     USED  STATE"), "{table}");
    assert_eq!(used.status.code(), Some(1));
}

#[test]
fn tables_can_omit_headers_and_documents_can_be_yaml() {
    let lab = Lab::start();
    make(&lab);
    let table = lab.ok(&["volume", "list", "--no-headers"]);
    assert!(table.starts_with("db-1 "), "{table}");
    let yaml = lab.ok(&["volume", "ls", "-o", "yaml"]);
    assert!(yaml.starts_with("apiVersion: ublkstor/v1\n"), "{yaml}");
    assert!(
        yaml.contains("kind: VolumeList") && yaml.contains("name: db-1"),
        "{yaml}"
    );
    let one = lab.ok(&["status", "-o", "yaml"]);
    assert!(
        one.contains("health: attention") || one.contains("health: ok"),
        "{one}"
    );
}

#[test]
fn states_that_need_attention_are_coloured_if_colour_is_enabled() {
    let lab = Lab::start();
    lab.ok(&["server", "cordon", "s2"]);
    let list = |forced: &str| {
        let mut list = lab.command(&["server", "ls"]);
        let list = list.env("CLICOLOR_FORCE", forced).output().unwrap();
        String::from_utf8(list.stdout).unwrap()
    };
    assert!(
        list("1").contains("\x1b[33monline,cordoned\x1b[39m"),
        "{:?}",
        list("1")
    );
    assert!(!list("0").contains('\x1b'));
}

#[test]
fn status_names_cordoned_servers() {
    let lab = Lab::start();
    assert!(!lab.ok(&["status"]).contains("cordoned"));
    lab.ok(&["server", "cordon", "s2", "s3"]);
    let status = lab.ok(&["status"]);
    assert!(
        status.contains("3 of 3 online, cordoned: s2, s3"),
        "{status}"
    );
    assert_eq!(lab.json(&["status"])["serversCordoned"][1], "s3");
    lab.ok(&["server", "drain", "s3"]);
    assert!(lab.ok(&["status"]).contains("cordoned: s2, draining: s3"));
    assert_eq!(lab.json(&["status"])["serversDraining"][0], "s3");
}

#[test]
fn events_are_filtered_by_volume_even_after_its_deletion() {
    let lab = Lab::start();
    make(&lab);
    lab.ok(&["volume", "delete", "db-1", "db-2", "--yes", "--wait"]);
    for name in ["web", "db-1"] {
        let events = lab.json(&["events", "--volume", name]);
        let events = events["items"].as_array().unwrap();
        let text = |e: &serde_json::Value| e["text"].as_str().unwrap().to_owned();
        assert!(events.len() > 2, "{events:?}");
        assert!(
            events
                .iter()
                .all(|e| text(e).contains(&format!("volume {name} "))),
            "{events:?}"
        );
    }
    assert_eq!(lab.fails(&["events", "--volume", "db"]).0, 5);
}

#[test]
fn a_duplicate_of_a_store_on_another_server_is_reported() {
    let lab = Lab::start();
    assert_eq!(lab.json(&["store", "show", "store-3"])["state"], "online");
    assert!(!lab.ok(&["store", "ls"]).contains("NOTE"));
    lab.run(async |client| {
        let cluster = client.cluster().await.unwrap().uuid;
        let copy = NewStore {
            pool: Default::default(),
            cluster,
            server: ServerId(2),
            uuid: Uuid::from_u128(103),
            size_bytes: 1 << 36,
            address: None,
        };
        let refused = client.register_store(copy).await.unwrap_err().to_string();
        assert!(refused.contains("is served by s3"), "{refused}");
    });
    let note = "s2 has a copy of it";
    assert!(lab.ok(&["store", "ls"]).contains(note));
    assert!(lab.ok(&["doctor", "--cluster-only"]).contains(note));
    lab.until(|| lab.ok(&["events"]).contains("s2 has a copy of store-3"));
}
