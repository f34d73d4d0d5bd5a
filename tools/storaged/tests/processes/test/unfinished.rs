//! Tests that an interrupted rollback, import and restore are refused by `ubs-rescue`, by a restored metad and by a
//! rebuilt one, and that finished ones are not (ADR 0059).

use super::client::{Client, content};
use super::healing::{corrupt, flipped};
use super::rebuild::{self, execute, lose_metad, recovered, settled, text_of};
use control_api::{Filter, VolumeView};
use shardmap::units::{BlockRange, Blocks, Lba, VolumeId};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use testcluster::programs::Programs;
use testcluster::{program, run_in_dir};

const DISKS: &str = "s1.img s2.img s3.img";
/// The block of the rollback's target that no replica can read.
const UNREADABLE: u64 = 37;

/// A stopped cluster.
struct Interrupted {
    it: Programs,
    /// The volumes of the interrupted rollback, import and restore, each with the name of its operation.
    unfinished: [(VolumeId, &'static str); 3],
    /// A volume that was restored completely.
    finished: VolumeId,
    before_rollback: Vec<u8>,
}

pub(super) fn spawn(it: &Programs, line: &str) -> Child {
    let mut command = Command::new(program("ubsctl"));
    command
        .env("UBS_METAD", &it.metad.address)
        .args(line.split(' '));
    command.arg("--config").arg(it.path("ubsctl.toml"));
    command.stdin(Stdio::piped()).spawn().unwrap()
}

pub(super) async fn kill_writer(it: &Programs, mut writer: Child, volume: &str) -> VolumeId {
    writer.kill().unwrap();
    writer.wait().unwrap();
    it.ctl(&format!("volume force-detach {volume} --yes")).await;
    it.metad.one_until(volume, "listed", |_| true).await.id
}

/// Starts a proxy for an S3 server that reports each request for the data of a backup, and never answers it.
fn withhold_packs(server: SocketAddr, requested: mpsc::Sender<()>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move |mut client: TcpStream| -> std::io::Result<()> {
        let mut server = TcpStream::connect(server)?;
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
        let mut buffer = [0; 16_384];
        while let length @ 1.. = client.read(&mut buffer)? {
            if String::from_utf8_lossy(&buffer[..length]).contains("p00000000") {
                return requested.send(()).map_err(std::io::Error::other);
            }
            server.write_all(&buffer[..length])?;
        }
        Ok(())
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(client));
        }
    });
    address
}

/// Starts a rollback of `v` that cannot finish. Returns the volume and its previous contents.
async fn stall_rollback(it: &Programs, dir: &Path) -> (VolumeId, Vec<u8>) {
    let volume = settled(it, "v").await.id;
    let mut host = Client::attach(&it.metad, volume, "h1").await;
    for lba in [0, UNREADABLE] {
        host.write_range(BlockRange::new(Lba(lba), Blocks(1)).unwrap(), 2)
            .await;
    }
    host.flush().await;
    host.detach().await;
    let before = rebuild::content(it, "v").await;
    for number in 1..=3 {
        corrupt(dir, number, (UNREADABLE, 1), &flipped(UNREADABLE, 1));
    }
    it.ctl("snapshot rollback v@s --yes").await;
    let has_begun = |v: &VolumeView| v.rolls_back_to == "s" && v.pending_snapshot.is_empty();
    it.metad.one_until("v", "being written", has_begun).await;
    (volume, before)
}

async fn interrupt_all(dir: &Path) -> Interrupted {
    let mut it = Programs::new(dir);
    let s3 = it.start_s3_server();
    it.write_bucket_file("site", s3, None);
    it.start().await;
    let blocks = Vec::from_iter((0..1024).map(|lba| content(lba, 1)));
    std::fs::write(it.path("image"), blocks.concat()).unwrap();
    it.ctl(&format!(
        "volume import v --from {}/image --shard 4MiB",
        dir.display()
    ))
    .await;
    it.ctl("snapshot create v@s").await;
    it.ctl("backup create v --bucket site").await;
    let (rollback, before_rollback) = stall_rollback(&it, dir).await;
    it.ctl("backup restore v --bucket site --to finished").await;
    let finished = settled(&it, "finished").await.id;

    // The input exceeds all buffers, so the import has begun to write.
    let mut writer = spawn(&it, "volume import a --from - --size 12MiB --shard 4MiB");
    writer
        .stdin
        .as_mut()
        .unwrap()
        .write_all(&vec![1; 8 << 20])
        .unwrap();
    let import = kill_writer(&it, writer, "importing-a").await;

    let (sender, requests) = mpsc::channel();
    it.write_bucket_file("site", withhold_packs(s3, sender), None);
    let writer = spawn(&it, "backup restore v --bucket site --to b");
    let requested = requests.recv_timeout(Duration::from_secs(60));
    let restore = kill_writer(&it, writer, "restoring-b").await;
    requested.unwrap();

    // A restored metad would wait for these hosts.
    for host in it.metad.client.hosts(Filter::default()).await.unwrap().list {
        it.metad.client.remove_host(host.id).await.unwrap();
    }
    for name in ["metad", "s1", "s2", "s3"] {
        it.kill(name);
    }
    let unfinished = [
        (rollback, "rollback"),
        (import, "import"),
        (restore, "restore"),
    ];
    Interrupted {
        it,
        unfinished,
        finished,
        before_rollback,
    }
}

