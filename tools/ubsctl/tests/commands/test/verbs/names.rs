//! Tests looking up volumes by name, UUID and label, renaming them, and restoring deleted volumes from the trash.

use super::lab::Lab;
use std::process::Command;
use testcluster::free_address;

#[test]
fn a_volume_is_found_by_its_uuid_in_every_notation() {
    let lab = Lab::start();
    lab.ok(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    lab.ok(&["snapshot", "create", "v", "a"]);
    let shown = lab.json(&["volume", "show", "v"]);
    let id = shown["id"].as_str().unwrap();
    for spelling in [
        id.to_uppercase(),
        format!(" {id} "),
        format!("{{{id}}}"),
        id.replace('-', ""),
        id[..8].to_owned(),
        id[..20].to_owned(),
    ] {
        assert_eq!(
            lab.json(&["volume", "info", &spelling])["name"],
            "v",
            "{spelling}"
        );
    }
    let snapshot = format!("{}@a", &id[..8]);
    assert_eq!(lab.json(&["snapshot", "show", &snapshot])["name"], "a");
    // The UUIDs of the mock servers are 1, 2 and 3.
    let (code, message) = lab.fails(&["server", "show", "00000000-0000"]);
    assert!(
        code == 2 && message.contains("s1, s2, s3 begin with"),
        "{message}"
    );
    assert_eq!(lab.fails(&["volume", "show", &id[..7]]).0, 5);
}

#[test]
fn volumes_are_renamed_labelled_and_selected_by_label() {
    let lab = Lab::start();
    for name in ["a", "b"] {
        lab.ok(&[
            "volume", "create", name, "--size", "1GiB", "--label", "app=web",
        ]);
    }
    let message = lab.ok(&["volume", "rename", "a", "c"]);
    assert_eq!(message, "volume a was renamed to c\n");
    let (code, message) = lab.fails(&["volume", "rename", "c", "b"]);
    assert!(
        code == 1 && message.contains("a volume b already"),
        "{message}"
    );
    let message = lab.ok(&["volume", "label", "c", "app=db", "tier=gold"]);
    assert_eq!(message, "volume c: app=db,tier=gold\n");
    assert_eq!(
        lab.ok(&["volume", "ls", "--label", "app=db", "-o", "name"]),
        "c\n"
    );
    assert_eq!(lab.json(&["volume", "show", "c"])["labels"]["tier"], "gold");
    lab.ok(&["volume", "label", "c", "tier="]);
    assert_eq!(
        lab.ok(&["volume", "ls", "--label", "tier=gold", "-o", "name"]),
        ""
    );
}

#[test]
fn if_not_exists_accepts_an_existing_volume_of_the_same_size() {
    let lab = Lab::start();
    let create = [
        "volume",
        "create",
        "v",
        "--size",
        "1GiB",
        "--if-not-exists",
        "--wait",
    ];
    let made = lab.json(&create);
    assert_eq!(lab.json(&create)["id"], made["id"]);
    assert!(lab.ok(&create).contains("already exists"));
    let (code, message) = lab.fails(&["volume", "create", "v", "--size", "2G", "--if-not-exists"]);
    assert!(
        code == 1 && message.contains("1.0 GiB, not 2.0 GiB"),
        "{message}"
    );
}

#[test]
fn a_deleted_volume_can_be_restored_until_its_retention_expires() {
    let lab = Lab::start();
    let create = ["volume", "create", "v", "--size", "1GiB", "--wait"];
    let id = lab.json(&create)["id"].clone();
    let message = lab.ok(&["volume", "rm", "v", "--yes", "--keep-for", "7d"]);
    assert!(
        message.contains("kept for 7 days") && message.contains("ubsctl volume restore v"),
        "{message}"
    );
    assert_eq!(lab.ok(&["volume", "ls", "-o", "name"]), "");
    assert_eq!(lab.ok(&["volume", "ls", "--deleted", "-o", "name"]), "v\n");
    // An operator may repeat the command, for example after it was refused for another volume.
    let message = lab.ok(&["volume", "rm", "v", "--yes", "--keep-for", "7d"]);
    assert!(message.contains("already in the trash"), "{message}");
    assert_eq!(lab.ok(&["volume", "ls", "--deleted", "-o", "name"]), "v\n");
    let (code, message) = lab.fails(&["volume", "attach", "v", "--on", "h1"]);
    assert!(
        code == 1 && message.contains("ubsctl volume restore v"),
        "{message}"
    );
    lab.ok(&create);
    assert_ne!(lab.json(&["volume", "show", "v"])["id"], id);
    assert_eq!(
        lab.fails(&["volume", "restore", "v"]).0,
        1,
        "another volume has the name"
    );
    lab.ok(&["volume", "restore", "v", "--as", "old"]);
    assert_eq!(lab.json(&["volume", "show", "old"])["id"], id);
    lab.ok(&["cluster", "limits", "--keep-deleted", "1s"]);
    lab.ok(&["volume", "delete", "old", "--yes"]);
    lab.until(|| lab.fails_to_find("old"));
    let id = lab.json(&["volume", "show", "v"])["id"].clone();
    let short = &id.as_str().unwrap()[..8];
    assert_eq!(lab.fails(&["volume", "delete", short, "--yes"]).0, 3);
    lab.ok(&["volume", "delete", "v", "--yes", "--now", "--wait"]);
    assert!(lab.fails_to_find("v"));
    lab.ok(&["meta", "fsck"]);
}

impl Lab {
    fn fails_to_find(&self, volume: &str) -> bool {
        self.ctl(&["volume", "show", volume]).status.code() == Some(5)
    }
}

#[test]
fn shells_complete_the_names_of_volumes() {
    let lab = Lab::start();
    for name in ["data-1", "data-2", "log"] {
        lab.ok(&["volume", "create", name, "--size", "1GiB"]);
    }
    assert!(
        lab.ok(&["completions", "bash"])
            .contains("UBSCTL_COMPLETE=\"bash\"")
    );
    let complete = |metad: &str| {
        let asked = Command::new(testcluster::program("ubsctl"))
            .envs([("UBSCTL_COMPLETE", "bash"), ("_CLAP_COMPLETE_INDEX", "3")])
            .env("UBS_METAD", metad)
            .args(["--", "ubsctl", "volume", "show", "data"])
            .output()
            .unwrap();
        String::from_utf8(asked.stdout).unwrap()
    };
    assert_eq!(complete(&lab.address).trim(), "data-1\ndata-2");
    let address = free_address();
    assert_eq!(complete(&address).trim(), "");
}

#[test]
fn delete_now_warns_that_a_name_does_not_delete_a_volume_in_the_trash() {
    let lab = Lab::start();
    let created = lab.json(&["volume", "create", "v", "--size", "1GiB", "--wait"]);
    let remedy = format!(
        "`ubsctl volume delete {} --now --yes`",
        created["id"].as_str().unwrap()
    );
    lab.ok(&["volume", "rm", "v", "--yes", "--keep-for", "7d"]);
    let output = lab.ctl(&["volume", "rm", "v", "--yes", "--now", "-o", "json"]);
    let warning = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{warning}");
    assert!(
        warning.contains("no space was freed") && warning.contains(&remedy),
        "{warning}"
    );
}
