//! Tests that the commands of a batch share a log entry, and are applied as if they had come alone.

use control_api::client::MetadClient;
use control_api::{Answer, BATCH_COMMANDS_MAX, PlannedCommand, Question};
use control_state::{ClientId, Command, RefusalCode, Subject};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use testcluster::members::Cluster;
use testcluster::run;
use uuid::Uuid;

fn notes(count: usize) -> Vec<Command> {
    let note = |n| Command::Note {
        subject: Subject::Cluster,
        text: format!("batched {n}"),
    };
    (0..count).map(note).collect()
}

async fn applied_index(client: &MetadClient) -> u64 {
    client.cluster().await.unwrap().applied_index
}

async fn applied_notes(client: &MetadClient) -> usize {
    let events = client.events(0, false).await.unwrap();
    events.iter().filter(|e| e.text.contains("batched")).count()
}

#[test]
fn a_batch_takes_one_log_entry_and_a_refusal_affects_only_its_command() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let client = cluster.client();
        client.command(notes(1).remove(0)).await.unwrap();
        let mut commands = notes(BATCH_COMMANDS_MAX);
        commands[7] = Command::DeleteVolume {
            volume: VolumeId([9; 16]),
            with_snapshots: false,
        };
        let before = applied_index(&client).await;
        for level in [Level::NEWEST, Level(14)] {
            let replies = client.commands(level, commands.clone()).await;
            let refused = (0..).zip(&replies).filter(|(_, reply)| reply.is_err());
            assert_eq!(refused.map(|(i, _)| i).collect::<Vec<u32>>(), [7]);
            if level == Level::NEWEST {
                assert_eq!(applied_index(&client).await, before + 1);
            }
        }
        // Together these need more sequence numbers than may be open.
        let several = (0..5).map(|_| client.commands(Level::NEWEST, notes(BATCH_COMMANDS_MAX)));
        let replies = futures::future::join_all(several).await;
        assert!(replies.iter().flatten().all(Result::is_ok));
        cluster.stop_all().await;
    });
}

#[test]
fn a_repeated_batch_is_applied_once_and_a_long_one_is_refused() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let client = cluster.client();
        let batch = |count| {
            let planned = |(sequence, command)| PlannedCommand {
                client: ClientId(Uuid::from_u128(5)),
                sequence,
                command,
            };
            Question::Commands((1..).zip(notes(count)).map(planned).collect())
        };
        for _ in 0..2 {
            let answer = client.ask(&batch(BATCH_COMMANDS_MAX)).await.unwrap();
            assert!(matches!(answer, Answer::Replies(_)), "{answer:?}");
        }
        let long = client.ask(&batch(BATCH_COMMANDS_MAX + 1)).await;
        assert_eq!(long.unwrap_err().refusal(), Some(RefusalCode::Limit));
        assert_eq!(applied_notes(&client).await, BATCH_COMMANDS_MAX);
        cluster.stop_all().await;
    });
}
