//! Tests changes of metad's Raft membership under load: members are wiped, replaced and removed, and leadership is
//! transferred.

use control_api::MemberView;
use control_api::client::{ClientConfig, MetadClient};
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use testcluster::metad_processes::{Cluster, note};
use testcluster::{free_address, run};

/// `election_min_ms` and `election_max_ms`. They exceed the stalls of a busy machine.
const ELECTION_MS: [u64; 2] = [1_000, 2_000];
/// The minimum outage after the leader is killed. Followers refuse to vote until the longer timeout has passed, and
/// then wait at least the shorter timeout before they request votes.
const ELECTION: Duration = Duration::from_millis(ELECTION_MS[0] + ELECTION_MS[1]);

/// A client that submits commands one after another.
struct Writer {
    given: Rc<Cell<u32>>,
    /// The highest latency of a command.
    longest: Rc<Cell<Duration>>,
    task: tokio::task::JoinHandle<()>,
}

impl Writer {
    fn begin(client: MetadClient) -> Self {
        let given = Rc::new(Cell::new(0));
        let longest = Rc::new(Cell::new(Duration::ZERO));
        let (count, worst) = (Rc::clone(&given), Rc::clone(&longest));
        let task = tokio::task::spawn_local(async move {
            loop {
                let began = Instant::now();
                note(&client, &format!("command {}", count.get())).await;
                count.set(count.get() + 1);
                worst.set(worst.get().max(began.elapsed()));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        Self {
            given,
            longest,
            task,
        }
    }

    /// Waits for five more commands, and returns the highest latency since the previous call.
    async fn longest(&self) -> Duration {
        let before = self.given.get();
        while self.given.get() < before + 5 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.longest.take()
    }
}

fn text(cluster: &Cluster, i: usize) -> String {
    let [min, max] = ELECTION_MS;
    let text = cluster.text(i);
    let usual = "election_min_ms = 400\nelection_max_ms = 800\n";
    assert!(text.contains(usual));
    text.replace(
        usual,
        &format!("election_min_ms = {min}\nelection_max_ms = {max}\n"),
    )
}

/// Starts an additional member with this configuration, and returns its index.
fn start_another(cluster: &mut Cluster, text: &str) -> usize {
    let i = cluster.children.len();
    std::fs::write(cluster.config(i), text).unwrap();
    cluster.children.push(None);
    cluster.start(i);
    i
}

async fn until(client: &MetadClient, are_so: impl Fn(&[MemberView]) -> bool) -> Vec<MemberView> {
    loop {
        let members = client.members().await.unwrap();
        if are_so(&members) {
            return members;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn votes(members: &[MemberView], id: u64, address: &str) -> bool {
    let is_it = |m: &MemberView| m.id == id && m.address == address && m.note.is_empty();
    let voter = members.iter().find(|m| is_it(m));
    voter.is_some_and(|m| m.role == "follower" || m.role == "leader")
}

/// Waits until the status note of a replaced or removed member contains `what`.
pub(super) async fn says(address: &str, what: &str) {
    let client = MetadClient::new(ClientConfig::new(vec![address.to_owned()], "test"));
    loop {
        let (_, status) = client.member_statuses().await.swap_remove(0);
        if status.is_ok_and(|it| it.note.contains(what)) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[test]
fn members_are_replaced_and_removed_under_load() {
    let mut cluster = Cluster::lay_out(3, "");
    for i in 0..3 {
        std::fs::write(cluster.config(i), text(&cluster, i)).unwrap();
        cluster.start(i);
    }
    run(async {
        let client = cluster.client();
        let uuid = client.cluster().await.unwrap().uuid;
        let writer = Writer::begin(cluster.client());

        // Wipe a member. Without `set_member`, the leader would admit it again after a minute.
        cluster.kill_9(2);
        std::fs::remove_dir_all(cluster.dir.path().join("member-3")).unwrap();
        cluster.start(2);
        let third = cluster.addresses[2].clone();
        client.set_member(3, third.clone()).await.unwrap();
        let members = until(&client, |m| votes(m, 3, &third)).await;
        assert_eq!(
            members.iter().map(|m| m.incarnation).collect::<Vec<_>>(),
            [0, 0, 1]
        );

        // Replace the member with one at another address, while the old one still runs.
        let (new, page) = (free_address(), free_address());
        let text = text(&cluster, 2).replace(&third, &new);
        let text = text.replace(&cluster.pages[2], &page);
        let text = text.replace("member-3\"", "member-3-new\"");
        let replaced = start_another(&mut cluster, &text);
        client.set_member(3, new.clone()).await.unwrap();
        until(&client, |m| votes(m, 3, &new)).await;
        says(&third, &format!("is registered at {new}")).await;
        cluster.stop(2);

        // The replacement counts towards the quorum: with it, two of the three members are up.
        cluster.kill_9(1);
        assert_eq!(client.cluster().await.unwrap().uuid, uuid);
        cluster.start(1);
        let second = cluster.addresses[1].clone();
        until(&client, |m| votes(m, 2, &second)).await;

        transfer_leadership(&mut cluster, &client, &writer).await;

        // Remove a member, in this case the leader itself.
        let leader = client.cluster().await.unwrap().leader;
        client.set_member(leader.id, String::new()).await.unwrap();
        let left = until(&client, |m| m.len() == 2).await;
        assert!(left.iter().all(|m| m.id != leader.id), "{left:?}");
        let refused = client.set_member(9, String::new()).await.unwrap_err();
        assert!(refused.to_string().contains("no member 9"), "{refused}");
        says(&leader.address, "was removed").await;

        writer.task.abort();
        let given = writer.given.get();
        let events = client.events(0, false).await.unwrap();
        for i in 0..given {
            let text = format!("command {i}");
            assert_eq!(
                events.iter().filter(|e| e.text == text).count(),
                1,
                "{text}"
            );
        }
        assert_eq!(client.fsck().await.unwrap(), Vec::<String>::new());
        assert!(cluster.children[replaced].is_some());
    });
}

/// Checks that leadership is transferred without an election timeout, both on request and when the leader stops.
async fn transfer_leadership(cluster: &mut Cluster, client: &MetadClient, writer: &Writer) {
    for _ in 0..3 {
        let from = client.cluster().await.unwrap().leader.id;
        writer.longest().await;
        let next = client.transfer_leadership(from, 0).await.unwrap();
        assert_ne!(next.id, from);
        assert_eq!(client.cluster().await.unwrap().leader, next);
        let longest = writer.longest().await;
        assert!(longest < ELECTION, "there was no leader for {longest:?}");
    }
    let from = client.cluster().await.unwrap().leader.id;
    let to = if from == 1 { 2 } else { 1 };
    assert_eq!(client.transfer_leadership(from, to).await.unwrap().id, to);
    assert_eq!(
        client.transfer_leadership(from, to).await.unwrap().id,
        to,
        "it is already the leader"
    );

    writer.longest().await;
    let leader = usize::try_from(to).unwrap() - 1;
    cluster.stop(leader);
    let longest = writer.longest().await;
    assert!(longest < ELECTION, "there was no leader for {longest:?}");
    cluster.start(leader);
    let address = cluster.addresses[leader].clone();
    until(client, |m| votes(m, to, &address)).await;
}
