//! Tests what a storaged refuses on the data path, also after a restart without metad and after a restore of metad.

use super::test_host::{Connection, Slice, TestHost, ask, volume};
use super::workload::{Export, Workload};
use control_state::reader_host_nqn;
use nvmf::initiator::Failure;
use nvmf::proto::status::Status;
use shardmap::units::Epoch;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::process::Command;
use testcluster::dev::{DevCluster, KEY};
use testcluster::{s3, until};
use trust::{Identity, KeyRing, TicketClaims, TicketKind};

const NO_ACCESS: Result<(), Failure> = Err(Failure::Status(Status::INVALID_NAMESPACE));
const BAD_TICKET: Result<(), Failure> = Err(Failure::Status(Status::TICKET_REFUSED));
const FENCED: Result<(), Failure> = Err(Failure::Status(Status::SESSION_REVOKED));
const CLOSED: Result<(), Failure> = Err(Failure::ConnectionLost);
const RULES: &str = "c/storaged1/access-rules";

fn start(options: &str) -> DevCluster {
    DevCluster::start(&format!("--secure --metads 1 --storageds 1 {options}"))
}

fn create(cluster: &DevCluster, name: &str) -> Slice {
    cluster.ok(&format!(
        "volume create {name} --size 4MiB --replicas 1 --wait"
    ));
    Slice::of(cluster, name)
}

fn identity(cluster: &DevCluster, file: &str) -> Identity {
    Identity::parse(&cluster.read(file)).unwrap()
}