async fn refusal(it: &Programs, line: &str) -> String {
    let output = it.try_ctl(line).await;
    assert!(!output.status.success(), "{line}");
    text_of(output)
}

/// Returns the state of a volume as `ubs-rescue ls` shows it.
fn state_on_disks(it: &Programs, volume: VolumeId) -> String {
    let listed = execute(it, "ubs-rescue", &format!("ls {DISKS} -o json"), 0);
    let listed: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
    let (mut items, name) = (
        listed["items"].as_array().unwrap().iter(),
        volume.to_string(),
    );
    let item = items.find(|item| item["name"] == name).unwrap();
    item["state"].as_str().unwrap().to_owned()
}

impl Interrupted {
    /// Starts the cluster, checks that it refuses the unfinished volumes, and follows its remedies.
    async fn check_cluster(mut self) {
        self.it.start().await;
        let it = &self.it;
        settled(it, &self.finished.to_string()).await;
        for (volume, operation) in self.unfinished {
            let is_verified =
                |v: &VolumeView| v.unverified.is_none() && v.pending_snapshot.is_empty();
            it.metad
                .one_until(&volume.to_string(), "verified", is_verified)
                .await;
            let shown = it.json(&format!("volume show {volume}")).await;
            assert_eq!(shown["unfinished"], operation);
            assert_eq!(shown["overallHealth"], "unavailable");
            let message = refusal(it, &format!("volume export {volume} --to -")).await;
            assert!(message.contains("did not finish"), "{message}");
        }
        let doctor = refusal(it, "doctor --cluster-only").await;
        assert!(doctor.contains("accept-unfinished"), "{doctor}");

        let [rollback, import, restore] = self.unfinished.map(|(volume, _)| volume);
        let advice = refusal(it, &format!("volume accept-unfinished {rollback}")).await;
        let (_, undo) = advice
            .split_once("to undo the rollback, run `ubsctl ")
            .expect(&advice);
        it.ctl(&format!("{} --yes --wait", undo.split('`').next().unwrap()))
            .await;
        assert!(rebuild::content(it, &rollback.to_string()).await == self.before_rollback);
        it.ctl(&format!("volume accept-unfinished {import} --yes"))
            .await;
        Client::attach(&it.metad, import, "h2").await.detach().await;

        self.it.stop_all();
        let is_unfinished = |volume| state_on_disks(&self.it, volume) == "unfinished";
        assert_eq!(
            [rollback, import, restore].map(is_unfinished),
            [false, false, true]
        );
    }
}

#[test]
fn a_rescue_exports_an_unfinished_volume_only_on_request() {
    run_in_dir(async |dir| {
        let cluster = interrupt_all(dir).await;
        let it = &cluster.it;
        assert_eq!(state_on_disks(it, cluster.finished), "current");
        for (volume, operation) in cluster.unfinished {
            assert_eq!(state_on_disks(it, volume), "unfinished");
            let line =
                format!("export {volume} --from {DISKS} --to {operation}.img --accept-stale");
            let message = text_of(execute(it, "ubs-rescue", &line, 3));
            assert!(
                message.contains(&format!("the {operation} did not finish")),
                "{message}"
            );
            execute(it, "ubs-rescue", &format!("{line} --accept-unfinished"), 0);
        }
    });
}

#[test]
fn a_restored_metad_refuses_unfinished_volumes() {
    run_in_dir(async |dir| {
        let cluster = interrupt_all(dir).await;
        execute(
            &cluster.it,
            "metad",
            "--config metad.toml --recover ublkstor",
            0,
        );
        cluster.check_cluster().await;
    });
}

#[test]
fn a_rebuilt_metad_refuses_unfinished_volumes() {
    run_in_dir(async |dir| {
        let cluster = interrupt_all(dir).await;
        lose_metad(&cluster.it);
        let report = rebuild::rebuild(&cluster.it, "s1.json s2.json s3.json", 0);
        assert_eq!(report.matches("did not finish").count(), 3, "{report}");
        for (volume, _) in cluster.unfinished {
            let remedy = format!("accept-unfinished {}", recovered(volume));
            assert!(report.contains(&remedy), "{report}");
        }
        cluster.check_cluster().await;
    });
}

#[test]
fn an_instant_restore_continues_after_a_rebuild_and_keeps_its_writes() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        let s3 = it.start_s3_server();
        it.write_bucket_file("site", s3, None);
        it.start().await;
        let source = rebuild::create(&it, "v", "--replicas 1").await;
        rebuild::write(&it, source, 1).await;
        it.ctl("backup create v --bucket site").await;
        let (sender, _requests) = mpsc::channel();
        it.write_bucket_file("site", withhold_packs(s3, sender), None);
        it.ctl("backup restore v --bucket site --to w --instant")
            .await;
        let restored = it.metad.one_until("w", "listed", |_| true).await.id;
        rebuild::write(&it, restored, 2).await;
        let mut expected = rebuild::content(&it, "v").await;
        for lba in [0_u16, 2, 1024, 1026, 2048, 2050] {
            expected[usize::from(lba) * 4096..][..4096].copy_from_slice(&content(lba.into(), 2));
        }
        it.stop_all();
        rebuild::lose_metad(&it);
        rebuild::rebuild(&it, "s1.json s2.json s3.json", 0);
        it.write_bucket_file("site", s3, None);
        it.start().await;
        settled(&it, &restored.to_string()).await;
        assert!(rebuild::content(&it, &restored.to_string()).await == expected);
    });
}
