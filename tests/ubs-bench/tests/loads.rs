//! Runs `ubs-bench serve` and `ubs-bench target` as processes, over loopback.

#[cfg(test)]
mod test {
    use serde_json::Value;
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Child, ChildStdin, ChildStdout, Command, Output, Stdio};

    const PROGRAM: &str = env!("CARGO_BIN_EXE_ubs-bench");
    const NQN: &str = "nqn.2026-01.io.ublkstor:storaged:ubs-bench";

    struct Server {
        child: Child,
        input: Option<ChildStdin>,
        output: BufReader<ChildStdout>,
        address: String,
    }

    impl Server {
        fn start(options: &[&str]) -> Self {
            let mut child = Command::new(PROGRAM)
                .args(["serve", "--size", "8M"])
                .args(options)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let input = child.stdin.take();
            let mut output = BufReader::new(child.stdout.take().unwrap());
            let mut line = String::new();
            output.read_line(&mut line).unwrap();
            let address = line.split(' ').nth(2).unwrap_or_default().to_owned();
            Self {
                child,
                input,
                output,
                address,
            }
        }

        fn commands(&mut self) -> u64 {
            writeln!(self.input.as_mut().unwrap(), "counters").unwrap();
            let mut line = String::new();
            self.output.read_line(&mut line).unwrap();
            serde_json::from_str::<Value>(&line).unwrap()["commands"]
                .as_u64()
                .unwrap()
        }

        fn load(&self, options: &[&str]) -> Output {
            Command::new(PROGRAM)
                .args(["target", &self.address, "--nqn", NQN, "--json"])
                .args(options)
                .output()
                .unwrap()
        }

        fn end(mut self) {
            drop(self.input.take());
            assert!(self.child.wait().unwrap().success());
        }
    }

    fn report(of: &Output) -> Value {
        let stderr = String::from_utf8_lossy(&of.stderr);
        assert!(of.status.success(), "{stderr}");
        serde_json::from_slice(&of.stdout).unwrap()
    }

    #[test]
    fn once_issues_one_request_per_offset() {
        let mut server = Server::start(&["--backing", "ram"]);
        let options = ["--rw", "write", "--bs", "64k", "--iodepth", "4", "--once"];
        let seen = report(&server.load(&options));
        assert_eq!(seen["ios"], 128);
        assert_eq!(seen["write_us"]["count"], 128);
        assert_eq!(seen["read_us"], Value::Null);
        assert_eq!(server.commands(), 128);
        server.end();
    }

    #[test]
    fn a_store_serves_mixed_load_over_many_connections_and_stops_cleanly() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        let path = path.to_str().unwrap();
        let server = Server::start(&["--backing", "store", "--path", path]);
        let mixed = ["--rw", "randrw", "--iodepth", "8", "--connections", "4"];
        let options = ["--once", "--hdgst", "--ddgst"];
        let seen = report(&server.load(&[&mixed[..], &options[..]].concat()));
        assert!(seen["read_us"]["count"].as_u64().unwrap() > 0);
        assert!(seen["write_us"]["count"].as_u64().unwrap() > 0);
        assert_eq!(
            (&seen["failed"], &seen["connections"]),
            (&0.into(), &4.into())
        );
        server.end();
        // The store was stopped cleanly, so it opens again.
        Server::start(&["--backing", "store", "--path", path]).end();
    }

    #[test]
    fn requests_beyond_the_queue_depth_wait_for_a_free_slot() {
        let server = Server::start(&["--backing", "ram"]);
        let options = ["--iodepth", "500", "--once"];
        let seen = report(&server.load(&options));
        assert!(seen["ios"].as_u64().unwrap() >= 500, "{seen}");
        server.end();
    }

    #[test]
    fn verify_accepts_writes_of_earlier_runs_and_detects_foreign_writes() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = dir.path().join("ledger");
        let server = Server::start(&["--backing", "ram"]);
        let verified = ["--verify", ledger.to_str().unwrap(), "--iodepth", "8"];
        report(&server.load(&[&verified[..], &["--rw", "write", "--once"]].concat()));
        let times = ["--runtime", "0.2", "--ramp-time", "0", "--rw", "randrw"];
        report(&server.load(&[&verified[..], &times[..]].concat()));
        let all = [&verified[..], &["--rw", "read", "--once"]].concat();
        assert_eq!(report(&server.load(&all))["ios"], 2048);
        let once = ["--rw", "write", "--once", "--size", "4k"];
        report(&server.load(&once));
        let seen = server.load(&all);
        let stderr = String::from_utf8_lossy(&seen.stderr);
        assert!(
            !seen.status.success() && stderr.contains("wrong data at block 0"),
            "{stderr}"
        );
        server.end();
    }

    #[test]
    fn the_ledger_is_saved_after_a_failure() {
        let dir = tempfile::tempdir().unwrap();
        let ledger = dir.path().join("ledger");
        let mut server = Server::start(&["--backing", "ram"]);
        let options = ["--rw", "randwrite", "--runtime", "60", "--ramp-time", "0"];
        let load = Command::new(PROGRAM)
            .args(["target", &server.address, "--nqn", NQN, "--verify"])
            .arg(&ledger)
            .args(options)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        while server.commands() < 100 {}
        server.child.kill().unwrap();
        server.child.wait().unwrap();
        let ended = load.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&ended.stderr);
        assert_eq!(ended.status.code(), Some(1), "{stderr}");
        let kept = std::fs::read(&ledger).unwrap();
        assert!(kept[4..].iter().any(|byte| *byte != 0), "{stderr}");
    }

    #[test]
    fn a_warm_up_precedes_the_measurement_and_is_not_counted() {
        let mut server = Server::start(&["--backing", "ram"]);
        let times = ["--runtime", "0", "--ramp-time", "0"];
        let seen = report(&server.load(&[&times[..], &["--warm-up"]].concat()));
        assert!(
            server.commands() >= seen["ios"].as_u64().unwrap() + 2047,
            "{seen}"
        );
        server.end();
    }

    #[test]
    fn the_suite_lists_its_keys_if_one_is_unknown() {
        let mut suite = Command::new(PROGRAM);
        let seen = suite.args(["suite", "--only", "T6,T0"]).output().unwrap();
        let stderr = String::from_utf8_lossy(&seen.stderr);
        assert!(
            !seen.status.success() && stderr.contains("T1, T2, T3"),
            "{stderr}"
        );
    }

    #[test]
    fn a_benchmark_that_fails_has_no_figures_and_fails_the_suite() {
        // The suite looks for ubsctl next to itself, and this directory has none.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let program = dir.path().join("ubs-bench");
        std::fs::hard_link(PROGRAM, &program).unwrap();
        let mut suite = Command::new(program);
        suite.current_dir(dir.path()).env_remove("UBS_SPDK");
        suite.args([
            "suite",
            "--only",
            "T10",
            "--scratch",
            ".",
            "--output",
            "report.json",
        ]);
        let seen = suite.output().unwrap();
        let stderr = String::from_utf8_lossy(&seen.stderr);
        assert!(
            !seen.status.success() && stderr.contains("failed: T10\n"),
            "{stderr}"
        );
        let text = std::fs::read(dir.path().join("report.json")).unwrap();
        let report: Value = serde_json::from_slice(&text).unwrap();
        assert_eq!(report["T10"]["failed"], true);
        assert_eq!(
            (&report["T10"]["ours"], &report["T6"]),
            (&Value::Null, &Value::Null)
        );
        let files = std::fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(
            files, 3,
            "only the program, the report and the chart remain"
        );
    }

    #[test]
    fn invalid_options_are_refused_with_a_reason() {
        let server = Server::start(&["--backing", "ram"]);
        for (options, word) in [
            (
                &["--size", "9M"][..],
                "--size needs 2304 blocks, but the device has only 2048",
            ),
            (
                &["--working-set", "2049"],
                "--working-set needs 2049 offsets, but there are only 2048",
            ),
            (&["--nsid", "7"], "there is no namespace 7"),
            (&["--peer-pid", "4194305"], "no process 4194305"),
        ] {
            let seen = server.load(options);
            let stderr = String::from_utf8_lossy(&seen.stderr);
            assert!(!seen.status.success() && stderr.contains(word), "{stderr}");
        }
        server.end();
        let no_server = Command::new(PROGRAM)
            .args(["target", "127.0.0.1:1", "--nqn", NQN])
            .output()
            .unwrap();
        assert!(!no_server.status.success());
    }
}
