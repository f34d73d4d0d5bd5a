//! Sends several commands in one request, so that they share a log entry (ADR 0089).

use super::{MetadClient, MetadError};
use crate::{Answer, BATCH_COMMANDS_MAX, PlannedCommand, Question};
use control_state::{Command, Reply};
use shardmap::level::Level;

/// From this level, every member understands [`Question::Commands`].
const BATCHES_SINCE: Level = Level(15);

impl MetadClient {
    /// Applies up to [`BATCH_COMMANDS_MAX`] independent commands, each as [`Self::command`] does, and returns their
    /// results in the same order. `level` is a level that the cluster has reached.
    pub async fn commands(
        &self,
        level: Level,
        commands: Vec<Command>,
    ) -> Vec<Result<Reply, MetadError>> {
        let count = commands.len();
        assert!(count <= BATCH_COMMANDS_MAX, "a batch of {count} commands");
        if level < BATCHES_SINCE {
            let each = commands.into_iter().map(|command| self.command(command));
            return futures::future::join_all(each).await;
        }
        match self.send_batch(commands).await {
            Ok(replies) => replies.into_iter().map(super::unless_refused).collect(),
            Err(error) => vec![Err(error); count],
        }
    }

    async fn send_batch(&self, commands: Vec<Command>) -> Result<Vec<Reply>, MetadError> {
        let _slot = self.0.slots.acquire().await.expect("never closed");
        let numbers = self.0.next_sequences(commands.len()).await;
        let numbered = commands.into_iter().zip(&numbers);
        let planned = numbered.map(|(command, number)| PlannedCommand {
            client: self.0.id,
            sequence: number.number,
            command,
        });
        let question = Question::Commands(planned.collect());
        let answer = self.ask_with_timeouts(&question, self.command_timeouts());
        let answer = answer.await?;
        let Answer::Replies(replies) = answer else {
            return Err(MetadError::unexpected(&question, &answer));
        };
        if replies.len() != numbers.len() {
            return Err(MetadError::unexpected(&question, &replies));
        }
        Ok(replies)
    }
}