/// Returns the value of a series on a daemon's `/metrics`, or `None` if it is not available.
fn metric(cluster: &DevCluster, daemon: &str, series: &str) -> Option<f64> {
    let config: toml::Table = cluster.read(&format!("c/{daemon}.toml")).parse().unwrap();
    let mut stream = TcpStream::connect(config["metrics_listen"].as_str().unwrap()).ok()?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
    let mut page = String::new();
    stream.read_to_string(&mut page).ok()?;
    page.lines()
        .find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

#[track_caller]
fn assert_refused_for(cluster: &DevCluster, reason: &str) {
    let series = format!("ubs_access_refusals_total{{kind=\"{reason}\"}}");
    assert!(
        metric(cluster, "storaged1", &series) >= Some(1.0),
        "{series}"
    );
}

/// Restarts a daemon with these lines at the start of its configuration.
fn restart_with(cluster: &DevCluster, daemon: &str, lines: &str, config: &str) {
    cluster.ok(&format!("dev stop --dir c {daemon}"));
    std::fs::write(
        cluster.path(&format!("c/{daemon}.toml")),
        format!("{lines}{config}"),
    )
    .unwrap();
    cluster.ok("dev up --dir c");
}

#[test]
fn another_host_cannot_use_an_attached_volume_and_the_holder_notices_nothing() {
    let cluster = start("");
    let workload = Workload::start(&cluster, "data");
    let (slice, epoch) = (Slice::of(&cluster, "data"), volume(&cluster, "data").epoch);
    let holder = identity(&cluster, "c/clientd/identity.pem").name();
    let holder_nqn = format!("{}{}", control_state::CLIENTD_NQN_PREFIX, holder.uuid);
    let host = TestHost::join(&cluster, "other");
    let mut connection = host.connect(&slice);

    assert!(Connection::open(&slice, Some(&host.identity), &holder_nqn).is_none());
    assert_refused_for(&cluster, "wrong_name");
    assert!(Connection::open(&slice, None, &holder_nqn).is_none());
    assert_refused_for(&cluster, "plaintext");

    // Signatures are deterministic, so this is the ticket that the holder has.
    let ring = KeyRing::parse(&cluster.read(KEY)).unwrap();
    let kind = TicketKind::Hold { epoch: epoch.0 };
    let copied = ring.ticket(TicketClaims {
        kind,
        volume: slice.volume.0,
        bearer: holder,
    });
    create(&cluster, "own");
    let own = host.attach(&cluster, "own").ticket;
    for ticket in [&[], copied.as_bytes(), &own] {
        assert_eq!(connection.show(ticket), BAD_TICKET);
        assert_eq!(connection.open_slice(epoch), NO_ACCESS);
        assert_eq!(connection.open_slice(Epoch(epoch.0 + 9)), NO_ACCESS);
        assert_eq!(
            [
                connection.status(),
                connection.read(0),
                connection.discard()
            ],
            [NO_ACCESS; 3]
        );
    }
    for reason in ["invalid_ticket", "foreign_ticket", "no_ticket"] {
        assert_refused_for(&cluster, reason);
    }
    workload.finish();
    assert_eq!(volume(&cluster, "data").epoch, epoch);
    let log = cluster.read("c/storaged1.log");
    assert_eq!(
        log.matches("refused a command without a ticket").count(),
        1,
        "{log}"
    );

    // The refused OpenSlice has not raised the slice's epoch, which would fence the next holder.
    cluster.ok("volume detach data --wait");
    let next = host.attach(&cluster, "data");
    connection.show(&next.ticket).unwrap();
    assert_eq!(connection.open_slice(next.epoch), Ok(()));
}

#[test]
fn a_ticket_ends_with_its_attachment_on_every_reactor() {
    let cluster = start("--no-clientd --stores 2");
    // The second reactor listens on the next port, which the development cluster has reserved for metrics.
    let config = cluster.read("c/storaged1.toml");
    let lines = config
        .lines()
        .filter(|line| !line.starts_with("metrics_listen"));
    let config: String = lines.map(|line| format!("{line}\n")).collect();
    restart_with(&cluster, "storaged1", "reactors = 2\n", &config);
    let host = TestHost::join(&cluster, "host");
    let slices = ["a", "b"].map(|name| (name, create(&cluster, name)));
    assert_ne!(slices[0].1.address, slices[1].1.address);

    let mut connections = Vec::new();
    for (name, slice) in slices {
        let (grant, mut connection) = (host.attach(&cluster, name), host.connect(&slice));
        connection.show(&grant.ticket).unwrap();
        assert_eq!(connection.open_slice(grant.epoch.next()), NO_ACCESS);
        connection.open_slice(grant.epoch).unwrap();
        assert_eq!([connection.discard(), connection.read(0)], [Ok(()); 2]);

        host.detach(&cluster, name, grant.epoch);
        until("the open session has ended", || {
            connection.read(0) == FENCED
        });
        let mut again = host.connect(&slice);
        assert_eq!(again.show(&grant.ticket), BAD_TICKET);
        assert_eq!(again.open_slice(grant.epoch), FENCED);
        connections.push((slice, connection));
    }

    cluster.ok("host rm host");
    for (slice, mut connection) in connections {
        until("the connection is closed", || connection.status() == CLOSED);
        assert!(host.try_connect(&slice).is_none());
    }
}

#[test]
fn a_view_reads_only_its_snapshot_and_only_until_it_is_detached() {
    let cluster = start("--no-clientd");
    let slice = create(&cluster, "data");
    // A storaged completes the snapshots and performs the rollback, with tickets of its own.
    for line in [
        "snapshot create data@one",
        "snapshot create data@two",
        "snapshot rollback data@one --yes --wait",
        "snapshot view data@one first",
        "snapshot view data@two second",
    ] {
        cluster.ok(line);
    }
    let host = TestHost::join(&cluster, "host");
    let [first, second] = ["first", "second"].map(|view| host.attach(&cluster, view));
    let mut connection = host.connect(&slice);
    connection.show(&first.ticket).unwrap();
    assert_eq!(
        [0, 1, 2].map(|tag| connection.read(tag)),
        [NO_ACCESS, Ok(()), NO_ACCESS]
    );
    assert_eq!(
        [connection.open_slice(first.epoch), connection.discard()],
        [NO_ACCESS; 2]
    );
    connection.show(&second.ticket).unwrap();

    host.detach(&cluster, "first", first.epoch);
    until("the view has ended", || connection.read(1) == NO_ACCESS);
    assert_eq!(connection.show(&first.ticket), BAD_TICKET);
    assert_eq!(connection.read(2), Ok(()));
}

#[test]
fn people_get_the_access_of_their_roles() {
    let cluster = start("--no-clientd");
    let slice = create(&cluster, "data");
    let uuid = ask(&cluster, KEY, async |metad| {
        metad.cluster().await.unwrap().uuid
    });
    let connect = |role: &str| {
        cluster.join(role, role);
        let identity = identity(&cluster, &format!("{role}.pem"));
        Connection::open(&slice, Some(&identity), &reader_host_nqn(uuid))
    };
    assert!(connect("viewer").is_none());
    assert_refused_for(&cluster, "role");
    let reserved = Err(Failure::Status(Status::NOT_OPEN));
    let no_such_store = Err(Failure::Status(Status::STORE_FAULTED));
    for (role, expected) in [
        ("csi", [NO_ACCESS, NO_ACCESS, reserved]),
        ("backup", [Ok(()), NO_ACCESS, reserved]),
        ("admin", [Ok(()), Ok(()), no_such_store]),
    ] {
        let mut connection = connect(role).unwrap();
        let epoch = Epoch(1 << 48);
        let results = [
            connection.status(),
            connection.open_slice(epoch),
            connection.grow_store(),
        ];
        assert_eq!(results, expected, "{role}");
    }
}

#[test]
fn plaintext_peers_are_reported_and_closed_when_security_is_required() {
    let cluster = start("--no-clientd");
    let slice = create(&cluster, "data");
    let host = TestHost::join(&cluster, "host");
    cluster.ok("security relax");
    let mut plaintext = None;
    until("plaintext is admitted", || {
        plaintext = Connection::open(&slice, None, &host.nqn);
        plaintext.is_some()
    });
    let (mut plaintext, mut secured) = (plaintext.unwrap(), host.connect(&slice));
    assert_eq!([plaintext.status(), secured.status()], [Ok(()), NO_ACCESS]);
    let reported = || {
        let security = ask(&cluster, KEY, async |metad| metad.security().await.unwrap());
        let peers = security.data_path_peers.into_iter();
        peers
            .map(|peer| format!("{} {}", peer.name, peer.address))
            .collect::<Vec<_>>()
    };
    until("metad lists the peer", || reported() == ["host 127.0.0.1"]);

    cluster.ok("security require --force");
    until("the connection is closed", || plaintext.status() == CLOSED);
    assert_eq!(secured.status(), NO_ACCESS);
    until("metad lists no peer", || reported().is_empty());
}

#[test]
fn a_server_that_restarts_without_metad_serves_and_refuses_as_before() {
    let cluster = start("");
    let workload = Workload::start(&cluster, "data");
    let slice = create(&cluster, "old");
    let [former, revoked] = ["former", "revoked"].map(|name| TestHost::join(&cluster, name));
    let grant = former.attach(&cluster, "old");
    former.detach(&cluster, "old", grant.epoch);
    let mut connection = revoked.connect(&slice);
    cluster.ok("security revoke revoked");
    until("the connection is closed", || connection.status() == CLOSED);
    let mode = cluster.path(RULES).metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    for line in ["stop metad1", "stop storaged1", "start storaged1"] {
        cluster.ok(&format!("dev {line} --dir c"));
    }
    assert_eq!(former.connect(&slice).show(&grant.ticket), BAD_TICKET);
    assert!(revoked.try_connect(&slice).is_none());
    assert!(Connection::open(&slice, None, &former.nqn).is_none());
    workload.finish();

    cluster.ok("dev stop storaged1 --dir c");
    let damaged = cluster.read(RULES).replace("Required", "Optional");
    std::fs::write(cluster.path(RULES), damaged).unwrap();
    cluster.ok("dev start storaged1 --dir c");
    until("the server accepts connections", || {
        TcpStream::connect(slice.address).is_ok()
    });
    assert!(former.try_connect(&slice).is_none());
    assert!(Connection::open(&slice, None, &former.nqn).is_none());
    assert_refused_for(&cluster, "no_rules");
    cluster.ok("dev start metad1 --dir c");
    assert_eq!(former.connect(&slice).show(&grant.ticket), BAD_TICKET);
}

#[test]
fn a_server_heals_a_corrupt_block_from_a_peer_without_a_ticket() {
    const SCRUB: &str = "scrub_days = 0.00001\nscrub_bytes_per_s_max = 268435456\n";
    let cluster = DevCluster::start("--secure --metads 1 --storageds 2 --no-clientd");
    let mut image = vec![1; 4 << 20];
    image[..4096].fill(0xa5);
    std::fs::write(cluster.path("image"), &image).unwrap();
    cluster.ok("volume import data --from image --replicas 2 --shard 4MiB");
    cluster.ok("dev stop storaged1 --dir c");
    let path = cluster.path("c/storaged1/store.img");
    let stored = std::fs::read(&path).unwrap();
    let block = stored
        .chunks(4096)
        .position(|block| block == &image[..4096]);
    let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
    file.write_all_at(&[0], block.unwrap() as u64 * 4096)
        .unwrap();
    file.sync_all().unwrap();

    let config = cluster.read("c/storaged1.toml");
    std::fs::write(cluster.path("c/storaged1.toml"), format!("{SCRUB}{config}")).unwrap();
    cluster.ok("dev start storaged1 --dir c");
    until("the block is healed", || {
        metric(
            &cluster,
            "storaged1",
            "ubs_healing_events_total{kind=\"healed\"}",
        ) == Some(1.0)
    });
}

/// Writes the bucket file `site`, for a new S3 server on loopback.
pub(super) fn start_bucket(cluster: &DevCluster) {
    let (server, bucket) = (
        s3::Server::with_files(&cluster.path("objects")).address,
        s3::BUCKET,
    );
    let text = format!(
        "endpoint = \"http://{server}\"\nregion = \"test\"\nbucket = \"{bucket}\"\nprefix = \"site\"\n\
         access_key_id = \"test\"\nsecret_access_key = \"test\"\n"
    );
    let path = cluster.path("c/buckets/site.toml");
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// Deletes the data of the only metad except for its key, and restores it from the bucket.
fn restore_metad(cluster: &DevCluster, config: &str) {
    restore_data_dir(cluster, config);
    cluster.ok("dev up --dir c");
}

fn restore_data_dir(cluster: &DevCluster, config: &str) {
    cluster.ok("dev stop metad1 --dir c");
    std::fs::rename(cluster.path("c/metad1"), cluster.path("lost")).unwrap();
    std::fs::create_dir(cluster.path("c/metad1")).unwrap();
    std::fs::copy(cluster.path("lost/cluster.key"), cluster.path(KEY)).unwrap();
    std::fs::write(cluster.path("c/metad1.toml"), config).unwrap();
    let mut metad = Command::new(testcluster::program("metad"));
    metad
        .args(["--restore", "dev", "--config"])
        .arg(cluster.path("c/metad1.toml"));
    let output = metad.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn a_revoked_host_stays_refused_after_a_restore_of_metad() {
    const BUCKET: &str = "bucket = \"site\"\n";
    let cluster = start("--no-clientd");
    let slice = create(&cluster, "data");
    let revoked = TestHost::join(&cluster, "revoked");
    let config = cluster.read("c/metad1.toml");
    start_bucket(&cluster);
    restart_with(&cluster, "metad1", BUCKET, &config);
    until("the bucket has a metadata backup", || {
        metric(&cluster, "metad1", "ubs_metad_bucket_lag_seconds") == Some(0.0)
            && cluster.path("objects").read_dir().unwrap().next().is_some()
    });

    // The backup knows neither the revocation nor the second host.
    restart_with(&cluster, "metad1", "", &config);
    let recent = TestHost::join(&cluster, "recent");
    let mut kept = recent.connect(&slice);
    let mut connection = revoked.connect(&slice);
    cluster.ok("security revoke revoked");
    until("the connection is closed", || connection.status() == CLOSED);
    restore_metad(&cluster, &format!("{BUCKET}{config}"));

    until("the server has reported the revocation", || {
        assert!(revoked.try_connect(&slice).is_none());
        cluster.identities("revoked") == ["revoked"]
    });
    assert!(
        !cluster
            .column("host ls", "items", "uuid")
            .contains_key("recent")
    );
    create(&cluster, "later");
    assert!(revoked.try_connect(&slice).is_none());
    assert_eq!(kept.status(), NO_ACCESS, "a forgotten host stays connected");
}

#[test]
fn a_detach_after_a_restore_of_metad_waits_for_the_host() {
    const BUCKET: &str = "bucket = \"site\"\n";
    let cluster = start("");
    create(&cluster, "data");
    let mut export = Export::attach(&cluster, "data");
    export.write(0, 1).unwrap();
    let config = cluster.read("c/metad1.toml");
    start_bucket(&cluster);
    restart_with(&cluster, "metad1", BUCKET, &config);
    until("the bucket has a metadata backup", || {
        metric(&cluster, "metad1", "ubs_metad_bucket_lag_seconds") == Some(0.0)
            && cluster.path("objects").read_dir().unwrap().next().is_some()
    });
    restore_data_dir(&cluster, &format!("{BUCKET}{config}"));
    cluster.ok("dev stop storaged1 --dir c"); // the host cannot reclaim the volume without its store
    cluster.ok("dev start metad1 --dir c");
    cluster.ok("volume ls");

    cluster.fails(
        "volume detach data --wait --timeout 3",
        4,
        "may still be in use on dev",
    );
    assert!(
        cluster
            .ok("volume detach data")
            .contains("dev may still be using it")
    );
    drop(export);
    cluster.ok("dev up --dir c");
    cluster.ok("volume detach data --wait --timeout 90");
    assert_eq!(Export::attach(&cluster, "data").read(0), Ok([1; 4096]));
}
