//! Tests the output of `ubs-rescue ls` on the stores of a released version. The tests that need a running cluster are
//! in `tools/storaged/tests/processes/test/rescue.rs`.

#[cfg(test)]
mod test {
    use serde_json::{Value, json};
    use std::path::Path;
    use std::process::Command;
    use tempfile::TempDir;

    /// A volume with three replicas and the snapshots 1, 3 and 4, in `tests/stored/0.2/killed`.
    const VOLUME: &str = "7c9e1295-7349-4ffc-ab1b-18ef094e1c82";

    fn killed_cluster() -> TempDir {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let (dir, mut tar) = (tempfile::tempdir().unwrap(), Command::new("tar"));
        tar.arg("-xJf")
            .arg(root.join("tests/stored/0.2/cluster.tar.xz"));
        assert!(
            tar.arg("killed")
                .current_dir(&dir)
                .status()
                .unwrap()
                .success()
        );
        dir
    }

    fn ls(dir: &TempDir, line: &str) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ubs-rescue"));
        command.arg("ls").args(line.split(' '));
        let output = command
            .current_dir(dir.path().join("killed"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn one_disk_has_current_snapshots_and_an_unconfirmed_head() {
        let dir = killed_cluster();
        let table = ls(&dir, "s1.img");
        let rows = table.lines().filter(|line| line.starts_with(VOLUME));
        let rows = rows.map(|row| row.split_whitespace().collect::<Vec<_>>());
        let states: Vec<_> = rows.map(|row| (&row[0][VOLUME.len()..], row[4])).collect();
        let snapshots = ["@1", "@3", "@4"].map(|name| (name, "current"));
        assert_eq!(
            states,
            [&[("", "unconfirmed")], &snapshots[..]].concat(),
            "{table}"
        );
        assert!(table.contains("--accept-stale"), "{table}");

        let text = ls(&dir, "s1.img s2.img s3.img --json");
        assert_eq!(text, ls(&dir, "s1.img s2.img s3.img -o json"));
        let list: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(
            (&list["kind"], &list["disks"][0]["clean"]),
            (&json!("RescueList"), &json!(false))
        );
        let items = list["items"].as_array().unwrap();
        assert!(
            items.iter().all(|item| item["missingShards"] == 0),
            "{text}"
        );
        // The archive's open-access volume is empty, so its slice cannot be told from an abandoned one.
        let doubtful = Vec::from_iter(items.iter().filter(|item| item["state"] != "current"));
        assert_eq!(doubtful.len(), 1, "{text}");
        assert_eq!(doubtful[0]["state"], "unconfirmed");
        let item = doubtful[0].to_string();
        assert!(
            item.contains("never used") && !item.contains(VOLUME),
            "{item}"
        );
    }
}
